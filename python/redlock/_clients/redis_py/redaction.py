"""Removes passwords from redis-py's error messages before they are raised or logged."""

import re
from collections.abc import Callable, Mapping
from typing import Any, TypeVar
from urllib.parse import unquote

import redis

from redlock._clients.redis_py.settings import SUPPORTED_SETTINGS, NotNativeError, live_settings

S = TypeVar("S")
T = TypeVar("T")

_QUOTED = re.compile(r"""(?<!\w)(['"])(.*)\1(?!\w)""", re.DOTALL)


def call_with_redacted_errors(function: Callable[[S], T], source: S, secrets: set[str]) -> T:
    """Return ``function(source)``. Like redlock-py, convert any error to a ``Warning``, but with secrets masked."""
    try:
        return function(source)
    except NotNativeError:
        raise
    except Exception as error:  # noqa: BLE001 - redlock-py's contract
        text = str(error)
        if type(error) is ValueError and isinstance(source, (str, bytes)):
            # Any part of a malformed URL may be a password, so mask all quoted text except option names.
            options = redis.connection.URL_QUERY_ARGUMENT_PARSERS
            text = _QUOTED.sub(lambda found: found[0] if found[2] in options else "***", text)
    # Raise outside the `except` block, so that the original error, which may quote a password, is not chained.
    raise Warning(_mask_secrets(text, secrets))


def error_text(server: Any, error: Exception) -> str:
    """Return a client error's message without the password, which a server may echo in reply to ``AUTH``."""
    if type(error).__name__ == "AuthenticationError":
        return "authentication failed: the password was not accepted"
    return _mask_secrets(str(error).partition(", with args beginning with")[0], secrets_of(live_settings(server)))


def _mask_secrets(text: str, secrets: set[str]) -> str:
    for secret in sorted(secrets, key=len, reverse=True):
        text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", "***", text)
    return text


def secrets_of(item: object) -> set[str]:
    """Return the strings to mask in errors: passwords, and the parts of a URL's userinfo, which urllib may quote."""
    if isinstance(item, bytes):
        item = item.decode(errors="replace")
    if isinstance(item, str):
        rest = item.partition("://")[2]
        login = rest.rpartition("@")[0] or (rest if rest.startswith(":") else "")
        pieces = re.split(r"[:/?#@&=\s\[\]]", login) + re.split(
            "[:/?#@]", re.sub("[\t\r\n]", "", login)
        )  # as urllib sees it
        return {piece for text in pieces for piece in (text, unquote(text)) if piece}
    if isinstance(item, Mapping):
        # If a password contains a question mark, redis-py parses the rest of the userinfo as an option.
        misread = {
            str(name) for name, value in item.items() if isinstance(value, str) and "@" in value
        } - SUPPORTED_SETTINGS
        # After a mistyped separator, the `password` option ends up inside another option.
        texts = [text for pair in item.items() for text in pair if isinstance(text, str)]
        misread |= {text for text in texts if re.search(r"password\W", text)}
        return misread | {str(value) for name, value in item.items() if value and "password" in str(name)}
    return set()
