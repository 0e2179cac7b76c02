"""A rate-limited log of the casts and events that a node has accepted and then drops, for which no caller waits.

The first drop for each target is logged at once. Further drops for that target share one line in each interval. The
module imports nothing heavy, and has no timer of its own, so clients use it too.
"""

from collections.abc import Callable
from typing import Final

__all__ = ("EXPIRED", "DropLog", "describe_drop")

EXPIRED: Final = "the sender's fdn.deadline has passed"
_INTERVAL_S: Final = 10.0
_TARGETS_MAX: Final = 32  # targets that get lines of their own in one interval
_CHARACTERS_MAX: Final = 200  # the logged length of a target, which a peer may have chosen
_OTHER_TARGETS: Final = "further targets"


class DropLog:
    """The dropped messages of one node or client.

    Args:
        flush_after: Arranges a call of `flush` after the given seconds.

    Attributes:
        count: The messages that were dropped since the start.
    """

    def __init__(self, write: Callable[[str], object], flush_after: Callable[[float], object]) -> None:
        self.count = 0
        self._write = write
        self._flush_after = flush_after
        # by kind and target: the number of unlogged drops, and the last reason
        self._unlogged: dict[tuple[str, str], tuple[int, str]] = {}

    def report(self, kind: str, target: str, reason: object, count: int = 1) -> None:
        """Note that messages are lost.

        Args:
            kind: `cast` or `event`.
            target: The service, subject or pattern.
        """
        if not count:
            return
        self.count += count
        if not self._unlogged:
            self._flush_after(_INTERVAL_S)
        key = kind, _quoted(target)
        if key not in self._unlogged and len(self._unlogged) >= _TARGETS_MAX:
            key = kind, _OTHER_TARGETS
        if key in self._unlogged:
            self._unlogged[key] = self._unlogged[key][0] + count, str(reason)
        else:
            self._unlogged[key] = 0, ""
            self._log(*key, count, str(reason))

    def flush(self) -> None:
        """End the interval, and log the drops that it has held back."""
        unlogged, self._unlogged = self._unlogged, {}
        for (kind, target), (count, reason) in unlogged.items():
            if count:
                self._log(kind, target, count, reason)

    def _log(self, kind: str, target: str, count: int, reason: str) -> None:
        self._write(_line(kind, target, count, reason))


def describe_drop(kind: str, target: str, reason: str, count: int) -> str:
    """Return the line for messages that a program has chosen to leave unread, and that deserve no warning."""
    return _line(kind, _quoted(target), count, reason)


def _quoted(target: str) -> str:
    return repr(target[:_CHARACTERS_MAX])


def _line(kind: str, target: str, count: int, reason: str) -> str:
    return f"dropped {count:d} {kind}(s) for {target}: {reason[: 2 * _CHARACTERS_MAX]}"
