"""A fake RESP server whose replies come from a Python callback."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, TypeAlias

from .background import Listener

OK = b"+OK\r\n"
NIL = b"$-1\r\n"
PUSH = b">2\r\n$10\r\ninvalidate\r\n*1\r\n$7\r\nforeign\r\n"


class Action(Enum):
    """An action that the server takes instead of sending bytes."""

    SILENCE = auto()  # send no reply, but keep reading
    END = auto()  # close the sending side, but keep reading
    CLOSE = auto()
    RESET = auto()


@dataclass(frozen=True)
class DelayedReply:
    """Sends ``reply`` after ``seconds``. Later replies on the connection wait for it, as they do for a slow command."""

    seconds: float
    reply: bytes


Reply: TypeAlias = bytes | DelayedReply | Action


@dataclass(frozen=True)
class Command:
    """A command that a client sent."""

    connection: int
    words: tuple[bytes, ...]
    at: float = field(default_factory=time.monotonic)

    @property
    def name(self) -> str:
        """The name of the command in capitals."""
        return self.words[0].decode().upper()


Script: TypeAlias = Callable[[Command], Reply | list[Reply] | None]


class Scripted:
    """Sends the replies that ``script`` returns. For ``None``, responds like an initially empty Redis.

    Args:
        script: returns one reply to a command, or a list of replies to send in order. May be replaced at any time.
        greeting: bytes sent to every client that connects, before its first command.

    Attributes:
        commands: all commands received, in order of arrival.
    """

    def __init__(self, script: Script = lambda _: None, greeting: bytes = b"") -> None:
        self.script, self.greeting = script, greeting
        self.host = "127.0.0.1"
        self.commands: list[Command] = []
        self.connections = 0
        self.failures: list[Exception] = []  # raised by the script; `stop` raises the first one
        self._store = _Store()
        self._listener = Listener(self._serve, self.host)
        self.port = self._listener.port

    @property
    def url(self) -> str:
        """The URL for `Redlock`."""
        return f"redis://{self.host}:{self.port}"

    @property
    def open_connections(self) -> int:
        """The number of connections that neither side has closed."""
        return self._listener.open_connections

    @property
    def keys(self) -> dict[bytes, bytes]:
        """The keys that exist now, with their values."""
        return self._store.live()

    def named(self, *names: str) -> list[Command]:
        """Return the received commands that have one of these names."""
        return [command for command in self.commands if command.name in names]

    def stop(self) -> None:
        """Close everything."""
        self._listener.stop()
        if self.failures:
            raise self.failures[0]

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        number = self.connections
        writer.write(self.greeting)
        arrived: asyncio.Queue[Command | None] = asyncio.Queue()

        # Like a real server, execute every received command, even if the client closes the connection first.
        async def read() -> None:
            with suppress(OSError, EOFError):
                while True:
                    self.commands.append(command := Command(number, await _read_command(reader)))
                    arrived.put_nowait(command)
            arrived.put_nowait(None)

        reading = asyncio.create_task(read())
        try:
            while not writer.is_closing() and (command := await arrived.get()):
                for reply in self._answer(command):
                    await _send(writer, reply)
        finally:
            reading.cancel()

    def _answer(self, command: Command) -> list[Reply]:
        try:
            replies = self.script(command)
            if replies is None:
                replies = self._store.answer(command)
        except Exception as error:  # noqa: BLE001 (raised by `stop`, in the test's thread)
            self.failures.append(error)
            replies = Action.CLOSE
        return replies if isinstance(replies, list) else [replies]


async def _read_command(reader: asyncio.StreamReader) -> tuple[bytes, ...]:
    count = int((await reader.readuntil(b"\r\n"))[1:])
    words = []
    for _ in range(count):
        size = int((await reader.readuntil(b"\r\n"))[1:])
        words.append((await reader.readexactly(size + 2))[:-2])
    return tuple(words)


async def _send(writer: asyncio.StreamWriter, reply: Reply) -> None:
    if isinstance(reply, DelayedReply):
        await asyncio.sleep(reply.seconds)
        reply = reply.reply
    if isinstance(reply, bytes):
        writer.write(reply)
        await writer.drain()
    elif reply is Action.END:
        writer.write_eof()
    elif reply is Action.CLOSE:
        writer.close()
    elif reply is Action.RESET:
        writer.transport.abort()


class _Store:
    """Implements the few commands that a lock needs, as Redis does."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # tests read the keys while the loop's thread responds
        self._keys: dict[bytes, tuple[bytes, float]] = {}

    def live(self) -> dict[bytes, bytes]:
        with self._lock:
            return {key: value for key, (value, end) in self._keys.items() if end > time.monotonic()}

    def answer(self, command: Command) -> bytes:
        handler = getattr(self, f"_{command.name.lower()}", None)
        if handler is None:
            return b"-ERR unknown command '" + command.words[0] + b"'\r\n"
        reply = handler(command.words[1:])
        assert isinstance(reply, bytes)
        return reply

    def _set(self, words: tuple[bytes, ...]) -> bytes:
        key, value, *options = words
        names = [option.upper() for option in options]
        if b"NX" in names and key in self.live():
            return NIL
        end = time.monotonic() + int(options[names.index(b"PX") + 1]) / 1000 if b"PX" in names else float("inf")
        with self._lock:
            self._keys[key] = (value, end)
        return OK

    def _get(self, words: tuple[bytes, ...]) -> bytes:
        value = self.live().get(words[0])
        return NIL if value is None else b"$%d\r\n%s\r\n" % (len(value), value)

    def _del(self, words: tuple[bytes, ...]) -> bytes:
        with self._lock:
            return b":%d\r\n" % (self._keys.pop(words[0], None) is not None)

    def _eval(self, words: tuple[bytes, ...]) -> bytes:
        _script, count, *arguments = words
        if count == b"0":
            return b":1\r\n"
        if len(arguments) == int(count):  # only the script that stops tracking has keys but no arguments
            return NIL
        key, value, *_ = arguments
        return self._del((key,)) if self.live().get(key) == value else b":0\r\n"

    _evalsha = _eval

    def _hello(self, words: tuple[bytes, ...]) -> bytes:
        version = words[0] if words else b"2"
        head = b"%1\r\n" if version == b"3" else b"*2\r\n"
        return head + b"$5\r\nproto\r\n:" + version + b"\r\n"

    def _info(self, _words: tuple[bytes, ...]) -> bytes:
        text = b"run_id:%040x\r\n" % id(self)
        return b"$%d\r\n%s\r\n" % (len(text), text)

    def _ok(self, _words: tuple[bytes, ...]) -> bytes:
        return OK

    _auth = _client = _select = _ok

    def _ping(self, _words: tuple[bytes, ...]) -> bytes:
        return b"+PONG\r\n"


def address_of(*server: Any) -> bytes:
    """A sentinel's reply that names this server as the master, or nil if no server is given."""
    words = [part.encode() for each in server for part in (each.host, str(each.port))]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words) if words else NIL


def state_with(epoch: int) -> bytes:
    """A reply to SENTINEL MASTER."""
    return b"*2\r\n+config-epoch\r\n+%d\r\n" % epoch


def reporting(master: Any, epoch: int) -> Callable[[Command], bytes | None]:
    """The script of a sentinel that names this master. Clients cannot subscribe, so they query it for each command."""

    def script(command: Command) -> bytes | None:
        if command.name != "SENTINEL":
            return None
        return state_with(epoch) if command.words[1] == b"MASTER" else address_of(master)

    return script
