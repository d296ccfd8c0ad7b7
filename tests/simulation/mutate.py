"""Copy the package to `target/mutants` and apply the mutants from `mutants.diff`.

Every mutant is inactive until a test enables it. Mutating a copy keeps test code out of the engine.
"""

from __future__ import annotations

import re
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COPY = ROOT / "target" / "mutants"

# CHOICE is the branch inserted before a mutated expression. SWITCH is the source of the generated `mutants` module.
CHOICE = "if crate::mutants::is(crate::mutants::Mutant::{bug}) {{ {code} }} else "
SWITCH = """\
//! The mutants from `tests/simulation/mutants.diff`, and the switch that enables one of them.

use std::cell::Cell;

/// A mutant: a deliberate bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {{
{variants}}}

impl Mutant {{
    /// Every mutant, in the order of `mutants.diff`.
    pub const ALL: &[Self] = &[{all}];

    /// The names of the violations that this mutant must cause, separated by spaces.
    pub const fn violations(self) -> &'static str {{
        match self {{ {violations} }}
    }}
}}

thread_local! {{
    static ACTIVE: Cell<Option<Mutant>> = const {{ Cell::new(None) }};
}}

/// Enables only the given mutant on the current thread. `None` disables all mutants.
pub fn activate(bug: Option<Mutant>) {{
    ACTIVE.set(bug);
}}

/// Returns whether `bug` is enabled on the current thread.
pub(crate) fn is(bug: Mutant) -> bool {{
    ACTIVE.get() == Some(bug)
}}
"""


def find(source: str, function: str, code: str) -> tuple[int, int]:
    """Return the span of the only occurrence of `code` in `source`, ignoring whitespace.

    If `function` is not empty, search only that function. Exit with an error unless there is exactly one match.
    """
    start, end = 0, len(source)
    if function:
        body = re.search(rf"^( *)[\w() ]*\bfn {function}\b.*?^\1}}$", source, re.MULTILINE | re.DOTALL)
        start, end = body.span() if body else (0, 0)
    pattern = re.compile(r"\s*".join(re.escape(word) for word in re.findall(r"\w+|\W", code) if not word.isspace()))
    found = [match.span() for match in pattern.finditer(source, start, end)]
    if len(found) != 1:
        raise SystemExit(f"mutants.diff: expected 1 match in {function or 'the file'}, found {len(found)}: {code}")
    return found[0]


def mutants() -> dict[str, str]:
    """Return the contents of the mutated and generated files, keyed by path relative to the repository root."""
    notes = re.sub(r"^#.*\n", "", Path(__file__).with_name("mutants.diff").read_text(), flags=re.MULTILINE)
    descriptions: dict[str, str] = {}
    violations: dict[str, str] = {}
    changes: dict[str, dict[tuple[int, int], str]] = defaultdict(lambda: defaultdict(str))
    for note in notes.strip().split("\n\n"):
        head, *hunks = note.split("\n@@ ")
        header = re.fullmatch(r"(\w+): (.+)\n= (.+)", head)
        if not header:
            raise SystemExit(f"mutants.diff: expected 'Name: description' and '= Violation', found {head!r}")
        bug = header[1]
        descriptions[bug] = header[2]
        violations[bug] = header[3]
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
    files["src/mutants.rs"] = SWITCH.format(
        variants="".join(f"    /// {description}\n    {bug},\n" for bug, description in descriptions.items()),
        all=", ".join(f"Self::{bug}" for bug in descriptions),
        violations=", ".join(f'Self::{bug} => "{names}"' for bug, names in violations.items()),
    )
    files["src/lib.rs"] = f"#![allow(unused)]{(ROOT / 'src/lib.rs').read_text()}pub mod mutants;\n"
    return files


def write_copy(copy: Path, changed: dict[str, str]) -> None:
    """Sync the package to the `copy` directory, overriding the files in `changed`.

    Unchanged files are not rewritten, so that cargo does not rebuild them.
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
