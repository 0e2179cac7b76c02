"""`SharedRun`: consecutive events of one publisher, which pass a node as one value. A lone event is a run of one.

All receivers share the run. It makes each form of its events once, when the first receiver needs that form.
"""

import collections
import functools
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.events.queue import QueuedEvent
from fdn.scopes.context import unpack_headers, unpack_trace, unpack_tracestate
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("CLIENT_RUN_BYTES_MAX", "RUN_EVENTS_MIN", "Head", "SharedRun", "fits_run")

CLIENT_RUN_BYTES_MAX: Final = 60 * 1024  # a listener counts the bytes of larger messages; `answers_hwm` bounds these
RUN_EVENTS_MIN: Final = 4  # fewer events cost a member less singly than as a run
_EVENT: Final = int(Kind.EVENT)  # looking up an enum member costs as much as making an envelope
_CALLER_CHARACTERS_MAX: Final = 100
_subject_of: Final = operator.itemgetter(0)
_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode

type Head = tuple[str, dict[int, Any] | None]  # an event's subject, and the meta with its headers and trace

# The keys that the meta of an event in a run may have, each with the check of its value.
_CHECKS: Final[dict[int, Callable[[Any], object]]] = {
    MetaKey.HEADERS: unpack_headers,
    MetaKey.TRACE: lambda trace: unpack_trace(trace)[0],
    MetaKey.TRACESTATE: unpack_tracestate,
    MetaKey.CALLER: lambda name: type(name) is str and len(name) <= _CALLER_CHARACTERS_MAX,
}


def fits_run(meta: Mapping[int, Any]) -> bool:
    """Return whether an event's meta holds only valid headers and a valid trace, which a run can carry."""
    for key, value in meta.items():  # noqa: SIM110  # a generator would double the cost
        if key not in _CHECKS or not _CHECKS[key](value):
            return False
    return True


class SharedRun:
    """At-most-once events without a deadline. Pass their `packed` form, their `bodies`, or both.

    Attributes:
        subject: The subject of the first event.
        origin: Node id of the publisher's node.
        heads: The head of each event. None if all events have `subject`, and no meta.
        count: The number of events.
        size: The bytes of the payloads.
        may_pass: Whether the events may pass a subscription's empty queue.
    """

    may_pass = True

    def __init__(
        self,
        subject: str,
        origin: str,
        heads: Sequence[Head] | None,
        count: int,
        packed: msgspec.Raw | None,
        bodies: Sequence[msgspec.Raw] = (),
    ) -> None:
        self.subject = subject
        self.origin = origin
        self.heads = heads
        self.count = count
        if packed is None:
            self.size = sum(map(len, bodies))
        else:
            self.packed = packed
            self.size = len(packed)
        if bodies:
            self.bodies = bodies

    @classmethod
    def of(cls, origin: str, heads: Sequence[Head], bodies: Sequence[msgspec.Raw]) -> "SharedRun":
        subject = heads[0][0]
        is_plain = heads[-1] == (subject, None) and heads.count((subject, None)) == len(heads)
        return cls(subject, origin, None if is_plain else heads, len(bodies), None, bodies)

    @classmethod
    def of_envelopes(cls, origin: str, events: Sequence[Envelope]) -> "SharedRun":
        return cls.of(origin, [(it.to, it.meta) for it in events], [it.body for it in events])

    @functools.cached_property
    def packed(self) -> msgspec.Raw:
        """The array of the encoded payloads, which is the body of a RUN envelope."""
        return msgspec.Raw(_pack(self.bodies))

    @functools.cached_property
    def bodies(self) -> Sequence[msgspec.Raw]:
        """The encoded payload of each event."""
        return _unpack(self.packed)

    @functools.cached_property
    def packed_heads(self) -> msgspec.Raw:
        """The encoded `heads`."""
        return msgspec.Raw(_pack(self.heads))

    @property
    def all_heads(self) -> Sequence[Head]:
        """The head of each event, also without `heads`."""
        return self.heads or [(self.subject, None)] * self.count

    @functools.cached_property
    def subjects(self) -> Mapping[str, int]:
        """The number of events of each subject."""
        if self.heads is None or self.count == 1:
            return {self.subject: self.count}
        return collections.Counter(map(_subject_of, self.heads))

    @functools.cached_property
    def metas(self) -> Sequence[dict[int, Any]]:
        """The meta of each event that has one."""
        return [meta for _, meta in self.heads or () if meta]

    @functools.cached_property
    def deliveries(self) -> Sequence[QueuedEvent]:
        """The single events, for a subscription that cannot take a run."""
        return [
            QueuedEvent(Envelope(_EVENT, subject, 0, 0, meta, body), self.origin)
            for (subject, meta), body in zip(self.all_heads, self.bodies, strict=True)
        ]

    def client_parts(self) -> "Iterator[SharedRun]":
        """Yield the events as runs of at most `CLIENT_RUN_BYTES_MAX`. A larger event is a run of its own."""
        if self.count == 1 or self.size + (len(self.packed_heads) if self.heads else 0) <= CLIENT_RUN_BYTES_MAX:
            yield self
        else:
            for half in self._halves:
                yield from half.client_parts()

    @functools.cached_property
    def _halves(self) -> "tuple[SharedRun, SharedRun]":
        return self[: self.count // 2], self[self.count // 2 :]

    def __getitem__(self, places: slice | Sequence[int]) -> "SharedRun":
        """Return a run of some of these events."""
        heads, bodies = self.all_heads, self.bodies
        if isinstance(places, slice):
            return self.of(self.origin, heads[places], bodies[places])
        return self.of(self.origin, [heads[it] for it in places], [bodies[it] for it in places])
