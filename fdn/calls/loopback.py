"""The loopback path: a node's calls to itself are dispatched at once, without the network.

A message arrives in the same form as over the network. So a handler cannot tell the difference, and cannot change
objects that its caller still holds.

A *ticket* holds flow-control credit while its message waits in a mailbox; `ticket.held` counts its holders. A `Parcel`
is a body with attached buffers.
"""

from collections.abc import Callable, Mapping
from typing import Final, Protocol

from msgspec import Raw

from fdn.calls.open_calls import OpenCalls
from fdn.calls.switch import SwitchedCall
from fdn.handlers.dispatch import Dispatcher
from fdn.messages.payloads import prepare_local_delivery
from fdn.runtime.data.data_plane import NoTicket, Origin, Ticket
from fdn.runtime.data.flow_credit import FlowTicket
from fdn.runtime.data.outlets import Outlet
from fdn.transports.buffer_ownership import pinned
from fdn.transports.parcel import Parcel
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("UNCOUNTED_BYTES_MAX", "DirectOutlet", "Loopback", "ReplySink")

_NO_TICKET: Final = NoTicket()
_CALL, _CAST, _REPLY = int(Kind.CALL), int(Kind.CAST), int(Kind.REPLY)  # members of an enum are slow to look up
UNCOUNTED_BYTES_MAX: Final = 1024  # `mailbox_max` alone bounds the memory of messages up to this size
_EPSILON_MS: Final = 1  # a deadline written as 0 would mean "the receiver's default"


class ReplySink(Protocol):
    """The receiver of the replies to this node's own calls. `PendingCalls` implements it."""

    streams: OpenCalls

    def on_reply(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None: ...

    def on_error(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None: ...


class Loopback:
    """This node as the `Origin` of its own calls.

    Attributes:
        peer: This node's id.
        on_waiting: Counts a message of the given size that waits in a mailbox, so that a full flow slows its senders.
        switched: `CallSwitch.calls`. The result of such a call goes to its client as the handler has returned it.
    """

    __slots__ = ("_first", "_now", "_reply_sink", "dispatcher", "on_waiting", "outlet", "peer", "reply", "switched")
    is_client = False

    def __init__(self, node: str, dispatcher: Dispatcher, reply_sink: ReplySink) -> None:
        self.peer = node
        self.reply: Callable[[Envelope], None] = self._on_reply_frame
        self.outlet: Callable[[], Outlet] = lambda: DirectOutlet(self.reply)
        self.on_waiting: Callable[[FlowTicket, int], None] = lambda ticket, size: None
        self.switched: Mapping[int, SwitchedCall] = {}
        self._first: dict[str, FlowTicket] = {}  # by target; the first queued message is not counted in a flow
        self.dispatcher = dispatcher
        self._reply_sink = reply_sink
        self._now = dispatcher.recorder.now

    def send(self, envelope: Envelope, deadline_at: float = 0.0) -> None:
        """Dispatch an envelope to this node's own handlers.

        Args:
            deadline_at: The deadline as loop time, or 0.0 for none.
        """
        if deadline_at:
            envelope.deadline_ms = max(_EPSILON_MS, int((deadline_at - self._now()) * 1000))
        if type(envelope.body) is not Raw:
            # Only a `Raw` body has its received form already; this one must be converted.
            if envelope.kind == _CALL and type(envelope.body) is Parcel and self.dispatcher.runs_inline(envelope.to):
                self._call_without_copy(envelope, envelope.body)
                return
            prepare_local_delivery(envelope)
        match envelope.kind:
            case kind if len(envelope.body) > UNCOUNTED_BYTES_MAX and kind in (_CALL, _CAST):
                self._send_counted(envelope)
            case kind if kind == _CALL:
                self.dispatcher.on_call(self, envelope, _NO_TICKET)
            case kind if kind == _CAST:
                self.dispatcher.on_cast(self, envelope, _NO_TICKET)
            case Kind.CANCEL:
                self.dispatcher.on_cancel(self, envelope, _NO_TICKET)
            case Kind.CREDIT:
                self.dispatcher.on_credit(self, envelope)
            case _:
                # An ITEM or END of a request stream.
                self.dispatcher.on_item(self, envelope, _NO_TICKET)

    def hold(self, envelope: Envelope) -> FlowTicket:
        """Return a ticket that holds flow-control credit for a small cast that is queued beyond a full mailbox."""
        ticket = FlowTicket(None, envelope.to)
        self.on_waiting(ticket, len(envelope.body))
        return ticket

    def _call_without_copy(self, envelope: Envelope, parcel: Parcel) -> None:
        """Run an inline handler on read-only views of the caller's buffers.

        No copy is needed: the handler ends before its caller continues, so no timeout can leave the handler with the
        buffers.
        """
        with pinned(parcel):
            views = [part.toreadonly() if type(part) is memoryview else part for part in parcel.attachments]
            envelope.body = Parcel(parcel.body, views)
            prepare_local_delivery(envelope)
            self.dispatcher.on_call(self, envelope, _NO_TICKET)

    def _send_counted(self, envelope: Envelope) -> None:
        """Dispatch a large call or cast with a ticket, so that a backlog of such messages slows their senders."""
        ticket, size = FlowTicket(None, envelope.to), len(envelope.body)
        (self.dispatcher.on_call if envelope.kind == _CALL else self.dispatcher.on_cast)(self, envelope, ticket)
        # A new ticket has one holder, this method. A further holder remains if the message waits in a mailbox.
        ticket.release()
        if not ticket.held:
            return
        if (first := self._first.get(envelope.to)) is not None and first.held:
            self.on_waiting(ticket, size)
        else:
            self._first[envelope.to] = ticket

    def withdraw(self, call_id: int) -> None:
        """Do nothing, because a local reply is never in transit."""

    def _on_reply_frame(self, envelope: Envelope) -> None:
        switched = self.switched.get(envelope.id)
        if switched is not None and envelope.kind == _REPLY and type(envelope.body) is not Parcel:
            if switched.forward_reply(envelope.body):
                return
            switched.promote()
        if type(envelope.body) is not Raw:
            prepare_local_delivery(envelope)
        match envelope.kind:
            case kind if kind == _REPLY:
                self._reply_sink.on_reply(self, envelope, _NO_TICKET)
            case Kind.ERROR:
                self._reply_sink.on_error(self, envelope, _NO_TICKET)
            case Kind.CREDIT:
                self._reply_sink.streams.on_credit(self, envelope)
            case Kind.ITEM:
                self._reply_sink.streams.on_item(self, envelope, _NO_TICKET)
            case Kind.END:
                self._reply_sink.streams.on_end(self, envelope, _NO_TICKET)


class DirectOutlet:
    """An `Outlet` whose envelopes arrive at once."""

    __slots__ = ("_deliver",)

    def __init__(self, deliver: Callable[[Envelope], None]) -> None:
        self._deliver = deliver

    def try_send(self, envelope: Envelope) -> bool:
        self._deliver(envelope)
        return True

    async def wait_capacity(self) -> None:
        """Return at once, because only each stream's own window limits local sends."""
