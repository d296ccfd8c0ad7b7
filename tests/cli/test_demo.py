"""`redlock demo`, which `make demo` runs."""

from __future__ import annotations

from redlock.demo.servers import _free_ports


def test_demo_parses_its_own_arguments(run):
    code, out, _ = run("demo", "--help")
    assert code == 0
    assert "redlock demo" in out


def test_demo_ports_are_unique():
    """The system may reuse a port as soon as it is closed. Among so many ports, it nearly always does."""
    for _ in range(50):
        assert len(set(_free_ports(100))) == 100
