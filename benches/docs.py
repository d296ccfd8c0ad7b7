"""`make bench-docs`: write the results of the last full run into the README and docs/performance.md."""

from __future__ import annotations

import io
import json
import re
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

from .results import OURS, RESULTS, Cell, Row

ROOT = Path(__file__).parents[1]
COLORS = "#D55E00", "#E69F00", "#0072B2", "#009E73", "#CC79A7"  # Wong's palette, which suits color-blind readers
# Lines and text suit light and dark pages.
INK = ":root{color:#2b2b2b}text{fill:currentColor}@media(prefers-color-scheme:dark){:root{color:#e4e4e4}}"


def table(rows: list[Row], libraries: list[str]) -> str:
    """Return a Markdown table with a column for each of these libraries."""
    lines = [["", *libraries], ["---", *["--:"] * len(libraries)]]
    lines += [[title, *(cells[name].text if name in cells else "" for name in libraries)] for title, cells, _ in rows]
    text = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    return re.sub(r"(?<=\d) (?=m?s\b)", "\N{NO-BREAK SPACE}", text)


def summaries(tables: dict[str, list[Row]]) -> dict[str, str]:
    """Return the README's tables, by their marks. Rows are selected by their scenario, never by their result.

    The README shows `lock()` without contention and with one failed server of three, and contention on one server with
    5 ms blocks.
    """
    failures = [row for row in tables["outage"] if "1 of 3 servers" in row.title]
    lock = [row for row in tables["free"] + failures if "redlock-py" in row.cells]
    contention = [row for row in tables["contention"] if "redis-py" in row.cells and "5 ms block" in row.title]
    return {
        mark: table(rows, [name for name in libraries_of(rows) if name != f"{OURS} asyncio"])
        for mark, rows in (("lock", lock), ("contention", contention))
    }


def libraries_of(rows: list[Row]) -> list[str]:
    """Return the libraries that were measured in any of these rows."""
    return list(dict.fromkeys(name for row in rows for name in row.cells))


def plot(rows: list[Row]) -> str:
    """Return an SVG plot of throughput against offered load, narrow enough for a phone."""
    figure = Figure(figsize=(4.4, 4.2), layout="constrained")
    axis, loads = figure.subplots(), [row.load for row in rows]
    for name, color in zip(rows[0].cells, COLORS, strict=True):
        axis.plot(loads, [row.cells[name].value for row in rows], "o-", color=color, label=name)
    axis.set(xlabel="requests/s", ylabel="acquisitions/s (higher is better)", xticks=loads, ylim=(0, None))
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
        insert("docs/performance.md", scenario, table(rows, libraries_of(rows)))
    insert("docs/performance.md", "run", f"All figures are from one run of {results['run']}.")
    for mark, text in summaries(tables).items():
        insert("README.md", mark, text)


if __name__ == "__main__":
    main()
