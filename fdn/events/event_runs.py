"""`SharedRun`: consecutive events of one subject and publisher, which pass a node as one value.

All subscriptions share the run. It makes each form of its events once, when the first receiver needs that form.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec

from fdn.events.queue import QueuedEvent
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("CLIENT_RUN_BYTES_MAX", "RUN_EVENTS_MIN", "SharedRun")

CLIENT_RUN_BYTES_MAX: Final = 16 * 1024  # the limit of every batch to a client, which may have `answers_hwm` queued
RUN_EVENTS_MIN: Final = 4  # fewer events cost a member less singly than as a run
_EVENT: Final = int(Kind.EVENT)  # looking up an enum member costs as much as making an envelope
_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class SharedRun:
    """At-most-once events without a deadline. Pass their `packed` form, their `bodies`, or both.

    Attributes:
        subject: The subject of the events.
        origin: Node id of the publisher's node.
        meta: The meta of each event, which holds only headers, or None.
        count: The number of events.
    """

    __slots__ = ("_bodies", "_deliveries", "_packed", "_parts", "count", "meta", "origin", "subject")

    def __init__(
        self,
        subject: str,
        origin: str,
        meta: dict[int, Any] | None,
        count: int,
        packed: msgspec.Raw | None,
        bodies: Sequence[msgspec.Raw] = (),
    ) -> None:
        self.subject = subject
        self.origin = origin
        self.meta = meta
        self.count = count
        self._packed = packed
        self._bodies = bodies
        self._deliveries: Sequence[QueuedEvent] = ()
        self._parts: Sequence[SharedRun] = ()

    @property
    def packed(self) -> msgspec.Raw:
        """The array of the encoded payloads, which is the body of a RUN envelope."""
        if self._packed is None:
            self._packed = msgspec.Raw(_pack(self._bodies))
        return self._packed

    @property
    def bodies(self) -> Sequence[msgspec.Raw]:
        """The encoded payload of each event."""
        if not self._bodies:
            self._bodies = _unpack(self.packed)
        return self._bodies

    @property
    def size(self) -> int:
        """The bytes of the payloads."""
        return sum(map(len, self._bodies)) if self._packed is None else len(self._packed)

    @property
    def deliveries(self) -> Sequence[QueuedEvent]:
        """The single events, for a subscription that cannot take a run."""
        if not self._deliveries:
            subject, origin, meta = self.subject, self.origin, self.meta
            self._deliveries = [
                QueuedEvent(Envelope(_EVENT, subject, 0, 0, meta, body), origin) for body in self.bodies
            ]
        return self._deliveries

    @property
    def client_parts(self) -> "Sequence[SharedRun]":
        """The events as runs of at most `CLIENT_RUN_BYTES_MAX`. A larger event is a run of its own."""
        if self.size <= CLIENT_RUN_BYTES_MAX:
            return (self,)
        if not self._parts:
            self._parts = tuple(map(self.with_bodies, _halved(self.bodies)))
        return self._parts

    def with_bodies(self, bodies: Sequence[msgspec.Raw]) -> "SharedRun":
        """Return a run of some of these events."""
        return SharedRun(self.subject, self.origin, self.meta, len(bodies), None, bodies)


def _halved(bodies: Sequence[msgspec.Raw]) -> Iterator[Sequence[msgspec.Raw]]:
    if len(bodies) == 1 or sum(map(len, bodies)) <= CLIENT_RUN_BYTES_MAX:
        yield bodies
    else:
        yield from _halved(bodies[: len(bodies) // 2])
        yield from _halved(bodies[len(bodies) // 2 :])
