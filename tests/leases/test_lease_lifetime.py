"""Only the holder ends a lock early: not the garbage collector, not an exit handler, and not a fork."""

import gc
import logging
import textwrap
import time

import pytest

from support.locks import held, manager, nothing_left
from support.programs import PRELUDE, Program, run
from support.servers import wait_until


@pytest.mark.parametrize("auto_extend", [True, False])
def test_dropped_lease_expires_with_a_warning(face, servers, caplog, auto_extend):
    dlm = face(servers)
    end = time.monotonic() + dlm.acquire("r", 1500, auto_extend=auto_extend).remaining / 1000 - 0.3
    wait_until(lambda: gc.collect() is None or "was dropped" in caplog.text)
    assert [record.levelno for record in caplog.records if "was dropped" in record.message] == [logging.WARNING]
    with manager(servers).acquire("r", 10_000, timeout=5):
        assert time.monotonic() > end
    assert (dlm.stats().held, dlm.stats().lost, dlm.stats().released) == (0, 1, 0)


# The program says "working" at a late moment of its end, and goes on when it hears a line.
LATE_WORK = {
    "exit handler": "atexit.register(work)",
    "thread": "threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()",
    "finalizer": "import weakref; weakref.finalize(work, work)",
    "destructor": """
        class Saver:
            def __del__(self, work=work):
                self.dlm.unlock(self.gone)  # a failed release must not end other leases
                work()
        saver = Saver()
        saver.dlm, saver.gone = redlock.Redlock(sys.argv[1:]), Lock(0, "other", "key")
    """,
}
ACQUIRE = {
    "threads": "redlock.Redlock(sys.argv[1:]).acquire('r', 60_000, auto_extend=True)",
    "asyncio": "asyncio.run(redlock.AsyncRedlock(sys.argv[1:]).acquire('r', 60_000, auto_extend=True))",
}


@pytest.mark.parametrize("acquire", ACQUIRE.values(), ids=ACQUIRE)
@pytest.mark.parametrize("register", LATE_WORK.values(), ids=LATE_WORK)
def test_lease_is_held_while_python_code_can_run_and_released_then(servers, register, acquire):
    source = f"""
import asyncio, atexit, os, sys, threading
work = eval("lambda: (write(1, b'working\\\\n'), read(0, 1))", {{"write": os.write, "read": os.read}})
{register if "atexit" in register else ""}
import redlock
from redlock import Lock
{"" if "atexit" in register else textwrap.dedent(register)}
lease = {acquire}
"""
    with Program(source, *(server.url for server in servers), prelude="") as program:
        assert program.hear() == "working"
        assert not manager(servers).try_lock("r", 1000, timeout=0.2)
        program.say()
        assert program.finish() == (0, "", "")
    assert held(servers).count(None) >= 2


def test_lease_of_an_exit_handler_is_renewed(servers):
    source = """
        import atexit
        dlm = Redlock(sys.argv[1:])
        @atexit.register
        def save():
            with dlm.acquire("r", 900, auto_extend=True):
                time.sleep(1.2)
            say("held")
    """
    assert run(source, *(server.url for server in servers)) == "held\n"
    nothing_left(servers)


def test_lease_is_renewed_while_other_threads_fork_all_the_time(servers):
    source = """
        import subprocess
        def spawn():
            while time.monotonic() < end:
                subprocess.run(["true"], preexec_fn=os.setsid)
        with Redlock(sys.argv[1:]).acquire("r", 1500, auto_extend=True):
            end = time.monotonic() + 2
            threads = [threading.Thread(target=spawn) for _ in range(16)]
            [thread.start() for thread in threads]
            [thread.join() for thread in threads]
        say("held")
    """
    # This runs after the library's own hook. It makes the forks as slow as those of a large process.
    slow = "import concurrent.futures.thread, os, time\n"
    slow += "os.register_at_fork(before=lambda: time.sleep(random.random() / 5))\n"
    assert run(source, *(server.url for server in servers), prelude=slow + PRELUDE) == "held\n"
