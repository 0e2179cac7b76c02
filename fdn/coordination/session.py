"""One session's requests: their numbers, and up to which of them the answers have come."""

from typing import Final

__all__ = ("WINDOW", "SessionRequests")

WINDOW: Final = 256  # as many answers as a session's state keeps, see `MachineLimits.window_max`


class SessionRequests:
    """See the module.

    Args:
        handle: What the session goes by.

    Attributes:
        handle: As given.
    """

    def __init__(self, handle: int) -> None:
        self.handle = handle
        self._next = 1
        self._open: dict[int, None] = {}  # without their answer, the oldest first

    @property
    def full(self) -> bool:
        """Whether the next request has to wait until the oldest is answered."""
        return self._next - self.acknowledged > WINDOW

    @property
    def acknowledged(self) -> int:
        """All up to here are answered."""
        return next(iter(self._open), self._next) - 1

    def begin(self) -> int:
        """The number of a new request."""
        sequence = self._next
        self._next += 1
        self._open[sequence] = None
        return sequence

    def end(self, sequence: int) -> None:
        """A request has its answer, or its requester has given up."""
        self._open.pop(sequence, None)
