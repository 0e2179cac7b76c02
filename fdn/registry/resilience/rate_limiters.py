"""Rate limiters in constant memory: a token bucket and a sliding window."""

import asyncio
from typing import Protocol

from fdn.settings.policy import Policy

__all__ = ("RateLimit", "RateLimiter", "SlidingWindow", "TokenBucket")


class RateLimiter(Protocol):
    """A limit on the number of calls per window."""

    def update(self, most: float, now: float) -> bool:
        """Return whether one more call may begin, and count it if so. `most` is the current limit per window."""

    def refund(self) -> None:
        """Take back the call that `update` has just counted."""


class TokenBucket:
    """A token bucket: it allows a burst of one window's calls, and refills steadily.

    Args:
        window_s: Seconds in which the bucket fills.
    """

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._taken = 0.0
        self._at = 0.0

    def update(self, most: float, now: float) -> bool:
        """Take one token if there is one, and return whether there was. `most` is the size of the bucket."""
        self._taken = max(0.0, self._taken - most * (now - self._at) / self._window_s)
        self._at = now
        if self._taken + 1.0 > max(most, 1.0):  # a limit below one still lets an occasional call through
            return False
        self._taken += 1.0
        return True

    def refund(self) -> None:
        self._taken = max(0.0, self._taken - 1.0)


class SlidingWindow:
    """A sliding window counter: the current window's count, plus the overlapping share of the previous window's.

    It assumes that the previous window's calls were evenly spread, so two counters suffice (Cloudflare's method).
    """

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._window = 0
        self._count = self._last = 0

    def update(self, most: float, now: float) -> bool:
        """Count one call if the window stays within `most` calls, and return whether it does."""
        window, part = divmod(now / self._window_s, 1.0)
        if window != self._window:
            self._last = self._count if window == self._window + 1 else 0
            self._window, self._count = int(window), 0
        if self._last * (1.0 - part) + self._count + 1 > max(most, 1.0):
            return False
        self._count += 1
        return True

    def refund(self) -> None:
        self._count = max(0, self._count - 1)


class RateLimit:
    """The rate limit of one service.

    Attributes:
        turn: Held by the oldest cast that waits.
        waiting: The number of casts that wait.
    """

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._limiter: RateLimiter = (TokenBucket if policy.rate_kind == "bucket" else SlidingWindow)(
            policy.rate_window_s
        )
        self.refund = self._limiter.refund
        self.turn = asyncio.Lock()
        self.waiting = 0

    def share(self, members: int) -> float:
        """Return this node's limit per window, given the number of living members."""
        return self._policy.rate_max / (members if self._policy.rate_scope == "cluster" else 1)

    def take(self, members: int, now: float) -> bool:
        """Return whether one more request may begin, and count it if so."""
        return not self._policy.rate_max or self._limiter.update(self.share(members), now)

    def interval_s(self, members: int) -> float:
        """Return the average time between two requests at the limit."""
        return self._policy.rate_window_s / self.share(members)
