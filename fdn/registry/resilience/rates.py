"""Rate limiters in constant memory: a token bucket and a sliding window."""

from typing import Protocol

__all__ = ("Rate", "SlidingWindow", "TokenBucket")


class Rate(Protocol):
    """A limit on the number of calls per window."""

    def take(self, most: float, now: float) -> bool:
        """Whether one more may begin, which is then counted; `most` is how many may in a window, as things are now."""


class TokenBucket:
    """A full window's worth may go at once; what was taken comes back steadily.

    Args:
        window_s: Seconds in which the bucket fills.
    """

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._taken = 0.0
        self._at = 0.0

    def take(self, most: float, now: float) -> bool:
        """See `Rate`."""
        self._taken = max(0.0, self._taken - most * (now - self._at) / self._window_s)
        self._at = now
        if self._taken + 1.0 > max(most, 1.0):  # a share below one still lets a call through now and then
            return False
        self._taken += 1.0
        return True


class SlidingWindow:
    """Counts this window, and of the last one as much as a window that ends now would still cover.

    As if that one's calls had come evenly: two numbers stand for all their times (Cloudflare's way to count).

    Args:
        window_s: Its length.
    """

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._window = 0
        self._count = self._last = 0

    def take(self, most: float, now: float) -> bool:
        """See `Rate`."""
        window, part = divmod(now / self._window_s, 1.0)
        if window != self._window:
            self._last = self._count if window == self._window + 1 else 0
            self._window, self._count = int(window), 0
        if self._last * (1.0 - part) + self._count + 1 > max(most, 1.0):
            return False
        self._count += 1
        return True
