"""Finds distributions that overwrite this one. Imports nothing of ours, so that it loads in that broken state."""

import contextlib
from collections.abc import Iterable
from importlib import metadata


def find_rivals() -> dict[str, str]:
    """Return the version of each other distribution that installs a ``redlock`` package, by name."""
    rivals = {}
    for each in metadata.distributions():
        with contextlib.suppress(OSError, ValueError):  # unreadable metadata
            if _installs_redlock(each) and each.name.replace("_", "-") != "redlock-rs":
                rivals[each.name] = each.version
    return rivals


def _installs_redlock(distribution: metadata.Distribution) -> bool:
    if record := distribution.read_text("RECORD"):  # `files` would look up every installed file
        return "\nredlock/__init__.py," in f"\n{record}"
    return "redlock" in (distribution.read_text("top_level.txt") or "").split()


def describe_fix(rivals: Iterable[str]) -> str:
    """Return how to repair the installation."""
    return (
        f"run `pip uninstall {' '.join([*rivals, 'redlock-rs'])}` (with uv, `uv pip uninstall`), then reinstall "
        'redlock-rs. If a dependency needs the other, see "Packages that require redlock-py" in the migration guide'
    )
