"""The receiving end of stripes: messages from several TCP connections, merged into the order of sending.

A *stripe* is a further TCP connection that carries large messages for a main connection. For each message on a stripe,
the main connection carries a placeholder with the stripe's number. Later messages wait behind that placeholder until
its message has arrived. Pure: no clock, no socket. Wire format: `docs/spec/0002-members.md`, Detours.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

from fdn.transports.detours import STRIPED
from fdn.transports.parcel import Buffer

__all__ = ("STRIPES_MAX", "TOKEN_BYTES", "StripeGroup")

STRIPES_MAX: Final = 16
TOKEN_BYTES: Final = 16
_FRAME_BYTES: Final = 256  # memory of a waiting frame beside its content

_Message = tuple[Buffer, Sequence[memoryview]]


class StripeGroup:
    """One main connection and its stripes.

    Attributes:
        main: The routing id of the main connection.
        secret: The token and the public key that a stripe must present.
        queues: The waiting messages, by routing id.
        held_bytes: The memory of the waiting messages.
    """

    def __init__(self, main: bytes, secret: bytes) -> None:
        self.main = main
        self.secret = secret
        self.queues: dict[bytes, deque[_Message]] = {main: deque()}
        self.held_bytes = 0
        self._is_abandoned = False
        self._stripes: dict[int, deque[_Message]] = {}

    def join(self, source: bytes, number: int) -> None:
        """Add a stripe.

        Raises:
            ValueError: The number is taken or too high.
        """
        if number in self._stripes or number >= STRIPES_MAX:
            raise ValueError(f"stripe {number} cannot join")
        self.queues[source] = self._stripes[number] = deque()

    def put(self, source: bytes, frame: Buffer, attachments: Sequence[memoryview]) -> Iterator[_Message]:
        """Queue a message from any of the connections, and yield the messages that are next in the order of sending."""
        if self._is_abandoned:
            return
        self.queues[source].append((frame, attachments))
        self.held_bytes += _weight(frame, attachments)
        waiting = self.queues[self.main]
        while waiting:
            head = waiting[0][0]
            # a placeholder is two bytes: the mark and the stripe's number
            stripe = self._stripes.get(head[1]) if len(head) == 2 and head[0] == STRIPED else None
            if stripe is None:
                yield self._pop(waiting)
            # the placeholder's message has arrived; an empty queue means that it is still in flight
            elif stripe:
                self._pop(waiting)
                yield self._pop(stripe)
            else:
                return

    def abandon(self) -> None:
        """Drop the waiting messages and all later ones, so that none is handled behind a gap."""
        self._is_abandoned = True
        self.held_bytes = 0
        for queue in self.queues.values():
            queue.clear()

    def _pop(self, queue: deque[_Message]) -> _Message:
        message = queue.popleft()
        self.held_bytes -= _weight(*message)
        return message


def _weight(frame: Buffer, attachments: Sequence[memoryview]) -> int:
    return sum(len(each) + _FRAME_BYTES for each in (frame, *attachments))
