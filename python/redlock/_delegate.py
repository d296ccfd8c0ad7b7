"""Carries out the engine's commands with the caller's own code: clients, test doubles and overridden methods.

It decides nothing. The engine says what to call on which master, counts the votes, and chooses the pauses.
"""

import contextvars
import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from redlock._options import is_deferred, is_pipeline
from redlock._redlock import SHORTEN_SCRIPT, ClientCall, Engine, Operation, Outcome, Steps, now, sync_debug_log
from redlock._types import InMemory

logger = logging.getLogger("redlock")

# The base classes of the errors with which a master fails. Their packages need not be imported.
_FAILURES = frozenset({"RedisError", "RedisClusterException", "ValkeyError", "ValkeyClusterException"})
_RELEASE_WORDS = 5  # EVAL script 1 name key


def is_failure(error: BaseException) -> bool:
    """Whether this is the failure of a master, and not a mistake in the caller's code."""
    return any(base.__name__ in _FAILURES for base in type(error).__mro__)


def is_release(words: list[bytes]) -> bool:
    """Whether a command releases a lock."""
    return words[0] == b"EVAL" and (len(words) == _RELEASE_WORDS or words[1].decode() == SHORTEN_SCRIPT)


class Delegate:
    """The caller's code in one operation.

    Args:
        manager: the manager.
        operation: the operation.
        clients: the clients that must be called, by the index of their master.
        overridden: the manager's methods that the caller has replaced, by name.

    Attributes:
        context: the caller's context variables.
        errors: what the caller's code has raised, and the caller still has to get.

    Raises:
        NotImplementedError: these clients or methods cannot do the operation.
    """

    def __init__(
        self,
        manager: Any,
        operation: Operation,
        clients: Mapping[int, Any],
        overridden: Mapping[str, Callable[..., Any]],
    ) -> None:
        self.context = contextvars.copy_context()
        self.errors: list[BaseException] = []
        self._operation, self._clients, self._overridden = operation, clients, overridden
        self._encode = manager._encode
        self._world = InMemory.world_of(clients.values())
        self._sleeps = not self._world and len(clients) == len(manager._masters.names)
        if self._world:
            self._world.join(manager)
        # Clients get the caller's own objects, as from redlock-py.
        self._names = {} if manager.prefix else dict(zip(operation.names, operation.resources, strict=True))
        self._keys = {} if operation.key is None else {self._encode("key", operation.key): operation.key}
        if operation.name in {"extend", "inspect"}:
            check_not_overridden(manager, overridden, operation.name)
        for client in clients.values() if operation.name == "inspect" else ():
            if not (callable(getattr(client, "get", None)) and callable(getattr(client, "pttl", None))):
                raise NotImplementedError(f"cannot inspect: a {type(client).__qualname__} has no get and pttl")

    def run(self, engine: Engine) -> Outcome:
        """Run the operation in this thread. After an exception, or if it comes too late, a grant is released."""
        operation = self._operation
        sync_debug_log()
        try:
            self._drive(Steps(engine, operation))
            engine.write_log()
        except BaseException:
            if release := operation.undo():
                self._drive(Steps(engine, release))
            raise
        if operation.is_late() and (release := operation.undo()):
            self._drive(Steps(engine, release))
            if operation.retry():
                return self.run(engine)
        return engine.outcome(operation)

    def _drive(self, steps: Steps, calls: list[ClientCall] | None = None) -> None:
        """Make all calls. ``calls`` are those that an exception has left: from then on, only releases are made."""
        is_cancelled = calls is not None
        try:
            while calls or (calls := steps.next()):
                if not is_cancelled or is_release(calls[0].words):
                    calls[0].reply(self._call(calls[0].master, calls[0].words))
                del calls[0]  # without a reply, the engine stops waiting for it
        except BaseException:
            calls = calls or []
            del calls[:1]
            if steps.cancel():
                self._drive(steps, calls)
            raise

    def _call(self, master: int, words: list[bytes]) -> object:
        """Carry out a command in this thread. Return its reply, or the error with which the master has failed."""
        if words[0] == b"SKIP" and self._sleeps:  # as redlock-py does, since tests with doubles patch it
            end = now() + float(words[1])
            time.sleep(float(words[1]))
            return max(0, math.ceil((end - now()) * 1e6))
        try:
            return _reply(words, self._send(master, words))
        except Exception as error:  # noqa: BLE001 - `_failure` raises the others
            return self._failure(words, error)

    async def call(self, master: int, words: list[bytes]) -> object:
        """Do the same in an event loop."""
        try:
            reply = self._send(master, words)
            return _reply(words, await reply if isinstance(reply, Awaitable) else reply)
        except Exception as error:  # noqa: BLE001 - `_failure` raises the others
            return self._failure(words, error)

    def _send(self, master: int, words: list[bytes]) -> Any:
        client: Any = self._clients.get(master)
        name, key, reply = self._names.get, self._keys.get, None
        match words:
            case b"SET", resource, value, b"NX", b"PX", ttl if own := self._overridden.get("lock_instance"):
                reply = own(client, name(resource, resource), key(value, value), int(ttl))
            case b"SET", resource, value, b"NX", b"PX", ttl:
                reply = client.set(name(resource, resource), key(value, value), nx=True, px=int(ttl))
            case b"EVAL", _, b"1", resource, value if own := self._overridden.get("unlock_instance"):
                own(client, name(resource, resource), key(value, value))
            case b"EVAL", script, count, resource, value, *rest:
                numbers = [int(word) if word.isdigit() else word for word in rest]
                reply = client.eval(script.decode(), int(count), name(resource, resource), key(value, value), *numbers)
            case (b"GET" | b"PTTL") as command, resource:
                reply = getattr(client, command.decode().lower())(name(resource, resource))
            case (b"KEY",) if own := self._overridden.get("get_unique_id"):
                made = own()
                reply = self._operation.owner + self._encode("key", made)
                self._keys[reply] = reply if self._operation.owner else made
                self._operation.use_key(self._keys[reply])
            case b"SKIP", least, most if self._world:
                reply = math.ceil(self._world.skip(float(least), float(most)) * 1e6)
        return reply

    def _failure(self, words: list[bytes], error: Exception) -> Exception:
        if is_release(words):  # as in redlock-py, only an overridden method makes `unlock` raise
            if "unlock_instance" in self._overridden and self._operation.name == "release":
                if not is_failure(error):
                    raise error
                self.errors.append(error)
            elif not is_failure(error):
                logger.debug("what a client has raised", exc_info=error)
        elif words[0] == b"KEY" or not is_failure(error):
            raise error
        return error


def check_not_overridden(manager: object, overridden: Mapping[str, object], what: str) -> None:
    """Refuse to extend or inspect a lock if only the caller's code knows where its key is.

    Raises:
        NotImplementedError: ``lock_instance`` is overridden.
    """
    if "lock_instance" in overridden:
        name = type(manager).__name__
        raise NotImplementedError(f"cannot {what}: lock_instance of {name} is overridden, and only that knows how")


def _reply(words: list[bytes], reply: object) -> object:
    """Return a client's reply as a server gives it.

    Raises:
        TypeError: a reply to ``set`` only promises an answer, as a coroutine or a pipeline does.
    """
    if words[0] != b"SET":
        return int(reply != 0) if is_release(words) else reply
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else reply
    if is_deferred(reply) or isinstance(reply, (Awaitable, BaseException)) or is_pipeline(reply) or text == "QUEUED":
        raise TypeError(f"set returned a {type(reply).__name__}, which is no answer of a server: expected True or None")
    return bool(reply)
