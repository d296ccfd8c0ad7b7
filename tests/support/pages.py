"""Run the examples on a documentation page as a reader would: top to bottom, each building on the previous ones.

HTML comments, which readers do not see, hold additional code and directives:

    <!-- python              hidden code that defines names for the examples or checks their results
    ...                      (with `sh` instead: functions for the shell examples that follow)
    -->
    <!-- raises: LockLost -->        the exception that the next block raises
    <!-- not run: why -->            skip the next block

Examples address the masters as ``a:6379`` to ``e:6379``, or as ``localhost:6379`` and the next two ports. ``REDIS_URL``
and ``BROKER_URL`` point to the first master. Crontab examples are run by `tests/tooling/test_recipes.py`.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import os
import re
import subprocess
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_PARTS = re.compile(
    r"""^(?P<indent>[ ]*)```(?P<language>python|sh|crontab)\b[^\n]*\n(?P<code>.*?)^(?P=indent)```$
      | ^<!--[ ](?P<hidden>python|sh)\n(?P<unseen>.*?)^-->$
      | ^[ ]*<!--[ ](?P<word>raises|not[ ]run):[ ](?P<detail>.*?)[ ]-->$""",
    re.MULTILINE | re.DOTALL | re.VERBOSE,
)
_FENCE = re.compile(r"^[ >]*```(?:python|sh|crontab)\b", re.MULTILINE)
_MASTER = re.compile(r"\b(?:([a-e]):6379|localhost:(6379|6380|6381))\b")


@dataclass(frozen=True)
class Block:
    """One example, or one block of hidden code.

    Attributes:
        page: the name of the page.
        line: the number of the first line of code.
        language: ``"python"``, ``"sh"`` or ``"crontab"``.
        code: the code without its indentation.
        hidden: whether the block is in a comment.
        raises: the name of the exception that the block raises.
        reason: why the block is not run.
    """

    page: str
    line: int
    language: str
    code: str
    hidden: bool = False
    raises: str | None = None
    reason: str | None = None


def blocks(page: Path) -> list[Block]:
    """All blocks of a page.

    Raises:
        ValueError: a block is not closed, or a comment belongs to no example.
    """
    text = page.read_text()
    found = list(_parse(page.name, text))
    if sum(not block.hidden for block in found) != len(_FENCE.findall(text)):
        message = f"{page.name}: a block of code is not understood"
        raise ValueError(message)
    return found


def _parse(page: str, text: str) -> Iterator[Block]:
    said: dict[str, str] = {}
    for part in _PARTS.finditer(text):
        if part["word"]:
            said[part["word"]] = part["detail"]
            continue
        group = "unseen" if part["hidden"] else "code"
        line = text.count("\n", 0, part.start(group)) + 1
        code = textwrap.dedent(part[group])
        if part["hidden"]:
            yield Block(page, line, part["hidden"], code, hidden=True)
        else:
            yield Block(page, line, part["language"], code, False, said.pop("raises", None), said.pop("not run", None))
    if said:
        message = f"{page}: {said} is said about no example"
        raise ValueError(message)


def with_addresses(code: str, masters: Sequence[str]) -> str:
    """An example with these masters (``host:port``) instead of those on the page."""

    def place(found: re.Match[str]) -> str:
        name, port = found.groups()
        return masters["abcde".index(name) if name else int(port) - 6379]

    return _MASTER.sub(place, code)


def run(page: Path, masters: Sequence[str], timeout: float = 120.0) -> None:
    """Run a page in a separate process.

    Args:
        page: the path of the page.
        masters: ``host:port`` of each master.
        timeout: in seconds.

    Raises:
        AssertionError: an example failed. The message contains the output.
    """
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    url = "".join(f"redis://{first}" for first in masters[:1])
    done = subprocess.run(
        [sys.executable, "-m", "support.pages", str(page), *masters],
        cwd=Path(__file__).parents[1],
        env={**os.environ, "PATH": path, "REDIS_URL": url, "BROKER_URL": url},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


class Reader:
    """Runs the examples of one page."""

    def __init__(self, masters: Sequence[str]) -> None:
        self._masters = masters
        self._names: dict[str, Any] = {"__name__": "__main__"}
        self._shell = "set -euo pipefail\n"
        self._loop = asyncio.new_event_loop()

    def run(self, block: Block) -> None:
        """Run one block.

        Raises:
            BaseException: the block raised an unexpected exception.
            AssertionError: the block did not raise the expected exception.
        """
        try:
            self._run(block)
        except BaseException as error:
            if block.raises is None or block.raises not in (kind.__name__ for kind in type(error).__mro__):
                raise
        else:
            assert block.raises is None, f"{block.page}:{block.line} does not raise {block.raises}"

    def _run(self, block: Block) -> None:
        code = with_addresses(block.code, self._masters)
        if block.language == "sh":
            if block.hidden:
                self._shell += code
            else:
                subprocess.run(["bash", "-c", self._shell + code], check=True)
            return
        # The empty lines give tracebacks the line numbers of the page.
        compiled = compile("\n" * (block.line - 1) + code, block.page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        result = eval(compiled, self._names)
        if inspect.iscoroutine(result):
            self._loop.run_until_complete(result)


def main() -> None:
    """Run the page in the first argument with the masters in the other arguments."""
    page, *masters = sys.argv[1:]
    reader = Reader(masters)
    for block in blocks(Path(page)):
        if block.reason is None and block.language != "crontab":
            reader.run(block)


if __name__ == "__main__":
    main()
