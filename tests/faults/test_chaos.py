"""A short version of `make chaos`: a few seconds of random faults on real servers, with a fixed seed."""

from __future__ import annotations

import pytest

from chaos.failover import measure
from chaos.random_faults import PERMITS, Chaos, count_lost_updates, overlapping_writes


@pytest.mark.slow
@pytest.mark.usefixtures("_background_loop")
def test_no_lost_updates(record_property):
    """Stale writes by holders that were paused for too long do not count: only fencing can prevent them."""
    for seconds in (12, 24, 48):  # on a busy machine, a short run ends before the workers have done enough
        report = Chaos(seed=7).run(seconds=seconds)
        record_property("report", str(report))
        assert report.lost == report.false_alarms == 0
        assert report.most_holders <= PERMITS
        assert report.overlapping_writes == 0
        is_shared = report.most_holders == PERMITS and report.most_readers > 1
        if report.updates > 20 and report.faults.total() > 10 and is_shared and report.writes > 2:
            return
    pytest.fail(f"too little has happened: {report}")


@pytest.mark.parametrize(
    "lines, lost",
    [
        pytest.param(["1 0 a", "2 1 b", "2 1 c"], (1, 0), id="two holders"),
        pytest.param(["1 0 a", "2 1 b", "1 0 late", "3 2 c"], (0, 1), id="stale write after a holder's read"),
        pytest.param(["1 0 a", "2 1 b", "1 0 late", "2 1 c"], (0, 1), id="stale write before a holder's read"),
        pytest.param(["1 0 late", "1 0 a"], (0, 0), id="stale write is overwritten"),
        pytest.param(["1 0 a", "2 1 b", "1 0 late", "3 2 c", "3 2 d"], (1, 1), id="stale write and two holders"),
    ],
)
def test_stale_write_neither_adds_nor_hides_a_loss(lines, lost):
    assert count_lost_updates(lines, {"late"}) == lost


def test_only_overlaps_with_a_write_are_counted():
    assert overlapping_writes(["1 3", "2 4", "6.5 8"], ["4 5", "6 7", "9 11", "10 12"]) == 3


def test_measure_counts_overlaps_and_gaps():
    holds = [(8, 13), (9, 10), (11, 12), (12.5, 14), (14, 15), (18, 25), (21, 22)]
    assert measure(holds, 10, 20) == (2, 3)
