"""Resolves and validates the CLI's server URLs, and creates the lock manager."""

import argparse
import os
import sys
from contextlib import nullcontext
from pathlib import Path

from redlock import Redlock
from redlock._clients.urls import CANNOT_PARSE, MAX_SERVERS, MAX_URLS_LENGTH, find_url_error, split_urls
from redlock._core.redlock import find_prefix_error
from redlock._redlock import Outcome

STDIN = "-"

_SCHEMES = (
    *("redis", "rediss", "valkey", "valkeys", "unix", "redis+unix"),
    *("redis+sentinel", "rediss+sentinel", "valkey+sentinel", "valkeys+sentinel"),
)
# Prefixes of the standard library's error messages that quote part of a URL.
_URL_QUOTING_ERRORS = ("Port ", "Invalid IPv6", "netloc ", "'utf-8'")


def urls(options: argparse.Namespace) -> list[str]:
    """Return the server URLs from the first source given: arguments, ``--urls-file``, or ``REDLOCK_URLS``.

    Raises:
        ValueError: no URLs are configured, the file cannot be read, or the prefix is invalid. The prefix is checked
            here because every subcommand that uses it needs the URLs first.
    """
    if error := find_prefix_error(options.prefix):
        raise ValueError(f"REDLOCK_PREFIX or --prefix: {error}, or make the prefix part of NAME to keep them")

    positional = getattr(options, "urls", None)  # only `doctor` accepts these
    given = [*(positional or ()), *(options.redis or ()), *(options.more_redis or ())]
    if given:
        return given
    if options.urls_file is not None:
        return _read_urls_file(options.urls_file)
    text = os.environ.get("REDLOCK_URLS")
    if text is None:
        raise ValueError("no servers configured: set REDLOCK_URLS, or pass --redis URL or --urls-file FILE")
    found = split_urls(text)
    if not found:
        raise ValueError("REDLOCK_URLS is set but contains no URLs")
    return found


def _read_urls_file(path: str) -> list[str]:
    try:
        with nullcontext(sys.stdin.buffer) if path == STDIN else Path(path).open("rb") as file:
            data = file.read(MAX_URLS_LENGTH + 1)
        if len(data) > MAX_URLS_LENGTH:
            raise ValueError(f"--urls-file: the file must be at most {MAX_URLS_LENGTH} bytes long")
        found = split_urls(data.decode())
    except OSError as error:
        raise ValueError(f"--urls-file: {error.strerror}") from None  # omit the path, in case a URL was passed
    except UnicodeDecodeError:
        raise ValueError("--urls-file: not UTF-8 text; save the file as UTF-8") from None
    if not found:
        raise ValueError(f"--urls-file: no URLs in {path}")
    return found


def create_manager(
    options: argparse.Namespace, retry_count: float | None = None, retry_delay: float | None = None
) -> Redlock:
    """Create a lock manager for the configured servers.

    Args:
        options: the parsed options.
        retry_count: passed to :class:`Redlock`.
        retry_delay: passed to :class:`Redlock`.

    Raises:
        Warning: the URLs cannot be used together, for example because a server is listed twice.
        ValueError: a URL is invalid, or :func:`urls` failed.
    """
    return Redlock(
        validate_urls(urls(options)),
        retry_count,
        retry_delay,
        prefix=os.fsencode(options.prefix),
        min_replicas=options.min_replicas,
        restart_guard=options.restart_guard,
    )


def validate_urls(given: list[str]) -> list[str]:
    """Validate the URLs and return them unchanged.

    Errors identify a URL by position, because any part of a malformed URL may belong to a password.

    Raises:
        ValueError: a URL is invalid.
    """
    if len(given) > MAX_SERVERS:
        raise ValueError(f"expected at most {MAX_SERVERS} servers, not {len(given)}")
    for number, url in enumerate(given, 1):
        if error := _find_url_error(url):
            raise ValueError(f"server {number} of {len(given)}: {error}")
    return given


def _find_url_error(url: str) -> str | None:
    """Return what is wrong with ``url``, without quoting it, or ``None`` if it is valid."""
    if error := find_url_error(url):
        return error
    if url.partition("://")[0].lower() not in _SCHEMES:
        return f"unsupported URL scheme; expected one of {', '.join(_SCHEMES)}"

    try:
        Redlock([url])
    except Warning as warning:
        text = str(warning)
        if "unexpected keyword argument" in text:
            return "unknown option in the URL"
        return CANNOT_PARSE if text.startswith(_URL_QUOTING_ERRORS) else text
    return None


def lock_name(options: argparse.Namespace) -> bytes:
    """Return the lock name as the raw bytes from the command line, so that the name is independent of the locale."""
    return os.fsencode(options.name)


def replies(outcome: Outcome) -> list[tuple[str, str]]:
    """Return each server's name and reply, which the public API does not expose."""
    return list(zip(outcome.names, outcome.votes, strict=False))
