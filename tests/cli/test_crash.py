"""A crash has its own exit code, because Python's 1 would report a result, such as "the lock is free"."""

from __future__ import annotations

from unittest import mock

import pytest

from support.command import urls


class PanicException(BaseException):
    """Like the exception that PyO3 raises for a panic."""


@pytest.mark.parametrize("error", [KeyError, MemoryError, PanicException])
@pytest.mark.parametrize("where", ["redlock.cli.parser.build", "redlock.Redlock.status"])
def test_crash_exits_70(masters, run, where, error):
    words = [*urls(masters(1)), "status", "r"]
    assert run(*words)[0] == 1
    with mock.patch(where, side_effect=error("oops")):
        code, out, err = run(*words)
    assert (code, out) == (70, "")
    assert err.startswith("Traceback")
    assert error.__name__ in err
