"""Splits and checks server URLs as text. No message quotes a URL, because any part of it may belong to a password."""

import re
from urllib.parse import unquote

MAX_SERVERS = 1000
MAX_URLS_LENGTH = 1024 * 1024  # of a text that lists URLs, and of a URL or setting in the constructor
_MAX_URL_LENGTH = 16 * 1024
CANNOT_PARSE = (
    "cannot parse the credentials, host or port; percent-encode special characters in credentials "
    "(space as %20, comma as %2C, / as %2F, ? as %3F, # as %23, @ as %40, & as %26), and start the options with ?"
)

# A URL can have a million characters, so each pattern must match any text in linear time.
_COMMENT = re.compile(r"\s#")
_QUOTED_OR_LABELED = re.compile(r"^[\w+]*[^\w+:][^:]*://|^[^?]*[\"'\u2019\u201d]$")
# Matches a string that lists several servers. redis-py would ignore all but one.
_SEVERAL_URLS = re.compile(
    r"\S\s*[\s,;|](redis|valkey|unix)[+\w]*://"  # a separator before another scheme
    r"|^rediss?://([^/?#]*@)?(?=[^@]*$)"  # or, after the last "@",
    r"[^/?#]*(/\d*[\s,;|]*)?[\s,;|][^\s,;|?#]"  # between hosts or after the database
)
# Matches a URL in which redis-py would read part of the password as the port, the database or an option.
_SPLIT_PASSWORD = re.compile(
    r"""
    ^(?![\w+]*unix://([^/?\#]*@)?/)[^/]*//          # unless the URL has a socket's path,
    [^/?\#]*(?=[/?\#])                              # after the host, an "@" is in:
    ( /[^?]*@                                       # the path,
    | [^\#]*\#.*@                                   # the fragment,
    | [^?]*\?([^&]*&)*(?!(\w*password|\w*name|ssl_\w+)=)[^&]*@  # or an option that does not take text
    )
    | ^[^/]*//[^/?]*/[^?]*password=                 # "&" instead of "?"
    | ^[^?]*\?(?:(?!password=).)*password=          # after the first password option:
      .*(\#|&(?![a-z_]+=)[^&=]+=)                   # a "#", or an "&" that starts no option
    """,
    re.DOTALL | re.VERBOSE,
)
_PATH = re.compile(r"(?:redis|valkey)s?://[^/?#]*(?P<path>[^?#]*)", re.IGNORECASE)


def split_urls(text: str) -> list[str]:
    """Split ``text`` into URLs. A comma is a separator only before a scheme, because Sentinel URLs contain commas."""
    if len(text) > MAX_URLS_LENGTH:
        raise ValueError(f"the list of URLs must be at most {MAX_URLS_LENGTH} characters long")
    lines = [_strip_comment(line) for line in text.replace("\ufeff", "").splitlines()]  # drop byte order marks
    urls = [part.strip(",") for line in lines for part in re.split(r"\s|,(?=[\w+]+://)", line)]
    return [url for url in urls if url]


def _strip_comment(line: str) -> str:
    if line.lstrip().startswith("#"):
        return ""
    # A comment after a URL can't contain "@" or "://": it might be the rest of a password, or another server.
    comment = _COMMENT.search(line, max(0, line.rfind("@"), line.rfind("://")))
    return line[: comment.start()] if comment else line


def find_parse_error(url: str) -> str | None:
    """Return why redis-py would connect to another server than ``url`` means, or ``None``."""
    if _SEVERAL_URLS.search(url):
        return "URL contains several servers; list one item per server, or use spaces in from_url and the CLI"
    return CANNOT_PARSE if _SPLIT_PASSWORD.search(url) else None


def has_invalid_database(url: str) -> bool:
    """Return whether the path is not a number. redis-py would ignore it, or read ``/1/2`` as 12."""
    match = _PATH.match(url)
    return bool(match and not re.fullmatch(r"(/*\d+)?[/\s]*", unquote(match["path"])))


def find_url_error(url: str) -> str | None:
    """Return why ``from_url`` and the CLI reject ``url``, or ``None`` to let the constructor decide."""
    if len(url) > _MAX_URL_LENGTH:
        return f"a URL must be at most {_MAX_URL_LENGTH} characters long"
    if url.startswith("#"):
        return "put a comment that contains @ or :// on its own line, and percent-encode a password's spaces and #"
    if _QUOTED_OR_LABELED.search(url):
        return "remove the quotes, brackets, variable name or invisible characters around the URL"
    if error := find_parse_error(url):
        return error
    if has_invalid_database(url):
        return "the database must be a number, with nothing after it; redis-py reads /db1 or /1; as /0, not as /1"
    return None
