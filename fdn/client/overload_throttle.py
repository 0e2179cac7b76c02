"""Client-side throttling of a burst of calls, once the node has refused one with `Overloaded`. No I/O.

A refusal costs both sides more than a reply. So after the first refusal, further calls are sent only as earlier calls
finish. A burst that causes no refusal is never slowed.

The throttle also delays every message that is queued behind the calls. So it switches off when calls finish too slowly.
The slow service's callers then get quick refusals, and other services are not delayed.
"""

from typing import Final

__all__ = ("OverloadThrottle",)

# calls in flight; together with a full send queue, they fit into the smallest default mailbox
_IN_FLIGHT_MAX: Final = 768
_STALL_S_MAX: Final = 1.0
_COOLDOWN_S: Final = 10.0  # the throttle stays off this long after a stall has exceeded `_STALL_S_MAX`


class OverloadThrottle:
    """The throttle of one client's `data` channel.

    Attributes:
        ends_at: The time at which the throttle switches off, unless enough calls have finished by then; 0 while it is
            off.
    """

    def __init__(self) -> None:
        self.ends_at = 0.0
        self._cooldown_ends_at = 0.0

    def on_refused(self, now: float) -> None:
        """Switch the throttle on after a call has failed with `Overloaded`, except during the cooldown."""
        if not self.ends_at and now >= self._cooldown_ends_at:
            self.ends_at = now + _STALL_S_MAX

    def should_stall(self, in_flight: int, waiting: int, now: float) -> bool:
        """Update the active throttle, and return whether the client must send nothing now.

        Args:
            in_flight: The number of calls in flight.
            waiting: The number of senders that wait for space in the send queue. At 0 the burst is over, and the
                throttle switches off.
        """
        if not waiting:
            self.ends_at = 0.0
        elif in_flight <= _IN_FLIGHT_MAX:
            self.ends_at = now + _STALL_S_MAX
        elif now < self.ends_at:
            return True
        else:
            self.ends_at = 0.0
            self._cooldown_ends_at = now + _COOLDOWN_S
        return False
