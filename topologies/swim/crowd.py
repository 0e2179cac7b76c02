"""Keeps a crowd from feeding itself: many members that start, restart or return from a partition at the same time.

A crowd makes every member slow. A failure detector that accuses the slow members creates more news for all of them.
`Unrest` tells the detector when to wait, and `Admission` turns the news of many joiners into one snapshot.
"""

import math
from typing import Final

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.settings import SwimSettings

__all__ = ("Admission", "Unrest")

_ARRIVAL_INTERVALS: Final = 0.25  # the unrest that one arrival adds
_CALM_INTERVALS: Final = 2.0  # unrest up to this level, eight arrivals, is normal
_UNBATCHED_MAX: Final = 3  # joiners in a row that get their answer immediately
_QUIET_INTERVALS: Final = 0.5  # without a new joiner, after which a batch is admitted
_HOLD_INTERVALS: Final = 3.0
_HOLD_S_MAX: Final = 3.0  # well below the default `join_timeout_s`
_STARVED_FACTOR: Final = (
    6.0  # for both times: each batch keeps all members busy, and the seed then waits for a processor
)


class Unrest:
    """A leaky bucket of arrivals: members that joined, restarted or refuted an accusation."""

    def __init__(self, settings: SwimSettings) -> None:
        self._interval_s = settings.probe_interval_s
        self._level_s_max = settings.crowd_intervals_max * settings.probe_interval_s
        self._empty_at = -math.inf

    def on_arrival(self, now: float) -> None:
        """Count one arrival."""
        self._empty_at = min(max(self._empty_at, now) + _ARRIVAL_INTERVALS * self._interval_s, now + self._level_s_max)

    def is_high(self, now: float) -> bool:
        """Whether more members have arrived recently than a calm cluster sees."""
        return self._empty_at - now > _CALM_INTERVALS * self._interval_s


class Admission:
    """The joiners that wait at this member for the member list.

    The first few joiners wait for nothing. Further joiners form a batch, which closes when no other joiner follows.

    Attributes:
        due_at: When `take` has a batch; infinite while no joiner waits.
        starved_until: Until when this machine lacks processors.
    """

    def __init__(self, settings: SwimSettings) -> None:
        self._is_on = settings.crowd_intervals_max > 0
        self._quiet_s = _QUIET_INTERVALS * min(settings.probe_interval_s, 1.0)
        self._hold_s = min(_HOLD_INTERVALS * settings.probe_interval_s, _HOLD_S_MAX)
        self._waiting: dict[NodeId, float] = {}  # the latest time of admission
        self._ready: set[NodeId] = set()
        self._row = 0
        self._row_ends_at = -math.inf
        self.due_at = math.inf
        self.starved_until = -math.inf

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, peer: NodeId) -> bool:
        return peer in self._waiting

    def holds(self, peer: NodeId, now: float, *, is_large: bool) -> bool:
        """Count a joiner, and return whether it must wait. Joiners of a small cluster never wait."""
        self._row = self._row + 1 if now < self._row_ends_at else 1
        self._row_ends_at = now + self._hold_s * self._stretch(now)
        if not self._is_on or not is_large or self._row <= _UNBATCHED_MAX:
            return False
        self._waiting.setdefault(peer, now + self._hold_s * self._stretch(now))
        self._plan(now)
        return True

    def on_ready(self, peer: NodeId, now: float) -> None:
        """A waiting joiner has asked for the member list, so its record has arrived."""
        self._ready.add(peer)
        self._plan(now)

    def forget(self, peer: NodeId) -> None:
        """Remove a joiner that has died or left."""
        self._waiting.pop(peer, None)
        self._ready.discard(peer)

    def take(self, now: float) -> list[NodeId]:
        """Remove and return the joiners that are ready, or have waited for the longest time allowed."""
        batch = [peer for peer, latest in self._waiting.items() if peer in self._ready or latest <= now]
        for peer in batch:
            self.forget(peer)
        self.due_at = max(next(iter(self._waiting.values()), math.inf), now + self._quiet_s)
        return batch

    def _plan(self, now: float) -> None:
        first_at = next(iter(self._waiting.values()))
        if first_at > now:  # otherwise a batch is due already
            self.due_at = min(now + self._quiet_s * self._stretch(now), first_at)

    def _stretch(self, now: float) -> float:
        return _STARVED_FACTOR if now < self.starved_until else 1.0
