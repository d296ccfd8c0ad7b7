"""`make bench-docs`: write the results of the last full run into the README, docs/performance.md and RESULTS.md."""

from __future__ import annotations

import io
import json
import operator
import re
from pathlib import Path

from .results import OURS, RESULTS, Cell, Row

ROOT = Path(__file__).parents[1]
COLORS = "#D55E00", "#E69F00", "#0072B2", "#009E73", "#CC79A7"  # Wong's palette, which suits color-blind readers
# Lines and text suit light and dark pages.
INK = ":root{color:#2b2b2b}text{fill:currentColor}@media(prefers-color-scheme:dark){:root{color:#e4e4e4}}"
FIGURE = re.compile(r"([\d.]+)(/s|%| ms| s)")
SCORE_PER_UNIT = {"/s": 1, "%": 1, " ms": -1, " s": -1000}  # rates and shares should be high, and durations low


def markdown(header: list[str], lines: list[list[str]]) -> str:
    """Return a Markdown table whose first column has the titles."""
    lines = [["", *header], ["---", *["--:"] * len(header)], *lines]
    text = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    return re.sub(r"(?<=\d) (?=m?s\b)", "\N{NO-BREAK SPACE}", text)


def table(rows: list[Row], libraries: list[str]) -> str:
    """Return a table with a column for each of these libraries."""
    lines = [[title, *(cells[name].text if name in cells else "" for name in libraries)] for title, cells, _ in rows]
    return markdown(libraries, lines)


def headlines(tables: dict[str, list[Row]]) -> dict[str, list[Row]]:
    """Return the headline rows, by their marks. Rows are selected by their scenario, never by their result.

    They show `lock()` without contention and with one failed server of three, contention on one server with 5 ms
    blocks, and the middle of a rolling deploy.
    """
    failures = [row for row in tables["outage"] if "1 of 3 servers" in row.title]
    return {
        "lock": [row for row in tables["free"] + failures if "redlock-py" in row.cells],
        "contention": [row for row in tables["contention"] if "redis-py" in row.cells and "5 ms block" in row.title],
        "rollout": [row for row in tables["rollout"] if len(row.cells) > 1],
    }


def rivals_of(rows: list[Row]) -> list[str]:
    """Return the other libraries in these rows. Each is compared with our API of the same kind, under `OURS`."""
    return [name for name in libraries_of(rows) if not name.startswith(OURS)]


def scores(cell: Cell) -> list[float]:
    """Return the figures of a cell as they are printed, signed so that higher is better."""
    return [float(number) * SCORE_PER_UNIT[unit] for number, unit in FIGURE.findall(cell.text)]


def winners(row: Row) -> list[str]:
    """Return the libraries that beat ours in any figure of this row, such as the throughput or the longest wait."""
    if OURS not in row.cells:
        return []
    ours = scores(row.cells[OURS])
    return [name for name in rivals_of([row]) if any(map(operator.gt, scores(row.cells[name]), ours))]


def losses(rows: list[Row]) -> str:
    """Return a table of the rows in which another library beats ours."""
    lines = [
        [row.title, row.cells[OURS].text, ", ".join(f"{name} {row.cells[name].text}" for name in names)]
        for row in rows
        if (names := winners(row))
    ]
    return markdown([OURS, "Better"], lines)


def libraries_of(rows: list[Row]) -> list[str]:
    """Return the libraries that were measured in any of these rows."""
    return list(dict.fromkeys(name for row in rows for name in row.cells))


def plot(rows: list[Row]) -> str:
    """Return an SVG plot of throughput against offered load, narrow enough for a phone."""
    # The tests import this module without the `plots` dependencies.
    import matplotlib as mpl  # noqa: PLC0415
    from matplotlib.figure import Figure  # noqa: PLC0415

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
    run = f"These figures are from one `make bench` of {results['run']}."
    sections = [f"### `{scenario}`\n\n{table(rows, libraries_of(rows))}" for scenario, rows in tables.items()]
    insert("benches/RESULTS.md", "tables", "\n\n".join([run, *sections]))

    shown = headlines(tables)
    texts = {mark: table(rows, [OURS, *rivals_of(rows)]) for mark, rows in shown.items()}
    for mark in "lock", "contention":
        insert("README.md", mark, texts[mark])

    others = [row for rows in tables.values() for row in rows if not any(row in each for each in shown.values())]
    for mark, text in (texts | {"run": run, "losses": losses(others)}).items():
        insert("docs/performance.md", mark, text)
    (ROOT / "docs/img/load.svg").write_text(plot(tables["load"]))


if __name__ == "__main__":
    main()
