"""A user who searches docs/troubleshooting.md for a real server's error or warning finds it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from redlock import QuorumUnavailable, Redlock
from support.servers import wait_until

PAGE = (Path(__file__).parents[2] / "docs" / "troubleshooting.md").read_text()


def is_listed(message, heading):
    """Return whether `message` contains a phrase from the first column of the table under `heading`."""
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    first_column = "".join(re.findall(r"^\|(.*?)\|", section, re.MULTILINE))
    return any(phrase in message for phrase in re.findall(r"`(.*?)`", first_column))


def assert_error_is_listed(url):
    with Redlock.from_url(url) as dlm, pytest.raises(QuorumUnavailable) as caught, dlm.mutex("r", timeout=0):
        pass
    assert is_listed(str(caught.value), "A call raises `QuorumUnavailable`")


def test_stopped_server(spawn):
    server = spawn()
    server.kill()
    assert_error_is_listed(server.url)


@pytest.mark.parametrize("credentials", [":wrong@", ""])
def test_rejected_credentials(spawn, credentials):
    assert_error_is_listed(spawn(password="secret").url.replace(":secret@", credentials))


@pytest.mark.parametrize("setting, password", [("maxmemory", None), ("maxclients", None), ("maxclients", "secret")])
def test_full_server(spawn, setting, password):
    server = spawn(password=password)
    server.admin.config_set(setting, 1)
    assert_error_is_listed(server.url)


def test_grace_period(spawn, caplog):
    server = spawn()
    with Redlock.from_url(server.url) as dlm:
        with dlm.mutex("r"):
            pass
        server.restart()
        with dlm.mutex("r"):
            pass
    wait_until(lambda: "failed over" in caplog.text)
    (message,) = (each for each in caplog.messages if "failed over" in each)
    assert is_listed(message, "The log has a warning")
