"""A message on its way through a mailbox and a worker, and the scope in which it is handled."""

from typing import Any, ClassVar, Final

import msgspec

from fdn.context import Scope, new_span, new_trace, unpack_headers, unpack_trace
from fdn.handlers.services import Method
from fdn.handlers.stream_flow import StreamReceiver, StreamSender
from fdn.messages.receipt import Receipt
from fdn.runtime.data_plane import Origin, Ticket
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("STREAMED", "CallJob", "Job", "scope_of")

STREAMED: Final[Any] = object()  # the result of a job that has sent its answer itself
_CALL: Final = int(Kind.CALL)  # to look up a member of an enum costs as much as to make an envelope
_TRACE: Final = int(MetaKey.TRACE)
_HEADERS: Final = int(MetaKey.HEADERS)
_NO_CONTEXT: Final = Scope()


class Job(msgspec.Struct, eq=False):  # made for every message: a plain class costs three times as much
    """One CAST."""

    is_call: ClassVar[bool] = False

    method: Method
    origin: Origin
    envelope: Envelope
    ticket: Ticket
    deadline_at: float
    cancelled: bool = False  # of a call only: nobody waits for a cast, so nobody cancels one
    receipt: Receipt | None = None  # of an at-least-once cast


class CallJob(Job, eq=False):
    """One CALL.

    Attributes:
        sender: For a streamed reply, or None.
        incoming: The request stream, or None.
    """

    is_call: ClassVar[bool] = True

    sender: StreamSender | None = None
    incoming: StreamReceiver | None = None


def scope_of(envelope: Envelope, deadline_at: float) -> Scope:
    """The scope in which an incoming message is handled: its trace with a span of our own, deadline and headers.

    A CALL that belongs to no trace begins one.
    """
    meta = envelope.meta
    if not meta:
        if envelope.kind == _CALL:
            return Scope(new_trace(), new_span(), deadline_at)
        return Scope(b"", b"", deadline_at) if deadline_at else _NO_CONTEXT
    trace_id, _parent = unpack_trace(meta.get(_TRACE))
    if not trace_id and envelope.kind == _CALL:
        trace_id = new_trace()
    headers = unpack_headers(meta[_HEADERS]) if _HEADERS in meta else None
    return Scope(trace_id, new_span() if trace_id else b"", deadline_at, headers)
