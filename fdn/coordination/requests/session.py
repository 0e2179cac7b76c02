"""Numbers the requests of one session, and tracks up to which of them the answers have arrived."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

__all__ = ("WINDOW", "SessionRequests")

WINDOW: Final = 256  # as many answers as a session's state keeps, see `MachineLimits.window_max`


class SessionRequests:
    """The numbers of one session.

    Args:
        handle: What the session goes by.
        lock: A lock, if two threads use the session.

    Attributes:
        handle: As given.
    """

    def __init__(self, handle: int, lock: AbstractContextManager[Any] | None = None) -> None:
        self.handle = handle
        self._next = 1
        self._open: dict[int, None] = {}  # without their answer, the oldest first
        self._lock = nullcontext() if lock is None else lock

    @property
    def full(self) -> bool:
        """Whether the next request has to wait until the oldest is answered."""
        return self._next - self.acknowledged > WINDOW

    @property
    def acknowledged(self) -> int:
        """All up to here are answered."""
        with self._lock:
            return next(iter(self._open), self._next) - 1

    def begin(self) -> int:
        """The number of a new request."""
        with self._lock:
            sequence = self._next
            self._next += 1
            self._open[sequence] = None
        return sequence

    def reserve(self, count: int) -> tuple[int, int]:
        """Begin `count` requests. Return the first number, or 0 if the window lacks room, and `acknowledged`."""
        with self._lock:
            first = self._next
            acknowledged = next(iter(self._open), first) - 1
            if first + count - 1 - acknowledged > WINDOW:
                return 0, acknowledged
            self._next += count
            for sequence in range(first, first + count):
                self._open[sequence] = None
        return first, acknowledged

    def end(self, sequence: int) -> None:
        """A request has its answer, or its requester has given up."""
        with self._lock:
            self._open.pop(sequence, None)
