"""`make bench`: measures and prints the scenarios. A run of all of them is saved for `make bench-docs`."""

from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import sys
from importlib.metadata import version

from .busy import busy
from .processes import IS_SOURCE_BUILD
from .results import OURS, RESULTS
from .scale import scale
from .scenarios import SCENARIOS


def main() -> None:
    """Measure, print and save."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # this stops the servers, too
    parser = argparse.ArgumentParser(prog="benches", description="Compare this library with others.")
    parser.add_argument("only", nargs="?", choices=[*SCENARIOS, "busy", "scale"], help="run only this scenario")
    parser.add_argument(
        "words", nargs="*", help="run only the rows of `busy` or `scale` whose title contains all of these"
    )
    options = parser.parse_args()
    only = options.only
    if options.words and only not in {"busy", "scale"}:
        parser.error("only `busy` and `scale` can run single rows")
    tables: dict[str, list[object]] = {name: [] for name in SCENARIOS if only in {None, name}}
    for name, rows in tables.items():
        for row in SCENARIOS[name]():
            rows.append(row)
            print(f"\n{row.title}")
            ours = row.cells.get(OURS)
            for library, cell in row.cells.items():
                ratio = f"{cell.value / ours.value:9.2f} times ours" if ours and ours.value else ""
                print(f"  {library:20}{cell.text:>22}{ratio}", flush=True)
    if not only:
        system = f"{platform.system()} with {os.cpu_count()} cores and Python {platform.python_version()}"
        build = "a source build" if IS_SOURCE_BUILD else "the optimized Linux wheel (`make dist`)"
        RESULTS.write_text(json.dumps({"run": f"{build} of version {version(OURS)}, on {system}", "tables": tables}))
    if only in {None, "busy"}:
        busy(options.words)
    if only in {None, "scale"}:
        scale(options.words)


if __name__ == "__main__":
    main()
