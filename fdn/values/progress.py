"""The reports in which a node tells a waiting sender about its receivers. Pure. Wire format: spec 0001, section 6.2.

A report says whether the receiver makes progress, and for which other receivers its handlers wait. The sender of a cast
or event extends its default timeout by the first. From the second, `fdn.messages.wait_graph` finds cycles.
"""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from fdn.errors import Overloaded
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
        only_runs: Whether a node's subscription has recently taken no event, so that only a run shows its progress.
            Such progress extends no wait of an at-most-once event.
    """

    makes_progress: bool
    paths: tuple[Path, ...] = ()
    reserve: int = 0
    only_runs: bool = False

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
