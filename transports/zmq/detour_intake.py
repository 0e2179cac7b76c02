"""The listener's end of detours: it turns staged and striped messages back into ordinary ones.

On a *detour*, a large message bypasses its connection, which carries a small placeholder frame. A *staged* message lies
in an *area* of shared memory. A *striped* one arrives on a *stripe*, a further TCP connection. On stripes a chunk
costs half of its size in credit. The first byte of a detour's frame is its *mark* (`fdn.transports.detours`).

A dialler *offers* a detour on its main connection. Each stripe then *joins* with the offer's token.
`fdn.transports.zmq.detour_outlets` is the dialler's end.
"""

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from fdn.transports.detours import (
    STAGED,
    STAGED_BATCH_BYTES_MAX,
    STAGING_OFFER,
    STRIPE_JOIN,
    STRIPE_OFFER,
    STRIPE_OFFER_END,
)
from fdn.transports.parcel import Buffer
from fdn.transports.stripes import TOKEN_BYTES, StripeGroup
from fdn.transports.transport import Listener
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.transports.shm.staging import StagingReader

__all__ = ("DetourIntake",)

logger = logging.getLogger(__name__)
# a larger frame is no placeholder, offer or join
_MARKED_BYTES_MAX: Final = 1024
_COPY_BYTES_MAX: Final = 32 * 1024  # a smaller batch frame is copied, so that an envelope keeps no staged message


class DetourIntake:
    """The staging areas and stripe groups of one listener.

    Args:
        port: The listener's port.
        held_bytes_max: The limit on the bytes of all messages that wait for a slower stripe.
        take: `Intake.take`. It also gets each invalid frame, which it counts as malformed.
        hang_up: Closes the connection with this routing id.
        frame_bytes_max: The listener's frame limit. Staging is declined if a staged batch could exceed it.

    Attributes:
        admitted: The routing ids that may offer a detour.
        groups: The stripe groups, by the routing id of each main connection and stripe.
    """

    def __init__(
        self,
        listener: Listener,
        port: int,
        held_bytes_max: int,
        take: Callable[[bytes, Buffer, Sequence[memoryview], bytes | None, int], None],
        hang_up: Callable[[bytes], None],
        frame_bytes_max: int = STAGED_BATCH_BYTES_MAX,
    ) -> None:
        self._takes_staged = frame_bytes_max >= STAGED_BATCH_BYTES_MAX
        self._listener = listener
        self._port = port
        self._held_bytes_max = held_bytes_max
        # Its last argument is the number of attachments from which a chunk message costs half its size; 0 for never.
        self._take = take
        self._hang_up = hang_up
        # by routing id; None for a declined offer
        self._areas: dict[bytes, StagingReader | None] = {}
        self._offers: dict[bytes, StripeGroup] = {}  # by secret
        # the groups in which messages wait
        self._holding: set[StripeGroup] = set()
        self.admitted: set[bytes] = set()
        self.groups: dict[bytes, StripeGroup] = {}

    def take(self, source: bytes, frame: Buffer, attachments: Sequence[memoryview], key: bytes | None) -> None:
        """Handle a frame with a detour's mark, or any message of a striped connection."""
        group = self.groups.get(source)
        if group is not None:
            if not frame or frame[0] != STRIPE_JOIN:  # a stripe resends its join until it gets the ACK
                self._merge(group, source, frame, attachments, key)
            return
        try:
            frames = self._on_marked(source, frame, key or b"")
        except ValueError:
            self._take(source, frame, attachments, key, 0)
            return
        if frames:
            batch = frames[0]
            self._take(source, batch if len(batch) > _COPY_BYTES_MAX else bytes(batch), frames[1:], key, 2)

    def forget(self, source: bytes) -> None:
        """End the detours of a connection."""
        self.admitted.discard(source)
        if (area := self._areas.pop(source, None)) is not None:
            area.close()
        group = self.groups.pop(source, None)
        if group is not None and group.main == source:
            del self._offers[group.secret]
            self._holding.discard(group)
            # the stripes become unidentified connections again, which the listener closes after their timeout
            for stripe in group.queues.keys() - {source}:
                self._listener.expel(stripe)

    def close(self) -> None:
        """Release all memory."""
        for area in filter(None, self._areas.values()):
            area.close()
        for held in (self._areas, self._offers, self._holding, self.groups):
            held.clear()

    def _on_marked(self, source: bytes, frame: Buffer, key: bytes) -> list[memoryview]:
        """Return the frames of the message that a marked frame stands for, if any."""
        mark = frame[0] if len(frame) <= _MARKED_BYTES_MAX else None
        if mark == STAGED and (area := self._areas.get(source)) is not None:
            return area.read(frame)
        # a secret is the token plus the peer's public key, so only a peer with the same key can join
        is_admitted, secret = source in self.admitted, bytes(frame[1 : 1 + TOKEN_BYTES]) + key
        if mark == STAGING_OFFER and is_admitted and source not in self._areas:
            from fdn.transports.shm.staging import accept_offer

            self._areas[source] = accept_offer(frame, self._port) if self._takes_staged else None
        elif mark == STRIPE_OFFER and is_admitted and frame[1 + TOKEN_BYTES :] == STRIPE_OFFER_END:
            if secret in self._offers:
                raise ValueError("a token that is in use")
            self._offers[secret] = self.groups[source] = StripeGroup(source, secret)
        # a join is the mark, the token and the stripe's number
        elif mark == STRIPE_JOIN and not is_admitted and len(frame) == 2 + TOKEN_BYTES:
            self._join(source, secret, frame[-1])
        else:
            raise ValueError("an unexpected frame")
        return []

    def _join(self, source: bytes, secret: bytes, number: int) -> None:
        group = self._offers.get(secret)
        if group is None:  # the join may have overtaken the offer
            self._listener.count_unexpected(source, 1)
            return
        group.join(source, number)
        self.groups[source] = group
        self._listener.admit(source)
        self._listener.send(source, Envelope(Kind.ACK))

    def _merge(
        self, group: StripeGroup, source: bytes, frame: Buffer, attachments: Sequence[memoryview], key: bytes | None
    ) -> None:
        """Deliver a striped connection's messages in order.

        Past the limit, close the group that holds the most bytes.
        """
        self._holding.add(group)
        for message in group.put(source, frame, attachments):
            # the message counts as the main connection's, and every chunk costs half (1)
            self._take(group.main, *message, key, 1)
        if not group.held_bytes:
            self._holding.discard(group)
        elif sum(each.held_bytes for each in self._holding) > self._held_bytes_max:
            largest = max(self._holding, key=lambda each: each.held_bytes)
            logger.warning(
                "closed a connection to %s: %d bytes wait for a stalled stripe (links.unread_bytes_max)",
                self._listener.endpoint,
                largest.held_bytes,
            )
            self._holding.discard(largest)
            largest.abandon()
            self._hang_up(largest.main)
