"""Names, owners and servers' fields are printed as text: they can't act on a terminal, a log or a shell."""

from __future__ import annotations

import ast
import codecs
import io
import json
import logging
import os
import random
import re
import subprocess

import pytest
import redis

from redlock import CannotObtainLock, Lock, LockContended, LockLost, MultipleRedlockException, Redlock
from support.command import command, run_cli, urls
from support.locks import TTL_MS, manager, take
from support.tools import require_program

ORDINARY = ["job", "app:orders/{7} eu", "café", "cafe\u0301", "заказ", "注文", "नौकरी", "งานที่", "🔒", "❤️"]
# Neighbors that a careless escape, a lossy decoding, padding or truncation would print alike.
ALIKE = [b"a\nb", b"a\\nb", b"a b", b"\x85", b"\xc2\x85", b"\\x85", b"\xfe", b"a", b"a ", b" a", b"a\\x20"]
LONG = [b"n" * 400 + b"1", b"n" * 400 + b"2"]
PIECES = [
    *"\\'\"`$!;#* \n\r\t\x7f\x9b\u202e\u2028\u200b\U000e0001é",
    "\x1b[2J",
    "$(touch ran)",
    "%s",
    "{0}",
    "n",
    "x41",
]


def arbitrary_names(count):
    """Return different names: the fixed ones, and ``count`` seeded mixtures of special characters and any bytes."""
    rng = random.Random(20)

    def piece():
        return rng.choice(PIECES).encode() if rng.random() < 0.7 else rng.randbytes(1)

    mixtures = [b"k" + b"".join(piece() for _ in range(rng.randint(1, 6))) for _ in range(count)]
    return list(dict.fromkeys([*ALIKE, *LONG, *mixtures]))


def as_argument(name):
    """Return ``name`` as a Python program would pass it."""
    try:
        return name.decode()
    except UnicodeDecodeError:
        return name


def unescape(text):
    """Return the bytes that an escaped name stands for."""
    pieces = re.split(r"(\\u\w{4}|\\U\w{8}|\\x\w\w|\\.)", text)
    return b"".join(
        ast.literal_eval(f"'{each}'").encode() if each[:2] in {"\\u", "\\U"} else codecs.escape_decode(each.encode())[0]
        for each in pieces
    )


def assert_printable_and_distinct(texts):
    assert [text for text in texts if not text.isprintable()] == []
    assert len(set(texts)) == len(texts)


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_cli_prints_names_reversibly(masters, run, run_json, monkeypatch):
    (server,) = masters(1)
    names = arbitrary_names(25)
    for name in names:
        words = ("--", os.fsdecode(name))
        free = run(*urls([server]), "status", *words)[1].removesuffix(": free\n")
        server.admin.set(name, "k" * 22, px=600_000)
        monkeypatch.setattr("sys.stdin", Terminal("n\n"))
        status, prompt, _ = run(*urls([server]), "unlock", "--force", *words)[2].split("\n")
        assert free.isprintable()
        assert unescape(free) == name
        assert status.startswith(f"{free}: held by ")
        assert prompt == f"Release {free}? [y/N] failed"

    rows = run(*urls([server]), "list")[1].split("\n")[1:-1]
    assert_printable_and_distinct(rows)
    assert sorted(unescape(row.partition("  lock() or")[0].rstrip()) for row in rows) == sorted(names)
    assert sorted(os.fsencode(lock["name"]) for lock in run_json(*urls([server]), "list")[1]["locks"]) == sorted(names)


def test_errors_and_logs_tell_names_apart(masters, scripted, caplog):
    (server,) = masters(1)
    dlm = manager([server])
    failing = scripted(lambda command: b"-ERR no\r\n" if command.name in {"SET", "EVAL", "EVALSHA"} else None)
    outputs = []
    for name in map(as_argument, arbitrary_names(60)):
        caplog.clear()
        with caplog.at_level(logging.DEBUG, "redlock"):
            lease = take(dlm, name, renew=False)
        with pytest.raises(LockContended) as contended:
            take(dlm, name, timeout=0)
        server.admin.delete(name)
        with pytest.raises(LockLost) as lost:
            lease.release()
        manager([failing]).unlock(Lock(0, name, b"key"))

        assert [text for text in caplog.messages if not text.isprintable()] == []
        debug, unlock = (next(each for each in caplog.messages if part in each) for part in ("begins", "unlocking"))
        outputs.append((debug, unlock, str(contended.value), str(lost.value).rpartition(" (")[0], repr(lease)))
    for texts in zip(*outputs, strict=True):
        assert_printable_and_distinct(texts)


def test_engine_warnings_tell_names_apart(scripted, caplog):
    names = arbitrary_names(5)
    for name in names:
        manager([scripted(lambda command: b"-ERR no\r\n" if command.name == "SET" else None)], 1).lock(name, TTL_MS)
    quoted = [match[1] for text in caplog.messages if (match := re.match("gave up on lock '(.*)' without", text))]
    assert len(quoted) == len(names)
    assert_printable_and_distinct(quoted)
    assert {unescape(text) for text in quoted} >= set(names) - set(LONG)


@pytest.mark.parametrize("name", ORDINARY)
def test_ordinary_name_is_printed_unchanged(masters, run, caplog, name):
    (server,) = masters(1)
    dlm = manager([server])
    with caplog.at_level(logging.DEBUG, "redlock"), dlm.mutex(name, owner=name):
        assert run(*urls([server]), "status", name)[1].startswith(f"{name}: held by {name} (")
        assert f"\n{name}  " in run(*urls([server]), "list")[1]
        with pytest.raises(LockContended, match=re.escape(f"lock '{name}'")):
            take(manager([server]), name, timeout=0)
    assert f'lock "{name}": round begins' in caplog.text


@pytest.mark.parametrize("prefix, name", [(b"app:", "x"), ("app:", b"x"), (memoryview(b"app:"), memoryview(b"x"))])
def test_message_shows_key_with_bytes_prefix(masters, prefix, name):
    (server,) = masters(1)
    server.admin.set("app:x", "another", px=TTL_MS)
    with pytest.raises(LockContended, match=r"^lock 'app:x' is"):
        take(Redlock([server.url], prefix=prefix), name, timeout=0)


def test_long_name_does_not_widen_other_rows(masters, run):
    (server,) = masters(1)
    for name in ("n" * 100_000, *range(50)):
        server.admin.set(name, "k" * 22, px=TTL_MS)
    out = run(*urls([server]), "list")[1]
    assert "n" * 100_000 in out
    assert len(out) < 110_000


@pytest.mark.slow
def test_run_and_waiting_lock_escape_name(masters):
    (server,) = masters(1)
    name, shown = "a\x1b[2J\nb", "a\\x1b[2J\\nb"
    start = (*urls([server]), "run", name)
    assert run_cli(*start, "--", name)[2] == f"error: {shown}: No such file or directory\n"
    assert run_cli(*start, "--max-hold", "1s", "--", "sleep", "60")[2].startswith(f"error: {shown}: --max-hold elapsed")

    server.admin.set(name, "k" * 22, px=600_000)
    lines = run_cli(*start, "--wait", "10ms", "--", "true")[2].splitlines()
    assert [line.partition(": ")[0] for line in lines] == [shown] * 2
    assert json.loads(run_cli("--json", *start, "--", "true")[2])["name"] == name
    with command(*urls([server]), "lock", "--retry-count", "-1", name, "10s") as waiter:
        assert waiter.stderr.readline() == f"{shown}: the lock is already held; waiting\n"
        waiter.kill()


def test_usage_error_escapes_arguments(run):
    assert run("status", "a", "b\x1b[2J\n")[2].endswith("unrecognized arguments: b\\x1b[2J\\n\n")


def test_server_fields_are_escaped(scripted, run, run_json, caplog):
    field = "7\x1b[2J\u202e\x9b"
    info = "".join(f"{name}:{field}\r\n" for name in ("redis_version", "role", "maxmemory_policy"))
    info = f"{info}maxmemory:1\r\nused_memory:1\r\n".encode()
    replies = {"INFO": b"$%d\r\n%s\r\n" % (len(info), info), "SET": f"-ERR {field}\r\n".encode()}
    server = scripted(lambda command: replies.get(command.name))

    report = run("doctor", f"{server.url}?protocol=2", "--samples", "1")[1]
    assert report.split("\n")[1].count("7\\x1b[2J\\u202e\\u009b") == 3
    assert run_json("doctor", f"{server.url}?protocol=2", "--samples", "1")[1]["servers"][0]["role"] == field

    class Custom(redis.Redis):
        def eval(self, *_):
            raise redis.ResponseError(field)

    with pytest.raises(CannotObtainLock) as unavailable:
        take(manager([server]), "r", timeout=0)
    manager([server]).unlock_instance(Custom(), "r", "key")
    texts = [report, str(unavailable.value), str(MultipleRedlockException([redis.ResponseError(field)]))]
    for text in (*texts, *caplog.messages):
        assert text.replace("\n", "").isprintable(), text


@pytest.mark.parametrize("paste_into", ["bash", "redis-cli"])
@pytest.mark.check
def test_pasted_hint_deletes_only_its_key(masters, tmp_path, paste_into):
    require_program("redis-cli")
    (server,) = masters(1)
    names = [b"c$(touch ran)", b"`touch ran`", b"a!!", b"-h", *map(str.encode, ORDINARY), *arbitrary_names(25)]
    hints = []
    for name in names:
        server.admin.set(name, "data")
        with pytest.raises(ValueError, match="does not look like a lock") as error:
            manager([server]).force_release(name)
        assert str(error.value).isprintable()
        hints.append(str(error.value).rpartition(" and run: ")[2])
    server.admin.set("c", "unrelated")

    client = ["redis-cli", "-h", server.host, "-p", str(server.port)]
    if paste_into == "bash":  # interactive, because only then is `!` special
        hints, client = [f"{' '.join(client)} {hint} </dev/null" for hint in hints], ["bash", "--norc", "-i"]
    env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
    done = subprocess.run(
        client,
        input="\n".join(hints),
        cwd=tmp_path,
        env=env,
        capture_output=True,
        text=True,
        start_new_session=True,
        check=True,
    )
    assert done.stdout.split() == ["1"] * len(names)
    assert server.keys() == {b"c"}
    assert not (tmp_path / "ran").exists()


def test_suggested_arguments_are_valid_python():
    stem = 'a"\\n\n' + "é" * 300
    with pytest.raises(ValueError, match="is not a template") as error:
        Redlock(["redis://h"]).mutex(stem + ":{order}")(lambda order: order)
    call = ast.parse("mutex" + str(error.value).partition("instead: ")[2], mode="eval").body
    assert ast.literal_eval(call.args[0]) == stem
