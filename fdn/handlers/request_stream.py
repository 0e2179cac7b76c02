"""The receiving end of a call's request stream: the intake of its frames, and the handler's iterator."""

import asyncio
import functools
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, from_wire
from fdn.handlers.stream_flow_control import REQUEST_STREAM, StreamReceiver, Window
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.messages.payloads import decode, encode
from fdn.metrics.error_share import blame_caller
from fdn.runtime.data.data_plane import Origin
from fdn.transports.wire.envelope import NIL, Envelope, Kind, MetaKey

__all__ = ("LATE", "WITHDRAWN", "RequestItems", "deliver_item", "grant_items", "has_request_stream", "receive_items")

LATE: Final = encode("late")  # the body of a CANCEL whose caller has timed out, and wants an ERROR with the reason
WITHDRAWN: Final = encode("withdrawn")  # the body of a CANCEL whose calling client has lost its session or permission
_REQUEST_STREAM: Final = int(MetaKey.REQUEST_STREAM)
_ITEMS_PER_PASS_MAX: Final = 256  # items read without suspending before the reader yields to the loop


class RequestItems:
    """The request stream as a handler sees it: an async iterator."""

    __slots__ = ("_decoder", "_reads", "_received")

    def __init__(self, received: StreamReceiver, decoder: "msgspec.msgpack.Decoder[Any]") -> None:
        self._received = received
        self._decoder = decoder
        self._reads = 0

    def __aiter__(self) -> "RequestItems":
        return self

    async def __anext__(self) -> Any:
        """Return the next item.

        Raises:
            BadRequest: The item does not match the annotated type.
            Error: The caller has ended the stream with this error. All earlier items are returned first.
        """
        received = self._received
        self._reads += 1
        if self._reads >= _ITEMS_PER_PASS_MAX:  # yield before taking an item, so that a cancellation here loses none
            self._reads = 0
            await yield_to_loop()
        while True:
            body = received.take()
            if body is not None:
                try:
                    return decode(body, self._decoder)
                except BadRequest as error:
                    blame_caller(error)
                    raise
            if received.ended:
                if received.failure is not None:
                    raise blame_caller(received.failure)
                raise StopAsyncIteration
            self._reads = 0
            await received.wait()


def has_request_stream(envelope: Envelope) -> bool:
    """Return whether a CALL has a request stream."""
    meta = envelope.meta
    return meta is not None and bool(meta.get(_REQUEST_STREAM))


def receive_items(origin: Origin, call_id: int, window: Window, loop: asyncio.AbstractEventLoop) -> StreamReceiver:
    """Return the receiver of a call's request items. Call its `open` when a handler is ready to read."""
    return StreamReceiver(window, functools.partial(grant_items, origin, call_id), loop, opened=False)


def grant_items(origin: Origin, call_id: int, totals: Window) -> None:
    """Send a caller credit for its request stream."""
    origin.reply(Envelope(Kind.CREDIT, REQUEST_STREAM, call_id, 0, None, encode(totals)))


def deliver_item(incoming: StreamReceiver, envelope: Envelope) -> bool:
    """Deliver an ITEM or END to a request stream. Return False if the item exceeds the granted credit."""
    if envelope.kind == Kind.ITEM:
        return incoming.put(envelope.body)
    failure: Exception | None = None
    if envelope.body != NIL:
        try:
            failure = from_wire(decode(envelope.body))
        except BadRequest as unreadable:
            failure = unreadable
    incoming.end(failure)
    return True
