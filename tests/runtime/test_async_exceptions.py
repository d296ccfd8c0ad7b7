"""Asynchronous exceptions at random points in a call: from signal handlers, thread injection and gevent timeouts.

Wherever a call is interrupted, no keys are left on the masters, held leases are still renewed, and nothing busy-loops.
`STORM_SECONDS=n` sets the duration of each storm of exceptions. `SEED=n` selects different interruption points.
"""

from __future__ import annotations

import importlib.util
import os

import pytest

from support.locks import nothing_left
from support.programs import Program, source_of

SECONDS = float(os.environ.get("STORM_SECONDS") or 2)
SEED = int(os.environ.get("SEED") or 1)  # `make` passes an empty value

pytestmark = pytest.mark.one_python


def storm(servers, method):
    """Run a storm. Return how many exceptions it raised."""
    words = [str(SEED), str(SECONDS), *(server.url for server in servers)]
    with Program(source_of("exception_storm"), method, *words, timeout=120 + 2 * SECONDS) as program:
        output = program.hear()
        assert output.isdigit(), (output, *program.finish())
        nothing_left(servers)
        program.say()
        assert program.finish() == (0, "", "")
    return int(output)


@pytest.mark.timing
def test_signal_handler_exceptions_leave_no_keys(masters):
    assert storm(masters(3), "by_signals") > 10


@pytest.mark.timing
def test_injected_exceptions_leave_no_keys(masters):
    assert storm(masters(3), "into_threads") > 10


@pytest.mark.timing
@pytest.mark.skipif(importlib.util.find_spec("gevent") is None, reason="gevent is not installed")
def test_gevent_timeouts_leave_no_keys(masters):
    assert storm(masters(3), "by_timeouts") > 10
