"""The demo's steps, results and plain-text output."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from redlock._core.types import Self
from redlock.cli.durations import percentile
from redlock.demo.servers import Server
from redlock.demo.workers import Section


class Step(NamedTuple):
    """A fault or recovery that starts a new phase: ``text`` announces the step, and ``title`` names the phase."""

    text: str
    title: str
    action: Callable[[Sequence[Server]], None]


# Server 2 stays down for two steps, which is longer than the lock TTL. If it restarted without its data while locks
# that it granted were still held, it could grant them again. This applies to every Redlock implementation.
STEPS = (
    Step("all five servers are up", "all five up", lambda _: None),
    Step("server 2 is killed (SIGKILL) and loses its locks", "one killed", lambda servers: servers[1].kill()),
    Step(
        "server 4 is frozen (SIGSTOP) and stops responding",
        "one killed, one frozen",
        lambda servers: servers[3].freeze(),
    ),
    Step("server 2 restarts with no data", "one back, one frozen", lambda servers: servers[1].start()),
    Step("server 4 resumes (SIGCONT)", "all five up again", lambda servers: servers[3].resume()),
)


@dataclass
class Phase:
    """Measurements for one phase of the demo, during which the same servers are up."""

    title: str
    sections: int = 0
    lock_unlock_ms: list[float] = field(default_factory=list)

    def row(self) -> tuple[str, str, str]:
        """Return the section count, and the p50 and p99 of lock+unlock in milliseconds, as text."""
        return (
            str(self.sections),
            _format_percentile(self.lock_unlock_ms, 50),
            _format_percentile(self.lock_unlock_ms, 99),
        )


def _format_percentile(sample: Sequence[float], percent: int) -> str:
    ms = percentile(sample, percent)
    return "-" if ms is None else f"{ms:.2f}"


@dataclass
class Score:
    """Totals of the workers' reports.

    Attributes:
        phases: one phase for each of ``STEPS``.
        phase: the current phase.
        sections: the number of completed critical sections, by lock name.
        last: the most recent critical section, by lock name.
        overlaps: how often a lock had two holders.
    """

    phases: list[Phase]
    phase: Phase
    sections: Counter[str] = field(default_factory=Counter)
    last: dict[str, Section] = field(default_factory=dict)
    overlaps: int = 0

    def add(self, section: Section) -> None:
        """Record one completed critical section."""
        self.phase.sections += 1
        self.phase.lock_unlock_ms.append(section.lock_unlock_ms)
        self.sections[section.lock] += 1
        if not section.was_exclusive:
            self.overlaps += 1
        self.last[section.lock] = section

    def reconcile(self, counted: int) -> None:
        """Reconcile the reports with ``counted``, the total in the files. Each lost update counts as an overlap."""
        self.overlaps += abs(self.sections.total() - counted)

    @property
    def failed(self) -> bool:
        """Whether a lock ever had two holders, or some phase made no progress."""
        return bool(self.overlaps) or not all(phase.sections for phase in self.phases)

    def summary(self) -> str:
        """Return a one-line summary of the results."""
        idle = [phase.title for phase in self.phases if not phase.sections]
        text = f"{self.sections.total()} critical sections, {self.overlaps} overlaps"
        return text + (f"; no progress with {', '.join(idle)}" if idle else "")


class View(Protocol):
    """A display for the demo, used as a context manager around all steps."""

    def __enter__(self) -> Self: ...
    def __exit__(self, *error: object) -> None: ...
    def begin(self, elapsed: float, step: Step) -> None:
        """Announce a step that starts ``elapsed`` seconds into the demo."""

    def update(self, elapsed: float) -> None:
        """Show the latest score and server readings."""


class PlainView:
    """Prints one line when a step starts, and another with the results when its phase ends."""

    def __init__(self, score: Score) -> None:
        self._score = score
        self._shown: Phase | None = None

    def __enter__(self) -> Self:
        """Return the view, which needs no setup."""
        return self

    def __exit__(self, *error: object) -> None:
        """Print the results of the last phase."""
        self._print_phase_results()

    def begin(self, elapsed: float, step: Step) -> None:
        """Print the results of the previous phase, then announce the new step."""
        self._print_phase_results()
        print(f"{elapsed:5.1f} s  {step.text}", flush=True)
        self._shown = self._score.phase

    def update(self, elapsed: float) -> None:
        """Do nothing, because printed lines cannot be updated."""

    def _print_phase_results(self) -> None:
        if self._shown is not None:
            sections, p50, p99 = self._shown.row()
            print(f"         {sections} sections; lock+unlock p50 {p50}, p99 {p99} ms")
