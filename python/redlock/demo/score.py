"""The steps of the demo, its score, and the output as plain lines."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from redlock._core.types import Self
from redlock.cli.durations import percentile
from redlock.demo.servers import Server
from redlock.demo.workers import Section


class Step(NamedTuple):
    """A change to the servers, and the phase that begins with it."""

    text: str
    title: str
    action: Callable[[Sequence[Server]], None]


# The second server stays down for two steps, which is longer than any ttl. If it came back without its data while locks
# that it had granted are still held, it could grant them again. This applies to every implementation of Redlock.
STEPS = (
    Step("all five servers are up", "all five up", lambda _: None),
    Step("server 2 is killed (SIGKILL) and loses its locks", "one killed", lambda servers: servers[1].kill()),
    Step("server 4 is frozen (SIGSTOP) and stops responding", "one killed, one frozen", lambda m: m[3].freeze()),
    Step("server 2 restarts with no data", "one back, one frozen", lambda servers: servers[1].start()),
    Step("server 4 resumes (SIGCONT)", "all five up again", lambda servers: servers[3].thaw()),
)


@dataclass
class Phase:
    """A part of the demo in which the same servers are up."""

    title: str
    sections: int = 0
    pairs_ms: list[float] = field(default_factory=list)
    hand_overs_ms: list[float] = field(default_factory=list)

    def row(self) -> tuple[str, str, str, str]:
        """Return the number of sections, and in milliseconds lock+unlock p50 and p99, and hand-over p50."""
        pairs, hand_overs = self.pairs_ms, self.hand_overs_ms
        return str(self.sections), _format(pairs, 50), _format(pairs, 99), _format(hand_overs, 50)


def _format(sample: Sequence[float], percent: int) -> str:
    ms = percentile(sample, percent)
    return "-" if ms is None else f"{ms:.2f}"


@dataclass
class Score:
    """Everything that the workers have reported. ``phase`` is the current phase."""

    phases: list[Phase]
    phase: Phase
    sections: Counter[str] = field(default_factory=Counter)
    hand_overs: Counter[str] = field(default_factory=Counter)
    last: dict[str, Section] = field(default_factory=dict)
    overlaps: int = 0

    def add(self, section: Section) -> None:
        """Count one section."""
        previous = self.last.get(section.lock)
        self.phase.sections += 1
        self.phase.pairs_ms.append(section.pair_ms)
        self.sections[section.lock] += 1
        self.overlaps += not section.clean
        # The reports of two workers may arrive in the wrong order. Then nothing is known about the hand-over.
        if previous is not None and previous.worker != section.worker and section.entered > previous.left:
            self.hand_overs[section.lock] += 1
            self.phase.hand_overs_ms.append((section.entered - previous.left) * 1000)
        self.last[section.lock] = section

    def close(self, counted: int) -> None:
        """Compare with the counts in the files. A count that another worker has overwritten is an overlap, too."""
        self.overlaps += abs(self.sections.total() - counted)

    @property
    def failed(self) -> bool:
        """Whether two workers held a lock at once, or no work was done in some phase."""
        return bool(self.overlaps) or not all(phase.sections for phase in self.phases)

    def verdict(self) -> str:
        """Return the result in one sentence."""
        idle = [phase.title for phase in self.phases if not phase.sections]
        sections, hand_overs = self.sections.total(), self.hand_overs.total()
        text = f"{sections} critical sections, {hand_overs} handoffs, {self.overlaps} overlaps"
        return text + (f"; no progress with {', '.join(idle)}" if idle else "")


class View(Protocol):
    """Shows the demo. It is a context manager around all steps."""

    def __enter__(self) -> Self: ...
    def __exit__(self, *error: object) -> None: ...
    def begin(self, elapsed: float, step: Step) -> None:
        """Show the step that begins."""

    def update(self, elapsed: float) -> None:
        """Show changes of the score and of the servers' readings."""


class PlainView:
    """Prints each step when it begins, and its results when it is over."""

    def __init__(self, score: Score) -> None:
        self._score = score
        self._shown: Phase | None = None

    def __enter__(self) -> Self:
        """Do nothing."""
        return self

    def __exit__(self, *error: object) -> None:
        """Print the results of the last step."""
        self._conclude()

    def begin(self, elapsed: float, step: Step) -> None:
        """Print the step that begins."""
        self._conclude()
        print(f"{elapsed:5.1f} s  {step.text}", flush=True)
        self._shown = self._score.phase

    def update(self, elapsed: float) -> None:
        """Do nothing: a printed line cannot be changed."""

    def _conclude(self) -> None:
        if self._shown is not None:
            sections, p50, p99, hand_over = self._shown.row()
            print(f"         {sections} sections; lock+unlock p50 {p50}, p99 {p99} ms; handoff p50 {hand_over} ms")
