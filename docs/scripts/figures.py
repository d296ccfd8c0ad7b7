"""Generate the documentation's SVG figures in docs/img, or in the directory given as an argument.

Only the standard library is needed. The output is deterministic, because a test compares it with the checked-in files.
"""

from __future__ import annotations

import sys
from html import escape
from pathlib import Path

# Each color has a light and a dark variant. Browsers apply the reader's color scheme inside images too.
COLOURS = {
    "ink": ("#2b2b2b", "#e4e4e4"),
    "faint": ("#767676", "#a0a0a0"),
    "good": ("#2f7d4f", "#7fd3a0"),
    "bad": ("#b23b4a", "#f29aa4"),
    "held": ("#cfe6d6", "#24503a"),
    "note": ("#e9e2d6", "#4a4438"),
    "pure": ("#dfe6f2", "#2f3d55"),
}
INK, FAINT, GOOD, BAD, HELD, NOTE, PURE = (f"var(--{name})" for name in COLOURS)


def _style() -> str:
    light, dark = ("".join(f"--{name}:{colours[scheme]};" for name, colours in COLOURS.items()) for scheme in range(2))
    return f"<style>:root{{{light}}}@media(prefers-color-scheme:dark){{:root{{{dark}}}}}</style>"


class Figure:
    """An SVG drawing. Coordinates are in the same units as `width` and `height`.

    Args:
        width: the width of the drawing.
        height: the height of the drawing.
        title: a description for screen readers.
    """

    def __init__(self, width: int, height: int, title: str) -> None:
        self._parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" role="img">',
            '<g font-family="system-ui, sans-serif">',
            f"<title>{escape(title)}</title>",
            _style(),
        ]

    def text(self, x: float, y: float, words: str, color: str = INK, anchor: str = "start", size: int = 14) -> None:
        """Draw text whose baseline is anchored at the given point."""
        self._parts.append(
            f'<text x="{x:g}" y="{y:g}" fill="{color}" text-anchor="{anchor}" font-size="{size}">{escape(words)}</text>'
        )

    def line(
        self, x1: float, y1: float, x2: float, y2: float, color: str = FAINT, width: float = 1.5, dash: str = ""
    ) -> None:
        """Draw a line between two points."""
        dashes = f' stroke-dasharray="{dash}"' if dash else ""
        self._parts.append(
            f'<line x1="{x1:g}" y1="{y1:g}" x2="{x2:g}" y2="{y2:g}" stroke="{color}" stroke-width="{width:g}"{dashes}/>'
        )

    def arrow(self, x1: float, y1: float, x2: float, y2: float, color: str = INK) -> None:
        """Draw an arrow from the first point to the second."""
        self.line(x1, y1, x2, y2, color)
        length = ((x2 - x1) ** 2 + (y2 - y1) ** 2) ** 0.5
        along, across = (x2 - x1) / length * 8, (y2 - y1) / length * 8
        points = f"{x2:g},{y2:g} {x2 - along - across / 2:.1f},{y2 - across + along / 2:.1f} "
        points += f"{x2 - along + across / 2:.1f},{y2 - across - along / 2:.1f}"
        self._parts.append(f'<polygon points="{points}" fill="{color}"/>')

    def box(self, x: float, y: float, width: float, height: float, fill: str, stroke: str = "none") -> None:
        """Draw a rectangle, given its upper left corner."""
        self._parts.append(
            f'<rect x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}" rx="3" fill="{fill}" stroke="{stroke}"/>'
        )

    def __str__(self) -> str:
        return "\n".join([*self._parts, "</g>", "</svg>"]) + "\n"


def one_round() -> Figure:
    """Draw one round at five servers, one of which hangs."""
    figure = Figure(760, 380, "One round: five servers are contacted in parallel, three form a majority, one hangs")
    start, decided, end, client = 150, 340, 720, 60
    figure.text(20, client + 5, "client")
    figure.line(start - 20, client, end, client, INK)
    replies = [("a", 250, "OK"), ("b", 290, "OK"), ("c", decided, "OK"), ("d", 420, "OK, too late"), ("e", 0, "")]
    for row, (name, back, reply) in enumerate(replies):
        y = 110 + row * 36
        figure.text(20, y + 5, f"server {name}")
        figure.line(start - 20, y, end, y, dash="2 4")
        reached = start + 30 + row * 4
        figure.arrow(start, client, reached, y, INK)
        if reply:
            figure.arrow(back - 30, y, back, client, GOOD if back <= decided else FAINT)
            figure.text(back - 24, y - 5, reply, GOOD if back <= decided else FAINT, size=12)
        else:
            figure.text(reached + 16, y - 5, "no reply", BAD, size=12)
    figure.line(start, 34, start, 340, dash="5 4")
    figure.line(decided, 34, decided, 340, GOOD, 2)
    figure.text(20, 26, "read the clock, then send SET … NX PX to all", size=13)
    figure.text(decided + 6, 26, "majority reached: lock acquired", GOOD, size=13)
    bar = 318
    figure.box(start, bar, decided - start, 22, NOTE)
    figure.box(decided, bar, 320, 22, HELD)
    figure.box(decided + 320, bar, end - decided - 320, 22, NOTE)
    figure.text((start + decided) / 2, bar + 16, "elapsed", anchor="middle", size=13)
    figure.text(decided + 160, bar + 16, "validity = ttl − elapsed − drift", anchor="middle", size=13)
    figure.text((decided + 320 + end) / 2, bar + 16, "drift", anchor="middle", size=13)
    figure.text(start, 366, "0", anchor="middle", size=12)
    figure.text(end, 366, "ttl", anchor="middle", size=12)
    return figure


def majorities() -> Figure:
    """Draw two majorities, which always have a server in common."""
    figure = Figure(760, 190, "Two majorities of five servers share one, which grants the lock to only one client")
    for index, name in enumerate("abcde"):
        x = 150 + index * 115
        shared = name == "c"
        figure.box(x - 38, 72, 76, 46, HELD if index < 3 else NOTE, BAD if shared else FAINT)
        figure.text(x, 92, f"server {name}", anchor="middle", size=13)
        figure.text(x, 110, "held by A" if index < 3 else "held by B", GOOD if index < 3 else INK, "middle", 12)
    figure.line(112, 52, 418, 52, GOOD, 3)
    figure.text(265, 42, "client A has 3 of 5 and holds the lock", GOOD, "middle")
    figure.line(342, 140, 648, 140, BAD, 3, "6 4")
    figure.text(495, 164, "client B needs 3, but server c is held by A", BAD, "middle")
    return figure


def lease() -> Figure:
    """Draw a lease that is renewed twice and then lost."""
    figure = Figure(760, 280, "A lease is renewed well before it expires, and reported lost before its validity ends")
    left, third, top = 60, 110, 60
    figure.text(left, 30, "renewed after a third of the TTL, or sooner", INK)
    for row in range(3):
        x, y = left + row * third, top + row * 34
        figure.box(x, y, 3 * third - 10, 20, HELD)
        figure.box(x + 3 * third - 10, y, 10, 20, NOTE)
        figure.text(x + 6, y + 15, "acquired" if row == 0 else "renewed", GOOD, size=12)
        figure.line(x, y, x, 220, FAINT, 1, "2 4")
    last = left + 2 * third
    expires, lost = last + 3 * third - 10, last + 3 * third - 46
    for tried in range(4):
        x = last + third + tried * 30
        figure.text(x, 190, "×", BAD, "middle", 18)
    figure.text(last + third - 8, 170, "renewals fail", BAD, size=12)
    figure.line(lost, 120, lost, 224, BAD, 2)
    figure.line(expires, 120, expires, 224, INK, 2)
    figure.text(lost - 6, 242, "lost is set, on_lost is called", BAD, "end", 13)
    figure.text(expires, 262, "validity ends", INK, "middle", 13)
    figure.line(left, 220, 720, 220, INK)
    figure.text(720, 212, "time", FAINT, "end", 12)
    return figure


def pause() -> Figure:
    """Draw a stale write, which only a fencing token can prevent."""
    figure = Figure(760, 260, "A holder is paused past its validity, and its stale write is rejected by token")
    rows = {"client A": 60, "client B": 120, "resource": 190}
    for name, y in rows.items():
        figure.text(20, y + 5, name)
        figure.line(110, y, 720, y)
    figure.box(130, 50, 190, 20, HELD)
    figure.text(138, 64, "holds the lock, token 41", GOOD, size=12)
    figure.box(240, 40, 280, 10, BAD)
    figure.text(380, 34, "process paused", BAD, "middle", 12)
    figure.box(340, 110, 200, 20, HELD)
    figure.text(348, 124, "holds the lock, token 42", GOOD, size=12)
    figure.arrow(430, 130, 440, 186, GOOD)
    figure.text(446, 164, "write, 42: accepted", GOOD, size=12)
    figure.arrow(530, 60, 600, 186, BAD)
    figure.text(606, 164, "write, 41", BAD, size=12)
    figure.text(600, 216, "rejected: 42 was already seen", BAD, "middle", 13)
    figure.line(320, 46, 320, 226, FAINT, 1, "4 4")
    figure.text(320, 242, "A's lease expires", INK, "middle", 12)
    return figure


def layers() -> Figure:
    """Draw the architecture."""
    figure = Figure(760, 570, "The layers of the code. Each layer depends only on the layers below it")
    rows = [
        ("python/redlock", "the public API: managers, leases, exceptions, logging, the CLI", NOTE),
        ("src/python", "the PyO3 bindings: convert arguments, results and errors", NOTE),
        ("src/host", "drives the engine with poll(2) or an event loop; the only layer that waits", HELD),
        ("src/engine", "acquire, extend, release and inspect on N servers, as async functions", HELD),
        ("src/master", "one server: connection, authentication, health; redis-rs for the protocol", HELD),
        ("src/wire", "Redis commands, reply parsing, and which servers a lock was sent to", PURE),
        ("src/net", "byte streams: sockets and TLS", HELD),
        ("src/runtime", "the executor: polls all tasks, and reports what they are waiting for", HELD),
        ("backoff clock error lease lock_value quorum timing", "pure logic, without I/O or threads", PURE),
        ("os sync", "platform differences, and synchronization primitives", HELD),
    ]
    for row, (name, what, fill) in enumerate(rows):
        y = 16 + row * 54
        figure.box(20, y, 720, 40, fill)
        figure.text(34, y + 17, name, INK, size=14)
        figure.text(34, y + 33, what, FAINT, size=12)
        if row:
            figure.arrow(380, y - 13, 380, y - 1)
    figure.text(726, 16 + 25, "Python", FAINT, "end", 12)
    for row in range(1, len(rows)):
        figure.text(726, 16 + row * 54 + 25, "Rust", FAINT, "end", 12)
    return figure


FIGURES = {f"{draw.__name__}.svg": draw for draw in (one_round, majorities, lease, pause, layers)}


def main() -> None:
    """Write all figures."""
    directory = Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).parents[1] / "img"
    directory.mkdir(exist_ok=True)
    for name, draw in FIGURES.items():
        (directory / name).write_text(str(draw()))


if __name__ == "__main__":
    main()
