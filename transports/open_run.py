"""A run that is still being filled: CASTs or EVENTs to one address that will leave as one envelope.

`fdn.transports.wire.runs` has the format. A frequent sender appends to the run directly, which is cheaper than going
through the connection. The budget for a whole cast is a third of a microsecond.
"""

import itertools
from collections.abc import Iterator, Sized
from typing import Any, Final

__all__ = ("BODY_HEADER_BYTES", "CLOSED_RUN", "OpenRun")

BODY_HEADER_BYTES: Final = 5  # the largest MessagePack header of a body


class OpenRun:
    """One run. It accepts bodies until it is full, another message is sent on its connection, or its batch leaves.

    Args:
        to: The address.
        bytes_max: The estimated bytes that the run may take.
        messages_max: The number of bodies that the run may hold.
        meta: The meta of all its messages.

    Attributes:
        bodies: The bodies of the messages.
        free_bytes: The estimated bytes that are still free.
        messages_max: The limit on bodies, which a sender may lower.
    """

    __slots__ = ("_bytes_max", "bodies", "free_bytes", "messages_max", "meta", "to")

    def __init__(self, to: str, bytes_max: int, messages_max: int, meta: object = None) -> None:
        self.to = to
        self.meta = meta
        self.bodies: list[Any] = []
        self.messages_max = messages_max
        self.free_bytes = self._bytes_max = bytes_max

    def add(self, body: Any) -> bool:
        """Append a body if it fits. Return whether it was appended."""
        free_bytes = (
            self.free_bytes - BODY_HEADER_BYTES if body is None else self.free_bytes - len(body) - BODY_HEADER_BYTES
        )
        if free_bytes <= 0 or len(self.bodies) >= self.messages_max:
            return False
        self.free_bytes = free_bytes
        self.bodies.append(body)
        return True

    def fill(self, bodies: Iterator[Sized], longest: int) -> None:
        """Append as many bodies as are certain to fit, given that none has more than `longest` bytes."""
        count = min(self.messages_max - len(self.bodies), (self.free_bytes - 1) // (longest + BODY_HEADER_BYTES))
        if count > 0:
            taken = [*itertools.islice(bodies, count)]
            self.free_bytes -= sum(map(len, taken)) + len(taken) * BODY_HEADER_BYTES
            self.bodies += taken

    def close(self) -> int:
        """Accept no further body. Return the estimated bytes of the run."""
        size, self.free_bytes = self.size, 0
        return size

    @property
    def size(self) -> int:
        """The estimated bytes of the bodies. It is valid only until `close`."""
        return self._bytes_max - self.free_bytes


# stands for "no open run": it accepts no body, so senders need no check for None
CLOSED_RUN: Final = OpenRun("", 0, 0)
