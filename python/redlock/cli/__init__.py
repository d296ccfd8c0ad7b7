"""The command ``redlock``. Only :func:`main` is public, under the name that it has in redlock-py.

If redlock-py is installed after this library, it replaces ``redlock/__init__.py`` and adds ``redlock/cli.py``. Python
prefers a package to a module of the same name. So this package still starts, and can say what has happened.
"""

import sys

import redlock
from redlock.cli.reinstall import REINSTALL

__all__ = ["main"]

if "AsyncRedlock" not in getattr(redlock, "__all__", ()):
    sys.stderr.write(
        f"error: the redlock-py or redlock package has overwritten the files of redlock-rs\nTo fix this, {REINSTALL}\n"
    )
    sys.exit(2)  # what `redlock doctor` returns if something is wrong

from redlock.cli.dispatch import main
