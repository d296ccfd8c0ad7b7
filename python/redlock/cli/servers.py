"""Finds out which servers a command uses, and connects to them."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

from redlock import Redlock
from redlock._clients.servers import split_urls, with_hostname_check

TYPE_CHECKING = False
if TYPE_CHECKING:
    import argparse

    from redlock._redlock import Operation, Outcome

STDIN = "-"

_SCHEMES = (
    *("redis", "rediss", "valkey", "valkeys", "unix", "redis+unix"),
    *("redis+sentinel", "rediss+sentinel", "valkey+sentinel", "valkeys+sentinel"),
)
_UNREADABLE = (
    "cannot parse the credentials, host or port; percent-encode special characters in credentials "
    "(space as %20, comma as %2C, / as %2F, ? as %3F, # as %23, @ as %40)"
)
# The beginnings of Python's error messages that quote a part of a URL.
_QUOTING = ("Port ", "Invalid IPv6", "netloc ", "'utf-8'")


def urls(options: argparse.Namespace) -> list[str]:
    """Return the servers' URLs from the arguments, from a file, or from the environment, in this order.

    Raises:
        ValueError: there are none, or the file cannot be read.
    """
    return [with_hostname_check(url) for url in _given_urls(options)]


def _given_urls(options: argparse.Namespace) -> list[str]:
    given = [*(getattr(options, "urls", None) or ()), *(options.redis or ()), *(options.more_redis or ())]
    if given:
        return given
    if options.urls_file is not None:
        return _from_file(options.urls_file)
    text = os.environ.get("REDLOCK_URLS")
    if text is None:
        raise ValueError("no servers configured: set REDLOCK_URLS, or pass --redis URL or --urls-file FILE")
    found = split_urls(text)
    if not found:
        raise ValueError("REDLOCK_URLS is set but contains no URLs")
    return found


def _from_file(path: str) -> list[str]:
    try:
        text = sys.stdin.read() if path == STDIN else Path(path).read_text()
    except OSError as error:
        raise ValueError(f"--urls-file: {error.strerror}") from None  # without the path: it may be a URL by mistake
    found = [url for line in text.splitlines() if not line.lstrip().startswith("#") for url in split_urls(line)]
    if not found:
        raise ValueError(f"--urls-file: no URLs in {path}")
    return found


def manager(options: argparse.Namespace, retry_count: float | None = None, retry_delay: float | None = None) -> Redlock:
    """Return a manager of the servers.

    Args:
        options: the options of the command.
        retry_count: as in :class:`Redlock`.
        retry_delay: as in :class:`Redlock`.

    Raises:
        Warning: the URLs cannot be used together.
        ValueError: a URL cannot be used, or :func:`urls` raises it.
    """
    guards = {"min_replicas": options.min_replicas, "restart_guard": options.restart_guard}
    return Redlock(checked(urls(options)), retry_count, retry_delay, prefix=os.fsencode(options.prefix), **guards)


def checked(given: list[str]) -> list[str]:
    """Return the URLs if all of them can be used.

    An error names a URL by its place in the list, since any part of its text may belong to a password.

    Raises:
        ValueError: a URL cannot be used.
    """
    for number, url in enumerate(given, 1):
        if what := _mistake(url):
            raise ValueError(f"server {number} of {len(given)}: {what}")
    return given


def _mistake(url: str) -> str | None:
    scheme, _, rest = url.partition("://")
    if scheme not in _SCHEMES:
        return f"unsupported URL scheme; expected one of {', '.join(_SCHEMES)}"
    place = re.split("[/?#]", rest)[0]
    if not scheme.endswith("unix") and "@" in rest[len(place) :].partition("=")[0]:
        return _UNREADABLE
    try:
        Redlock([url])
    except Warning as warning:
        text = str(warning)
        if "unexpected keyword argument" in text:
            return "unknown option in the URL"
        return _UNREADABLE if text.startswith(_QUOTING) else text
    return None


def lock_name(options: argparse.Namespace) -> bytes:
    """Return the name of the lock in the bytes that the user typed, so that it does not depend on the locale."""
    return os.fsencode(options.name)


def ask(manager: Redlock, operation: Operation) -> tuple[Outcome, list[tuple[str, str]]]:
    """Run an operation. Return its outcome and the answer of each server, which the public calls do not tell."""
    outcome = manager._route().run(operation)
    return outcome, list(zip(outcome.names, outcome.votes, strict=False))


def names(manager: Redlock) -> list[str]:
    """Return the servers' names: address and database, without secrets."""
    return [each.name for each in manager.stats().servers]
