"""The ``redlock`` CLI. The only public name is :func:`main`, as in redlock-py.

Installing another ``redlock`` package after this one overwrites ``redlock/__init__.py``. redlock-py also adds
``redlock/cli.py``, but Python prefers a package to a module, so this one can still report the broken installation.
"""

import sys

import redlock

__all__ = ["main"]

if "_threads" not in vars(redlock):  # our `__init__.py` imports that subpackage
    from redlock.cli.reinstall import describe_fix, find_rivals

    _rivals = find_rivals()
    sys.stderr.write(
        f"error: {' or '.join(_rivals) or 'another package'} has overwritten the files of redlock-rs\n"
        f"To fix this, {describe_fix(_rivals)}\n"
    )
    sys.exit(2)  # the exit code of `redlock doctor` for an error

from redlock.cli.dispatch import main
