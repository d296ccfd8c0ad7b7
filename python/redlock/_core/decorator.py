"""Decorator logic shared by threads and asyncio: what can be decorated, and which lock each call uses."""

import re
from collections.abc import Awaitable, Callable, Mapping
from inspect import Parameter
from types import FunctionType
from typing import TYPE_CHECKING, Any, Generic, NoReturn, TypeVar, cast
from uuid import UUID

from redlock._core.callables import is_deferred, parameters_of
from redlock._core.types import Per, as_text
from redlock._redlock import encode, lock_name, printable, short_repr

if TYPE_CHECKING:
    from redlock._core.mutex import BaseMutex

L = TypeVar("L")
T = TypeVar("T")

# Matches a format-string field, and captures the variable name at its start.
_FIELD = re.compile(r"\{(?P<variable>\w+)(?:[.\[!:][^{}]*)?\}")

# The queue of each task class. Matched by name to avoid importing the packages.
_QUEUE_OF_TASK = {
    "celery.app.task.Task": "Celery",
    "celery.local.Proxy": "Celery",  # stands in for a task until the app is finalized, and for every shared task
    "dramatiq.actor.Actor": "Dramatiq",
    "dramatiq.generic.GenericActor": "Dramatiq",
    "huey.api.TaskWrapper": "Huey",
    "procrastinate.tasks.Task": "Procrastinate",
    "taskiq.decor.AsyncTaskiqDecoratedTask": "taskiq",
}
_MAX_WRAPPERS = 100  # a chain of `__wrapped__` attributes can be a cycle


class BaseDecorator(Generic[L]):
    """Base class for decorators that run each call of a function under a lock.

    Args:
        create_lock: Factory that creates the lock for a name.
        name: The lock name.
        per: Callback that receives each call's arguments and returns a suffix for the name. If ``None``, all calls
            share one lock.
        skips: Whether a call returns ``None``, instead of raising, if the lock is already held.
    """

    def __init__(
        self, create_lock: Callable[[Any], L], name: Any, per: Per | None = None, *, skips: bool = False
    ) -> None:
        self._create_lock = create_lock
        self._name = name
        self._per = per
        self._skips = skips
        self._has_warned_of_nesting = False
        self._lock = create_lock(name)  # also validates the name and the options

        if per is not None and not callable(per):
            raise TypeError(f"per must be a callable that takes the decorated function's arguments, not {per!r:.80}")
        if per and (isinstance(name, list) or getattr(self._lock, "_is_reentrant", False)):
            raise TypeError(
                f"per= creates a single-name lock for each call, so it cannot be combined with a list of names "
                f"or reentrant=True ({short_repr(name)})"
            )

    def _reject_direct_use(self, *_: object, **__: object) -> NoReturn:
        """Raise ``TypeError``, because the caller is using this decorator as if it were a lock."""
        name = f"{as_text(self._name)}:<value>" if self._per else self._name
        if self._skips:
            what = f"skip_if_locked({short_repr(self._name)})"
            advice = f"use mutex({name!r}, timeout=0) with the same options, and catch LockContended"
        else:
            what = f"lock {short_repr(self._name)} with per="
            advice = f"omit per= and pass the full name, {name!r}"
        raise TypeError(f"{what} can only be used as a decorator; for a with statement, {advice}")

    if not TYPE_CHECKING:  # hidden so that type checkers reject these calls too
        acquire = release = locked = __enter__ = __exit__ = __aenter__ = __aexit__ = __bool__ = _reject_direct_use

    def _check_name(self, function: Callable[..., object]) -> None:
        """Reject a name with one of the function's parameters in braces. Other braces are cluster hash tags."""
        names = self._name if isinstance(self._name, list) else [self._name]
        for name in names:
            text = encode("name", lock_name(name)).decode(errors="replace")
            if "{" not in text:
                continue  # avoid reading the signature: that evaluates annotations, which may import modules
            try:
                parameters = parameters_of(function)
            except ValueError:  # some built-in functions have no signature
                continue

            for field in _FIELD.finditer(text):
                if field["variable"] in parameters:
                    raise ValueError(
                        f"lock name {short_repr(name)} is not a template, so all calls would share one lock; "
                        f"pass these arguments instead: ({_suggest_arguments(text, field, parameters)})"
                    )

    def _lock_for(self, args: tuple[object, ...], kwargs: dict[str, object]) -> L:
        """Return the lock for one call. ``per`` is limited to types whose text is the same in every process."""
        if not self._per:
            return self._lock

        suffix: object = self._per(*args, **kwargs)
        if isinstance(suffix, bool) or not isinstance(suffix, (str, int, UUID)):
            raise TypeError(f"per must return a str, an int or a UUID, not {type(suffix).__name__}: {suffix!r:.80}")
        if isinstance(suffix, int):
            suffix = int(suffix)  # a subclass, such as an `IntEnum`, has its own repr
        elif isinstance(suffix, UUID):
            suffix = str(suffix)

        stem = lock_name(self._name)
        name = encode("name", stem) + b":" + encode("per", suffix)
        return self._create_lock(name.decode() if isinstance(stem, str) else name)

    def _on_skip(self, lock: L) -> None:
        """Warn if a skipped call's own caller holds ``lock``, but only once, however many names ``per`` returns."""
        if not self._has_warned_of_nesting and cast("BaseMutex[Any]", lock)._warn_if_nested():
            self._has_warned_of_nesting = True


def _suggest_arguments(template: str, field: re.Match[str], parameters: Mapping[str, Parameter]) -> str:
    """Return the source code to use instead of a template: ``"order", per=lambda id: id`` for ``order:{id}``."""
    stem = printable(template[: field.start()].rstrip(":"), special='\\"')
    suffix = template[field.start() :]
    variable = field["variable"]

    lambda_parameters = ", ".join(str(each.replace(annotation=each.empty)) for each in parameters.values())
    lambda_body = variable if suffix == "{" + variable + "}" else "f" + repr(suffix)
    return f'"{stem}", per=lambda {lambda_parameters}: {lambda_body}'


def check_lockable(function: object) -> None:
    """Raise ``TypeError`` for a class, and for a task that a queue has already registered without the lock."""
    if issubclass(type(function), type):  # `isinstance` would evaluate a lazy proxy
        raise TypeError(
            f"cannot decorate {function!r}, because only its constructor would hold the lock; "
            "decorate the method that does the work, such as a Django command's handle, or else __init__"
        )

    layer = function
    for _ in range(_MAX_WRAPPERS):
        if queue := _find_queue(layer):
            raise TypeError(
                f"cannot decorate a {queue} task, because workers would run it without the lock; "
                "put the lock's decorator below the task's decorator, directly above the def, "
                "or, to lock only a direct call of the task, put that call in a with block"
            )
        layer = getattr(layer, "__wrapped__", None)
        if layer is None:
            return


def _find_queue(task: object) -> str | None:
    """Return the name of the queue that ``task`` belongs to, or ``None`` if it is not a task."""
    if type(task) is FunctionType and task.__globals__.get("__name__") == "huey.contrib.djhuey":
        return "Huey" if hasattr(task, "call_local") else None  # `on_commit_task` sets that, and `close_db` doesn't
    queues = (_QUEUE_OF_TASK.get(f"{base.__module__}.{base.__name__}") for base in type(task).__mro__)
    return next(filter(None, queues), None)


def check_finished(function: object, result: T) -> T:
    """Return ``result``, the return value of ``function``, unless it represents deferred work.

    Raises:
        TypeError: ``result`` is a coroutine, a generator, an unfinished future or a similar lazy object.
    """
    if is_deferred(result) and not _is_done(result):
        what = f"a {type(result).__name__}, which would run after the lock is released"
        advice = (
            "await it while holding an AsyncRedlock lock"
            if isinstance(result, Awaitable)
            else "acquire the lock in the function body"
        )
        raise TypeError(f"{function!r} returned {what}; {advice}")
    return result


def _is_done(future: object) -> bool:
    done = getattr(future, "done", None)
    return callable(done) and done() is True
