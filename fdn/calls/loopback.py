"""The loopback path: a node's calls to itself are dispatched at once, without the network.

It arrives in the form that it would have after the network, so that a handler cannot tell, and cannot change what its
caller still holds.
"""

from collections.abc import Callable
from typing import Final, Protocol

from msgspec import Raw

from fdn.calls.open_calls import OpenCalls
from fdn.handlers.dispatch import Dispatcher
from fdn.messages.payloads import arrive
from fdn.runtime.data.data_plane import NoTicket, Origin, Ticket
from fdn.runtime.data.flow_credit import FlowTicket
from fdn.runtime.data.outlets import Outlet
from fdn.transports.borrowed import pinned
from fdn.transports.parcel import Parcel
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("DirectOutlet", "Loopback", "ReplySink")

_NO_TICKET: Final = NoTicket()
_CALL, _CAST, _REPLY = int(Kind.CALL), int(Kind.CAST), int(Kind.REPLY)  # members of an enum are slow to look up
_SMALL_BYTES: Final = 1024  # the count of a mailbox bounds the memory of such messages
_EPSILON_MS: Final = 1  # a deadline written as 0 would mean "the receiver's default"


class ReplySink(Protocol):
    """What takes the answers to our own calls.

    Attributes:
        streams: The calls with streams among them.
    """

    streams: OpenCalls

    def on_reply(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None: ...

    def on_error(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None: ...


class Loopback:
    """This node as the `Origin` of its own calls.

    Attributes:
        peer: Our own node id.
        on_waiting: Counts a message of this size that waits in a mailbox, so that a full flow slows its senders.
    """

    __slots__ = ("_answers", "_dispatcher", "_first", "_now", "answer", "on_waiting", "outlet", "peer")
    is_client = False

    def __init__(self, node: str, dispatcher: Dispatcher, answers: ReplySink) -> None:
        self.peer = node
        self.answer: Callable[[Envelope], None] = self._on_answer
        self.outlet: Callable[[], Outlet] = lambda: DirectOutlet(self.answer)
        self.on_waiting: Callable[[FlowTicket, int], None] = lambda ticket, size: None
        self._first: dict[str, FlowTicket] = {}  # by target; one waiting message needs no flow
        self._dispatcher = dispatcher
        self._answers = answers
        self._now = dispatcher.recorder.now

    def send(self, envelope: Envelope, deadline_at: float = 0.0) -> None:
        """Dispatch it here.

        Args:
            deadline_at: As loop time; 0.0 for none.
        """
        if deadline_at:
            envelope.deadline_ms = max(_EPSILON_MS, int((deadline_at - self._now()) * 1000))
        if type(envelope.body) is not Raw:
            if envelope.kind == _CALL and type(envelope.body) is Parcel and self._dispatcher.runs_inline(envelope.to):
                self._call_without_copy(envelope, envelope.body)
                return
            arrive(envelope)
        match envelope.kind:
            case kind if len(envelope.body) > _SMALL_BYTES and kind in (_CALL, _CAST):
                self._send_counted(envelope)
            case kind if kind == _CALL:
                self._dispatcher.on_call(self, envelope, _NO_TICKET)
            case kind if kind == _CAST:
                self._dispatcher.on_cast(self, envelope, _NO_TICKET)
            case Kind.CANCEL:
                self._dispatcher.on_cancel(self, envelope, _NO_TICKET)
            case Kind.CREDIT:
                self._dispatcher.on_credit(self, envelope)
            case _:
                self._dispatcher.on_item(self, envelope, _NO_TICKET)

    def hold(self, envelope: Envelope) -> FlowTicket:
        """Return the held ticket of a small cast that waits beyond a full mailbox."""
        ticket = FlowTicket(None, envelope.to)
        self.on_waiting(ticket, len(envelope.body))
        return ticket

    def _call_without_copy(self, envelope: Envelope, parcel: Parcel) -> None:
        """Run a handler that ends before its caller goes on, so that no timeout can leave it with the arguments."""
        with pinned(parcel):
            views = [part.toreadonly() if type(part) is memoryview else part for part in parcel.attachments]
            envelope.body = Parcel(parcel.body, views)
            arrive(envelope)
            self._dispatcher.on_call(self, envelope, _NO_TICKET)

    def _send_counted(self, envelope: Envelope) -> None:
        ticket, size = FlowTicket(None, envelope.to), len(envelope.body)
        (self._dispatcher.on_call if envelope.kind == _CALL else self._dispatcher.on_cast)(self, envelope, ticket)
        ticket.release()
        if not ticket.held:
            return
        if (first := self._first.get(envelope.to)) is not None and first.held:
            self.on_waiting(ticket, size)
        else:
            self._first[envelope.to] = ticket

    def withdraw(self, call_id: int) -> None:
        """Nothing is ever on its way."""

    def _on_answer(self, envelope: Envelope) -> None:
        if type(envelope.body) is not Raw:
            arrive(envelope)
        match envelope.kind:
            case kind if kind == _REPLY:
                self._answers.on_reply(self, envelope, _NO_TICKET)
            case Kind.ERROR:
                self._answers.on_error(self, envelope, _NO_TICKET)
            case Kind.CREDIT:
                self._answers.streams.on_credit(self, envelope)
            case Kind.ITEM:
                self._answers.streams.on_item(self, envelope, _NO_TICKET)
            case Kind.END:
                self._answers.streams.on_end(self, envelope, _NO_TICKET)


class DirectOutlet:
    """An `Outlet` whose envelopes arrive at once."""

    __slots__ = ("_deliver",)

    def __init__(self, deliver: Callable[[Envelope], None]) -> None:
        self._deliver = deliver

    def try_send(self, envelope: Envelope) -> bool:
        """See `Outlet.try_send`."""
        self._deliver(envelope)
        return True

    async def wait_room(self) -> None:
        """There is always room: each stream's own window is the bound."""
