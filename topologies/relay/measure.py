"""Measures the direct route to one member with probes: the median of recent round trips, and the losses since."""

import collections
from collections.abc import Iterable
from typing import Final

__all__ = ("Direct", "median")

_SAMPLES: Final = 5  # a median of five follows a step after three samples, and one outlier does not move it
_WORST_SAMPLES: Final = 10  # a link that loses a fifth of its packets rarely has ten good round trips in a row


class Direct:
    """The measured way to one member.

    Attributes:
        missed: Probes lost in a row.
    """

    def __init__(self) -> None:
        self.missed = 0
        self._samples: collections.deque[float] = collections.deque(maxlen=_WORST_SAMPLES)
        self._sent: dict[int, float] = {}

    @property
    def rtt_s(self) -> float | None:
        """Median round trip in seconds, None until there was one."""
        return median(list(self._samples)[-_SAMPLES:]) if self._samples else None

    @property
    def worst_s(self) -> float | None:
        """The longest recent round trip in seconds; None before the first. Packet loss shows here first."""
        return max(self._samples, default=None)

    def on_sent(self, seq: int, now: float) -> None:
        """A probe has left."""
        self._sent[seq] = now

    def on_echo(self, seq: int, now: float) -> bool:
        """An answer came. Returns whether it was awaited."""
        sent = self._sent.pop(seq, None)
        if sent is None:
            return False
        self._samples.append(now - sent)
        self.missed = 0
        return True

    def expire(self, now: float, timeout_s: float) -> None:
        """Count what was not answered in time; it took at least that long."""
        for seq in [seq for seq, sent in self._sent.items() if now - sent >= timeout_s]:
            del self._sent[seq]
            self._samples.append(timeout_s)
            self.missed += 1

    def forget(self) -> None:
        """The link was made anew: what was measured on the former says nothing of it."""
        self._samples.clear()
        self._sent.clear()
        self.missed = 0


def median(values: Iterable[float]) -> float:
    """Return the median of one or more values, without the import time of `statistics`."""
    ordered = sorted(values)
    middle = len(ordered) // 2
    return (ordered[middle] + ordered[~middle]) / 2
