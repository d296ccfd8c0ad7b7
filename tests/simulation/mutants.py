"""Change the engine in many small ways, one at a time, and report the changes that no test notices.

cargo-mutants lists the changes. It would compile the tests again for each of them, which takes too long for the
simulation. So `target/mutants` gets a copy of the package with all of them, and `MUTANT=n` switches one on.
"""

from __future__ import annotations

import json
import os
import re
import resource
import subprocess
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from plant import ROOT, write_copy

COPY = ROOT / "target" / "mutants"
# Not with the package's own target directory: cargo would take the mutants for the package.
PLACES = [f"--manifest-path={COPY}/Cargo.toml", f"--target-dir={COPY}/target"]
TESTS = ["--lib", "--test=simulation", "--test=replies_prop", *PLACES]
SWITCH = """\
pub mod mutants {
    static ACTIVE: std::sync::LazyLock<usize> =
        std::sync::LazyLock::new(|| std::env::var("MUTANT").map_or(0, |text| text.parse().unwrap_or(0)));

    pub(crate) fn is(mutant: usize) -> bool {
        *ACTIVE == mutant
    }

    pub(crate) fn is_none_of(first: usize, last: usize) -> bool {
        !(first..=last).contains(&ACTIVE)
    }
}
"""
# What tries each mutant, one after another, until a test fails: a program, its arguments, and what it simulates. The
# worlds are small, as in `make soak`. The last trial has only worlds where other clients release the locks.
TRIALS = [
    ("redlock", ["--skip=host::", "--skip=net::"], {}),
    ("replies_prop", ["order::", "dialogs::"], {}),
    ("simulation", ["no_world_breaks_a_rule"], {"SEEDS": "300"}),
    ("simulation", ["no_world_breaks_a_rule", "seeds_that_once_failed"], {"SEEDS": "1500"}),
    ("simulation", ["no_world_breaks_a_rule"], {"SEEDS": "3000", "STEP": "20", "FIRST_SEED": "1797840700652219626"}),
]
WORLDS = {"FIRST_SEED": "1797840700652219610", "FAILURES": "1", "PROPTEST_DISABLE_FAILURE_PERSISTENCE": "1"}
# A mutant may take all the memory that it can get.
MEMORY = 4 << 30


@dataclass(frozen=True)
class Mutant:
    """A change of the sources: the text between two places is replaced."""

    name: str
    file: str
    function: tuple[int, int]
    start: int
    end: int
    replacement: str


@dataclass(frozen=True)
class Change:
    """A mutant in the copy, and the lines there that contain it."""

    mutant: Mutant
    first_line: int
    last_line: int


def listed(files: list[str]) -> list[Mutant]:
    """Return the mutants that cargo-mutants knows for these files."""
    command = ["cargo", "mutants", "--list", "--json", *(f"--file={file}" for file in files)]
    found = json.loads(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout)
    offsets = {}
    for file in {each["file"] for each in found}:
        lines = (ROOT / file).read_text().splitlines(keepends=True)
        offsets[file] = [sum(map(len, lines[:count])) for count in range(len(lines) + 1)]

    def place(file: str, at: dict[str, int]) -> int:
        return offsets[file][at["line"] - 1] + at["column"] - 1

    def span(file: str, of: dict[str, dict[str, int]]) -> tuple[int, int]:
        return place(file, of["start"]), place(file, of["end"])

    return [
        Mutant(
            each["name"],
            each["file"],
            span(each["file"], each["function"]["span"]),
            *span(each["file"], each["span"]),
            each["replacement"],
        )
        for each in found
        if each["function"]  # a constant cannot change while the tests run
    ]


def body_of(source: str, function: tuple[int, int]) -> tuple[int, int]:
    """Return where the body of a function begins and ends, without its braces."""
    start, end = function
    signature = re.search(r"^[^/\n]*\bfn ", source[start:end], re.MULTILINE)  # after the comments
    if not signature:
        raise ValueError(f"no function: {source[start:end]}")
    return source.index("{", start + signature.end()) + 1, end - 1


def changed(mutants: list[Mutant]) -> tuple[dict[str, str], dict[int, Change]]:
    """Return the files of the copy that differ from the package, and the mutants in them by their numbers."""
    functions: dict[str, dict[tuple[int, int], list[Mutant]]] = defaultdict(lambda: defaultdict(list))
    for mutant in mutants:
        functions[mutant.file][mutant.function].append(mutant)
    files: dict[str, str] = {}
    changes: dict[int, Change] = {}
    for file, bodies in functions.items():
        source = (ROOT / file).read_text()
        text, done = "", 0
        for function, variants in sorted(bodies.items()):
            start, end = body_of(source, function)
            numbers = range(len(changes) + 1, len(changes) + 1 + len(variants))
            text += source[done:start]
            text += f"if crate::mutants::is_none_of({numbers[0]}, {numbers[-1]}) {{{source[start:end]}}}\n"
            for number, mutant in zip(numbers, variants, strict=True):
                first_line = text.count("\n") + 1
                body = f"{source[start : mutant.start]}{mutant.replacement}{source[mutant.end : end]}"
                text += f"else if crate::mutants::is({number}) {{{body}\n}}\n"
                changes[number] = Change(mutant, first_line, text.count("\n"))
            text += "else { unreachable!() }"
            done = end
        files[file] = text + source[done:]
    files = {file: re.sub(r"\bconst fn\b", "fn", text) for file, text in files.items()}
    files["src/lib.rs"] = f"#![allow(warnings, missing_docs)]{(ROOT / 'src/lib.rs').read_text()}{SWITCH}"
    return files, changes


def cargo(*command: str) -> tuple[list[str], list[dict[str, Any]]]:
    """Build or check the tests. Return the paths of their programs, and the errors."""
    command = ("cargo", *command, "--locked", "--message-format=json", *TESTS)
    output = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, check=False, text=True).stdout
    messages = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    programs = [each["executable"] for each in messages if each.get("executable")]
    return programs, [each["message"] for each in messages if each.get("message", {}).get("level") == "error"]


def build(mutants: list[Mutant]) -> tuple[list[str], dict[int, Change]]:
    """Build the tests with all mutants that compile. Return their programs and these mutants."""
    while True:
        files, changes = changed(mutants)
        write_copy(COPY, files)
        _, errors = cargo("check")
        if not errors:
            return cargo("test", "--no-run")[0], changes
        places = {
            (span["file_name"], span["line_start"]) for error in errors for span in error["spans"] if span["is_primary"]
        }
        wrong = {
            change.mutant
            for change in changes.values()
            for file, line in places
            if file == change.mutant.file and change.first_line <= line <= change.last_line
        }
        if not wrong:
            raise SystemExit("\n".join(error["rendered"] for error in errors))
        mutants = [each for each in mutants if each not in wrong]
        print(f"{len(wrong)} do not compile", flush=True)


def noticed_by(command: list[str], worlds: dict[str, str], number: int, timeout: float | None = None) -> str:
    """Run tests with a mutant. Return what noticed it: a test's name, the time limit, or nothing."""
    try:
        done = subprocess.run(
            command,
            env={**os.environ, **WORLDS, **worlds, "MUTANT": str(number), "RUST_BACKTRACE": "0"},
            cwd=ROOT,
            timeout=timeout,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (MEMORY, MEMORY)),
            check=False,
        )
    except subprocess.TimeoutExpired:
        return "time limit"
    if not done.returncode:
        return ""
    return next(iter(re.findall(r"^test (\S+) \.\.\. FAILED", done.stdout, re.MULTILINE)), "crash")


def main() -> None:
    """Try all mutants, and say for each which test has noticed it."""
    mutants = listed(sys.argv[1:])
    print(f"{len(mutants)} mutants", flush=True)
    programs, changes = build(mutants)
    trials = []
    for kind, arguments, worlds in TRIALS:
        command = [*(program for program in programs if f"/{kind}-" in program), *arguments]
        began = time.monotonic()
        if failed := noticed_by(command, worlds, 0):
            raise SystemExit(f"{failed} fails without a mutant")
        trials.append((command, worlds, 5 + 3 * (time.monotonic() - began)))

    def attempt(number: int) -> tuple[str, str]:
        name = changes[number].mutant.name
        found = (noticed_by(command, worlds, number, timeout) for command, worlds, timeout in trials)
        noticed = next(filter(None, found), "")
        print(f"{noticed or 'NOT NOTICED'}: {name}", flush=True)
        return name, noticed

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        results = dict(pool.map(attempt, changes))
    print(Counter("unit tests" if "::" in each else each or "nothing" for each in results.values()))


if __name__ == "__main__":
    main()
