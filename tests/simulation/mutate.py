"""Copy the package into `target/mutants`, with the mistakes of `mutants.diff` in it.

The copy makes none of them until a test switches one on. The engine itself contains no test code.
"""

from __future__ import annotations

import re
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COPY = ROOT / "target" / "mutants"

# The code that replaces an expression of the engine, and the module that the simulation uses.
CHOICE = "if crate::mutants::is(crate::mutants::Bug::{bug}) {{ {code} }} else "
SWITCH = """\
//! The mistakes of `tests/simulation/mutants.diff`, and the switch for them.

use std::cell::Cell;

/// A mistake that lock managers have made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {{
{variants}}}

impl Bug {{
    /// All of them.
    pub const ALL: &[Self] = &[{all}];
}}

thread_local! {{
    static ACTIVE: Cell<Option<Bug>> = const {{ Cell::new(None) }};
}}

/// Makes this mistake, and no other, in this thread from now on.
pub fn activate(bug: Option<Bug>) {{
    ACTIVE.set(bug);
}}

/// Whether to make this mistake.
pub(crate) fn is(bug: Bug) -> bool {{
    ACTIVE.get() == Some(bug)
}}
"""


def find(source: str, function: str, code: str) -> tuple[int, int]:
    """Find `code` in `source`, however its lines are broken. If `function` is not empty, look only there."""
    start, end = 0, len(source)
    if function:
        body = re.search(rf"^( *)[\w() ]*\bfn {function}\b.*?^\1}}$", source, re.MULTILINE | re.DOTALL)
        start, end = body.span() if body else (0, 0)
    pattern = re.compile(r"\s*".join(re.escape(word) for word in re.findall(r"\w+|\W", code) if not word.isspace()))
    found = [match.span() for match in pattern.finditer(source, start, end)]
    if len(found) != 1:
        raise SystemExit(f"mutants.diff: stands {len(found)} times in {function or 'the file'}, not once: {code}")
    return found[0]


def mutants() -> dict[str, str]:
    """Return the files of the copy that differ from the package."""
    notes = re.sub(r"^#.*\n", "", Path(__file__).with_name("mutants.diff").read_text(), flags=re.MULTILINE)
    bugs: dict[str, str] = {}
    changes: dict[str, dict[tuple[int, int], str]] = defaultdict(lambda: defaultdict(str))
    for note in notes.strip().split("\n\n"):
        head, *hunks = note.split("\n@@ ")
        bug, bugs[bug] = head.split(": ", 1)
        for hunk in hunks:
            place, *lines = hunk.split("\n")
            file, _, function = place.partition(" ")
            old, new = (" ".join(line[2:].strip() for line in lines if line[0] == sign) for sign in "-+")
            changes[file][find((ROOT / file).read_text(), function, old)] += CHOICE.format(bug=bug, code=new)
    files = {}
    for file, choices in changes.items():
        source = (ROOT / file).read_text()
        for (start, end), choice in sorted(choices.items(), reverse=True):
            source = f"{source[:start]}({choice}{{ {source[start:end]} }}){source[end:]}"
        files[file] = source
    variants = "".join(f"    /// {what}\n    {bug},\n" for bug, what in bugs.items())
    files["src/mutants.rs"] = SWITCH.format(variants=variants, all=", ".join(f"Self::{bug}" for bug in bugs))
    files["src/lib.rs"] = f"#![allow(unused)]{(ROOT / 'src/lib.rs').read_text()}pub mod mutants;\n"
    return files


def write_copy(copy: Path, changed: dict[str, str]) -> None:
    """Update a copy of the package in which these files differ.

    Files that stay the same are not written, so that cargo does not build them again.
    """
    files = [path for path in (ROOT / "src").rglob("*") if path.is_file()]
    sources = {path.relative_to(ROOT).as_posix(): path.read_text() for path in files}
    sources |= changed
    for path in copy.glob("src/**/*"):
        if path.is_file() and path.relative_to(copy).as_posix() not in sources:
            path.unlink()
    for name, text in sources.items():
        path = copy / name
        if not path.exists() or path.read_text() != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
    for name in ("Cargo.toml", "Cargo.lock", "docs", "tests"):
        if not (copy / name).is_symlink():
            (copy / name).symlink_to(Path("../..") / name)


if __name__ == "__main__":
    write_copy(COPY, mutants())
