"""Formats records as tables, for a terminal and for the documentation."""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Any

from .contenders import POSTGRES, RAW, REDIS_PY
from .records import BASELINE, DISTANT, OURS, Record, Results, contenders

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

Row = tuple[str, ...]

TITLES = {
    "pairs": "lock and unlock, one caller, {condition}, N = {masters}; microseconds",
    "crowd": "{callers} callers of one manager, N = {masters}; pairs a second",
    "hand-over": "hand-over among {callers} processes, N = {masters}; milliseconds from the unlock on",
    "waiters": "{callers} threads of 4 processes want one lock and hold it for 2 ms each, N = {masters}",
    "waiting": "{callers} waiters (processes: {processes}) while the lock is held, N = {masters}",
    "loop": "{callers} callers want one lock in a loop, {condition} (measured: {round_trip:.2f} ms)",
    "load": "requests for one lock at {load:g} times its capacity, with a timeout of {timeout:g} s, {condition}",
    "leases": "{callers} leases with a TTL of {ttl} s are kept, {condition}, N = {masters}",
    "memory": "memory of a process in which one caller locks and unlocks, N = {masters}; MiB",
    "block": "an empty block beside lock and unlock, N = {masters}; microseconds",
    "mutex": "an empty block of a mutex, N = {masters}; microseconds",
    "free permit": "until a free permit is held, 5 ms away each way, N = {masters}; microseconds",
    "free read": "`with` a free read lock, N = {masters}, {condition}; microseconds",
    "busy readers": "a writer among {callers} readers that hold the lock for 50 ms at most, N = {masters}, {condition}",
    "busy permits": "{callers} threads hold one of 10 permits for 50 ms each, N = {masters}",
    "managers": "lock and unlock, a new manager for each pair, N = {masters}; microseconds",
    "run": "from the start of a program that locks until its command runs, N = {masters}; milliseconds",
    "first lock": "from the start of a process until it holds its first lock, N = 1; milliseconds",
}


def number(value: float | None) -> str:
    """Format a number with three significant digits."""
    if value is None:
        return ""
    return f"{value:.0f}" if abs(value) >= 100 else f"{value:.3g}"  # noqa: PLR2004 (three digits)


def ratio(record: Record) -> str:
    """Format our result divided by the contender's, with the middle half."""
    return _times(record.ours, record.ours_low, record.ours_high)


def beside_control(record: Record) -> str:
    """Format the contender's result divided by its control, with the middle half if there were turns."""
    return _times(record.times, record.times_low, record.times_high)


def _times(median: float | None, low: float | None, high: float | None) -> str:
    if median is None:
        return ""
    return f"{number(median)} x" + (f" ({number(low)}-{number(high)})" if low is not None else "")


Column = tuple[str, "Callable[[Record], str]"]

MEDIAN: tuple[Column, ...] = (
    ("contender", lambda record: record.contender),
    ("median", lambda record: number(record.median)),
    ("middle half", lambda record: f"{number(record.low)}-{number(record.high)}" if record.samples else ""),
)
P99: Column = ("p99", lambda record: number(record.p99))
WORST: Column = ("worst", lambda record: number(record.worst))
HELD_AFTER: Column = ("held after", lambda record: number(record.locked))
FIRST_CALL: Column = ("first call", lambda record: number(record.first))
PAIR: tuple[Column, ...] = (*MEDIAN, P99, HELD_AFTER, FIRST_CALL)
HAND_OVERS: Column = ("hand-overs", lambda record: str(record.samples or ""))
COMMANDS: Column = ("commands each", lambda record: number(record.commands))
TROUBLE: Column = ("trouble", lambda record: record.trouble)
REST: tuple[Column, ...] = (("redlock-rs is", ratio), TROUBLE)
GRANTS: Column = ("grants/s", lambda record: number(record.rate))
SHARES: tuple[Column, ...] = (
    ("each got", lambda record: f"{record.least}-{record.most}" if record.samples else ""),
    ("mean", lambda record: number(record.samples / record.callers)),
)
CONTENDED: tuple[Column, ...] = (
    MEDIAN[0],
    ("servers", lambda record: str(record.masters)),
    ("processes", lambda record: str(record.processes)),
    GRANTS,
    ("in two round trips", lambda record: number(record.pace)),
    ("p99 of the wait, ms", P99[1]),
)
COLUMNS: dict[str, tuple[Column, ...]] = {
    "pairs": (
        *PAIR,
        ("CPU", lambda record: number(record.cpu)),
        ("system calls", lambda record: number(record.calls)),
        *REST,
    ),
    "crowd": (*MEDIAN, ("beside one caller", beside_control), *REST),
    "hand-over": (
        *MEDIAN,
        WORST,
        HAND_OVERS,
        COMMANDS,
        TROUBLE,
    ),
    "waiters": (
        MEDIAN[0],
        GRANTS,
        ("beside the fewest", beside_control),
        *SHARES,
        COMMANDS,
        *REST,
    ),
    "loop": (*CONTENDED, *SHARES, TROUBLE),
    "load": (
        *CONTENDED,
        ("requests/s", lambda record: number(record.offered)),
        ("timed out, %", lambda record: number(record.unserved)),
        ("last failure after the peak, s", lambda record: number(record.recovery)),
        TROUBLE,
    ),
    "waiting": (
        MEDIAN[0],
        ("CPU of a server, %", lambda record: number(record.median)),
        ("of the busiest", lambda record: number(record.worst)),
        ("commands/s", lambda record: number(record.rate)),
        ("CPU of a waiter, µs/s", lambda record: number(record.cpu)),
        ("connections", lambda record: number(record.connections)),
        ("descriptors", lambda record: number(record.descriptors)),
        ("bytes a waiter", lambda record: number(record.memory)),
        TROUBLE,
    ),
    "leases": (
        MEDIAN[0],
        ("lost", lambda record: number(record.lost)),
        ("renewals/s", lambda record: number(record.rate)),
        ("CPU each, µs", lambda record: number(record.cpu)),
        ("commands/s", lambda record: number(record.rate and record.commands and record.rate * record.commands)),
        ("bytes a lease", lambda record: number(record.memory)),
        ("beside Python's objects", lambda record: number(_beside(record))),
        TROUBLE,
    ),
    "memory": (
        *MEDIAN,
        WORST,
        ("pairs", lambda record: str(record.samples or "")),
        ("bytes a pair", lambda record: number(record.memory)),
        TROUBLE,
    ),
    "block": (*MEDIAN, ("beside lock and unlock", beside_control), *REST),
    "mutex": (*MEDIAN, ("beside a renewed lease", beside_control)),
    "free permit": (*MEDIAN, ("beside the one round trip of a lease", beside_control)),
    "free read": (*MEDIAN, ("beside a mutex", beside_control)),
    "busy readers": (
        MEDIAN[0],
        ("round trips beyond the longest read", lambda record: number(record.median)),
        ("at worst", lambda record: number(record.worst)),
    ),
    "busy permits": (MEDIAN[0], ("in use, % of the time", lambda record: number(record.median))),
    "managers": (
        *MEDIAN,
        P99,
        ("kept", lambda record: number(record.control)),
        ("beside kept", beside_control),
        *REST,
    ),
    "run": (
        *MEDIAN,
        WORST,
        ("MiB", lambda record: number(record.memory and record.memory / 2**20)),
        ("processes", lambda record: str(record.processes)),
    ),
    "first lock": (*MEDIAN, *REST),
}


def _beside(record: Record) -> float | None:
    return None if record.memory is None or record.objects is None else record.memory - record.objects


def title(record: Record) -> str:
    """Return the title of the table for a record."""
    return TITLES[record.scenario].format(**vars(record))


def table(records: Sequence[Record]) -> list[Row]:
    """Return the table of records of one scenario, with the heading first. Empty columns are left out."""
    columns = [(name, [cell(record) for record in records]) for name, cell in COLUMNS[records[0].scenario]]
    kept = [(name, *cells) for name, cells in columns if any(cells)]
    return list(zip(*kept, strict=True))


def terminal(records: Sequence[Record]) -> str:
    """Format the table of some records for a terminal."""
    return f"\n{title(records[0])}\n{plain(table(records))}"


def plain(rows: Sequence[Row]) -> str:
    """Format a table for a terminal. Its first row is the heading."""
    heading, *lines = zip(*map(_aligned, zip(*rows, strict=True)), strict=True)
    rule = ["-" * len(cell) for cell in heading]
    return "\n".join("  " + "  ".join(row).rstrip() for row in (heading, rule, *lines))


def _aligned(column: Sequence[str]) -> list[str]:
    width = max(map(len, column))
    right = any(cell.replace(".", "", 1).isdigit() for cell in column)
    return [cell.rjust(width) if right else cell.ljust(width) for cell in column]


def markdown(rows: Sequence[Row]) -> str:
    """Format a table for a document. Its first row is the heading."""
    heading, *lines = rows
    rule = ["---", *["--:"] * (len(heading) - 1)]
    return "\n".join("| " + " | ".join(row) + " |" for row in (heading, rule, *lines))


def insert(path: Path, text: str) -> None:
    """Replace the text between the marks in a document.

    Raises:
        ValueError: the document does not have exactly one pair of marks.
    """
    begin, end = "<!-- bench: begin -->", "<!-- bench: end -->"
    whole = re.compile(f"{begin}.*{end}", re.DOTALL)
    document, times = whole.subn(lambda _: f"{begin}\n\n{text}\n\n{end}", path.read_text())
    if times != 1:
        raise ValueError(f"{path}: expected {begin} and {end}, once")
    path.write_text(document)


def ratios(results: Results) -> list[Row]:
    """Return the ratios by which a change is judged. Scenarios that were not run are left out."""

    def of(scenario: str, contender: str) -> list[Record]:
        return results.where(lambda r: (r.scenario, r.contender, r.condition) == (scenario, contender, "healthy"))

    rows: list[Row] = [("redlock-rs", "servers", "ratio")]
    for text, records, column in (
        *[
            (f"time to lock and unlock, beside {name}", of("pairs", name), "ours")
            for name in ("redlock-py", RAW, BASELINE)
        ],
        ("time for an empty `with` block, beside lock and unlock", of("block", OURS), "times"),
        ("time from process start to the first lock, beside redlock-py", of("first lock", "redlock-py"), "ours"),
        ("pairs a second of {} asyncio tasks, beside one task", of("crowd", f"{OURS} asyncio")[-1:], "times"),
    ):
        if records:
            cells = (" / ".join(number(getattr(each, name)) for each in records) for name in ("masters", column))
            rows.append((text.format(records[0].callers), *cells))
    return [*rows, *_contention_ratios(results)]


def _contention_ratios(results: Results) -> Iterator[Row]:
    """Return our worst figures at 10 ms, among threads and asyncio, all numbers of processes, and all overloads."""
    records = results.where(lambda record: record.condition == DISTANT)
    rates = {(record.contender, record.load): record.rate for record in records}
    loop = [record for record in records if record.contender.startswith(OURS) and record.scenario == "loop"]
    overload = [record for record in records if record.contender.startswith(OURS) and record.load > 1]

    def row(text: str, among: list[Record], figure: Callable[[Record], float], worst: Any = min) -> Row:
        sizes = sorted({record.masters for record in among})
        figures = (worst(figure(record) for record in among if record.masters == size) for size in sizes)
        return f"at 10 ms, worst case: {text}", " / ".join(map(str, sizes)), " / ".join(map(number, figures))

    def beside(name: str) -> Callable[[Record], float]:
        return lambda record: (record.rate or 0) / (rates[name, record.load] or math.nan)

    if records:
        yield row("grants in two round trips, in a loop", loop, lambda record: record.pace)
        yield row("grants in two round trips, under overload", overload, lambda record: record.pace)
        yield row("grants in a loop, beside PostgreSQL", loop, beside(POSTGRES.name))
        yield row(f"grants under overload, beside {REDIS_PY.name}", overload, beside(REDIS_PY.name))
        yield row(
            "grants of one caller, beside the mean", loop, lambda r: (r.least or 0) * r.callers / (r.samples or 1)
        )
        yield row("seconds from a peak to the last failure", overload, lambda record: record.recovery or 0, max)


# ---- the tables of the README ----------------------------------------------------------------------------------------


def usual(results: Results, scenario: str) -> list[Record]:
    """Return the records at 10 ms, and for each contender only those with its most servers and processes."""
    records = results.where(lambda record: (record.scenario, record.condition) == (scenario, DISTANT))
    in_order = sorted(records, key=lambda record: (record.masters, record.processes))
    most = {record.contender: (record.masters, record.processes) for record in in_order}
    return [record for record in records if (record.masters, record.processes) == most[record.contender]]


def contended(results: Results) -> list[Row]:
    """Return how many grants a second each contender makes at 10 ms, in a loop and under the highest load."""
    loops, peaks = usual(results, "loop"), {record.contender: record for record in usual(results, "load")}
    in_a_loop = f"{loops[0].callers} callers in a loop"
    rows: list[Row] = [("", "servers", in_a_loop, "fewest to most grants of a caller", "under overload")]
    for loop in loops:
        looping, peak = (f"{number(record.rate)}/s" for record in (loop, peaks[loop.contender]))
        rows.append((_name(loop.contender), str(loop.masters), looping, f"{loop.least} to {loop.most}", peak))
    return rows


def _name(contender: str) -> str:
    return f"**{contender}**" if contender.startswith(OURS) else contender


def summary(results: Results) -> list[Row]:
    """Return the medians of all contenders in the most important situations."""
    rows: list[Row] = []
    columns = _situations(results)
    names = contenders(record for _, records in columns for record in records)
    for name in names:
        if name.startswith(RAW):
            continue
        cells = (next((record for record in records if record.contender == name), None) for _, records in columns)
        rows.append((_name(name), *(_cell(cell) for cell in cells)))
    return [("", *(heading for heading, _ in columns)), *rows]


def _situations(results: Results) -> list[tuple[str, list[Record]]]:
    pairs = results.where(lambda record: record.scenario == "pairs")
    most = max(record.masters for record in pairs)
    found = {
        f"{size} server{'s'[: size - 1]}": [r for r in pairs if r.masters == size and r.condition == "healthy"]
        for size in sorted({min(record.masters for record in pairs), most})
    }
    for trouble in ("slow", "hung", "dead"):
        found[f"one of {most} {trouble}"] = [r for r in pairs if (r.masters, r.condition) == (most, f"one {trouble}")]
    relays = results.where(lambda record: record.scenario == "hand-over")
    size = max(record.masters for record in relays)
    callers = max(record.callers for record in relays)
    found[f"{callers} waiting"] = [r for r in relays if (r.masters, r.callers) == (size, callers)]
    return list(found.items())


def _cell(record: Record | None) -> str:
    if record is None:
        return "–"  # noqa: RUF001 (a dash: there is no number)
    if record.median is None:
        trouble = short(record.trouble)
        return "raises" if trouble.endswith(("Error", "Exception")) else trouble or "–"  # noqa: RUF001
    text = time(record.median, record.unit)
    return f"{text} (some: {short(record.trouble)})" if record.trouble else text


def short(trouble: str) -> str:
    """Return the first error, without its count."""
    return trouble.partition("; ")[0].partition(" (")[0]


def time(value: float, unit: str) -> str:
    """Format a time in a suitable unit."""
    micro = value * {"µs": 1, "ms": 1e3}[unit]
    if micro < 1e3:  # noqa: PLR2004 (a millisecond)
        return f"{number(micro)} µs"
    return f"{number(micro / 1e3)} ms" if micro < 1e6 else f"{number(micro / 1e6)} s"  # noqa: PLR2004 (a second)
