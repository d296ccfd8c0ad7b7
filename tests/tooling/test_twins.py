"""`_threads` and `_asyncio` have the same files, the same public methods and the same parameters, except as listed."""

from __future__ import annotations

import ast
from pathlib import Path

import redlock

ROOT = Path(redlock.__file__).parent
SYNC_NAMES = {"__aenter__": "__enter__", "__aexit__": "__exit__", "aclose": "close"}

ONLY_IN_ASYNCIO_FILES = {
    "awaitables.py",  # threads return plain values
    "cancel_scope.py",  # a thread cannot be cancelled
    "loop_host.py",  # the engine itself blocks a thread
    "watching_thread.py",  # serves `loop_host.py`
}
ONLY_IN_THREADS = {
    # Subclasses that were written for redlock-py use these, and redlock-py has no asyncio API.
    "Redlock.lock_instance",
    "Redlock.servers",
    "Redlock.unlock_instance",
}
ONLY_IN_ASYNCIO = {
    "Lease.__init__",  # records the event loop
    "Route.client",  # each event loop needs its own clients
    "Route.start",  # sends a release that the caller may never await
}
# The parameter that only one twin has.
EXTRA_IN_THREADS = {
    # asyncio code limits a wait from outside, as for `asyncio.Event.wait`.
    "Lease._wait_for_end": "timeout",
    "Loss.wait": "timeout",
}
EXTRA_IN_ASYNCIO = {
    # The result of `Route.start`.
    "Lease._send_release": "started",
    "Route._run_with_hooks": "started",
    "Route.run": "started",
    "Route.run_without_hooks": "started",
}


def files(package: str) -> set[str]:
    return {path.name for path in (ROOT / package).glob("*.py")}


def parameters(arguments: ast.arguments, omitted: str | None) -> list[str]:
    """The kind, name and default of each parameter. The types differ between the twins, so they are left out."""
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    found = [
        *(("positional", *each) for each in zip(positional, defaults, strict=True)),
        *(("keyword", *each) for each in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)),
        *((kind, each, None) for kind, each in (("*", arguments.vararg), ("**", arguments.kwarg)) if each),
    ]
    if omitted:
        assert found.pop()[1].arg == omitted  # it must come last, or it would shift the others
    return [f"{kind} {each.arg}={default and ast.unparse(default)}" for kind, each, default in found]


def definitions(body: list[ast.stmt], prefix: str = ""):
    """Yield each function and method, under the name that it has for threads."""
    for node in body:
        if isinstance(node, ast.ClassDef):
            yield from definitions(node.body, f"{node.name.replace('Async', '')}.")
        elif isinstance(node, ast.If):
            yield from definitions(node.body + node.orelse, prefix)
        elif isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            yield prefix + SYNC_NAMES.get(node.name, node.name), node.args


def signatures(package: str, extra: dict[str, str]) -> dict[str, list[list[str]]]:
    """The parameters of each function in the files that both packages have, with one list for each overload."""
    found: dict[str, list[list[str]]] = {}
    for file in files("_threads") & files("_asyncio"):
        for name, arguments in definitions(ast.parse((ROOT / package / file).read_text()).body):
            found.setdefault(name, []).append(parameters(arguments, extra.get(name)))
    assert found.keys() >= extra.keys()
    return found


def public(names: set[str]) -> set[str]:
    return {name for name in names if all(part.endswith("__") or part[0] != "_" for part in name.split("."))}


def test_twins_have_same_files():
    assert files("_threads") <= files("_asyncio")
    assert files("_asyncio") - files("_threads") == ONLY_IN_ASYNCIO_FILES


def test_twins_have_same_public_methods():
    threads, tasks = signatures("_threads", {}), signatures("_asyncio", {})
    assert public(threads.keys() - tasks.keys()) == ONLY_IN_THREADS
    assert public(tasks.keys() - threads.keys()) == ONLY_IN_ASYNCIO


def test_twins_have_same_parameters():
    threads, tasks = signatures("_threads", EXTRA_IN_THREADS), signatures("_asyncio", EXTRA_IN_ASYNCIO)
    shared = threads.keys() & tasks.keys()
    assert {name: threads[name] for name in shared} == {name: tasks[name] for name in shared}
