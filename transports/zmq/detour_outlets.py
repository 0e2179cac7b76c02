"""The dialler's end of detours: it replaces a large message with a small placeholder frame.

On a *detour* (`fdn.transports.detours`), a large message bypasses its connection. *Staging* passes it through an *area*
of shared memory. *Stripes* are further TCP connections to the same listener. `ZmqConnection` holds at most one of the
two outlets, and calls its `divert`. `fdn.transports.zmq.detour_intake` is the listener's end.
"""

import asyncio
import contextlib
import os
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from fdn.transports.detours import STRIPE_JOIN, STRIPE_OFFER, STRIPE_OFFER_END, STRIPED, StagingBudget
from fdn.transports.errors import TransportError
from fdn.transports.parcel import Buffer
from fdn.transports.stripes import TOKEN_BYTES
from fdn.transports.transport import ConnectionEvent, EventKind, OnEvent, Receive

if TYPE_CHECKING:
    from fdn.transports.shm.staging import StagingWriter

__all__ = ("DialStripe", "StagingOutlet", "Stripe", "StripeOutlet")


class Stripe(Protocol):
    """A further connection to the same listener."""

    @property
    def backoff_s(self) -> float: ...

    @property
    def is_transmitting(self) -> bool: ...

    @property
    def descriptor(self) -> int: ...

    def try_write(self, frame: bytes, attachments: Sequence[Buffer] = ()) -> bool: ...

    def close(self, linger_s: float = 0.0) -> None: ...


DialStripe = Callable[[Receive, OnEvent], Stripe]


class StagingOutlet:
    """Offers a staging area with the first large message, and uses it once the receiver has mapped it."""

    backoff_s = 0.0

    def __init__(
        self, budget: StagingBudget, loop: asyncio.AbstractEventLoop, port: int, write: Callable[[bytes], object]
    ) -> None:
        self._budget = budget
        self._loop = loop
        self._port = port
        self._write = write
        self._was_offered = False  # at the last `is_declined`
        self.area: StagingWriter | None = None

    def is_declined(self) -> bool:
        """Return whether the receiver has not mapped an area that was offered before the previous call."""
        was_offered, self._was_offered = self._was_offered, self.area is not None
        return was_offered and self.area is not None and not self.area.is_accepted

    def divert(self, frame: bytes, attachments: Sequence[Buffer]) -> bytes | None:
        """Return the frame that replaces the message, or None if the connection must carry it."""
        if self.area is None:
            from fdn.transports.shm.staging import StagingWriter

            with contextlib.suppress(OSError):
                self.area = StagingWriter(self._budget, self._loop, self._port)
                self._write(self.area.offer)
        position = None if self.area is None else self.area.stage((frame, *attachments))
        # count a message that could not be staged
        self._budget.unstaged += position is None
        return position

    def close(self, linger_s: float) -> None:
        """Release the staging area."""
        if self.area is not None:
            self.area.close()


class StripeOutlet:
    """Dials stripes with the first large message, and distributes large messages over them round-robin.

    Args:
        count: The number of connections, including the main one.
        write: Sends a frame on the main connection.
        on_lost: Called with the reason when a stripe in use ends. Its messages are lost, so the main connection must
            end too. A stripe that never joins is only left out.
    """

    area = None

    def __init__(
        self, count: int, dial: DialStripe, write: Callable[[bytes], object], on_lost: Callable[[str], None]
    ) -> None:
        self._dial = dial
        self._on_lost = on_lost
        self._token = os.urandom(TOKEN_BYTES)
        self._undialled = list(range(1, count))
        self._stripes: dict[int, Stripe] = {}
        # connected stripes whose join is not acknowledged yet; an acknowledged stripe moves to `_turns`
        self._joining: set[int] = set()
        self._turns = deque([0])  # 0 is the main connection
        write(bytes((STRIPE_OFFER,)) + self._token + STRIPE_OFFER_END)

    @property
    def backoff_s(self) -> float:
        """The longest retransmission back-off of a stripe in use."""
        return max((self._stripes[number].backoff_s for number in self._turns if number), default=0.0)

    @property
    def is_transmitting(self) -> bool:
        """Whether a stripe in use has bytes that the peer's host has not acknowledged."""
        return any(self._stripes[number].is_transmitting for number in self._turns if number)

    @property
    def descriptors(self) -> list[int]:
        """The TCP sockets of the stripes in use."""
        return [self._stripes[number].descriptor for number in self._turns if number]

    def divert(self, frame: bytes, attachments: Sequence[Buffer]) -> bytes | None:
        """Return the frame that replaces the message, or None if the main connection must carry it."""
        while self._undialled:
            self._open(self._undialled.pop())
        for number in self._joining:
            self._request_join(number)
        self._turns.rotate()
        number = self._turns[0]
        return bytes((STRIPED, number)) if number and self._stripes[number].try_write(frame, attachments) else None

    def close(self, linger_s: float) -> None:
        for stripe in self._stripes.values():
            stripe.close(linger_s)

    def _open(self, number: int) -> None:
        with contextlib.suppress(TransportError):
            self._stripes[number] = self._dial(
                lambda batch: self._on_joined(number), lambda event: self._on_event(number, event)
            )

    def _request_join(self, number: int) -> None:
        self._stripes[number].try_write(bytes((STRIPE_JOIN, *self._token, number)))

    def _on_joined(self, number: int) -> None:
        if number in self._joining:
            self._joining.remove(number)
            self._turns.append(number)

    def _on_event(self, number: int, event: ConnectionEvent) -> None:
        if event.kind is EventKind.CONNECTED:
            self._joining.add(number)
            self._request_join(number)
        elif number in self._turns:
            self._on_lost(f"stripe {number}: {event.detail}")
        else:
            self._joining.discard(number)
