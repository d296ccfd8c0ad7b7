"""Generate a man page for `redlock` and each subcommand from the argument parser: `docs/scripts/man.py DIRECTORY`."""

from __future__ import annotations

import sys
from pathlib import Path

from argparse_manpage.manpage import Manpage  # type: ignore[import-untyped]

from redlock.cli.parser import build, subcommands


def main(directory: Path) -> None:
    """Write the man pages.

    Args:
        directory: the output directory, which is created if necessary.
    """
    directory.mkdir(parents=True, exist_ok=True)
    parser = build()
    for name, each in {"": parser, **subcommands(parser)}.items():
        page = Manpage(each)
        page.prog = f"redlock-{name}" if name else "redlock"
        page.date, page.manual = "", "redlock-rs"
        (directory / f"{page.prog}.1").write_text(str(page))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
