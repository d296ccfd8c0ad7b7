"""Run a program as PID 1 of a new Linux PID namespace, as a container does. Does not need root."""

from __future__ import annotations

import shlex
import subprocess

import pytest

from .programs import PRELUDE, run

_UNSHARE = ("unshare", "--map-root-user", "--pid", "--fork")


def run_as_pid_1(source: str, *arguments: str, prelude: str = PRELUDE) -> str:
    """Like `programs.run`. Skips the test where PID namespaces are unavailable."""
    status, reason = subprocess.getstatusoutput(shlex.join([*_UNSHARE, "true"]))
    if status:
        pytest.skip(f"cannot create PID namespaces: {reason}")
    return run(source, *arguments, prelude=prelude, wrapper=_UNSHARE)
