"""The watchdog of the user's event loop. Pure; `OwnRecord` drives it.

The control plane posts heartbeats (*beats*) to the user's loop, one at a time. The age of the unanswered beat is the
loop's lag.

The control plane keeps replying to SWIM's probes while user code blocks, so the node would look healthy. The node
therefore gossips the lag. It is *stalled* from `warn_s`, and callers avoid it. It is *wedged* from `max_s`, and counts
as alive but unreachable.
"""

import collections
import enum
from typing import Final, NamedTuple

from fdn.runtime.membership.view import NodeState
from fdn.topologies.swim import Tick

__all__ = ("LoopStall", "StallAction", "StallWatch")

_STALLS_MAX: Final = 200


class LoopStall(NamedTuple):
    """One stall of the user's loop: its start, its length, and the blocking code."""

    at: float
    lag_s: float
    where: str


class StallAction(enum.Enum):
    """An effect for the driver: `TELL` reports a change of the state, and `BEAT` sends a heartbeat."""

    TELL = "tell"  # the state has changed
    BEAT = "beat"


class StallWatch:
    """Measures the lag of one event loop from another loop.

    Args:
        interval_s: Seconds between beats.
        warn_s: The lag from which the node is `STALLED`.
        max_s: The lag from which the node is `WEDGED`.

    Attributes:
        stalls: The latest stalls, oldest first.
        timeout_factor: A factor on all three times.
    """

    def __init__(self, interval_s: float, warn_s: float, max_s: float) -> None:
        self._interval_s = interval_s
        self._warn_s = warn_s
        self._max_s = max_s
        self._sent_at: float | None = None  # the send time of the beat in flight; there is at most one
        self._next_at = 0.0
        self.state = NodeState.SERVING
        self.timeout_factor = 1.0
        self.last_lag_s = 0.0
        self.worst_lag_s = 0.0
        self.stalls: collections.deque[LoopStall] = collections.deque(maxlen=_STALLS_MAX)

    def handle(self, input: Tick, now: float) -> list[StallAction]:
        """Process a tick, and return the actions that are due."""
        # Each list is multiplied by a boolean. `check` and `due` also update the state.
        return [StallAction.TELL] * self.check(now) + [StallAction.BEAT] * self.due(now)

    def due(self, now: float) -> bool:
        """Return whether a beat is due now, and record it as sent if so."""
        if self._sent_at is not None or now < self._next_at:
            return False
        self._sent_at = now
        return True

    def on_reply(self, now: float) -> bool:
        """Record the reply to the beat in flight. Return whether the state has changed."""
        if self._sent_at is None:
            return False
        self.last_lag_s = now - self._sent_at
        self.worst_lag_s = max(self.worst_lag_s, self.last_lag_s)
        if self.stalls and self.stalls[-1].at == self._sent_at:
            self.stalls[-1] = self.stalls[-1]._replace(lag_s=self.last_lag_s)
        self._sent_at = None
        self._next_at = now + self.timeout_factor * self._interval_s
        return self._become(NodeState.SERVING)

    def check(self, now: float) -> bool:
        """Update the state from the age of the beat in flight. Return whether the state has changed."""
        lag = self.lag_s(now)
        if lag < self.timeout_factor * self._warn_s:
            return False
        self.worst_lag_s = max(self.worst_lag_s, lag)
        return self._become(NodeState.WEDGED if lag >= self.timeout_factor * self._max_s else NodeState.STALLED)

    def note_stall(self, where: str, now: float) -> None:
        """Record the current stall, unless it is already recorded."""
        if self._sent_at is not None and not (self.stalls and self.stalls[-1].at == self._sent_at):
            self.stalls.append(LoopStall(self._sent_at, self.lag_s(now), where))

    def lag_s(self, now: float) -> float:
        """Return the age of the beat in flight in seconds, or 0.0 without one."""
        return 0.0 if self._sent_at is None else now - self._sent_at

    def next_deadline(self) -> float | None:
        """Return when the next tick is due, or None while only a reply can change the state."""
        if self._sent_at is None:
            return self._next_at
        if self.state is NodeState.WEDGED:
            return None
        return self._sent_at + self.timeout_factor * (self._warn_s if self.state is NodeState.SERVING else self._max_s)

    def _become(self, state: NodeState) -> bool:
        changed = state is not self.state
        self.state = state
        return changed
