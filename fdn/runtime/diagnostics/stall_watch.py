"""Detects a blocked user loop. The control plane sends beats, and the age of the oldest unanswered beat is the lag.

A node whose user loop is wedged must not look healthy: the lag is gossiped, and past a limit the node is alive but not
reachable. Pure: the driver sends the beats and tells of the answers.
"""

import collections
import enum
from typing import Final, NamedTuple

from fdn.runtime.membership.view import NodeState
from fdn.topologies.swim import Tick

__all__ = ("LoopStall", "StallAction", "StallWatch")

_STALLS_MAX: Final = 200


class LoopStall(NamedTuple):
    """One block of the user's loop: its start, its length, and the blocking code."""

    at: float
    lag_s: float
    where: str


class StallAction(enum.Enum):
    """What is to be done."""

    TELL = "tell"  # the state has changed
    BEAT = "beat"


class StallWatch:
    """Times one loop from another.

    Args:
        interval_s: Seconds between beats.
        warn_s: Lag from which the node is `STALLED`.
        max_s: Lag from which it is `WEDGED`.

    Attributes:
        stalls: The latest blocks, oldest first.
        patience: Multiplies all three times.
    """

    def __init__(self, interval_s: float, warn_s: float, max_s: float) -> None:
        self._interval_s = interval_s
        self._warn_s = warn_s
        self._max_s = max_s
        self._asked_at: float | None = None  # of the beat that is not answered yet; one is under way at a time
        self._next_at = 0.0
        self.state = NodeState.SERVING
        self.patience = 1.0
        self.last_lag_s = 0.0
        self.worst_lag_s = 0.0
        self.stalls: collections.deque[LoopStall] = collections.deque(maxlen=_STALLS_MAX)

    def handle(self, input: Tick, now: float) -> list[StallAction]:
        """Look at the time."""
        return [StallAction.TELL] * self.check(now) + [StallAction.BEAT] * self.due(now)

    def due(self, now: float) -> bool:
        """Whether to send a beat now; counts it as sent."""
        if self._asked_at is not None or now < self._next_at:
            return False
        self._asked_at = now
        return True

    def answered(self, now: float) -> bool:
        """The beat under way was answered. Returns whether the state has changed."""
        if self._asked_at is None:
            return False
        self.last_lag_s = now - self._asked_at
        self.worst_lag_s = max(self.worst_lag_s, self.last_lag_s)
        if self.stalls and self.stalls[-1].at == self._asked_at:
            self.stalls[-1] = self.stalls[-1]._replace(lag_s=self.last_lag_s)
        self._asked_at = None
        self._next_at = now + self.patience * self._interval_s
        return self._become(NodeState.SERVING)

    def check(self, now: float) -> bool:
        """Returns whether the state has changed because the beat under way is overdue."""
        lag = self.lag_s(now)
        if lag < self.patience * self._warn_s:
            return False
        self.worst_lag_s = max(self.worst_lag_s, lag)
        return self._become(NodeState.WEDGED if lag >= self.patience * self._max_s else NodeState.STALLED)

    def note_stall(self, where: str, now: float) -> None:
        """Record the block under way, once."""
        if self._asked_at is not None and not (self.stalls and self.stalls[-1].at == self._asked_at):
            self.stalls.append(LoopStall(self._asked_at, self.lag_s(now), where))

    def lag_s(self, now: float) -> float:
        """Seconds that the beat under way has waited; 0.0 if none is."""
        return 0.0 if self._asked_at is None else now - self._asked_at

    def next_deadline(self) -> float | None:
        """When to call `due` and `check` next; None while only an answer can change anything."""
        if self._asked_at is None:
            return self._next_at
        if self.state is NodeState.WEDGED:
            return None
        return self._asked_at + self.patience * (self._warn_s if self.state is NodeState.SERVING else self._max_s)

    def _become(self, state: NodeState) -> bool:
        changed = state is not self.state
        self.state = state
        return changed
