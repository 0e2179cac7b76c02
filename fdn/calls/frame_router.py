"""Wires the data plane to this node's caller and dispatcher, and routes each received frame of a call.

The *data plane* owns the connections that carry calls. The caller sends this node's calls, and the dispatcher runs its
handlers. An *allowance* is a permit to send to a service whose mailbox is full. A `Ticket` holds the sender's
flow-control credit for a received frame.
"""

import functools

from fdn.calls.caller import Caller
from fdn.calls.stream_calls import StreamCaller
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.stream_flow_control import REQUEST_STREAM
from fdn.runtime.data.data_plane import DataPlane, Handler, Origin, Ticket
from fdn.runtime.data.flow_accounts import FlowSender
from fdn.runtime.data.flow_credit import CAPACITY
from fdn.runtime.links.sessions import Session
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("FrameRouter", "by_channel")


class FrameRouter:
    """Routes the frames of calls, and notifies both sides of lost or replaced connections.

    Items of a request stream go to the dispatcher, and items of a reply to the caller. Credit for a request stream goes
    to the caller, and credit for a reply to the dispatcher.
    """

    def __init__(self, caller: Caller, streams: StreamCaller, dispatcher: Dispatcher) -> None:
        self._caller = caller
        self._streams = streams
        self._dispatcher = dispatcher

    def attach(self, data: DataPlane) -> None:
        """Register the handlers of all frames of calls and casts."""
        data.handlers[Kind.CALL] = self._dispatcher.on_call
        data.handlers[Kind.CAST] = self._dispatcher.on_cast
        data.handlers[Kind.RUN] = self._dispatcher.on_run
        data.handlers[Kind.CANCEL] = self._on_cancel
        data.handlers[Kind.REPLY] = self._caller.on_reply
        data.handlers[Kind.ERROR] = self._caller.on_error
        data.handlers[Kind.ITEM] = self._on_item
        data.handlers[Kind.END] = self._on_item
        loopback = self._caller.loopback
        itself = FlowSender(
            channel=Channel.DATA,
            is_client=False,
            capacity=CAPACITY,
            notify=functools.partial(self._caller.allowances.put, loopback.peer),
            report=functools.partial(self._caller.allowances.put_reports, loopback.peer),
        )
        loopback.on_waiting = functools.partial(data.flows.add_local, sender=itself)
        self._dispatcher.hold_local = loopback.hold
        # A handler that waited for space in its own mailbox would deadlock.
        self._caller.set_may_overfill(lambda target: self._dispatcher.is_handling(target) and data.flows.has_capacity)
        data.on_stream_credit = self._on_stream_credit
        data.links.on_peer_lost = self._on_peer_lost
        data.links.on_rerouted = self._on_rerouted
        data.on_peer_redialled = self._fail_deduplicated_calls
        data.on_caller_gone = self._dispatcher.on_caller_gone
        data.links.on_dropped = self._dispatcher.recorder.drops.report
        data.links.on_refused = self._caller.on_refused

    def _on_item(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        if (moves := self._streams.moves) is not None and moves.on_frame(origin, envelope):
            return
        if envelope.to == REQUEST_STREAM:
            self._dispatcher.on_item(origin, envelope, ticket)
        elif envelope.kind == Kind.ITEM:
            self._streams.on_item(origin, envelope, ticket)
        else:
            self._streams.on_end(origin, envelope, ticket)

    def _on_cancel(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        if (moves := self._streams.moves) is None or not moves.on_frame(origin, envelope):
            self._dispatcher.on_cancel(origin, envelope, ticket)

    def _on_stream_credit(self, origin: Origin, envelope: Envelope) -> None:
        if (moves := self._streams.moves) is not None and moves.on_frame(origin, envelope):
            return
        if envelope.to == REQUEST_STREAM:
            self._streams.on_credit(origin, envelope)
        else:
            self._dispatcher.on_credit(origin, envelope)

    def _on_rerouted(self, node: str) -> None:
        self._caller.attempts.on_rerouted(node)
        self._fail_deduplicated_calls(node)

    def _fail_deduplicated_calls(self, node: str) -> None:
        """Fail the calls that a replaced connection may have lost, if their service deduplicates their retries."""
        if services := self._caller.deduplicating_services(node):
            reason = "its connection was replaced"
            self._caller.fail_services(node, services, reason)
            self._streams.fail_services(node, services, reason)

    def _on_peer_lost(self, node: str, reason: str) -> None:
        self._caller.allowances.put(node, {})
        self._caller.fail_peer(node, reason)
        self._dispatcher.fail_streams(node, reason)


def by_channel(on_data: Handler, on_events: Handler) -> Handler:
    """Return a handler that chooses between two handlers by a frame's channel.

    A client's SUBSCRIBE registers a service on the `data` channel, and a subscription on the `events` channel.
    """

    def handle(origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        on_data_channel = isinstance(origin, Session) and origin.channel is Channel.DATA
        (on_data if on_data_channel else on_events)(origin, envelope, ticket)

    return handle
