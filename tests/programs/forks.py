"""Helpers for a program that forks. `support.namespaces` starts one as PID 1, which `in_sandbox` requires."""

import ctypes
import os
import sys
import traceback
import warnings

CLONE_NEWPID = 0x20000000

warnings.simplefilter("ignore", DeprecationWarning)  # about threads at a fork


def in_child(function):
    if not (pid := os.fork()):
        try:
            function()
        except BaseException:  # noqa: BLE001 - the child must not return to its parent's code
            traceback.print_exc()
            sys.stderr.flush()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0


def in_sandbox(function):
    """Call a function in a child that is PID 1 of a new namespace. The caller can no longer fork or start threads."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWPID) == 0
    in_child(function)


def in_nested_sandbox(function):
    """Do the same in a grandchild, whose parent has another process ID."""
    in_child(lambda: in_sandbox(function))
