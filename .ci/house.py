#!/usr/bin/env python3
"""Measure the structure of the code: `.ci/house.py` prints one column for the Python side and one for the Rust side.

It needs only the standard library, and leaves out all tests, also those in Rust modules. The rows are:

- function length: lines from the signature to the end, without docstrings, comments and blank lines;
- used once: the share of functions whose name appears in exactly one other place in the same sources;
- comments: the share of lines that are comments or docstrings, without blank lines;
- suppressions: `noqa` and `type: ignore`, or `allow` and `expect` attributes.
"""

from __future__ import annotations

import ast
import io
import re
import statistics
import tokenize
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).parents[1]
# Matches strings, characters and comments, since braces and names in them do not count.
RUST_TEXT = re.compile(
    r"""//[^\n]*|/\*.*?\*/|b?r(?P<hashes>\#*)".*?"(?P=hashes)|b?"(?:\\.|[^"\\])*"|b?'(?:\\[^\n']+|[^\\'\n])'""",
    re.DOTALL,
)


@dataclass
class House:
    """The counts for the sources of one language."""

    lines: int = 0
    text: int = 0
    comments: int = 0
    suppressions: int = 0
    lengths: list[int] = field(default_factory=list)
    functions: list[str] = field(default_factory=list)
    names: Counter[str] = field(default_factory=Counter)

    def add(self, source: str, comments: set[int]) -> set[int]:
        """Count lines. Return the numbers of the lines that are code."""
        filled = {number for number, line in enumerate(source.splitlines(), 1) if line.strip()}
        self.lines += len(source.splitlines())
        self.text += len(filled)
        self.comments += len(comments & filled)
        return filled - comments

    def rows(self) -> dict[str, str]:
        """Return each measure as text."""
        tenths = statistics.quantiles(self.lengths, n=10, method="inclusive")
        defined = Counter(self.functions)
        once = sum(self.names[name] - defined[name] == 1 for name in self.functions)
        return {
            "lines": f"{self.lines}",
            "functions": f"{len(self.lengths)}",
            "function length: median": f"{statistics.median(self.lengths):g}",
            "function length: p90": f"{tenths[-1]:.0f}",
            "function length: longest": f"{max(self.lengths)}",
            "used once": f"{once / len(self.functions):.0%}",
            "comments": f"{self.comments / self.text:.0%}",
            "suppressions": f"{self.suppressions}",
        }


def python(house: House, source: str) -> None:
    """Count one Python module."""
    tree = ast.parse(source)
    comments: set[int] = set()
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type == tokenize.NAME:
            house.names[token.string] += 1
        elif token.type == tokenize.COMMENT:
            house.suppressions += len(re.findall(r"# (?:noqa|type: ignore)\b", token.string))
            if not token.line[: token.start[1]].strip():
                comments.add(token.start[0])
    nodes = list(ast.walk(tree))
    for node in nodes:
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            comments.update(range(node.lineno, (node.end_lineno or node.lineno) + 1))
    code = house.add(source, comments)
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            if not node.name.startswith("__"):  # Python calls those
                house.functions.append(node.name)
            house.lengths.append(len(code.intersection(range(node.lineno, (node.end_lineno or node.lineno) + 1))))


def rust(house: House, source: str) -> None:
    """Count one Rust module, without its tests."""
    code = _blanked(source)
    if tests := re.search(r"^#\[cfg\(test\)\]\nmod \w+ \{", code, re.MULTILINE):
        end = _end_of_block(code, tests.end() - 1)
        source, code = source[: tests.start()] + source[end:], code[: tests.start()] + code[end:]
    blank = {number for number, line in enumerate(code.split("\n"), 1) if not line.strip()}
    filled = house.add(source, blank)
    house.suppressions += len(re.findall(r"#!?\[(?:allow|expect)\(|, (?:allow|expect)\(", code))
    house.names.update(re.findall(r"\w+", code))
    for match in re.finditer(r"\bfn (\w+)[^;{]*\{", code):
        first = code.count("\n", 0, match.start()) + 1
        last = code.count("\n", 0, _end_of_block(code, match.end() - 1)) + 1
        house.functions.append(match[1])
        house.lengths.append(len(filled.intersection(range(first, last + 1))))


def _blanked(source: str) -> str:
    """Return the source in its full length, with blanks for comments and zeros for strings."""
    return RUST_TEXT.sub(lambda found: re.sub(r"[^\n]", " " if found[0].startswith("/") else "0", found[0]), source)


def _end_of_block(code: str, start: int) -> int:
    """Return the position after the brace that closes the one at `start`."""
    depth = 0
    for brace in re.compile("[{}]").finditer(code, start):
        depth += 1 if brace[0] == "{" else -1
        if not depth:
            return brace.end()
    return len(code)


def main() -> None:
    """Measure both sides and print the table."""
    houses = {"python/redlock": House(), "src": House()}
    for path in sorted((ROOT / "python/redlock").rglob("*.py")):
        python(houses["python/redlock"], path.read_text())
    for path in sorted((ROOT / "src").rglob("*.rs")):
        if not path.stem.endswith(("tests", "schedules")):
            rust(houses["src"], path.read_text())
    columns = [house.rows() for house in houses.values()]
    print(f"{'':26}" + "".join(f"{name:>16}" for name in houses))
    for name in columns[0]:
        print(f"{name:26}" + "".join(f"{column[name]:>16}" for column in columns))


if __name__ == "__main__":
    main()
