"""The ``redlock`` CLI. The only public name is :func:`main`, as in redlock-py.

Installing redlock-py after this library overwrites ``redlock/__init__.py`` and adds ``redlock/cli.py``. Python prefers
a package to a module of the same name, so this package is still imported and can report the broken installation.
"""

import sys

import redlock
from redlock.cli.reinstall import REINSTALL

__all__ = ["main"]

if "AsyncRedlock" not in getattr(redlock, "__all__", ()):
    sys.stderr.write(
        f"error: the redlock-py or redlock package has overwritten the files of redlock-rs\nTo fix this, {REINSTALL}\n"
    )
    sys.exit(2)  # the exit code of `redlock doctor` for an error

from redlock.cli.dispatch import main
