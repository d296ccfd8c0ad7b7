"""Each row of docs/reference/limits.md: the limit is accepted, and the error for one more names it."""

from __future__ import annotations

import argparse
import io
import itertools
import re
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from redlock import QuorumUnavailable, Redlock
from redlock._clients import urls
from redlock.cli import durations, parser, servers
from support.locks import with_long_timeout
from support.readers import add_readers

URL = "redis://127.0.0.1:1"  # nothing connects to it
PAGE = (Path(__file__).parents[2] / "docs/reference/limits.md").read_text()
LIMITS = {size: int(limit.replace(",", "")) for size, limit in re.findall(r"^\| (.+?) \| ([\d,]+)", PAGE, re.MULTILINE)}
MIB = 1024 * 1024
READERS = "Readers listed for one lock"


def in_memory():
    return Redlock.from_url("memory://")


def names_of_size(total):
    return [bytes([start // MIB]) * min(MIB, total - start) for start in range(0, total, MIB)]


def read_urls_file(size):
    with mock.patch("sys.stdin", SimpleNamespace(buffer=io.BytesIO(URL.encode().ljust(size, b"\n")))):
        return servers._read_urls_file("-")


CALLS = {
    "Duration": lambda size: in_memory().mutex("r", timeout=size),
    "Duration in the CLI": lambda size: durations.seconds(f"{size}d"),
    "TTL of a renewed lock, as a plain number": lambda size: in_memory().mutex("r", ttl=size),
    "TTL of `lock()`": lambda size: Redlock([URL], retry_count=-1).lock("r", size),
    "Name or value for `lock()`": lambda size: Redlock([URL], retry_count=-1).lock("r" * size, 1000),
    "Name of a mutex or read-write lock": lambda size: in_memory().rwlock("r" * size),
    "Name of a semaphore": lambda size: in_memory().semaphore("r" * size, 2),
    "Names in one mutex": lambda size: in_memory().mutex(list(range(size))),
    "Size of the names in one mutex": lambda size: in_memory().mutex(names_of_size(size)),
    "Permits": lambda size: in_memory().semaphore("r", size),
    "`owner`": lambda size: in_memory().mutex("r", owner="o" * size),
    "`prefix`": lambda size: Redlock([URL], prefix="p" * size),
    "Pattern for `locks()`": lambda size: in_memory().locks("[" * size),
    "Servers": lambda size: Redlock.from_url(" ".join(f"redis://127.0.0.1:{port + 1}" for port in range(size))),
    "`min_replicas`": lambda size: Redlock([URL], min_replicas=size),
    "URL in `from_url()` or the CLI": lambda size: Redlock.from_url(f"{URL}?password=".ljust(size, "p")),
    "URLs in `from_url()` or `REDLOCK_URLS`": lambda size: Redlock.from_url(URL.ljust(size)),
    "URL or setting in the constructor": lambda size: Redlock([f"{URL}?password=".ljust(size, "p")]),
    "`--urls-file`": read_urls_file,
    "`redlock doctor --samples`": lambda size: parser._sample_count(str(size)),
}


def test_every_row_is_tested():
    assert LIMITS.keys() == {*CALLS, READERS}


@pytest.mark.parametrize("size", CALLS)
def test_limit_is_exact_and_named(size):
    limit = LIMITS[size]
    CALLS[size](limit)
    message = "looks like milliseconds" if "plain number" in size else rf"\b{limit}(\b|d)"
    with pytest.raises((ValueError, Warning, argparse.ArgumentTypeError), match=message):
        CALLS[size](limit + 1)


@pytest.mark.parametrize(
    "call",
    [
        lambda text: Redlock.from_url(URL, prefix=text),
        lambda text: Redlock([text]),
        lambda text: Redlock([{"host": text}]),
        lambda text: Redlock.from_url(URL, password=text),
        lambda text: in_memory().mutex([text[:MIB]] * 3000),
        lambda text: in_memory().semaphore(text, 2),
    ],
    ids=["prefix", "URL", "setting", "option", "names", "semaphore"],
)
def test_huge_argument_is_rejected_by_its_size(call):
    """Parsing it first would take seconds, and find the stray space."""
    with pytest.raises((ValueError, Warning), match="must be at most"):
        call(f"{URL}?password=".ljust(10 * MIB))


@pytest.mark.parametrize(
    "call, message",
    [
        (lambda: Redlock([URL], prefix="\u20ac" * 1100), "prefix must be at most 1024 bytes long, not 3300$"),
        (lambda: in_memory().mutex("r", owner="\u20ac" * 300), "owner must be at most 256 bytes long, not 900$"),
        (lambda: in_memory().mutex("r", owner="o" * 65 * MIB), "owner must be at most 256 bytes .* or more$"),
        (lambda: in_memory().mutex("r" * 65 * MIB), "name must be at most 1048576 bytes"),
        (lambda: in_memory().semaphore(b"r" * 65 * MIB, 2), "name must be at most 2048 bytes"),
        (lambda: in_memory().mutex("r", timeout=10**400), "timeout must be between 0 and"),
    ],
)
def test_message_has_true_size_and_own_limit(call, message):
    with pytest.raises(ValueError, match=message):
        call()


def test_long_argument_gets_usage_error(capsys):
    """This would hang if the search for a password took quadratic time."""
    with pytest.raises(SystemExit):
        parser.build().parse_known_args(["run", "r", "--ttl", "x" * MIB, "--", "true"])
    assert "invalid duration" in capsys.readouterr().err


@pytest.mark.parametrize(
    "check, start, repeated, end",
    [
        (urls.split_urls, "redis://h", " #", "@" + "h" * 500_000),
        (urls.find_parse_error, "redis://", "h", ""),
        (urls.find_parse_error, "redis://", ",h", "/@"),
        (urls.find_parse_error, "redis://h/", "#", ""),
        (urls.find_parse_error, "redis://h", "?password=", ""),
        (urls.has_invalid_database, "redis://h", "/", "x"),
        (urls._QUOTED_OR_LABELED.search, "", ".", ""),
    ],
    ids=["comment", "host", "hosts", "fragment", "options", "path", "label"],
)
def test_url_check_does_not_hang(check, start, repeated, end):
    """A pattern that takes quadratic time would need an hour."""
    assert bool(check(start + repeated * 250_000 + end)) == bool(check(start + repeated * 2 + end))


def test_endless_input_is_rejected():
    with pytest.raises(Warning, match="at most 1000 servers"):
        Redlock(itertools.repeat(URL))
    with pytest.raises(ValueError, match="at most 1000 servers"):
        servers.validate_urls(["not even looked at"] * 100_000)


@pytest.mark.linux("/dev/zero")
def test_endless_urls_file_is_rejected():
    with pytest.raises(ValueError, match="at most 1048576 bytes"):
        servers._read_urls_file("/dev/zero")


@pytest.mark.slow
def test_listing_too_many_readers_is_an_error(masters):
    (server,) = masters(1)
    dlm = Redlock([with_long_timeout(server).url])
    add_readers(server, "r", LIMITS[READERS] + 1)
    with pytest.raises(QuorumUnavailable, match=f"more than {LIMITS[READERS]} readers"):
        dlm.status("r")
    assert dlm.locked("r")
