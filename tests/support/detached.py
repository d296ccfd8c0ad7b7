"""Server processes that no signal to the test's process group reaches."""

from __future__ import annotations

import subprocess
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence


class Detached(subprocess.Popen[bytes]):
    """A process in a session of its own. A shell can send `SIGCONT` to a job's group, which would thaw a frozen server.

    Killing the test's group does not reach it either, so a second process kills it once the test process is gone.
    """

    def __init__(self, command: Sequence[Any], **options: Any) -> None:
        super().__init__(command, start_new_session=True, **options)
        reaper = ["sh", "-c", 'read _; kill -KILL "$0"', str(self.pid)]
        self._reaper = subprocess.Popen(
            reaper, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True
        )

    def poll(self) -> int | None:
        """Return the exit code, if the process has exited."""
        return None if super().poll() is None else self.wait()

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and then stop its reaper."""
        code = super().wait(timeout)
        with self._reaper:
            self._reaper.kill()
        return code
