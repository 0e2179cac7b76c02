"""What the move of a call does to this node's ordinary calls and jobs. `fdn.forwarding.call_moves` describes a move.

The former node *detaches* a call: a `CallRelay` takes over its counts and buffers, and its task ends without a frame.
The member at the other end *redirects* its call or job to the next node, and goes on with it.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from typing import Final

from msgspec import Raw

from fdn.calls.caller import Caller
from fdn.calls.loopback import DirectOutlet
from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.errors import Unreachable
from fdn.forwarding.call_relay import CallRelay, Leg, LegState, RelayHost, error_body, is_from_caller
from fdn.forwarding.forwarded_call import ForwardedCall
from fdn.handlers.client_instances import NamingOrigin
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.jobs import CallJob
from fdn.handlers.stream_flow_control import REQUEST_STREAM, StreamReceiver, StreamSender
from fdn.messages.payloads import prepare_local_delivery
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.data_plane import Origin
from fdn.runtime.data.outlets import LinkOutlet, Outlet
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TaskSet
from fdn.scopes.context import DEADLINE_S_MAX
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import NIL, Envelope, Kind, MetaKey

__all__ = ("CallEnds", "marker")

_NEXT: Final = int(MetaKey.NEXT)
_WANTS_INSTANCE: Final = frozenset({MetaKey.INSTANCE, MetaKey.WINDOW})  # a client's CALL with either key is told it


def marker(call_id: int, next_hop: str | int, *, to_callee: bool) -> Envelope:
    """Return a leg's last frame on its connection. `next_hop` is a node's id, a client's epoch, or "" in an echo."""
    return Envelope(Kind.END, REQUEST_STREAM if to_callee else "", call_id, 0, {_NEXT: next_hop}, NIL)


class _Member:
    """A member, or this node, as the `Origin` of a call that has moved."""

    is_client = False

    def __init__(self, peer: str, reply: Callable[[Envelope], None], outlet: Callable[[], Outlet]) -> None:
        self.peer = peer
        self.reply = reply
        self.outlet = outlet

    def withdraw(self, call_id: int) -> None:
        """Do nothing: the relay drops a late reply."""


class CallEnds:
    """Detaches and redirects the calls of one node."""

    def __init__(
        self,
        node: str,
        caller: Caller,
        streams: StreamCaller,
        dispatcher: Dispatcher,
        links: DataLinks,
        forwarded_calls: Callable[[Session], Iterable[ForwardedCall]],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._node = node
        self._caller = caller
        self._streams = streams
        self._dispatcher = dispatcher
        self._links = links
        self._forwarded_calls = forwarded_calls
        self._loop = loop
        self._itself = _Member(node, self._deliver, lambda: DirectOutlet(self._deliver))

    def is_member(self, node: str) -> bool:
        """Return whether this node can send to a node."""
        return node == self._node or self._links.is_member(node)

    def member(self, node: str) -> Origin:
        """Return the route to a member or to this node."""
        if node == self._node:
            return self._itself

        def reply(envelope: Envelope) -> None:
            with contextlib.suppress(Unreachable):  # the member's loss is reported separately
                self._links.link(node, Channel.DATA).send_exempt(envelope)

        return _Member(node, reply, lambda: LinkOutlet(self._links.link(node, Channel.DATA)))

    def has_call(self, node: str, call_id: int, *, is_callee: bool) -> bool:
        """Return whether this node has an open call with a member, as its callee or else as its caller."""
        if is_callee:
            return (node, call_id) in self._dispatcher.calls
        return self._streams.call_to(node, call_id) is not None or self._caller.awaits(node, call_id)

    def redirect(self, former: str, call_id: int, node: str, *, is_callee: bool) -> Outlet | None:
        """Let a call go on with another member. Return its outlet to the former one, or None if the call has ended."""
        if not self.has_call(former, call_id, is_callee=is_callee):
            return None
        member, outlet = self.member(node), None
        with contextlib.suppress(Unreachable):  # the call then ends with the former member
            if is_callee:
                job = self._dispatcher.calls[former, call_id]
                outlet = job.origin.outlet() if job.sender is None else job.sender.outlet
                if isinstance(job.origin, NamingOrigin):
                    member = NamingOrigin(member, job.origin.instance)
                self._dispatcher.redirect(job, member)
            elif (call := self._streams.call_to(former, call_id)) is not None:
                outlet = self.member(former).outlet() if call.sender is None else call.sender.outlet
                self._streams.redirect(call, member)
            else:
                outlet = self.member(former).outlet()
                self._caller.redirect(call_id, member)
        return outlet

    def detach(self, sessions: Collection[Session], *, takes_finished: bool, tasks: TaskSet) -> list[CallRelay]:
        """Detach the calls from and to some clients. A switched call is promoted, and is detached the next time.

        Args:
            takes_finished: Whether to detach the replies too that any client has finished, and that wait for credit.
        """
        self._streams.switch.promote(lambda call: call.callee in sessions)
        found: list[ForwardedCall | CallJob] = [it for session in sessions for it in self._forwarded_calls(session)]
        for job in self._dispatcher.calls.values():
            call = _source_of(job)
            if call is None or not isinstance(call.callee, Session):
                continue
            if call.callee in sessions or (takes_finished and call.received.ended):
                found.append(job)
        return [relay for it in found if (relay := self._detach(it, tasks)) is not None]

    def _detach(self, relayed: ForwardedCall | CallJob, tasks: TaskSet) -> CallRelay | None:
        origin, sender, incoming = relayed.origin, relayed.sender, relayed.incoming
        call_id = relayed.envelope.id
        call = _source_of(relayed)
        if call is None or sender is None or sender.failure is not None:
            return None
        received = call.received
        if received.ended and (received.is_single_reply or not received.items_received):
            return None  # the task is about to reply, or to try another instance
        if isinstance(relayed, ForwardedCall):
            ends_at = relayed.began + relayed.timeout_s
            instance = "" if _WANTS_INSTANCE.isdisjoint(relayed.envelope.meta or ()) else call.instance
            caller = Leg(LegState("", call_id), origin)
            callee = Leg(LegState(call.node, call.call_id), self.member(call.node))
            if call.node == self._node:
                self.redirect(self._node, call.call_id, self._node, is_callee=True)
            elif call.sender is not None:
                callee.outlet = call.sender.outlet
        else:
            assert isinstance(call.callee, Session)
            ends_at = relayed.deadline_at or self._loop.time() + DEADLINE_S_MAX
            instance = origin.instance if isinstance(origin, NamingOrigin) else ""
            caller = Leg(LegState(origin.peer, call_id), self.member(origin.peer))
            callee = Leg(LegState("", call.call_id), call.callee)
            if origin.peer == self._node:
                self.redirect(self._node, call_id, self._node, is_callee=False)
            else:
                caller.outlet = sender.outlet
        callee.state.is_over = received.ended
        caller.state.instance = "" if sender.items else instance
        if incoming is not None and call.sender is not None and not received.ended:
            self._take_stream(incoming, caller, call.sender, callee, REQUEST_STREAM)
        self._take_stream(received, callee, sender, caller, "")
        self._streams.detach(call)
        return self.make_relay(call.to, caller, callee, ends_at, tasks)

    def make_relay(self, target: str, caller: Leg, callee: Leg, ends_at: float, tasks: TaskSet) -> CallRelay:
        host = RelayHost(self._node, self._streams.window, self._caller.address_of, tasks)
        return CallRelay(target, caller, callee, ends_at, host)

    def _take_stream(self, receiver: StreamReceiver, source: Leg, sender: StreamSender, sink: Leg, to: str) -> None:
        """Give the counts and the unsent items of one direction to its two legs."""
        source.state.received = receiver.items_received, receiver.bytes_received
        source.state.granted = None if receiver.ended else receiver.granted
        sink.state.sent = sender.sent
        sink.state.credit = sender.credit
        for body in (*(() if sender.unsent is None else (sender.unsent,)), *receiver.unread):
            sink.put(Kind.ITEM, to, body)
        if receiver.ended and not sender.has_ended:
            sink.put(Kind.END, to, NIL if receiver.failure is None else error_body(receiver.failure, self._node))
        sender.redirect(DirectOutlet(lambda frame: None))
        sender.fail(Unreachable("the call has moved"))

    def _deliver(self, frame: Envelope) -> None:
        """Pass a frame to a relay, a job or a call of this node."""
        if type(frame.body) is not Raw:
            prepare_local_delivery(frame)
        if (moves := self._streams.moves) is not None and moves.on_frame(self._itself, frame):
            return
        if is_from_caller(frame):
            self._caller.loopback.send(frame)
        else:
            self._caller.loopback.reply(frame)


def _source_of(relayed: ForwardedCall | CallJob) -> OpenCall | None:
    """Return the open call whose reply a task relays, or None."""
    call = relayed.sender.sources[0] if relayed.sender is not None and relayed.sender.sources else None
    return call if isinstance(call, OpenCall) else None
