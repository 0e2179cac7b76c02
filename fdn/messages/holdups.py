"""Detection of head-of-line blocking. A *holdup* is a handler's run for which other messages wait.

A holdup that lasts `LASTING_S` is logged, and reported as a problem. Receivers keep no clock for this, because that
would slow every message. A watcher polls each receiver for the run that blocks it, and notices when that run stays the
same. The module imports nothing heavy, so clients use it too.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

__all__ = (
    "GAP",
    "HOLDUP",
    "HURRY",
    "LASTING_S",
    "MARK",
    "MARKS",
    "OPEN_MARK",
    "REFUSED",
    "REPORT",
    "REPORTS",
    "Holdup",
    "HoldupClock",
    "describe",
)

LASTING_S: Final = 20.0  # the duration from which a holdup is reported
# Between a node and its client. Wire format: spec 0001, section 6.3.
MARKS: Final = "marks"  # the feature of clients that reply to `MARK` and `HOLDUP`
HURRY: Final = "fdn.hurry"  # tells a leaving client that its node will not wait for its backlog
OPEN_MARK: Final = -1  # returned in place of a mark, it opens the window for good
MARK: Final = "fdn.mark"  # the `to` of a CORE that the client returns when it has taken the earlier messages
GAP: Final = "fdn.gap"  # the `to` of a CORE that tells a client that its node may have missed events
HOLDUP: Final = "fdn.holdup"  # the `to` of a CORE that requests a client's holdup, and of its reply
REPORTS: Final = "reports"  # the feature of clients that reply to `REPORT`
REPORT: Final = "fdn.report"  # the `to` of a CORE that requests a client's backlogs and drops, and of its reply
REFUSED: Final = "fdn.refused"  # the `to` of a CORE in which a client names an event that it cannot decode


class Holdup(NamedTuple):
    """The run that blocks one subscription or service now.

    Attributes:
        run: A value that stays equal for as long as the receiver makes no progress.
        waiting: The number of messages that wait for the run.
        locate: Returns the line at which the handler waits, or an empty text.
        known_s: The least duration of the holdup, where a client has measured it.
    """

    run: object
    waiting: int
    locate: Callable[[], str]
    known_s: float = 0.0


class HoldupClock:
    """Measures the duration of one receiver's holdups across polls."""

    def __init__(self) -> None:
        self._run: object = None
        self._since = 0.0
        self._is_logged = False

    def measure(self, holdup: Holdup | None, now: float) -> float:
        """Return the seconds since this holdup was first polled, at least its `known_s`; 0 without a holdup."""
        if holdup is None or holdup.run != self._run:
            self._run = None if holdup is None else holdup.run
            self._since = now
            self._is_logged = False
        return 0.0 if holdup is None else max(now - self._since, holdup.known_s)

    def should_log(self, held_s: float) -> bool:
        """Return True once for each holdup, when it has lasted `LASTING_S`."""
        is_due = held_s >= LASTING_S and not self._is_logged
        self._is_logged |= is_due
        return is_due


def describe(receiver: str, waiting: int, held_s: float, line: str) -> str:
    """Return the sentence for a lasting holdup of a receiver, such as "service orders on n1"."""
    from fdn.values.units import format_duration  # imported lazily, to keep the start of a client fast

    messages = "1 message" if waiting == 1 else f"{waiting:,} messages"
    sentence = f"the handler of {receiver} has held up {messages} for {format_duration(round(held_s))}"
    return f"{sentence}, in {line}" if line else sentence
