"""Bounds the bytes of chunks in a connection's sockets, where no small message can overtake them. Pure.

The window is what the peer's host has acknowledged within the *horizon*: two round trips and `_QUEUE_S`. That is the
link's rate times the horizon, so a small message waits for about one horizon at any rate. While the link has spare
capacity, the window doubles with each round trip, and stays ahead of TCP's slow start.
"""

from collections import deque
from typing import Final

__all__ = ("ChunkWindow",)

_BYTES_MIN: Final = 128 * 1024
_CHUNKS: Final = 8  # per window
_QUEUE_S: Final = 0.2  # keeps the link busy while the sender's loop does other work
_HANDOFF_S: Final = 0.05  # within this time, libzmq passes a chunk to the kernel
_FRESH_S: Final = 0.005  # the lifetime of a sample that leaves half of the window free
_POLL_S_MIN: Final = 0.001
_POLLS: Final = 16  # per round trip, while the window is full


class ChunkWindow:
    """The window of one connection and its stripes.

    Attributes:
        poll_s: The time after which a sender that has found the window full takes another sample.
    """

    def __init__(self) -> None:
        self.poll_s = _POLL_S_MIN
        self._bytes = _BYTES_MIN
        self._in_flight = 0
        self._acknowledged: int | None = None
        self._sampled_at = 0.0
        self._sent_at = 0.0
        self._busy_s = 0.0  # a clock that stands still while the link is idle, so that the window outlasts a pause
        self._deliveries: deque[tuple[float, int]] = deque()  # by that clock, the acknowledged bytes of each sample

    @property
    def chunk_bytes(self) -> int:
        """The size limit of the next chunk; 0 while the window is full."""
        return self._bytes // _CHUNKS if self._in_flight < self._bytes else 0

    def has_space(self, size: int) -> bool:
        """Return whether a whole message fits into the window."""
        return self._in_flight + size <= self._bytes

    def admits(self, size: int) -> bool:
        """Return whether a message that cannot be cut may leave: it fits, or half of the window is free."""
        return self.has_space(min(size, self._bytes // 2))

    def needs_sample(self, now: float) -> bool:
        """Return whether the figures are old, or the window is at least half full. A sample costs system calls."""
        return now - self._sampled_at >= _FRESH_S or 2 * self._in_flight >= self._bytes

    def on_sent(self, size: int) -> None:
        """Count a chunk or a whole message that has left after the latest sample."""
        self._in_flight += size
        self._sent_at = self._sampled_at

    def on_sample(self, now: float, round_trip_s: float, acknowledged: int, unacknowledged: int) -> None:
        """Apply the kernel's figures: the total of acknowledged bytes, and the bytes that it still holds."""
        horizon_s = 2 * round_trip_s + _QUEUE_S
        delivered = 0 if self._acknowledged is None else max(0, acknowledged - self._acknowledged)
        if now - self._sampled_at < horizon_s:
            self._busy_s += now - self._sampled_at
            self._widen(delivered)
        elif not self.chunk_bytes and not unacknowledged:  # the link has run dry while the sender's loop was blocked
            self._widen(min(delivered, self._in_flight))
        while self._deliveries and self._deliveries[0][0] <= self._busy_s - horizon_s:
            self._bytes -= self._deliveries.popleft()[1]
        is_drained = not unacknowledged and now - self._sent_at > _HANDOFF_S
        self._in_flight = 0 if is_drained else max(self._in_flight - delivered, unacknowledged)
        self._acknowledged = acknowledged
        self._sampled_at = now
        self.poll_s = min(max(_POLL_S_MIN, round_trip_s / _POLLS, (now - self._sent_at) / 4), _HANDOFF_S)

    def _widen(self, size: int) -> None:
        if size:
            self._deliveries.append((self._busy_s, size))
            self._bytes += size
