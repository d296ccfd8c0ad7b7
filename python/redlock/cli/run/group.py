"""Signals a process group, for both ``redlock run`` and its watchdog."""

import os
import signal

POLL_INTERVAL = 0.05  # seconds between checks on a process group whose exit does not raise SIGCHLD


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group.

    Returns:
        Whether the group exists.
    """
    try:
        os.killpg(group, number)
    except ProcessLookupError:
        return False
    except PermissionError:  # the group exists but belongs to another user
        return True
    return True


def group_exists(group: int) -> bool:
    """Return whether any process is left in a process group."""
    return signal_group(group, 0)


def terminate(group: int, grace: float) -> bool:
    """Send SIGTERM to a process group, then SIGCONT in case the group is stopped.

    Args:
        group: the process group ID.
        grace: seconds until the caller sends SIGKILL. If 0, no signal is sent.

    Returns:
        Whether ``grace`` is positive and the group exists.
    """
    if grace <= 0:
        return False
    if not signal_group(group, signal.SIGTERM):
        return False
    return signal_group(group, signal.SIGCONT)
