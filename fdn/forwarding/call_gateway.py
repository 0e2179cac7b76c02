"""The call gateway: it forwards a client's calls and casts to any node of the cluster.

The node sends a client's CALL or CAST as its own, with the same load balancing, and with the client's deadline, trace
and headers. Payloads and stream items are not decoded. Each stream stays within the windows of both sides.

A simple message is *switched*: it is sent at once, without a task. See `fdn.calls.switch`. A call may have a key and
retries. Streams, other send options, observers and full links need the *general path*, which uses tasks. `promote`
moves a switched call to the general path, and only there can it be cancelled or awaited. If a handler of this node
serves a switched call, the call goes straight into its mailbox, and its result straight to `forward_reply`.

A *flow* is one client's traffic to one receiver. A cast that cannot be sent at once waits in its flow's queue, without
a timeout: see `fdn.calls.flow_queues`. The node logs a cast that it must drop. It sends an ERROR, which makes the
client's `flush` raise, only if no instance accepts the arguments. A call on the general path has its own task, for its
deadline and its cancellation. That task waits behind the queued casts of the same flow.

A call belongs to the session on which it arrived, and not to the client's id. A client chooses its own id, so two
clients may have the same id. Quotas also apply to the session's *owner*: the client's key, or without keys its id.

`forward` counts each accepted call in `_in_flight`, `_by_owner` and `_by_client`. `_forget` must undo that exactly
once: in `forward_reply` or `forward_refusal` for a switched call, and otherwise when the call's task ends.
"""

import asyncio
import collections
import contextlib
import contextvars
import functools
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from fdn.calls.caller import Caller
from fdn.calls.flow_queues import FlowQueues, WaitingMessage
from fdn.calls.loopback import UNCOUNTED_BYTES_MAX
from fdn.calls.pending_calls import decode_error
from fdn.calls.readiness import require_healthy
from fdn.calls.retry import Retry, RetryDecider
from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.errors import BadRequest, DeadlineExceeded, Denied, Error, Overloaded, Unreachable, to_wire
from fdn.forwarding.cast_flows import CastFlows
from fdn.forwarding.cast_senders import CastSenders
from fdn.forwarding.client_handover import ClientHandover
from fdn.forwarding.client_policies import ClientPolicies
from fdn.forwarding.client_probe import ClientProbe
from fdn.forwarding.client_switch import TargetSwitch
from fdn.forwarding.forwarded_call import ForwardedCall
from fdn.forwarding.reply_relay import relay
from fdn.handlers.dispatch import PING
from fdn.handlers.jobs import STREAMED
from fdn.handlers.request_stream import RequestItems, deliver_item, has_request_stream, receive_items
from fdn.handlers.stream_flow_control import REPLY_STREAM, StreamSender, Window, read_window
from fdn.messages.conflation import name_client
from fdn.messages.drop_log import EXPIRED
from fdn.messages.observers import observed
from fdn.messages.payloads import encode
from fdn.messages.preferred_client import EVERY_INSTANCE
from fdn.messages.route_directory import CHOSEN, Route
from fdn.parts import DATA_REQUESTS, MEMBERS_ONLY
from fdn.runtime.data.data_plane import NoTicket, Origin, Ticket
from fdn.runtime.data.outlets import send_to_client
from fdn.runtime.data.send_options import NO_OPTIONS, SendOptions, key_of, options_from_wire
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel_all, start_task
from fdn.scopes.context import Scope, forwarded_scope, inherited_meta, one_way_scope, scope_var
from fdn.settings import Settings
from fdn.transports.parcel import Body
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import bodies_of
from fdn.values.transit_time import CLOCK

__all__ = ("Gateway",)

_raw = msgspec.msgpack.Decoder(msgspec.Raw)
_ATTEMPTS_MAX = 3  # attempts, while stopping nodes refuse the call
_REFUSAL_BYTES_MAX: Final = 1024
_SMALL_CALL_BYTES: Final = 4096  # `calls.client_calls_max` bounds the memory of such calls, so they hold no ticket
_START_POLL_S: Final = 0.01
_BURST_S: Final = 0.05  # for this long, equal refusals share one span
# MessagePack `true`: the payload of a ping whose reply waits until the client's messages have reached their nodes
_FLUSH_PING_BODY: Final = msgspec.Raw(b"\xc3")
_CASTS_PING_BODY: Final = msgspec.Raw(b"\xa5casts")  # of a ping whose reply follows the ERRORs of refused casts
_ACKED_PING_BODY: Final = msgspec.Raw(b"\xacacknowledged")  # of a ping whose reply follows the receivers' ACKs
_WAITING_PING_BODY: Final = msgspec.Raw(b"\xa7waiting")  # of a ping whose reply lists the client's queued messages
_SYSTEM: Final = (*MEMBERS_ONLY, *DATA_REQUESTS)
# A cast or call with any other meta key needs the general path.
_SCOPE_META: Final = frozenset({MetaKey.TRACE, MetaKey.TRACESTATE, MetaKey.HEADERS, MetaKey.EXPIRES_MS, CLOCK})
_CALL_META: Final = _SCOPE_META | {MetaKey.PARTITION_KEY, MetaKey.RETRIES}
# Plain numbers: looking up an enum member costs as much as making an envelope.
_CALL: Final = int(Kind.CALL)
_REPLY: Final = int(Kind.REPLY)
_KEY: Final = int(MetaKey.PARTITION_KEY)
_WINDOW: Final = int(MetaKey.WINDOW)


class Gateway:
    """Forwards the calls and casts of this node's clients.

    At most `calls.in_flight_max` calls are in flight: half of that for one owner, and `calls.client_calls_max` for one
    session.

    Attributes:
        dropped: The casts without credit that were dropped, because `calls.in_flight_max` messages of their client
            waited.
        call_all: Serves a CALL to `TARGET@*`, given its session, its reply stream and its timeout.
        is_starting: Returns whether this node has yet to offer its own services.
        is_joining: Returns whether this node has yet to join its cluster.
        is_last_to_stop: Returns whether this node stops, and no other member can take over its clients.
        policies: The node's limits, retries and breakers.
        overruns: The items of clients' request streams that exceeded the granted credit.
    """

    call_all: Callable[[Session, Envelope, StreamSender, float], Awaitable[None]]
    policies: ClientPolicies

    def __init__(
        self,
        caller: Caller,
        streams: StreamCaller,
        queues: FlowQueues,
        handover: ClientHandover,
        probe: ClientProbe,
        node: str,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        load: Callable[[str], Awaitable[Any]],
    ) -> None:
        self._caller = caller
        self._load = load
        self._cast = observed(caller.observer, "cast.out", caller.cast)
        self._cast_with = observed(caller.observer, "cast.out", caller.cast_with)
        self._streams = streams
        self._queues = queues
        self._flows = CastFlows(caller, queues, lambda target: self.policies.has_rate(target))
        self.unsent = self._flows.unsent
        self._handover = handover
        self._backlogs = queues.backlogs
        self._fence = queues.fence
        self._probe = probe
        self._node = node
        self._loop = loop
        self._in_flight_max = settings.calls.in_flight_max
        self._client_max = settings.calls.client_calls_max
        # so that one client with many connections leaves capacity for others
        self._owner_max = max(1, self._in_flight_max // 2)
        # The calls in flight, by session and by the client's call id.
        self._by_client: dict[Origin, dict[int, ForwardedCall]] = {}
        self._by_owner: dict[object, int] = {}  # one owner may have several connections
        self._in_flight = 0
        # calls whose task has not had its first step; no later message of the session may overtake them
        self._starting: collections.Counter[Origin] = collections.Counter()
        self._default_timeout_s = settings.calls.timeout_s
        self._default_timeout_ms = max(1, int(settings.calls.timeout_s * 1000))
        self._start_wait_s = settings.delivery.member_wait_s
        self._retries = RetryDecider(Retry(settings.calls.retries), loop.time())
        self._window: Window = (settings.calls.stream_window_items, settings.calls.stream_window_bytes)
        # Whether this node may retry a refused call. A refusal then needs a task.
        self._retries_refusals = settings.calls.retries > 0
        self._refusal: tuple[object, str] = None, ""  # the body of the last refusal, and the name of its class
        self._refusal_ends_at = 0.0
        self._switch = streams.switch
        self._loopback = caller.loopback
        self._begin_plain_call = caller.loopback.dispatcher.begin_plain_call
        self._client_targets = caller.loopback.dispatcher.client_targets
        self._now = caller.recorder.now
        self._meters = caller.recorder.tables["call.out"] if caller.recorder.is_on else None
        # a local handler's reply may start a task, which must not inherit that handler's context
        self._context = contextvars.copy_context()
        # The options of a message that names none. With parallel lanes they are not None, which rules out switching.
        self._no_options = NO_OPTIONS if settings.data.parallelism > 1 else None
        self._drops = caller.recorder.drops
        self._cast_senders = CastSenders(self._now)
        caller.returned.notify_clients = self._report_failed_cast
        caller.attempts.switched = lambda: [it for it in self._calls() if it.task is None and it.has_retry]
        self._n_calls = 0
        self.dropped = 0
        self.overruns = 0
        self.is_starting: Callable[[], bool] = bool
        self.is_joining: Callable[[], bool] = bool
        self.is_last_to_stop: Callable[[], bool] = bool

    @property
    def count(self) -> int:
        return self._in_flight

    def forward(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Forward a client's CALL or CAST: switch it if possible, and otherwise start its task or queue it."""
        assert isinstance(origin, Session)
        if envelope.kind != _CALL:
            origin.client.on_cast(envelope)
            self._accept_cast(origin, envelope, ticket)
            return
        if envelope.to == PING:
            self._on_ping(origin, envelope, ticket)
            return
        calls, owner = self._by_client.get(origin) or {}, origin.owner
        owned = self._by_owner.get(owner, 0)
        if self._in_flight >= self._in_flight_max or len(calls) >= self._client_max or owned >= self._owner_max:
            self._fail(origin, envelope.id, self._overloaded_error(origin))
            return
        self._n_calls += 1
        if envelope.id in calls:
            self._fail(origin, envelope.id, BadRequest(f"call {envelope.id} is under way", hint="choose another id"))
            return
        # A `deadline_ms` of 0 means that the client has set no timeout.
        timeout_s = envelope.deadline_ms / 1000 or self._default_timeout_s
        forwarded = calls[envelope.id] = ForwardedCall(self, origin, envelope, self._now(), timeout_s)
        self._by_client[origin] = calls
        self._by_owner[owner] = owned + 1
        self._in_flight += 1
        if envelope.meta and not _SCOPE_META.isdisjoint(envelope.meta):
            forwarded.scope = forwarded_scope(envelope.meta, forwarded.began + timeout_s, origin.client)
        route = self._fast_route(origin, envelope, forwarded.began)
        if route is None or not self._streams.has_capacity() or not self._switch_call(forwarded, route):
            ticket.held += 1
            forwarded.ticket = ticket
            if self._must_queue(origin, envelope, forwarded.began):
                forwarded.node = self._flows.choose(origin, envelope)
                flow = self._flows.of(envelope, forwarded.node)
                forwarded.turn = self._queues.turn(origin, flow, functools.partial(self._begin_at_turn, forwarded))
            self._starting[origin] += 1
            self._loop.call_soon(self._on_started, origin)  # runs in the loop iteration of the task's first step
            self._start(forwarded, None)

    def forward_run(self, origin: Origin, run: Envelope) -> int:
        """Send the casts of a client's RUN at once. Return their number, or 0 if they must be forwarded singly."""
        assert isinstance(origin, Session)
        now = self._now()
        if (route := self._fast_route(origin, run, now)) is None:
            return 0
        bodies, scope = bodies_of(run), one_way_scope(run.meta, 0, now) if run.meta else None
        if not self._caller.forward_casts(route, bodies, scope):
            return 0
        self._cast_senders.add(origin, run, now)
        origin.client.on_cast(run, len(bodies))
        return len(bodies)

    def forward_reply(self, forwarded: ForwardedCall, body: Body) -> bool:
        session, envelope, meters = forwarded.origin, forwarded.envelope, self._meters
        reply = Envelope(_REPLY, "", envelope.id, 0, None, body)
        try:
            if not send_to_client(session.listener, session.source, session.hello.features, reply):
                return False
        except BadRequest:
            return False  # the task reports that the body is too large
        if meters is not None:
            meter = meters.known.get(envelope.to) or meters[envelope.to]
            meter.done(forwarded.began, forwarded.scope or session.client.scope, forwarded.node, forwarded.call_id)
        if forwarded.first is not None:
            forwarded.first.set_result(None)
        self._forget(forwarded)
        return True

    def forward_refusal(self, forwarded: ForwardedCall, body: Body) -> bool:
        """See `SwitchedCall.forward_refusal`. The first refusal of a burst is promoted, and gets a span."""
        session, envelope = forwarded.origin, forwarded.envelope
        if self._retries_refusals or forwarded.first is not None or len(body) > _REFUSAL_BYTES_MAX:
            return False
        known, kind = self._refusal
        # Remember a refusal for overload. Equal refusals within `_BURST_S` are then forwarded without decoding or a
        # task.
        if body != known or self._now() > self._refusal_ends_at:
            error = decode_error(body)
            if not error.facts.keys().isdisjoint(("mailbox_max", "refused_early")):
                self._refusal = body.copy(), type(error).__name__
                self._refusal_ends_at = self._now() + _BURST_S
            return False
        refusal = Envelope(Kind.ERROR, "", envelope.id, 0, None, body)
        if not send_to_client(session.listener, session.source, session.hello.features, refusal):
            return False
        if self._meters is not None:
            meter = self._meters[envelope.to]
            meter.observe(self._now() - forwarded.began)
            meter.count_error(kind)
            session.client.durations_of(meter).observe(self._now() - forwarded.began)
            session.client.count_error(meter)
        self._forget(forwarded)
        return True

    def promote(self, forwarded: ForwardedCall) -> "asyncio.Task[None]":
        if forwarded.job is not None:
            forwarded.job.ensure_job()
        target, node = forwarded.envelope.to, forwarded.node
        send_exempt = self._loopback.send if forwarded.link is None else forwarded.link.send_exempt
        call = self._streams.reopen(forwarded, target.partition("@")[0], node, send_exempt)
        call.ends_at = forwarded.began + forwarded.timeout_s
        call.first_reply = forwarded.first
        call.instance = forwarded.instance
        task = self._start(forwarded, call)
        if self._meters is not None:
            recorded = self._meters, target, forwarded.began, forwarded.scope
            call.on_end = functools.partial(self._caller.recorder.end, recorded, node, call_id=call.call_id)
        return task

    def abandon(self, forwarded: ForwardedCall, error: Error) -> None:
        """Fail a switched call, so that its client retries. The load balancing counts no failure."""
        if (call := self._streams.call_to(forwarded.node, forwarded.call_id)) is not None:
            if forwarded.first is not None:
                forwarded.first.cancel()
            self._streams.fail(call, error)

    def calls_of(self, session: Session) -> list[ForwardedCall]:
        """Return the calls of a client that it still waits for. The switched ones are promoted first."""
        return [it for it in self._by_client.get(session, {}).values() if not it.promote().cancelling()]

    def cancel(self, origin: Origin, call_id: int, *, is_late: bool) -> None:
        """Cancel a call that its client has abandoned. If it `is_late`, the callee's ERROR ends it instead."""
        forwarded = self._by_client.get(origin, {}).get(call_id)
        if forwarded is not None and not (is_late and forwarded.cancel_as_late()):
            forwarded.promote().cancel()

    def on_item(self, origin: Origin, envelope: Envelope) -> None:
        """Handle an ITEM or END of a client's request stream."""
        forwarded = self._by_client.get(origin, {}).get(envelope.id)
        if forwarded is None or forwarded.incoming is None:
            return
        if not deliver_item(forwarded.incoming, envelope):
            self.overruns += 1
            overrun = BadRequest("more was sent than granted", hint="keep to CREDIT")
            forwarded.incoming.end(overrun, discard=True)
            self._fail(origin, envelope.id, overrun)
            forwarded.promote().cancel()

    def on_credit(self, origin: Origin, envelope: Envelope) -> None:
        """Handle a client's CREDIT for a streamed reply."""
        forwarded = self._by_client.get(origin, {}).get(envelope.id)
        window = read_window(envelope.body)
        if forwarded is not None and forwarded.sender is not None and window is not None:
            forwarded.sender.grant(window)

    def session_closed(self, session: Session) -> None:
        """Cancel the calls of a client whose session has ended."""
        for forwarded in self._by_client.get(session, {}).values():
            forwarded.is_withdrawn = True
            forwarded.promote().cancel()

    def recheck_access(self, check_access: Callable[[str, str, str], Error | None]) -> None:
        """After a change of the access rules, end the calls and streams that they no longer allow."""
        for forwarded in self._calls():
            origin = forwarded.origin
            target = forwarded.envelope.to.partition("@")[0]
            if forwarded.envelope.to not in DATA_REQUESTS and (denied := check_access(origin.peer, "call", target)):
                forwarded.is_withdrawn = True
                forwarded.promote().cancel()
                self._fail(origin, forwarded.envelope.id, denied)

    async def drain(self) -> None:
        """Return when no call is in flight. The caller must set a timeout."""
        while tasks := self._tasks():
            await asyncio.wait(tasks)

    async def close(self) -> None:
        """Cancel all calls in flight, and wait for their tasks."""
        await cancel_all(*self._tasks())

    def _on_ping(self, origin: Session, ping: Envelope, ticket: Ticket) -> None:
        """Reply to a client's ping when its earlier messages have come as far as the ping's payload demands."""
        if ping.body == _FLUSH_PING_BODY:  # a later ping of this kind replaces a waiting one
            reply = Envelope(_REPLY, "", ping.id)
            self._queues.when_empty(origin, lambda: self._handover.when_arrived(lambda: origin.reply(reply)))
        elif ping.body == _CASTS_PING_BODY:
            self._handover.reply_when_bound(origin, ping.id)
        elif ping.body == _ACKED_PING_BODY:
            self._handover.acked.reply_when_acknowledged(origin, ping.id)
        elif ping.body == _WAITING_PING_BODY:
            self._handover.reports.report(origin, ping.id)
        else:
            self._queues.reply_when_routed(origin, ping, ticket)

    def _calls(self) -> list[ForwardedCall]:
        return [forwarded for calls in self._by_client.values() for forwarded in calls.values()]

    def _tasks(self) -> list[asyncio.Task[None]]:
        """Promote all switched calls, and return the tasks of all calls."""
        return [forwarded.promote() for forwarded in self._calls()]

    def _must_queue(self, origin: Session, envelope: Envelope, now: float) -> bool:
        """Return whether a message must wait behind earlier casts of its flow, or for the end of a stall."""
        # The fence is shut from this time on, and holds back all messages after a stall of this node.
        if now >= self._fence.open_until:
            return True
        return origin in self._backlogs and self._queues.must_wait(origin, self._flows.of(envelope))

    def _fast_route(self, origin: Session, envelope: Envelope, now: float) -> Route | None:
        """Return the route of a message that needs no task, or None."""
        if origin in self._starting or self._no_options is not None or envelope.to.startswith(_SYSTEM):
            return None
        if (self._backlogs or now >= self._fence.open_until) and self._must_queue(origin, envelope, now):
            return None
        if envelope.meta and not (_CALL_META if envelope.kind == _CALL else _SCOPE_META).issuperset(envelope.meta):
            return None
        if self.policies.are_configured and self.policies.apply_to(envelope):
            return None
        return self._caller.fast_route(envelope.to, envelope.body)

    def _switch_call(self, forwarded: ForwardedCall, route: Route) -> bool:
        """Switch a call. Return False if the chosen node cannot take it at once."""
        envelope = forwarded.envelope
        key = key_of(envelope.meta) if envelope.meta else None
        if key is not None and self._caller.waiting_senders:
            return False  # an earlier call with this key may be among them
        chosen = forwarded.instance = route.only if route.only and not route.hosts else route.pick((), key)
        node = forwarded.node = route.hosts.get(chosen, chosen)
        if self._caller.limited and self._caller.allowances.limits(node, route.to):
            return False
        connection = None
        if node == self._node:
            try:
                self._caller.check_ready(envelope.to)
            except Error:
                return False
        else:
            link = forwarded.link = self._caller.links.get(node)
            if link is None or (connection := link.connection) is None or connection.full:
                return False
        if route.watch is not None:
            forwarded.first = self._loop.create_future()
            route.watch(chosen, forwarded.first)
        deadline_at = forwarded.began + forwarded.timeout_s
        forwarded.callee = node
        forwarded.call_id = call_id = self._caller.next_id()
        forwarded.bucket = self._switch.deadlines.add(forwarded, deadline_at)
        self._switch.calls[call_id] = forwarded  # first, because a local handler may reply at once
        # True is `is_call`.
        meta = None if forwarded.scope is None else inherited_meta(forwarded.scope, True)
        if key is not None:
            meta = meta or {}
            meta[_KEY] = key
        if route.marks_calls:
            route.allow_return(meta := route.mark(meta, chosen), ())
        call = Envelope(_CALL, route.to, call_id, envelope.deadline_ms or self._default_timeout_ms, meta, envelope.body)
        switch = None if connection is not None else self._client_targets.get(route.to)
        # A client of this node serves the target. If `begin_local` takes the call, it bypasses the dispatcher.
        if type(switch) is TargetSwitch:
            job = forwarded.job = switch.begin_local(forwarded, self._loopback, call, forwarded.began, deadline_at)
            if job is not None:
                return True
        is_own = connection is None and switch is None
        if is_own and len(call.body) <= UNCOUNTED_BYTES_MAX and self._begin_plain_call(self._loopback, call):
            return True
        if not route.is_actor:  # the reply may be a stream
            call.meta = meta = call.meta or {}
            meta[_WINDOW] = self._window
        (self._loopback if connection is None else connection).send(call, deadline_at)
        return True

    def _on_started(self, origin: Origin) -> None:
        self._starting[origin] -= 1
        if not self._starting[origin]:
            del self._starting[origin]

    def _accept_cast(self, origin: Session, envelope: Envelope, ticket: Ticket) -> None:
        """Forward a cast at once if possible. Otherwise queue it, or drop it if too many casts without credit wait."""
        now = self._now()
        if envelope.id and MetaKey.DELIVERY in (envelope.meta or ()):
            self._accept_acked_cast(origin, envelope, ticket)
            return
        if (meta := envelope.meta) and CLOCK in meta and not origin.client_transit.shorten_expiry(meta, now):
            self._drops.report("cast", envelope.to, EXPIRED)
            return
        self._cast_senders.add(origin, envelope, now)
        if (route := self._fast_route(origin, envelope, now)) is not None:
            has_scope = envelope.meta or envelope.deadline_ms
            scope = one_way_scope(envelope.meta, envelope.deadline_ms, now) if has_scope else None
            if self._caller.forward_casts(route, (envelope.body,), scope):
                return
        if isinstance(ticket, NoTicket) and (waiting := self._queues.count_of(origin)) >= self._in_flight_max:
            self.dropped += 1
            self._drops.report("cast", envelope.to, f"{waiting} casts of a client without credit wait")
        else:
            name_client(origin.peer, envelope.meta)
            self._flows.remember_route(envelope)
            node = self._flows.choose(origin, envelope)
            send = functools.partial(self._forward_cast_to, node) if node else self._forward_cast
            self._queues.put(origin, WaitingMessage(self._flows.of(envelope, node), envelope, ticket, send))

    def _accept_acked_cast(self, origin: Session, envelope: Envelope, ticket: Ticket) -> None:
        """Queue a cast with acknowledged delivery in its flow."""

        async def submit(message: WaitingMessage) -> None:
            _check_public(envelope.to)
            await self._wait_for_start(envelope.to, message.arrived_at + self._start_wait_s)
            scope_var.set(one_way_scope(envelope.meta, envelope.deadline_ms, message.arrived_at))
            await self.policies.pace(envelope)
            options = options_from_wire(envelope.meta) or NO_OPTIONS
            await self._handover.acked.submit(origin, envelope, options, ticket, message.arrived_at)

        if isinstance(ticket, NoTicket) and self._queues.count_of(origin) >= self._in_flight_max:
            self._fail(origin, envelope.id, Overloaded("the client has sent more than its credit"))
        else:
            self._queues.put(origin, WaitingMessage(self._flows.of(envelope), envelope, ticket, submit))

    def _report_failed_cast(self, target: str, body: Body, error: Error) -> bool:
        senders = self._cast_senders.of(target, body)
        for sender in senders:
            self._fail(sender, 0, error)
        return bool(senders)

    async def _forward_cast_to(self, node: str, message: WaitingMessage) -> None:
        """Forward a cast to the node that was chosen at its arrival, or to another one if that node has gone."""
        if self._flows.is_offered(message.envelope, node):
            with contextlib.suppress(Unreachable):  # nothing was sent
                await self._forward_cast(message, node)
                return
        await self._forward_cast(message)

    async def _forward_cast(self, message: WaitingMessage, node: str = "") -> None:
        envelope = message.envelope
        if (node := node or self._flows.last_resort(message)) and "@" not in envelope.to:
            envelope = msgspec.structs.replace(envelope, to=f"{envelope.to}{CHOSEN}{node}")
        _check_public(envelope.to)
        await self._wait_for_start(envelope.to, message.arrived_at + self._start_wait_s)
        scope = one_way_scope(envelope.meta, envelope.deadline_ms, message.arrived_at)
        scope_var.set(scope)
        await self.policies.pace(envelope)
        options = options_from_wire(envelope.meta) or self._no_options
        if options is not None:
            await self._cast_with(envelope.to, envelope.body, options.without_match() if node else options)
        elif (route := self._caller.fast_route(envelope.to, envelope.body)) is None or not self._caller.forward_casts(
            route, (envelope.body,), scope if envelope.meta or envelope.deadline_ms else None
        ):
            await self._cast(envelope.to, envelope.body)

    def _overloaded_error(self, origin: Origin) -> Overloaded:
        """Return the error for a call that exceeds one of the in-flight limits."""
        count, whose, bound = self._owner_max, "clients of one name", "half of calls.in_flight_max"
        if self._in_flight >= self._in_flight_max:
            count, whose, bound = self._in_flight_max, "clients", "calls.in_flight_max"
        elif len(self._by_client.get(origin, ())) >= self._client_max:
            count, whose, bound = self._client_max, "this client", "calls.client_calls_max"
        return Overloaded(
            f"node {self._node} forwards {count} calls of {whose} ({bound})",
            hint="use another node as well, or make fewer at once",
        )

    def _start(self, forwarded: ForwardedCall, call: OpenCall | None) -> "asyncio.Task[None]":
        """Give a call its streams and its task. `call` is its first attempt, if that has been sent."""
        origin, envelope = forwarded.origin, forwarded.envelope
        forwarded.scope = forwarded.scope or Scope(
            deadline_at=forwarded.began + forwarded.timeout_s, client=origin.client
        )
        window = read_window((envelope.meta or {}).get(MetaKey.WINDOW))
        forwarded.sender = StreamSender(REPLY_STREAM, envelope.id, origin.outlet(), window, self._loop)
        if has_request_stream(envelope):
            forwarded.incoming = receive_items(origin, envelope.id, self._window, self._loop)
        if window is not None or forwarded.incoming is not None:
            forwarded.watched = True  # a stream may stay silent indefinitely, so only a probe detects a dead client
            self._probe.watch(origin)

        def on_done(task: asyncio.Task[None]) -> None:
            # A task that is cancelled before its first step has cleaned nothing up.
            forwarded.release()
            if forwarded.at_turn is not None:
                forwarded.at_turn.cancel()
            if call is not None:
                call.close()
            self._forget(forwarded)

        if forwarded.turn is None:
            work = self._forward(forwarded, forwarded.sender, call, forwarded.timeout_s)
        else:
            work = self._wait_turn(forwarded, forwarded.turn)
        forwarded.task = start_task(work, self._loop, name="fdn-gateway", context=self._context.copy())
        forwarded.task.add_done_callback(on_done)
        return forwarded.task

    def _forget(self, forwarded: ForwardedCall) -> None:
        origin = forwarded.origin
        calls, owner = self._by_client[origin], origin.owner
        self._switch.remove(forwarded)
        self._in_flight -= 1
        self._by_owner[owner] -= 1
        del calls[forwarded.envelope.id]
        if not calls:
            del self._by_client[origin]
            if not self._by_owner[owner]:
                del self._by_owner[owner]
        if forwarded.watched:
            self._probe.release(origin)

    async def _forward(
        self, forwarded: ForwardedCall, sender: StreamSender, call: OpenCall | None, timeout_s: float
    ) -> None:
        """Run a call on the general path, and send its reply or error to the client."""
        envelope = forwarded.envelope
        if len(envelope.body) <= _SMALL_CALL_BYTES:
            forwarded.release()
        scope_var.set(forwarded.scope)
        options = forwarded.options or self._no_options
        if wants_instance := MetaKey.INSTANCE in (envelope.meta or ()):
            options = (options or NO_OPTIONS).reporting(len)  # `relay` tells it; the option only binds the node
        try:
            if call is None:
                _check_public(envelope.to)
                if self.is_starting():
                    await self._wait_for_start(envelope.to, forwarded.began + forwarded.timeout_s / 2)
                    timeout_s = max(forwarded.began + forwarded.timeout_s - self._now(), 0.001)
                # a stopping node would cut the call off; a refusal is safe to retry
                self._check_ready(forwarded)
                if MetaKey.WAITS in (envelope.meta or ()):
                    require_healthy(self._caller, envelope.to, options)
            if envelope.to in DATA_REQUESTS:
                forwarded.release()
                reply = await self._serve_data_request(forwarded, sender, timeout_s)
            elif envelope.to.endswith(EVERY_INSTANCE) and forwarded.reads_stream:
                await self.call_all(forwarded.origin, envelope, sender, timeout_s)
                reply = STREAMED
            elif call is None and self.policies.apply_to(envelope):
                reply = await self._call_by_policy(forwarded, sender, options, timeout_s)
            elif not forwarded.node and options is self._no_options and self._may_forward_as_call(forwarded):
                reply = await self._caller.call(envelope.to, envelope.body, timeout_s, _raw, None, options)
            else:
                reply = await self._call(forwarded, sender, options, call)
        except Error as error:
            kind, reply = Kind.ERROR, self._error_body(error)
        else:
            kind = Kind.REPLY
        # `STREAMED` means that the reply has been sent already, as a stream.
        if reply is not STREAMED:
            meta = sender.meta if wants_instance or forwarded.reads_stream else None
            await self._send_reply(forwarded.origin, Envelope(kind, "", envelope.id, 0, meta, reply))

    async def _wait_for_start(self, target: str, until: float) -> None:
        """Wait while this node starts, and knows no instance of a target. Its app, or a member, may yet offer one."""
        while self.is_starting() and self._now() < until and self._lacks_instance(target):
            await self._caller.sleep(_START_POLL_S)
        if self.is_joining() and self._lacks_instance(target):
            message = f"this node has not joined its cluster, so it knows no instance of {target[:200]!r}"
            raise Unreachable(message, hint="start its seeds, or use another node", not_begun=True)

    def _lacks_instance(self, target: str) -> bool:
        try:
            self._caller.route(target.removesuffix(EVERY_INSTANCE), None)
        except Error:
            return not target.startswith("fdn.")
        return False

    def _check_ready(self, forwarded: ForwardedCall) -> None:
        try:
            self._caller.check_ready(forwarded.envelope.to)
        except Error as refusal:
            if forwarded.origin.has_handover and self.is_last_to_stop():
                refusal.facts["stopping"] = True  # the client repeats the call, perhaps after the node's restart
            raise

    async def _wait_turn(self, forwarded: ForwardedCall, turn: "asyncio.Future[None]") -> None:
        """Wait behind the earlier casts of a call's flow, and then for the call's end."""
        if len(forwarded.envelope.body) <= _SMALL_CALL_BYTES:
            forwarded.release()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(forwarded.began + forwarded.timeout_s):
                await turn
            self._begin_at_turn(forwarded)  # a closed queue begins nothing
        if forwarded.at_turn is not None:
            await forwarded.at_turn
            return
        late = DeadlineExceeded(
            f"the call of {forwarded.envelope.to} has waited behind earlier casts until its deadline",
            hint="nothing was sent; the receiver's handlers cannot keep up: slow down, or add nodes",
        )
        self._fail(forwarded.origin, forwarded.envelope.id, late)

    def _begin_at_turn(self, forwarded: ForwardedCall) -> None:
        """Send a call at once, so that the casts behind it neither overtake it nor wait for the next loop iteration."""
        task, sender = forwarded.task, forwarded.sender
        if task is None or sender is None or task.done() or task.cancelling() or forwarded.at_turn is not None:
            return
        left_s = max(forwarded.began + forwarded.timeout_s - self._now(), 0.001)
        work, context = self._forward(forwarded, sender, None, left_s), self._context.copy()
        forwarded.at_turn = asyncio.Task(work, loop=self._loop, name="fdn-gateway", context=context, eager_start=True)

    def _may_forward_as_call(self, forwarded: ForwardedCall) -> bool:
        """Return whether `Caller.call` can forward a call: it has no streams, and its client will not retry it."""
        return not (forwarded.has_stream or forwarded.has_retry) and self._caller.may_forward_as_call(forwarded.target)

    async def _send_reply(self, origin: Origin, reply: Envelope) -> None:
        """Send a reply to a client. Wait while other traffic keeps the client's queue full."""
        outlet = origin.outlet()
        with contextlib.suppress(Unreachable):  # the client is then gone
            try:
                while not outlet.try_send(reply):
                    await outlet.wait_capacity()
            except BadRequest as too_large:
                self._fail(origin, reply.id, too_large)

    async def _serve_data_request(self, forwarded: ForwardedCall, sender: StreamSender, timeout_s: float) -> object:
        """Let the part `client_workers` serve a system request with large values. The part checks the permission."""
        envelope = forwarded.envelope
        try:
            async with asyncio.timeout(timeout_s):
                part = await self._load("client_workers")
                return await part.handle_on_data(forwarded.origin, envelope, forwarded.incoming, sender)
        except TimeoutError:
            raise DeadlineExceeded(f"{envelope.to} has not ended within {timeout_s:g} s") from None

    async def _call_by_policy(
        self, forwarded: ForwardedCall, sender: StreamSender, options: SendOptions | None, timeout_s: float
    ) -> object:
        """Forward a call under its policy, and relay its reply."""
        envelope = forwarded.envelope
        if forwarded.has_stream:
            return await self._call(forwarded, sender, options, None)

        async def attempt(target: str, limit_s: float, options: SendOptions | None) -> object:
            call = await self._streams.open(target, envelope.body, None, limit_s, (), options)
            forwarded.release()
            return await self._relay(forwarded, call, sender, options, limit_s)

        return await self.policies.run(envelope, attempt, timeout_s, options)

    async def _call(
        self, forwarded: ForwardedCall, sender: StreamSender, options: SendOptions | None, call: OpenCall | None
    ) -> object:
        """Forward a call as a streaming call, and relay its reply. Retry only if the call has certainly not run.

        Args:
            call: The first attempt, if it was sent before the call's promotion.
        """
        envelope, incoming, timeout_s = forwarded.envelope, forwarded.incoming, forwarded.timeout_s
        tried: list[str] = []
        while True:
            try:
                items = None if incoming is None else RequestItems(incoming, _raw)
                if call is None:
                    send = functools.partial(
                        self._streams.open,
                        envelope.to,
                        envelope.body,
                        items,
                        timeout_s,
                        tried,
                        options,
                        fails_over=True,
                    )
                    is_guarded = self.policies.apply_to(envelope)
                    call = await (
                        self.policies.open(envelope, send, options)
                        if is_guarded
                        else send(forwarded.instance or forwarded.node)
                    )
                forwarded.release()
                if incoming is not None:
                    call.is_withdrawn = lambda: forwarded.is_withdrawn
                    incoming.open()
                return await self._relay(forwarded, call, sender, options, timeout_s)
            except Error as error:
                elsewhere = call and self._caller.after_refusal(error, envelope.to, call.instance, options)
                if elsewhere and incoming is None:
                    call, options = None, elsewhere
                    continue
                # "" stands for an attempt that failed before its call was open.
                node = "" if call is None else call.node
                tried.append("" if call is None else call.instance)
                call = None
                self._caller.on_forward_failed(error, node, envelope.to, timeout_s)
                if error.facts.get("not_begun") and incoming is None and len(tried) < _ATTEMPTS_MAX:
                    continue  # that node is going away or is full, and has not run the call
                backoff_s = None
                if incoming is None:
                    calls, now = self._n_calls, self._loop.time()
                    backoff_s = self._retries.backoff_before(
                        (*tried[:-1], node), error, None, calls, now, self._caller.rng
                    )
                if backoff_s is None:
                    raise
                await self._caller.sleep(backoff_s)

    async def _relay(
        self,
        forwarded: ForwardedCall,
        call: OpenCall,
        sender: StreamSender,
        options: SendOptions | None,
        limit_s: float,
    ) -> object:
        begin, address_of = self._caller.attempts.begin, self._caller.address_of
        with begin(call.node, forwarded.target, options) if forwarded.has_retry else contextlib.nullcontext():
            return await relay(call, sender, limit_s, self._error_body, address_of, forwarded.reads_stream)

    def _error_body(self, error: BaseException) -> Any:
        return encode(to_wire(error, node=self._node))

    def _fail(self, origin: Origin, call_id: int, error: Error) -> None:
        origin.reply(Envelope(Kind.ERROR, "", call_id, 0, None, self._error_body(error)))


def _check_public(target: str) -> None:
    if target.startswith(MEMBERS_ONLY):
        raise Denied(f"only members may call {target}", hint="call the public name of the service")
