"""Tables show the same text on GitHub as on the site. A truncated ACL rule, for example, grants more than intended."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDERS = (".ci", ".github", "benches", "docs", "examples", "fuzz", "python", "src", "tests")
PAGES = [*ROOT.glob("*.md"), *(page for folder in FOLDERS for page in (ROOT / folder).rglob("*.md"))]

# A header, a delimiter row, and every line up to the next blank one.
TABLE = re.compile(r"^.*\|.*\n[-:| ]*-[-:| ]*(?:\n.+)+", re.MULTILINE)


def tables(page):
    """The rows of each table on a page, including the tables in lists and block quotes."""
    text = re.sub(r"^[ >]+", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE)
    return [table.splitlines() for table in TABLE.findall(text)]


def cells(row):
    """On GitHub, a pipe ends a cell even in code. An escaped pipe counts too, because the site shows the backslash."""
    return row.strip().removeprefix("|").removesuffix("|").split("|")


def test_each_row_has_as_many_cells_as_its_header():
    """GitHub drops the extra cells."""
    rows = [(page, header, row) for page in PAGES for header, *rest in tables(page) for row in rest]
    assert rows
    assert [f"{page}: {row}" for page, header, row in rows if len(cells(row)) != len(cells(header))] == []
