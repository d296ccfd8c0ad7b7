"""The garbage collector can end a block or release a lock at any allocation, even inside `ContextVar.set`.

Python 3.10 and 3.11 crash if a context variable is written there. `.ci/matrix` runs these tests on one of them.
"""

from __future__ import annotations

import pytest

from support.locks import nothing_left
from support.programs import run, source_of

pytestmark = pytest.mark.newest_python

PROGRAM = source_of("finalizers")


@pytest.mark.parametrize(
    "manager, abandon",
    [
        ("Redlock", "generator"),
        ("Redlock", "release"),
        ("Redlock", "lost_block"),
        ("Redlock", "whole_block"),
        ("Traced", "generator"),
        ("Overriding", "unlock"),
        ("AsyncRedlock", "async_generator"),
        ("AsyncRedlock", "coroutine"),
        ("AsyncRedlock", "release"),
    ],
)
def test_collector_releases_without_crash_or_warning(masters, monkeypatch, manager, abandon):
    (server,) = masters(1)
    monkeypatch.setenv("PYTHONMALLOC", "debug")  # makes a use after free crash reliably
    run(PROGRAM, f"{server.url}?socket_timeout=20", manager, abandon)
    nothing_left([server])


def test_collection_does_not_call_greenlet():
    """Under uWSGI, the last collections run after greenlet has destroyed its thread state. See test_uwsgi.py."""
    pytest.importorskip("gevent")
    source = """
    import gc, gevent, greenlet
    greenlet.getcurrent = lambda: say("called")
    gc.collect()
    """
    assert run(source) == ""


def test_other_greenlets_do_not_count_as_finalizers(masters):
    """Under gevent, a finalizer that waits lets other greenlets run in the middle of the collection."""
    pytest.importorskip("gevent")
    source = """
    import gc, greenlet
    dlm = Redlock(sys.argv[1:])
    mutex = dlm.mutex("r", reentrant=True)

    def steal():
        try:
            mutex.release()
        except RuntimeError:
            say("refused")

    class Finalizer:
        def __del__(self):
            self.lease.release()
            greenlet.greenlet(steal).switch()

    mutex.acquire()
    cycle = Finalizer()
    cycle.lease, cycle.itself = take(dlm, "other"), cycle
    del cycle
    gc.collect()
    """
    assert run(source, masters(1)[0].url) == "refused\n"
