"""A lease as its holder sees it: safe, in jeopardy, or expired. Pure.

The cluster counts a session's time from when the leader heard its owner. The owner counts from when it sent, which is
earlier, and gives up a little sooner because clocks drift. So a holder that acts only under an unexpired lease never
overlaps with the next holder. The exception is a process that is paused between checking and writing; fencing tokens
cover that case. Chubby (OSDI 2006), section 2.8.
"""

import dataclasses
import enum
from collections.abc import Callable
from typing import Final

from fdn._dataclass import dataclass

__all__ = ("HeldLease", "Lease", "LeaseState")

_DRIFT_MAX: Final = 0.01  # by how much two clocks may differ in speed
_TICK_S: Final = 0.001  # past the change: a clock that is read a hair before it would have to be read again and again
_CALM: Final = 0.6  # of the time; renewals go out at a third of it, so the second one is late then


class LeaseState(enum.StrEnum):
    """The state of a lease, as its holder knows it.

    Attributes:
        SAFE: The cluster confirms the renewals.
        JEOPARDY: Renewals get no answer, but the lease is still valid.
        EXPIRED: The lease has ended for good. Another holder may exist.
    """

    SAFE = "safe"
    JEOPARDY = "jeopardy"
    EXPIRED = "expired"


@dataclass(frozen=True, slots=True)
class Lease:
    """An immutable lease. Each change returns a new value.

    Attributes:
        ttl_s: How long the session may be silent.
        sent_at: When the last sign of life that was confirmed had been sent, in seconds of a clock that goes on while
            the machine sleeps.
        is_over: The cluster says so, or it was closed.
    """

    ttl_s: float
    sent_at: float
    is_over: bool = False

    def renewed(self, sent_at: float, now: float) -> "Lease":
        """Return the lease after a confirmed renewal sent at this time. An expired lease stays so: its holder may have
        seen that.
        """
        if self.state(now) is LeaseState.EXPIRED:
            return self.ended()
        return dataclasses.replace(self, sent_at=max(self.sent_at, sent_at))

    def ended(self) -> "Lease":
        """Return this lease as ended, whatever time it had left."""
        return dataclasses.replace(self, is_over=True)

    def state(self, now: float) -> LeaseState:
        """How it stands."""
        if self.is_over or now >= self._expires_at:
            return LeaseState.EXPIRED
        return LeaseState.SAFE if now < self.sent_at + self.ttl_s * _CALM else LeaseState.JEOPARDY

    def next_deadline(self, now: float) -> float | None:
        """When the state changes if nothing is heard; None once it is expired."""
        match self.state(now):
            case LeaseState.SAFE:
                return self.sent_at + self.ttl_s * _CALM
            case LeaseState.JEOPARDY:
                return self._expires_at
            case LeaseState.EXPIRED:
                return None

    def left_s(self, now: float) -> float:
        """Seconds until it expires if nothing is heard."""
        return 0.0 if self.is_over else max(0.0, self._expires_at - now)

    @property
    def _expires_at(self) -> float:
        return self.sent_at + self.ttl_s * (1 - _DRIFT_MAX)


class HeldLease:
    """One session that is kept alive. Another thread may read `lease` and `state` at any time.

    Attributes:
        session: Its handle.
        lease: How long it lives for certain: a value, and replaced by the next one.
        users: The number of its claims. Their holders update it.
    """

    def __init__(self, session: int, lease: Lease, clock: Callable[[], float]) -> None:
        self.session = session
        self.lease = lease
        self.users = 0
        self._clock = clock

    @property
    def state(self) -> LeaseState:
        """How it stands now."""
        return self.lease.state(self._clock())

    def next_change_s(self) -> float | None:
        """Seconds until the state changes if nothing is heard; None once it is expired."""
        now = self._clock()
        due = self.lease.next_deadline(now)
        return None if due is None else due - now + _TICK_S
