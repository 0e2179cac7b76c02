"""The reports in which a node tells a waiting sender about its receivers. Pure. Wire format: spec 0001, section 6.2.

A report says whether the receiver makes progress, and for which other receivers its handlers wait. The sender of a cast
or event extends its default timeout by the first. From the second, `fdn.messages.wait_graph` finds cycles.
"""

import math
from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

from fdn.errors import Overloaded
from fdn.messages.subject_matching import PatternTrie, is_pattern
from fdn.values.backoff import Backoff

__all__ = (
    "EXHAUSTED",
    "NORMAL",
    "NO_REPORT",
    "OVERFULL",
    "RECHECKS",
    "REPORTS",
    "WAITS",
    "Hop",
    "Path",
    "Report",
    "Reports",
    "cycle_error",
    "is_exhausted",
    "shortest",
)

REPORTS: Final = "fdn.progress"  # the `to` of a CORE with reports
WAITS: Final = "fdn.waits"  # the `to` of a CORE in which a client names a handler that waits for a receiver
RECHECKS: Final = Backoff(0.01, 0.5)  # how often a waiting handler looks for its cycle
# The levels of a receiver's backlog: within its ordinary limits, within the reserve for cycles, and beyond both.
NORMAL: Final = 0
OVERFULL: Final = 1
EXHAUSTED: Final = 2
_VALID_S: Final = 2.5  # a node repeats its reports each second
_KEPT_S: Final = 10.0  # longer than a default timeout, which runs from the last progress
_PATHS_MAX: Final = 32
_HOPS_MAX: Final = 17


class Hop(NamedTuple):
    """One receiver on a path, such as "service orders", with the level of its backlog."""

    name: str
    level: int


# Each receiver's handlers wait for the next receiver.
Path = tuple[Hop, ...]


class Report(NamedTuple):
    """The state of one receiver.

    Attributes:
        makes_progress: Whether it takes messages, or runs a handler that is not stuck.
        paths: The paths that begin at the receiver. A path that ends there too is a cycle.
        reserve: The further messages that the handlers of its cycles may send beyond their allowance.
    """

    makes_progress: bool
    paths: tuple[Path, ...] = ()
    reserve: int = 0

    @property
    def cycles(self) -> list[Path]:
        """The cycles through the receiver."""
        return [path for path in self.paths if len(path) > 1 and path[0].name == path[-1].name]

    @property
    def holds_outsiders(self) -> bool:
        """Whether senders outside the receiver's cycles must wait, because one of the cycles is overfull."""
        return any(hop.level >= OVERFULL for cycle in self.cycles for hop in cycle)

    def cycle_of(self, senders: Collection[str]) -> Path:
        """Return a cycle through the receiver and one of the senders, or an empty path."""
        return next((cycle for cycle in self.cycles if any(hop.name in senders for hop in cycle)), ())


NO_REPORT: Final = Report(makes_progress=False)


class Reports:
    """The reports from one node on one channel.

    Args:
        are_patterns: Whether receivers are named by subject patterns, and not by exact targets.
    """

    def __init__(self, *, are_patterns: bool) -> None:
        self._are_patterns = are_patterns
        self._patterns: PatternTrie[str] = PatternTrie()
        self._reports: dict[str, Report] = {}
        self._progress_at: dict[str, float] = {}
        self._heard_at = -math.inf

    def put(self, notice: Any, now: float) -> None:
        """Replace all reports by those in the plain values of a notice. Ignore an unreadable notice."""
        try:
            self._reports = {str(receiver): _read(*fields[:3]) for receiver, fields in notice.items()}
        except (AttributeError, LookupError, OverflowError, TypeError, ValueError):
            return
        self._heard_at = now
        self._progress_at = {receiver: at for receiver, at in self._progress_at.items() if now < at + _KEPT_S}
        self._progress_at |= {receiver: now for receiver, it in self._reports.items() if it.makes_progress}
        self._patterns = PatternTrie()
        for pattern in filter(is_pattern, self._reports | self._progress_at) if self._are_patterns else ():
            self._patterns.add(pattern, pattern)

    def is_obsolete(self, now: float) -> bool:
        """Return whether the last notice is too old to affect any sender."""
        return now >= self._heard_at + _KEPT_S

    def of(self, receiver: str, now: float) -> Report:
        """Return the current report on a receiver, or `NO_REPORT`."""
        return self._reports.get(receiver, NO_REPORT) if now < self._heard_at + _VALID_S else NO_REPORT

    def receivers_of(self, target: str) -> list[str]:
        """Return the names under which the node may report the receivers of a target."""
        return self._patterns.matching(target) or [target]

    def progress_at(self, receivers: Iterable[str]) -> float:
        """Return the last time at which one of the receivers was reported to make progress."""
        return max(self._progress_at.get(receiver, -math.inf) for receiver in receivers)

    def take_reserve(self, receiver: str) -> bool:
        """Use one message of a receiver's reserve. Return False if none is left."""
        makes_progress, paths, reserve = self._reports.get(receiver, NO_REPORT)
        if reserve > 0:
            self._reports[receiver] = Report(makes_progress, paths, reserve - 1)
        return reserve > 0


def shortest(paths: Iterable[Path]) -> tuple[Path, ...]:
    """Return the shortest distinct paths, within the limits of a report."""
    fitting = {path for path in paths if 0 < len(path) <= _HOPS_MAX}
    return tuple(sorted(fitting, key=lambda path: (len(path), path))[:_PATHS_MAX])


def is_exhausted(cycle: Path) -> bool:
    """Return whether every receiver of a cycle has used up its reserve. An empty path is no cycle."""
    return bool(cycle) and all(hop.level >= EXHAUSTED for hop in cycle[1:])


def cycle_error(cycle: Path) -> Overloaded:
    """Return the error for a message that an exhausted cycle cannot take."""
    return Overloaded(
        f"a cycle of handlers has filled all its queues: {' -> '.join(hop.name for hop in cycle)}",
        hint="the handlers send more messages than they take: end the recursion, or keep the work in a durable stream",
    )


def _read(makes_progress: Any, paths: Any, reserve: Any) -> Report:
    hops = (tuple(Hop(str(name), int(level)) for name, level in path) for path in paths)
    return Report(makes_progress is True, shortest(hops), int(reserve))
