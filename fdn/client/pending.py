"""A client's pending calls: each request, and its reply so far.

Wire format: `docs/spec/0001-wire.md`, sections 4.3 and 4.6.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from fdn.client.bodies import NIL, Body
from fdn.client.client_send_queue import PING, QueuedEnvelope
from fdn.client.codec import Kind, Meta, ReceivedEnvelope
from fdn.client.signals import Signal
from fdn.client.stream_windows import StreamReceiveWindow, StreamSendWindow
from fdn.errors import BadRequest, Error, from_wire
from fdn.values.replies import Reply

if TYPE_CHECKING:
    from fdn.client.client_link import ClientLink

__all__ = ("WINDOW_BYTES", "WINDOW_ITEMS", "Confirmation", "Pending", "ReplyStream")

WINDOW_ITEMS: Final = 256
WINDOW_BYTES: Final = 1024 * 1024


class Pending:
    """A call, or an acknowledged event, that waits for its reply.

    Args:
        target: The called name, or the event's subject.
        number: The request id.
        deadline_at: The time at which the caller gives up.

    Attributes:
        sent: Whether the request may have reached the node.
        over: Whether the call has ended, with a reply or an error.
        on_over: Called when the call ends, or None. It saves the only waiter of a plain call the `signal`.
        outgoing: The request's entry in the send queue.
        moves: The value of `PartitionFailover.moves` when `ClientOperations.begin_call` made this call.
        link: The link to a former node that carries the request. None for the main connection.
    """

    link: "ClientLink | None" = None

    def __init__(self, target: str, channel: str, number: int, deadline_at: float) -> None:
        self.target = target
        self.channel = channel
        self.number = number
        self.deadline_at = deadline_at
        self._request: StreamSendWindow | None = None
        self.sent = False
        self.moves = 0
        self.over = False
        self.on_over: Callable[[], object] | None = None
        self._signal: Signal | None = None
        self.outgoing: QueuedEnvelope | None = None
        self._body: Body = NIL
        self.error: Error | None = None

    @property
    def signal(self) -> Signal:
        """Fires when the call ends, and when an item or credit arrives."""
        if self._signal is None:
            self._signal = Signal()
        return self._signal

    @property
    def request(self) -> StreamSendWindow:
        """The send window of the call's request stream. It has no credit until the callee is ready to read."""
        if self._request is None:
            self._request = StreamSendWindow((0, 0))
        return self._request

    def on_sent(self) -> None:
        """Note that the request has left the send queue."""
        self.sent = True

    def result(self) -> Body:
        """Return the reply's body.

        Raises:
            Error: The handler, the cluster or the client has failed the call.
        """
        if self.error is not None:
            raise self.error
        return self._body

    def on_reply(self, received: ReceivedEnvelope) -> bool:
        """Handle a REPLY, ERROR, ITEM or END. Return whether the core must send CANCEL."""
        match received.kind:
            case Kind.REPLY:
                body: Any = received.body
                # The node names the instance only to a call that has asked for it.
                if received.meta and Meta.INSTANCE in received.meta:
                    body = Reply(body, str(received.meta[Meta.INSTANCE]))
                self.finish(body)
            case Kind.ERROR:
                self.fail(from_wire(received.body))
            case Kind.ITEM | Kind.END:
                if not self.over:
                    self.fail(BadRequest(f"{self.target} answers with a stream", hint="use stream() instead of call()"))
                    return received.kind == Kind.ITEM
        return False

    def finish(self, body: Body) -> None:
        """End the call with a result."""
        if not self.over:
            self._body = body
            self.over = True
            if self._signal is not None:
                self._signal.fire()
            if self.on_over is not None:
                self.on_over()

    def fail(self, error: Error) -> None:
        if not self.over:
            self.error = error
            Pending.finish(self, NIL)  # a subclass takes `finish` for a success

    def on_request_credit(self, body: Any) -> None:
        """Handle new credit for the request stream, and wake its sender."""
        self.request.on_credit(body)
        self.signal.fire()


class Confirmation(Pending):
    """A ping without a deadline behind a link's messages. Its reply proves that the node has read them."""

    def __init__(self, link: "ClientLink", number: int) -> None:
        super().__init__(PING, link.name, number, 0.0)
        self._queue = link.send_queue
        self._covers = 0

    def on_sent(self) -> None:
        super().on_sent()
        self._covers = self._queue.one_way_sent

    def finish(self, body: Body) -> None:
        self._queue.one_way_settled = max(self._queue.one_way_settled, self._covers)
        super().finish(body)


class ReplyStream(Pending):
    """A call whose reply is a stream. A single reply counts as a stream of one item.

    Attributes:
        one: Whether the callee has sent a single reply instead of a stream.
        instance: The address of the serving instance, which the first frame tells.
    """

    def __init__(self, target: str, channel: str, number: int, deadline_at: float) -> None:
        super().__init__(target, channel, number, deadline_at)
        self.reply = StreamReceiveWindow(WINDOW_ITEMS, WINDOW_BYTES, granted=True)
        self.one = False
        self.instance = ""

    def on_reply(self, received: ReceivedEnvelope) -> bool:
        """Queue an item, or end the stream. Return whether the core must send CANCEL."""
        if self.over:
            return False
        if received.meta and Meta.INSTANCE in received.meta:
            self.instance = str(received.meta[Meta.INSTANCE])
        match received.kind:
            case Kind.ITEM:
                if not self.reply.put(received.body, len(received.body)):
                    self.fail(
                        BadRequest(
                            f"{self.target} sends more items than asked for", hint="report this as a bug in the sender"
                        )
                    )
                    return True
                self.signal.fire()
            case Kind.REPLY:
                self.one = True
                self.reply.put(received.body, 0)
                self._end(None)
            case Kind.ERROR:
                self._end(from_wire(received.body))
            case Kind.END:
                self._end(None if received.body is None else from_wire(received.body))
        return False

    def fail(self, error: Error) -> None:
        """End the stream with an error. The queued items can still be read."""
        self._end(error)

    def _end(self, error: Error | None) -> None:
        if not self.over:
            self.over = True
            self.reply.end(error)
            self.signal.fire()
