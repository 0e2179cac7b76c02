"""A lease as its holder sees it: safe, in jeopardy, or expired. Pure.

The cluster counts a session's TTL from when the leader received the owner's renewal. The owner counts from when it sent
the renewal, which is earlier, and gives up a little sooner because clocks drift. So a holder that acts only under an
unexpired lease never overlaps with the next holder.

The exception is a process that is paused between checking and writing; fencing tokens cover that case. See Chubby (OSDI
2006), section 2.8.
"""

import dataclasses
import enum
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

__all__ = ("HeldLease", "Lease", "LeaseState")

_DRIFT_MAX: Final = 0.01  # the largest relative difference between the rates of two clocks
_TICK_S: Final = 0.001  # added to a wait, so that the waiter wakes after the change and does not spin
# The share of the TTL for which a lease is safe. Renewals go out at each third, so a confirmation is overdue by then.
_SAFE_SHARE: Final = 0.6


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
        sent_at: When the last confirmed renewal was sent, in seconds of a clock that advances while the machine sleeps.
        is_over: Whether the cluster has reported the session's end, or the owner has closed it.
    """

    ttl_s: float
    sent_at: float
    is_over: bool = False

    def renewed(self, sent_at: float, now: float) -> "Lease":
        """Return the lease after the confirmation of a renewal that was sent at `sent_at`.

        An expired lease stays expired, because its holder may already have seen the expiry.
        """
        if self.state(now) is LeaseState.EXPIRED:
            return self.ended()
        return dataclasses.replace(self, sent_at=max(self.sent_at, sent_at))

    def ended(self) -> "Lease":
        """Return this lease as ended, whatever time it had left."""
        return self if self.is_over else Lease(self.ttl_s, self.sent_at, is_over=True)

    def state(self, now: float) -> LeaseState:
        """Return the state of the lease at the time `now`."""
        if self.is_over or now >= self._expires_at:
            return LeaseState.EXPIRED
        return LeaseState.SAFE if now < self.sent_at + self.ttl_s * _SAFE_SHARE else LeaseState.JEOPARDY

    def next_deadline(self, now: float) -> float | None:
        """Return when the state changes unless a renewal is confirmed; None once the lease has expired."""
        match self.state(now):
            case LeaseState.SAFE:
                return self.sent_at + self.ttl_s * _SAFE_SHARE
            case LeaseState.JEOPARDY:
                return self._expires_at
            case LeaseState.EXPIRED:
                return None

    def left_s(self, now: float) -> float:
        """Return the seconds until the lease expires, unless a renewal is confirmed."""
        return 0.0 if self.is_over else max(0.0, self._expires_at - now)

    @property
    def _expires_at(self) -> float:
        return self.sent_at + self.ttl_s * (1 - _DRIFT_MAX)


class HeldLease:
    """One session that is kept alive. Another thread may read `lease` and `state` at any time.

    Attributes:
        session: The handle of the session.
        lease: The current immutable lease, which each renewal replaces.
        users: The number of claims under the session. Their holders update it.
        used_at: When the session was opened, or its latest claim began to end.
    """

    def __init__(self, session: int, lease: Lease, clock: Callable[[], float]) -> None:
        self.session = session
        self.lease = lease
        self.users = 0
        self.used_at = clock()
        self._clock = clock

    def end_use(self) -> None:
        """Subtract a claim from `users`. The session must outlast the claim's removal, which is still under way."""
        self.used_at = self._clock()
        self.users -= 1

    @property
    def state(self) -> LeaseState:
        """The current state of the lease."""
        return self.lease.state(self._clock())

    @property
    def has_run_out(self) -> bool:
        """Whether a whole TTL has passed since the last confirmed renewal, so that the session may have expired."""
        return self._clock() >= self.lease.sent_at + self.lease.ttl_s

    def next_change_s(self) -> float | None:
        """Return the seconds until the state changes, unless a renewal is confirmed; None once it has expired."""
        now = self._clock()
        due = self.lease.next_deadline(now)
        return None if due is None else due - now + _TICK_S
