"""Run `redlock demo` and render one frame of its terminal output to docs/img/demo.svg."""

from __future__ import annotations

import io
import os
import re
import subprocess
import sys
from pathlib import Path

from rich.console import Console
from rich.text import Text

COLUMNS = 80
# rich starts each frame with these escape codes, which move the cursor up and erase the previous frame.
NEXT_FRAME = re.compile(r"(?:\r\x1b\[2K)?(?:\x1b\[1A\x1b\[2K)+")


def frames() -> list[str]:
    """Run the demo in a pseudo-terminal and return the output, split into frames."""
    ours, theirs = os.openpty()
    environment = {**os.environ, "TERM": "xterm-256color", "COLUMNS": str(COLUMNS), "LINES": "50"}
    written = b""
    with subprocess.Popen([sys.executable, "-m", "redlock", "demo"], stdout=theirs, env=environment) as demo:
        os.close(theirs)
        try:
            while block := os.read(ours, 1 << 16):
                written += block
        except OSError:  # raised on Linux when the demo closes the terminal
            pass
    if demo.returncode:
        raise SystemExit(f"the demo failed: exit code {demo.returncode}")
    return NEXT_FRAME.split(written.decode())


def draw(frame: str) -> str:
    """Render a frame as SVG."""
    console = Console(width=COLUMNS, record=True, file=io.StringIO(), force_terminal=True)
    console.print(Text.from_ansi(frame.replace("\r", "").strip()))
    svg = console.export_svg(title="make demo", unique_id="demo")
    # Remove the web font, which would be loaded from a third-party host.
    return re.sub(r"@font-face \{.*?\}\s*", "", svg, flags=re.DOTALL)


def main() -> None:
    """Render the last frame of the phase in which one server is killed and another is frozen."""
    *_, last = (frame for frame in frames() if "one killed, one frozen ◂" in frame)
    (Path(__file__).parents[1] / "img" / "demo.svg").write_text(draw(last))


if __name__ == "__main__":
    main()
