"""The sequence numbers of one session's requests, with which the state machine deduplicates retries.

The state machine keeps each result until the session acknowledges it. It keeps at most `WINDOW` results, so no request
may be further ahead of the oldest unanswered request.
"""

import threading
from typing import Final

__all__ = ("WINDOW", "SessionRequests")

WINDOW: Final = 256  # the number of results that a session's state keeps; see `MachineLimits.window_max`


class SessionRequests:
    """The sliding window of one session's sequence numbers. Any thread may use it.

    Attributes:
        handle: The id of the session.
    """

    def __init__(self, handle: int) -> None:
        self.handle = handle
        self._next = 1
        self._open: dict[int, None] = {}  # the unanswered requests, the oldest first
        self._lock = threading.RLock()  # reentrant, because the finalizer of a client's abandoned write calls `end`

    @property
    def full(self) -> bool:
        """Whether the next request has to wait for the reply to the oldest."""
        return self._next - self.acknowledged > WINDOW

    @property
    def acknowledged(self) -> int:
        """The sequence number up to which all requests have ended."""
        with self._lock:
            return next(iter(self._open), self._next) - 1

    def begin(self) -> int:
        """Return the sequence number of a new request."""
        with self._lock:
            sequence = self._next
            self._next += 1
            self._open[sequence] = None
        return sequence

    def reserve(self, count: int) -> tuple[int, int]:
        """Begin `count` requests. Return the first number, or 0 if they exceed the window, and `acknowledged`."""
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
        """End a request, because its reply has arrived or its requester has given up."""
        with self._lock:
            self._open.pop(sequence, None)
