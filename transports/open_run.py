"""A run that is still being filled: CASTs to one address that will leave as one envelope.

A frequent sender appends to the run directly, which is cheaper than going through the connection. The budget for a
whole cast is a third of a microsecond.
"""

import itertools
from collections.abc import Iterator, Sized
from typing import Any, Final

__all__ = ("BODY_HEADER_BYTES", "CLOSED_RUN", "OpenRun")

BODY_HEADER_BYTES: Final = 5  # of a body, at most


class OpenRun:
    """One run, until anything else is sent on its connection, or it leaves.

    Args:
        to: The address.
        room: Estimated bytes that it may take.
        messages_max: How many it may hold.

    Attributes:
        bodies: What it holds.
        messages_max: May be lowered.
    """

    __slots__ = ("_bytes_max", "bodies", "messages_max", "room", "to")

    def __init__(self, to: str, room: int, messages_max: int) -> None:
        self.to = to
        self.bodies: list[Any] = []
        self.messages_max = messages_max
        self.room = self._bytes_max = room

    def add(self, body: Any) -> bool:
        """Take one more, if there is room."""
        room = self.room - BODY_HEADER_BYTES if body is None else self.room - len(body) - BODY_HEADER_BYTES
        if room <= 0 or len(self.bodies) >= self.messages_max:
            return False
        self.room = room
        self.bodies.append(body)
        return True

    def fill(self, bodies: Iterator[Sized], longest: int) -> None:
        """Take as many bodies as surely fit, if none has more than `longest` bytes."""
        count = min(self.messages_max - len(self.bodies), (self.room - 1) // (longest + BODY_HEADER_BYTES))
        if count > 0:
            taken = [*itertools.islice(bodies, count)]
            self.room -= sum(map(len, taken)) + len(taken) * BODY_HEADER_BYTES
            self.bodies += taken

    def close(self) -> int:
        """Take no more. Returns the estimated bytes of what it holds."""
        size, self.room = self.size, 0
        return size

    @property
    def size(self) -> int:
        """Estimated bytes of what it holds, until it is closed."""
        return self._bytes_max - self.room


CLOSED_RUN: Final = OpenRun("", 0, 0)
