"""`make bench-docs`: writes the results of the last whole run into the README and docs/performance.md."""

from __future__ import annotations

import io
import json
import re
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

from .results import OURS, RESULTS, Cell, Row

ROOT = Path(__file__).parents[1]
README_LIBRARIES = [OURS, "redlock-py", "redis-py", "python-redis-lock", "PostgreSQL"]
README_ROWS = [
    "`lock` and `unlock`, a local server",
    "`lock` and `unlock`, three servers",
    "An empty `with` block, a local server",
    "A refusal, one server",
    "The end of a block, if one of three servers hangs",
    "The end of a block, if the only server hangs",
    "Grants a second to 4 processes of 5 callers",
    "Grants a second to 12 processes of 1 caller",
]
COLORS = "#D55E00", "#E69F00", "#0072B2", "#009E73", "#CC79A7"  # Wong's palette, which suits color-blind readers
# Lines and text suit light and dark pages.
INK = ":root{color:#2b2b2b}text{fill:currentColor}@media(prefers-color-scheme:dark){:root{color:#e4e4e4}}"


def table(rows: list[Row], libraries: list[str]) -> str:
    """Return a Markdown table with a column for each of these libraries."""
    lines = [["", *libraries], ["---", *["--:"] * len(libraries)]]
    lines += [[title, *(cells[name].text if name in cells else "" for name in libraries)] for title, cells, _ in rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def plot(rows: list[Row]) -> str:
    """Return an SVG of the grants by the load. It is narrow, so that a phone can show it."""
    figure = Figure(figsize=(4.4, 4.2), layout="constrained")
    axis, loads = figure.subplots(), [row.load for row in rows]
    for name, color in zip(rows[0].cells, COLORS, strict=True):
        axis.plot(loads, [row.cells[name].value for row in rows], "o-", color=color, label=name)
    axis.set(xlabel="requests a second", ylabel="grants a second (more is better)", xticks=loads, ylim=(0, None))
    axis.spines[["top", "right"]].set_visible(False)
    axis.grid(alpha=0.3)
    figure.legend(frameon=False, loc="outside lower center", ncols=2)
    image = io.StringIO()
    with mpl.rc_context({"svg.hashsalt": OURS, "svg.fonttype": "none"}):  # the same results give the same text
        figure.savefig(image, format="svg", metadata={"Date": None, "Creator": None}, transparent=True)
    return image.getvalue().replace("#000000", "currentColor").replace("</style>", f"{INK}</style>", 1)


def insert(page: str, mark: str, text: str) -> None:
    """Replace the text between `<!-- bench: MARK -->` and the next `<!-- bench: end -->`."""
    begin, end = f"<!-- bench: {mark} -->", "<!-- bench: end -->"
    before, after = re.split(f"{begin}.*?{end}", (ROOT / page).read_text(), flags=re.DOTALL)
    (ROOT / page).write_text(f"{before}{begin}\n\n{text}\n\n{end}{after}")


def main() -> None:
    """Write the tables and the plot."""
    if not RESULTS.exists():
        raise SystemExit("There are no results. Run `make bench` first.")
    results = json.loads(RESULTS.read_text())
    tables = {
        scenario: [Row(title, {name: Cell(*cells[name]) for name in cells}, load) for title, cells, load in rows]
        for scenario, rows in results["tables"].items()
    }
    (ROOT / "docs/img/load.svg").write_text(plot(tables.pop("load")))
    for scenario, rows in tables.items():
        insert("docs/performance.md", scenario, table(rows, list({name: 0 for row in rows for name in row.cells})))
    insert("docs/performance.md", "run", f"All figures are from one run of {results['run']}.")
    by_title = {row.title: row for rows in tables.values() for row in rows}
    insert("README.md", "summary", table([by_title[title] for title in README_ROWS], README_LIBRARIES))


if __name__ == "__main__":
    main()
