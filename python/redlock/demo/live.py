"""The demo's live table. This is the only module that requires rich."""

from collections.abc import Sequence

from rich import box
from rich.console import Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from redlock._core.types import Self
from redlock.demo.score import Score, Step
from redlock.demo.servers import Server

STATES = {
    "up": Text("● up", "green"),
    "down": Text("✖ killed", "bold red"),
    "frozen": Text("❄ frozen", "bold cyan"),
    "starting": Text("◌ init", "yellow"),
}
WORKER_COLORS = ("cyan", "magenta", "yellow", "green", "blue", "red")
WIDTH = 80


class LiveView:
    """Shows servers, locks and phases in a table that is redrawn in place.

    Args:
        score: the results to display.
        servers: the servers to display.
        seconds: the demo's total run time.
    """

    def __init__(self, score: Score, servers: Sequence[Server], seconds: float) -> None:
        self._score = score
        self._servers = servers
        self._seconds = seconds
        self._text = ""
        # No refresh thread is needed, because the table only changes in `update`.
        self._live = Live(auto_refresh=False, redirect_stdout=False, redirect_stderr=False)

    def __enter__(self) -> Self:
        """Start the display."""
        self._live.start()
        return self

    def __exit__(self, *error: object) -> None:
        """Stop the display, leaving the last frame in the terminal."""
        self._live.stop()

    def begin(self, elapsed: float, step: Step) -> None:
        """Show a new step in the headline."""
        self._text = step.text
        self.update(elapsed)

    def update(self, elapsed: float) -> None:
        """Redraw the table."""
        self._live.update(self._render(min(elapsed, self._seconds)), refresh=True)

    def _render(self, elapsed: float) -> RenderableType:
        top = Table.grid(padding=(0, 3))
        top.add_row(self._server_table(), self._lock_table())
        body = Group(self._headline(elapsed), "", top, "", self._phase_table())
        return Panel(body, title="redlock demo", subtitle=self._tally(), width=WIDTH, padding=(1, 1))

    def _headline(self, elapsed: float) -> Table:
        line = Table.grid(expand=True)
        line.add_column()
        line.add_column(justify="right", width=24)
        line.add_row(Text(self._text, "bold"), ProgressBar(self._seconds, elapsed, width=24))
        return line

    def _server_table(self) -> Table:
        table = _table("server", "state   ", ">ping ms", ">keys")
        for server in self._servers:
            state, ping_ms, keys = server.reading
            ping = "" if ping_ms is None else f"{ping_ms:.2f}"
            table.add_row(f"{server.number} :{server.port}", STATES[state], ping, "" if keys is None else str(keys))
        return table

    def _lock_table(self) -> Table:
        table = _table("lock", "holder", ">  sections")
        for lock, section in sorted(self._score.last.items()):
            holder = Text(f"worker {section.worker}", WORKER_COLORS[section.worker % len(WORKER_COLORS)])
            table.add_row(lock, holder, str(self._score.sections[lock]))
        return table

    def _phase_table(self) -> Table:
        table = _table("phase", ">sections", ">lock+unlock p50 ms", ">  p99 ms")
        current = self._score.phases.index(self._score.phase)
        for number, phase in enumerate(self._score.phases):
            if number < current:
                table.add_row(phase.title, *phase.row())
            elif number == current:
                table.add_row(f"{phase.title} ◂", *phase.row(), style="bold")
            else:
                table.add_row(phase.title, style="bright_black")
        return table

    def _tally(self) -> Text:
        sections = self._score.sections.total()
        overlaps = self._score.overlaps
        style = "bold white on red" if overlaps else "bold green"
        return Text(f" {sections} critical sections, {overlaps} overlaps ", style)


def _table(*headings: str) -> Table:
    """Create a table without row separators. A heading that starts with ``>`` marks a right-aligned column."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False, header_style="bright_black")
    for heading in headings:
        table.add_column(heading.lstrip(">"), justify="right" if heading.startswith(">") else "left", no_wrap=True)
    return table
