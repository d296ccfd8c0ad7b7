"""Run CPython's `threading.Lock` and `threading.RLock` tests against mutexes on real servers."""

from __future__ import annotations

import itertools
import threading
import unittest

import pytest

from support.locks import manager
from support.servers import wait_until

pytestmark = pytest.mark.newest_python

lock_tests = pytest.importorskip("test.lock_tests", reason="this Python was installed without its test package")

NOT_APPLICABLE = {
    "test_at_fork_reinit": "a private method; a child must not free the lock of its parent",
    "test__is_owned": "a private method for threading.Condition, which notifies only within one process",
    "test_release_save_unacquired": "a private method for threading.Condition",
    "test_recursion_count": "a private method for multiprocessing's resource tracker",
    "test_repr_count": "the count in the repr of the C type",
}


@pytest.mark.parametrize(
    "suite, case",
    [
        (suite, case)
        for suite in ("LockTests", "RLockTests")
        for case in unittest.defaultTestLoader.getTestCaseNames(getattr(lock_tests, suite))
    ],
)
@pytest.mark.slow
def test_mutex_passes_cpython_suite(suite, case, servers):
    if case in NOT_APPLICABLE:
        pytest.skip(NOT_APPLICABLE[case])
    dlm, names = manager(servers), itertools.count()
    test = getattr(lock_tests, suite)(case)
    test.locktype = lambda: dlm.mutex(next(names), reentrant=suite == "RLockTests")
    # The cases count threads, so the one that reports lost leases has to run from before them until after them.
    with dlm.mutex("other"):
        wait_until(lambda: "redlock-events" in [thread.name for thread in threading.enumerate()])
        getattr(test, case)()
