"""Lets the rest of a burst of calls wait in the client, once the node has begun to refuse it. Pure.

A refusal costs both sides more than an answer. So after the first one, further calls leave only as earlier ones end.
A burst that causes no refusal is never slowed. The brake also holds the messages behind the calls, so it lets go of a
service that answers slowly: that service's callers get their quick refusals, and other services are not held up.
"""

from typing import Final

__all__ = ("BurstBrake",)

_OPEN_MAX: Final = 768  # with a full send queue behind them, the calls still fit into the smallest default mailbox
_HOLD_S_MAX: Final = 1.0
_REST_S: Final = 10.0  # without a brake, after a hold that has run out of time


class BurstBrake:
    """The brake of one client's `data` channel.

    Attributes:
        ends_at: The time at which the brake lets go, unless enough calls have ended by then; 0 while it is off.
    """

    def __init__(self) -> None:
        self.ends_at = 0.0
        self._rests_until = 0.0

    def on_refused(self, now: float) -> None:
        """Note that a call has failed with `Overloaded`."""
        if not self.ends_at and now >= self._rests_until:
            self.ends_at = now + _HOLD_S_MAX

    def holds(self, open_calls: int, waiting: int, now: float) -> bool:
        """Return whether to send nothing now, while the brake is on. It ends when no sender is `waiting` for room."""
        if not waiting:
            self.ends_at = 0.0
        elif open_calls <= _OPEN_MAX:
            self.ends_at = now + _HOLD_S_MAX
        elif now < self.ends_at:
            return True
        else:
            self.ends_at = 0.0
            self._rests_until = now + _REST_S
        return False
