"""The plots of the documents. The same records give the same files."""

from __future__ import annotations

import io
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import matplotlib as mpl
from matplotlib.figure import Figure

from .contenders import RAW
from .records import OURS, Record, Results, contenders
from .tables import number, short, time, usual

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

# The first color is for this library. This is Wong's palette, which is also suitable for color-blind readers.
COLOURS = ("#D55E00", "#0072B2", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#808080")
WIDTH = 4.4  # inches: the text can still be read when a phone shows the whole plot
INK = (
    ":root{color:#2b2b2b}text{fill:currentColor}"
    "@media(prefers-color-scheme:dark){:root{color:#e4e4e4}}"  # browsers apply it inside images, too
)
STYLE = {
    "svg.hashsalt": "redlock",  # instead of random names
    "svg.fonttype": "none",  # text stays text: small files, readable differences
    "font.family": "sans-serif",
    "font.size": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
}


def draw(results: Results, directory: Path) -> None:
    """Write all plots."""
    directory.mkdir(parents=True, exist_ok=True)
    plots: dict[str, Callable[[Results], Figure]] = {
        "pairs": _pairs,
        "faults": _faults,
        "crowd": _crowd,
        "hand-over": _hand_over,
        "waiters": _waiters,
        "load": _load,
    }
    with mpl.rc_context(STYLE):
        for name, plot in plots.items():
            image = io.StringIO()
            plot(results).savefig(
                image, format="svg", metadata={"Date": None, "Creator": None}, bbox_inches="tight", transparent=True
            )
            (directory / f"{name}.svg").write_text(adapt(image.getvalue()))


def adapt(svg: str) -> str:
    """Draw lines and text in a color that suits light and dark pages."""
    return svg.replace("#000000", "currentColor").replace("</style>", f"{INK}</style>", 1)


def _pairs(results: Results) -> Figure:
    records = results.where(lambda record: (record.scenario, record.condition) == ("pairs", "healthy"))
    panels = {
        _servers(size): [r for r in records if r.masters == size] for size in sorted({r.masters for r in records})
    }
    return _panels("Time to lock and unlock (less is better)", panels)


def _servers(count: int) -> str:
    return "1 server" if count == 1 else f"{count} servers"


def _faults(results: Results) -> Figure:
    records = results.where(lambda record: record.scenario == "pairs")
    most = max(record.masters for record in records)
    conditions = ("healthy", "one slow", "one hung", "one dead")
    panels = {name: [r for r in records if (r.masters, r.condition) == (most, name)] for name in conditions}
    # The raw sockets wait for all masters, so they were not measured with a broken one.
    panels["healthy"] = [record for record in panels["healthy"] if not record.contender.startswith(RAW)]
    return _panels(f"Time to lock and unlock on {most} servers (less is better)", panels)


def _hand_over(results: Results) -> Figure:
    records = results.where(lambda record: record.scenario == "hand-over")
    groups = sorted({(record.masters, record.callers) for record in records})
    panels = {
        f"{_servers(size)}, {callers} processes": [r for r in records if (r.masters, r.callers) == (size, callers)]
        for size, callers in groups
    }
    return _panels("Time until the next process holds the lock", panels)


def _panels(title: str, panels: dict[str, list[Record]]) -> Figure:
    """Draw a row for each contender: a dot for the median and a line for the middle half, on a logarithmic scale."""
    names = contenders(record for records in panels.values() for record in records)
    figure = Figure(figsize=(WIDTH, (0.3 * len(names) + 0.5) * len(panels) + 0.4), layout="constrained")
    axes = figure.subplots(len(panels), 1, sharex=True, sharey=True, squeeze=False)[:, 0]
    figure.suptitle(title, fontsize=10)
    for axis, (heading, records) in zip(axes, panels.items(), strict=True):
        axis.set_title(heading, fontsize=10)
        axis.tick_params(labelbottom=True)
        axis.set_xscale("log")
        axis.grid(axis="x", alpha=0.3)
        axis.set_ylim(len(names) - 0.5, -0.6)
        axis.set_yticks(range(len(names)), names)
        axis.margins(x=0.15)  # keeps the labels off the axes
        for record in records:
            _dot(axis, names.index(record.contender), record)
    axes[0].xaxis.set_major_formatter(lambda value, _: time(value, "µs"))
    return figure


def _dot(axis: Any, place: int, record: Record) -> None:
    if record.median is None or record.low is None or record.high is None:
        axis.text(0.05, place, short(record.trouble), transform=axis.get_yaxis_transform(), va="center", fontsize=9)
        return
    micro = {"µs": 1, "ms": 1e3}[record.unit]
    color = COLOURS[0 if record.contender.startswith(OURS) else -1]
    axis.plot([record.low * micro, record.high * micro], [place, place], color=color, alpha=0.5, linewidth=3)
    axis.plot([record.median * micro], [place], "o", color=color, markersize=5)
    label = time(record.median, record.unit) + (" (some fail)" if record.trouble else "")
    axis.annotate(label, (record.median * micro, place), (0, 5), textcoords="offset points", ha="center", fontsize=9)


def _crowd(results: Results) -> Figure:
    records = results.where(lambda record: record.scenario == "crowd" and bool(record.samples))
    title = f"Locks a second on {_servers(records[0].masters)}"
    return _curves(title, "threads or tasks that share one manager", records)


def _waiters(results: Results) -> Figure:
    records = results.where(lambda record: record.scenario == "waiters" and record.masters > 1)
    title = f"Grants a second of one lock on {_servers(records[0].masters)}"
    return _curves(title, "threads or tasks in four processes", records)


def _load(results: Results) -> Figure:
    # The median and the quartiles are those of the waits, which are not drawn.
    records = [replace(record, median=None, low=None, high=None) for record in usual(results, "load")]
    first = records[0]
    setting = f"round trip {first.round_trip:.0f} ms, timeout {first.timeout:g} s"
    title = f"Grants a second of one lock (more is better)\n{setting}"
    label = (
        f"requests a second from {first.processes} processes\n({OURS} on {_servers(first.masters)}, the others on 1)"
    )
    return _curves(title, label, records, lambda record: record.load * 1000 / record.round_trip)


def _curves(
    title: str, label: str, records: Sequence[Record], x: Callable[[Record], float] = lambda record: record.callers
) -> Figure:
    """Draw operations a second by ``x``, with a line for each contender."""
    figure = Figure(figsize=(WIDTH, 4.2), layout="constrained")
    axis = figure.subplots()
    axis.set_xscale("log", base=2)
    axis.set_ylim(0, max(record.high or record.rate or 0 for record in records) * 1.05)
    axis.set_xticks(sorted({x(record) for record in records}))
    axis.xaxis.set_major_formatter(lambda value, _: number(value))
    axis.set_xlabel(label)
    axis.set_title(title, fontsize=10)
    axis.grid(alpha=0.3)
    for name, color in zip(contenders(records), COLOURS, strict=False):
        _line(axis, [record for record in records if record.contender == name], x, color)
    figure.legend(frameon=False, loc="outside lower center", ncols=2, columnspacing=1)
    return figure


def _line(axis: Any, records: Sequence[Record], x: Callable[[Record], float], color: str) -> None:
    places = [x(record) for record in records]
    values = [record.rate or record.median or 0 for record in records]
    low, high = ([getattr(record, end) or 0 for record in records] for end in ("low", "high"))
    if any(high):
        axis.fill_between(places, low, high, color=color, alpha=0.15, linewidth=0)
    axis.plot(places, values, "o-", color=color, label=records[0].contender)
