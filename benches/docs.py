"""`make bench-docs`: the tables and plots of the documents, from the newest results."""

from __future__ import annotations

import argparse
import textwrap
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING

from .plots import draw
from .records import Record, Results
from .tables import contended, insert, markdown, ratios, summary, table, title

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

HERE = Path(__file__).parent
ROOT = HERE.parent
IMAGES = ROOT / "docs" / "img"
ALT = {
    "faults": "Lock and unlock with one server slow, hung or dead: milliseconds for each library.",
    "crowd": "Pairs a second by the number of threads that share one manager, for each library.",
    "waiters": "Grants a second of one lock by the number of threads that want it, for each library.",
    "hand-over": "From the unlock until a waiting process holds the lock: milliseconds for each library.",
}
NOTES = {
    "waiters": """\
Each waiter holds the lock for 2 ms and asks again at once. "Each got" has the grants of the waiters with the fewest and
with the most of them. Commands are counted on all servers, with those that scripts run.""",
    "loop": """\
The block is empty, and each caller asks again at once. Our callers in a process share one manager. "Each got" has the
grants of the callers with the fewest and with the most of them.""",
    "load": """\
The capacity is one grant for each measured round trip. The loads follow each other in the same processes, and each is
measured after its first timeout has passed. The wait is that of the requests that were served. After the highest load,
the requests go on at half the capacity.""",
    "leases": """\
Each lease is renewed at every third of its TTL. The way to each server leads through a proxy in a process of its own,
which shares the processors with what is measured. CPU is that of the process that holds the leases, for a renewal.
Of the bytes by which it grew for a lease, those beside Python's objects are the engine's and the allocators'.""",
}
CONTENDED = """\
This table shows how often one contended lock is granted to four processes, over a network with a round trip of 10 ms.
Under overload, four requests arrive for each round trip, and each waits for a second at most."""
FREE = """\
This table shows how long `lock` and `unlock` take when the servers are on the same machine."""


def readme(results: Results) -> str:
    """Return the section of the README."""
    return "\n\n".join(
        [CONTENDED, markdown(contended(results)), FREE, markdown(summary(results)), _machine_line(results)]
    )


def performance(results: Results) -> str:
    """Return the section of docs/performance.md. The page itself has the two main plots."""
    return f"{markdown(contended(results))}\n\nAll figures on this page are from one run on {results.machine['cpu']}."


def appendix(results: Results) -> str:
    """Return the section of docs/internals/measurements.md, with all measurements."""
    facts = _folded("Machine and versions", markdown([("", "measured on and with"), *results.machine.items()]))
    images = [f"![{alt}](../img/{name}.svg){{ .plot }}" for name, alt in ALT.items()]
    return "\n\n".join([markdown(ratios(results)), *images, facts, *_sections(results.records)])


def _folded(heading: str, *parts: str) -> str:
    return "\n\n".join([f'<details markdown="1">\n<summary>{heading}</summary>', *filter(None, parts), "</details>"])


def _sections(records: Iterable[Record]) -> Iterator[str]:
    """Return each table, folded. The first table of a scenario has a note that explains it."""
    notes = dict(NOTES)
    for group in _tables(records):
        yield _folded(_heading(group[0]), notes.pop(group[0].scenario, ""), markdown(table(group)))


def _tables(records: Iterable[Record]) -> list[list[Record]]:
    return [list(group) for _, group in groupby(records, title)]


def _heading(record: Record) -> str:
    text = title(record)
    return text[0].upper() + text[1:]


def _machine_line(results: Results) -> str:
    facts = results.machine
    text = (
        "These are medians. The last column is the time from a release until the next process holds the lock. Measured "
        f"on one machine ({facts['cpu']}, {facts['python']}, {facts['server']}): [Performance] has all results."
    )
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False)


def _newest() -> Path:
    found = sorted((HERE / "results").glob("*.json"))
    if not found:
        raise SystemExit("no results: run `make bench` first")
    return found[-1]


def main() -> None:
    """Write the tables and the plots into the documents."""
    parser = argparse.ArgumentParser(prog="benches.docs", description="Tables and plots for the documents.")
    parser.add_argument("results", type=Path, nargs="?", help="a JSON of a whole `make bench` (default: the newest)")
    path = parser.parse_args().results or _newest()
    results = Results.load(path)
    draw(results.of_this_revision(), IMAGES)
    insert(ROOT / "README.md", readme(results.of_this_revision()))
    insert(ROOT / "docs" / "performance.md", performance(results.of_this_revision()))
    insert(ROOT / "docs" / "internals/measurements.md", appendix(results))
    print(f"The tables and plots of the documents are now those of {path}")


if __name__ == "__main__":
    main()
