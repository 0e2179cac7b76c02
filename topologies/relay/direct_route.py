"""Measurement of the direct route to one member: the median round trip of recent probes, and consecutive losses."""

import collections
from collections.abc import Iterable
from typing import Final

__all__ = ("DirectRouteMeter", "median")

_SAMPLES: Final = 5  # a median of five follows a step after three samples, and one outlier does not move it
_WORST_SAMPLES: Final = 10  # a link that loses a fifth of its packets rarely has ten good round trips in a row


class DirectRouteMeter:
    """The probe statistics of the direct route to one member.

    Attributes:
        missed: Consecutive lost probes.
    """

    def __init__(self) -> None:
        self.missed = 0
        self._samples: collections.deque[float] = collections.deque(maxlen=_WORST_SAMPLES)
        self._sent: dict[int, float] = {}

    @property
    def rtt_s(self) -> float | None:
        """The median round trip in seconds; None before the first sample."""
        return median(list(self._samples)[-_SAMPLES:]) if self._samples else None

    @property
    def worst_s(self) -> float | None:
        """The longest recent round trip in seconds; None before the first. Packet loss shows here first."""
        return max(self._samples, default=None)

    def on_sent(self, seq: int, now: float) -> None:
        """Record that a probe was sent."""
        self._sent[seq] = now

    def on_echo(self, seq: int, now: float) -> bool:
        """Record the reply to a probe. Return False if no such probe was pending."""
        sent = self._sent.pop(seq, None)
        if sent is None:
            return False
        self._samples.append(now - sent)
        self.missed = 0
        return True

    def expire(self, now: float, timeout_s: float) -> None:
        """Count each overdue probe as lost, and as a sample of `timeout_s`."""
        for seq in [seq for seq, sent in self._sent.items() if now - sent >= timeout_s]:
            del self._sent[seq]
            self._samples.append(timeout_s)
            self.missed += 1

    def reset(self) -> None:
        """Discard all measurements, for example because they belong to a link that has been replaced."""
        self._samples.clear()
        self._sent.clear()
        self.missed = 0


def median(values: Iterable[float]) -> float:
    """Return the median of one or more values, without the import time of `statistics`."""
    ordered = sorted(values)
    middle = len(ordered) // 2
    return (ordered[middle] + ordered[~middle]) / 2
