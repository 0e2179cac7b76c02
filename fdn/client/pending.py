"""A client's pending calls: each request, and the answer received so far. Wire format: sections 4.3 and 4.6."""

from typing import Any, Final

from fdn.client.codec import Kind, ReceivedEnvelope
from fdn.client.flow import Inflow, Outflow
from fdn.client.outbox import QueuedEnvelope
from fdn.client.signals import Signal
from fdn.errors import BadRequest, Error, from_wire

__all__ = ("WINDOW_BYTES", "WINDOW_ITEMS", "Pending", "ReplyStream")

WINDOW_ITEMS: Final = 256
WINDOW_BYTES: Final = 1024 * 1024


class Pending:
    """A call whose answer is waited for.

    Args:
        target: What was called.
        channel: Where.
        number: Its id.
        deadline_at: When the caller gives up.

    Attributes:
        sent: Whether it may have reached the node.
        over: Whether there is an answer, or there will be none.
        signal: Fires when any of these changes.
        outgoing: The CALL.
        moves: The client's moves to a larger side before `Verbs.begin_call` made this call.
    """

    def __init__(self, target: str, channel: str, number: int, deadline_at: float) -> None:
        self.target = target
        self.channel = channel
        self.number = number
        self.deadline_at = deadline_at
        self._request: Outflow | None = None
        self.sent = False
        self.moves = 0
        self.over = False
        self.signal = Signal()
        self.outgoing: QueuedEnvelope | None = None
        self._value: Any = None
        self.error: Error | None = None

    @property
    def request(self) -> Outflow:
        """The window of the items that the caller streams; closed until the callee is ready for them."""
        if self._request is None:
            self._request = Outflow((0, 0))
        return self._request

    def on_sent(self) -> None:
        """It has gone out."""
        self.sent = True

    def result(self) -> Any:
        """The answer.

        Raises:
            Error: What the handler, the cluster or the client made of it.
        """
        if self.error is not None:
            raise self.error
        return self._value

    def on_answer(self, received: ReceivedEnvelope) -> bool:
        """A REPLY, ERROR, ITEM or END came in; True if the other side is to be told CANCEL."""
        match received.kind:
            case Kind.REPLY:
                self.finish(received.body)
            case Kind.ERROR:
                self.fail(from_wire(received.body))
            case Kind.ITEM | Kind.END:
                if not self.over:
                    self.fail(BadRequest(f"{self.target} answers with a stream", hint="use stream() instead of call()"))
                    return received.kind == Kind.ITEM
        return False

    def finish(self, value: Any) -> None:
        """This is the answer."""
        if not self.over:
            self._value = value
            self.over = True
            self.signal.fire()

    def fail(self, error: Error) -> None:
        """End the call with an error."""
        if not self.over:
            self.error = error
            self.over = True
            self.signal.fire()

    def on_request_credit(self, body: Any) -> None:
        """The callee wants (more) items."""
        self.request.on_credit(body)
        self.signal.fire()


class ReplyStream(Pending):
    """A call whose answer is a stream; an answer that is none counts as a stream of one.

    Attributes:
        one: Whether it was none.
    """

    def __init__(self, target: str, channel: str, number: int, deadline_at: float) -> None:
        super().__init__(target, channel, number, deadline_at)
        self.reply = Inflow(WINDOW_ITEMS, WINDOW_BYTES, granted=True)
        self.one = False

    def on_answer(self, received: ReceivedEnvelope) -> bool:
        """As above."""
        if self.over:
            return False
        match received.kind:
            case Kind.ITEM:
                if not self.reply.put(received.body, received.size):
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
        """It ends here; what has come can still be read."""
        self._end(error)

    def _end(self, error: Error | None) -> None:
        if not self.over:
            self.over = True
            self.reply.end(error)
            self.signal.fire()
