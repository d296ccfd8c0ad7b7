"""URLs and prefixes from env files, secrets and editors give the clean result, or an error that names the cause."""

from __future__ import annotations

import io

import pytest

from redlock import AsyncRedlock, Redlock
from support.locks import TTL_MS

BOM = "\N{BYTE ORDER MARK}"
URL = "redis://:Secret@127.0.0.1:1"


@pytest.fixture(params=["REDLOCK_URLS", "file", "stdin"])
def run_with_urls(request, run, tmp_path, monkeypatch):
    """Run the CLI with the text of its URLs in one of the three sources."""

    def call(text, *words):
        if request.param == "REDLOCK_URLS":
            return run(*words, env={"REDLOCK_URLS": text})
        (tmp_path / "urls").write_bytes(text.encode())
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode()), encoding="cp1252"))
        return run("--urls-file", "-" if request.param == "stdin" else str(tmp_path / "urls"), *words)

    return call


@pytest.mark.parametrize(
    "template",
    [
        "redis://{}/1\r\n",
        "redis://{}/1/",
        BOM + "redis://{}/1",
        BOM + "# was redis://me@old\r\nredis://{}/1\r\n",
        "redis://{}/1 # the café's server",
        "REDIS://{}/1",
        "Valkey://{}/1",
    ],
)
def test_untidy_url_finds_held_lock(masters, run_with_urls, template):
    (server,) = masters(1)
    assert Redlock([{"port": server.port, "db": 1}]).lock("r", TTL_MS)
    text = template.format(f"{server.host}:{server.port}")
    assert run_with_urls(text, "status", "r")[0] == 0
    assert Redlock.from_url(text).locked("r")


@pytest.mark.parametrize(
    "text, cause",
    [
        (f"{URL}/1;", "database must be a number"),
        (f"{URL}/db1", "database must be a number"),
        (f"{URL}/${{DB}}?socket_timeout=1", "database must be a number"),
        (f"{URL}/1/2", "database must be a number"),
        (f'{URL}/1"', "quotes"),
        (f"{URL}'", "quotes"),
        (f'"{URL}/1"', "quotes"),
        (f'["{URL}", "redis://b"]', "quotes"),
        (f"REDLOCK_URLS={URL}", "variable name"),
        (f"{URL} # first redis://b # second", "comment"),  # folded onto one line, which must not drop a server
        ("redis://app:12 #Secret@cache", "percent-encode"),
        (f"{URL}/1;{URL}/2", "several servers"),
    ],
)
def test_ambiguous_url_error_names_cause(run_with_urls, text, cause):
    code, _, err = run_with_urls(text, "status", "r")
    assert code == 2
    assert cause in err
    with pytest.raises(ValueError, match=cause) as caught:
        Redlock.from_url(text)
    assert "Secret" not in f"{err} {caught.value}"


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_urls_file_in_another_encoding_is_usage_error(run, tmp_path, encoding):
    (tmp_path / "urls").write_text("redis://:café@127.0.0.1:1", encoding=encoding)
    error = "error: --urls-file: not UTF-8 text; save the file as UTF-8\n"
    assert run("--urls-file", str(tmp_path / "urls"), "status", "r") == (2, "", error)


@pytest.mark.parametrize("manager", [Redlock, AsyncRedlock])
@pytest.mark.parametrize(
    "path, db, warnings", [("/1;", 0, 1), ('/1"', 0, 1), ("/db1", 0, 1), ("/1\r\n", 1, 0), ("/1/", 1, 0), ("//", 0, 0)]
)
def test_constructor_keeps_database_of_redis_py_and_warns(caplog, manager, path, db, warnings):
    for url in (URL + path, (URL + path).encode()):
        assert manager([url]).stats().servers[0].name == f"127.0.0.1:1/{db}"
    assert caplog.text.count(f"using 127.0.0.1:1/{db}, but") == warnings
    assert "Secret" not in caplog.text


@pytest.mark.parametrize("prefix", ["app:\r", "app:\n", "app: ", '"app:"', "'app:'", BOM + "app:", "app: # ours"])
def test_untidy_prefix_is_reported(masters, run, caplog, prefix):
    (server,) = masters(1)
    for words in (["run", "r", "--", "false"], ["lock", "r", "20s"], ["doctor"]):
        code, _, err = run(*words, env={"REDLOCK_URLS": server.url, "REDLOCK_PREFIX": prefix})
        assert code == 2
        assert f"REDLOCK_PREFIX or --prefix: the prefix {prefix!r}" in err
    with pytest.raises(ValueError, match="the prefix"):
        Redlock.from_url(server.url, prefix=prefix)
    assert not server.keys()

    assert Redlock([server.url], prefix=prefix).lock("r", TTL_MS)
    assert caplog.text.count(f"the prefix {prefix!r}") == 1
    # Both ways to keep such a prefix find the same lock.
    assert Redlock.from_url(server.url, prefix=prefix.encode()).locked("r")
    assert run("--redis", server.url, "status", f"{prefix}r")[0] == 0


@pytest.mark.parametrize("prefix", ["my app:", "{app}#", "l'été;"])
def test_unusual_prefix_is_used_as_given(masters, run, caplog, prefix):
    (server,) = masters(1)
    assert Redlock.from_url(server.url, prefix=prefix).lock("r", TTL_MS)
    assert run("status", "r", env={"REDLOCK_URLS": server.url, "REDLOCK_PREFIX": prefix})[0] == 0
    assert server.keys() == {f"{prefix}r".encode()}
    assert "the prefix" not in caplog.text
