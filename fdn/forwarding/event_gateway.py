"""The event gateway: it publishes on behalf of clients. `fdn.forwarding.client_subscriptions` subscribes for them.

The node publishes a client's events in their order, with the client's expiry and trace. Consecutive events travel in
one RUN envelope (a *run*), whatever their subjects, headers and traces. `forward_runs` sends a run as a whole, and
joins consecutive EVENT envelopes into one. If it cannot send a run, its events go on singly, so the steps below know
only single events and runs of one subject.

An event that cannot be sent at once goes through its client's *intake* queue, which never waits for a receiver. From
there it is stored in a durable stream, or enters the *flow* (the ordered queue from this client) of each full receiver:
see `fdn.events.flows`. In a flow it waits without a timeout. A waiting event keeps its *ticket*, the client's
flow-control credit. `NoTicket` marks an event that was sent without credit.

The head of the intake queue takes the first path that accepts it. No path may overtake the client's earlier events.

1. `ClientRuns.take` stores consecutive events of one durable stream in one step.
2. `_try_forward` sends an event or a run at once, if it needs no ACK and has no deadline.
3. `_begin_storing` starts a task for an event that has a stream or a deduplication id.
4. An event that requests acknowledged delivery enters the flow `_ACKNOWLEDGED`.
5. Any other event is published at most once.

While the intake queue is empty, an event takes step 2 or 4 without entering it.

A nonzero `id` in the envelope requests an ACK. For an event that a stream stores, the deadline limits only the wait for
the ACK, because clients derive it from their timeout.
"""

import asyncio
import functools
import itertools
from collections.abc import Awaitable, Callable, Collection, Iterator
from typing import Any, Final

import msgspec

from fdn.calls.flow_queues import INTAKE, FlowKeys, FlowQueues, WaitingMessage
from fdn.errors import BadRequest, Error, Overloaded, to_wire
from fdn.events.event_runs import Head, SharedRun, fits_run
from fdn.events.flows import ClientSender
from fdn.events.pubsub import Events
from fdn.forwarding.acked_messages import AckedMessages, acknowledgement, is_repeated
from fdn.forwarding.client_probe import ClientProbe
from fdn.forwarding.client_runs import ClientRuns
from fdn.forwarding.client_subscriptions import ClientSubscriptions
from fdn.messages.conflation import name_client
from fdn.messages.drop_log import EXPIRED
from fdn.messages.observers import observed
from fdn.messages.payloads import encode
from fdn.messages.subject_matching import valid_event_id
from fdn.runtime.data.data_plane import NoTicket, Origin, Ticket
from fdn.runtime.data.send_options import NO_OPTIONS, SendOptions, options_from_wire
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import TaskSet, start_task
from fdn.scopes.context import forwarded_scope, one_way_scope, scope_var
from fdn.settings import Settings
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import RUN_BYTES_MAX, run_length, split_run

__all__ = ("EventGateway",)

_ACKNOWLEDGED: Final = ("acknowledged",)  # the flow path of the events that use acknowledged delivery
_OWN_QUEUES: Final = {INTAKE.path[0], _ACKNOWLEDGED}  # the queues that belong to no receiver
_DELIVERY: Final = int(MetaKey.DELIVERY)
_HEADERS: Final = int(MetaKey.HEADERS)
_HEADS: Final = int(MetaKey.HEADS)
_HEADS_TYPE: Final = list[tuple[str, dict[int, Any] | None]]
_TRACE: Final = int(MetaKey.TRACE)
_EVENT: Final = int(Kind.EVENT)
_RUN: Final = int(Kind.RUN)  # looking up an enum member costs as much as making an envelope


class EventGateway:
    """Publishes the events of clients, and serves their subscriptions. Members use gossiped interests instead."""

    def __init__(
        self,
        events: Events,
        acked: AckedMessages,
        queues: FlowQueues,
        probe: ClientProbe,
        node: str,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._events = events
        self._queues = queues
        self._flows = events.publisher.flows
        self._publish_with = observed(events.observer, "event.out", events.publisher.publish_with)
        self._acked = acked
        self.subscriptions = ClientSubscriptions(events, probe, node, settings, loop)
        self.on_subscribe = self.subscriptions.on_subscribe
        self.on_unsubscribe = self.subscriptions.on_unsubscribe
        self.recheck_permissions = self.subscriptions.recheck_permissions
        self._node = node
        self._loop = loop
        self._waiting_max = settings.data.credit_messages
        self._default_timeout_s = settings.calls.timeout_s
        # The options of an event without any. With parallel connections they are not None, which disables the fast
        # path.
        self._no_options = NO_OPTIONS if settings.events.parallelism > 1 else None
        # sessions whose intake has started a task to store one event; a run would overtake that event
        self._storing_singly: set[Session] = set()
        # The tasks that store events in durable streams, singly or in runs.
        self._tasks = TaskSet()
        # events that are being stored singly, each in its own task
        self._storing = 0
        self._runs = ClientRuns(events, queues, self._default_timeout_s, loop, self._start, self._refuse)
        self._drops = events.recorder.drops
        # Returns whether a client may publish to all these subjects. It reports no denial.
        self.may_publish: Callable[[Session, Collection[str]], bool] = lambda session, subjects: True

    # -- publishing

    def forward_runs(self, session: Session, envelopes: list[Envelope], may_forward: bool) -> None:
        """Forward the first events of a client's batch, and remove them. Split the mixed runs that remain."""
        may_forward = may_forward and not self._queues.must_wait(session, INTAKE) and not self._queues.fence.is_shut()
        rest: list[Envelope] = []
        for parts, run in self._runs_in(envelopes):
            run_meta = parts[0].meta if parts[0].kind == _RUN else None
            if run is not None and run_meta and _HEADS not in run_meta:  # each head would repeat the shared headers
                may_forward = may_forward and run.count * len(encode(run_meta)) <= RUN_BYTES_MAX
            # Once an event stays, no later one may overtake it.
            may_forward = may_forward and run is not None and self.may_publish(session, run.subjects)
            if may_forward := may_forward and self._try_forward(session, run, is_new=True):
                continue
            if not run_meta:
                rest += parts
            elif run is None:
                session.listener.count_unexpected(session.source, 1)
            else:
                rest += (it.envelope for it in run.deliveries)
        envelopes[:] = rest

    def _runs_in(self, envelopes: list[Envelope]) -> Iterator[tuple[list[Envelope], SharedRun | None]]:
        """Yield a batch in parts, each with the run that it forms, or None."""
        for kind, alike in itertools.groupby(envelopes, _run_kind):
            parts = list(alike)
            if kind == _RUN:
                yield from (([it], _mixed_run(it, self._node) if it.meta else self._run_of(it)) for it in parts)
            else:
                yield parts, SharedRun.of_envelopes(self._node, parts) if kind == _EVENT else None

    def on_run(self, origin: Origin, run: Envelope, ticket: Ticket) -> None:
        """Handle a client's RUN of one subject. Without credit it is split, so each event counts towards the limit."""
        assert isinstance(origin, Session)
        if run.meta:  # it has come in chunks, past `forward_runs`
            origin.listener.count_unexpected(origin.source, 1)
        elif not isinstance(ticket, NoTicket):
            self.publish(origin, Envelope(_RUN, run.to, body=run.body), ticket)
        else:
            for event in split_run(run, Kind.EVENT):
                self.publish(origin, event, ticket)

    def publish(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a client's EVENT or RUN: forward it at once if possible, or else put it into the intake queue."""
        assert isinstance(origin, Session)
        queues, run = self._queues, None if envelope.id else self._run_of(envelope)
        # `must_wait` is true if earlier events of this client are still in the queue.
        if is_first := not queues.must_wait(origin, INTAKE):
            # The fence is shut after a stall of this node, until it knows which clients have left.
            if run is not None and not queues.fence.is_shut() and self._try_forward(origin, run, is_new=True):
                return
            self._storing_singly.discard(origin)
        if run is not None and envelope.kind == _RUN:
            origin.client.on_run_published(run)
        else:
            origin.client.on_published(envelope)
        if envelope.meta:
            name_client(origin.peer, envelope.meta)
        # The last batch within the credit may exceed the limit, so only messages without credit are refused.
        if isinstance(ticket, NoTicket) and queues.count_of(origin) >= self._waiting_max:
            self._refuse(origin, envelope, Overloaded("the client has sent more than its credit"))
        elif is_first and _is_acknowledged(envelope) and not self._may_store(envelope):
            self._queue_acknowledged(origin, envelope, ticket, self._loop.time())
        else:
            queues.put(
                origin, WaitingMessage(INTAKE, envelope, ticket, functools.partial(self._process_intake, origin))
            )

    def receiver_of(self, session: Session, subject: str) -> str:
        """Return the pattern of the subscription for which a session's events wait, or else their subject."""
        return self._flows.receiver_of(self._queues, session, subject)

    async def _process_intake(self, session: Session, message: WaitingMessage) -> None:
        """Publish the message at the head of a client's intake queue."""
        envelope = message.envelope
        has_capacity = self._storing + self._runs.waiting < self._waiting_max
        may_run = self._events.gate.is_active and has_capacity and session not in self._storing_singly
        if may_run and self._runs.take(session, envelope, self._queues.queued(session, INTAKE.path[0])):
            return
        if self._try_forward(session, self._run_of(envelope), is_new=False):
            return
        for event in split_run(envelope, Kind.EVENT) if envelope.kind == _RUN else (envelope,):
            try:
                await self._publish_one(session, event, message)
            except Error as error:
                self._refuse(session, event, error)

    async def _publish_one(self, session: Session, event: Envelope, message: WaitingMessage) -> None:
        """Publish one event of a client: through a durable stream, with acknowledged delivery, or at most once."""
        ticket = message.ticket
        may_store = (self._events.gate.is_active or event.id) and not is_repeated(event.meta)
        if may_store and await self._begin_storing(session, event, ticket):
            self._storing_singly.add(session)
            return
        if _is_acknowledged(event):
            self._queue_acknowledged(session, event, ticket, message.arrived_at)
            return
        options = options_from_wire(event.meta) or self._no_options
        if event.meta and not event.id and not session.client_transit.shorten_expiry(event.meta, message.arrived_at):
            self._drops.report("event", event.to, EXPIRED)
            return
        scope_var.set(one_way_scope(event.meta, event.deadline_ms, message.arrived_at))
        await self._publish_with(event.to, event.body, options, ClientSender(self._queues, session, ticket))

    def _may_store(self, event: Envelope) -> bool:
        return self._events.gate.captures(event.to) or _id_of(event) is not None

    def _queue_acknowledged(self, session: Session, event: Envelope, ticket: Ticket, arrived_at: float) -> None:
        """Put an event that requests acknowledged delivery into the flow `_ACKNOWLEDGED`."""
        try:
            self._events.publisher.route(event.to)
        except BadRequest as invalid:
            self._refuse(session, event, invalid)
            return
        must_wait = functools.partial(self._must_wait, session, event.to)
        flow = FlowKeys((_ACKNOWLEDGED,), ((_ACKNOWLEDGED, event.to),), must_wait)
        send = functools.partial(self._send_acknowledged, session, arrived_at)
        self._queues.put(session, WaitingMessage(flow, event, ticket, send))

    def _send_acknowledged(self, session: Session, arrived_at: float, message: WaitingMessage) -> Awaitable[None]:
        options = options_from_wire(message.envelope.meta) or NO_OPTIONS
        return self._publish_acknowledged(session, message.envelope, options, message.ticket, arrived_at)

    def _must_wait(self, session: Session, subject: str) -> bool:
        return self._is_behind(session, subject) or self._flows.is_blocked(subject)

    def _waits_for_receivers(self, session: Session) -> bool:
        """Return whether any event of this client waits for a receiver."""
        backlog = self._queues.backlogs.get(session)
        return backlog is not None and not _OWN_QUEUES.issuperset(backlog.queues)

    def _is_behind(self, session: Session, subject: str) -> bool:
        """Return whether an earlier event of this client waits for a receiver of `subject`."""
        if not self._waits_for_receivers(session):
            return False
        try:
            return any(self._queues.must_wait(session, flow) for flow in self._flows.of(subject))
        except BadRequest:
            return True  # the general path reports the invalid subject

    def _run_of(self, envelope: Envelope) -> SharedRun | None:
        """Return an EVENT, or a RUN of one subject, as a run. Return None if it needs an ACK, or has a deadline."""
        if envelope.kind == _RUN:
            return SharedRun(envelope.to, self._node, None, run_length(envelope), envelope.body)
        if envelope.kind != _EVENT or envelope.id or envelope.deadline_ms:
            return None
        # An event with attachments has an empty meta, by which its receivers know that its body is a `Parcel`.
        heads = None if envelope.meta is None else [(envelope.to, envelope.meta)]
        return SharedRun(envelope.to, self._node, heads, 1, None, (envelope.body,))

    def _try_forward(self, session: Session, run: SharedRun | None, *, is_new: bool) -> bool:
        """Send a run to all its receivers, or to none. `is_new` says that the client's meter has yet to record it."""
        if run is None or self._no_options is not None or self._events.observer is not None:
            return False
        if self._waits_for_receivers(session) and any(self._is_behind(session, it) for it in run.subjects):
            return False
        checked = None  # the last meta without a trace, which the next event often repeats
        for _, meta in run.heads or ():
            if meta is not None and meta != checked:
                if not fits_run(meta):
                    return False
                if _TRACE in meta:
                    session.client.sign(meta)
                else:
                    checked = meta
        publisher = self._events.publisher
        if (shares := publisher.shares_of(run)) is None:
            return False
        if is_new:
            session.client.on_run_published(run)
        elif run.count == 1:  # the events before it may have just entered other queues of the same client
            run.may_pass = False
        publisher.forward(run, shares)
        return True

    async def _begin_storing(self, session: Session, envelope: Envelope, ticket: Ticket) -> bool:
        """Publish a stream's event in a task, so that many share one sync. Returns False for an ordinary event."""
        timeout_s = envelope.deadline_ms / 1000 or self._default_timeout_s
        scope_var.set(forwarded_scope(envelope.meta, self._loop.time() + timeout_s))
        await self._events.gate.settled()
        if not self._events.gate.stores(envelope.to) and _id_of(envelope) is None:
            return False
        # Keep the client's credit until `_store` releases it.
        ticket.held += 1
        self._storing += 1
        storing = self._start(self._store(session, envelope, ticket))
        if self._storing + self._runs.waiting >= self._waiting_max:
            # At the limit, this client's intake queue waits for the store, as back-pressure.
            await storing
        return True

    async def _store(self, session: Session, envelope: Envelope, ticket: Ticket) -> None:
        """Publish an event that a stream must store, acknowledge it to the client, and release its credit."""
        try:
            options = options_from_wire(envelope.meta) or NO_OPTIONS
            if (id := _id_of(envelope)) is not None:
                options = options.with_id(valid_event_id(id))
            if _is_acknowledged(envelope):
                await self._publish_acknowledged(session, envelope, options, ticket, self._loop.time(), is_stored=True)
                return
            client = ClientSender(self._queues, session, ticket)
            result = await self._publish_with(envelope.to, envelope.body, options, client)
            if envelope.id:
                session.reply(acknowledgement(envelope.id, result))
        except Error as error:
            self._refuse(session, envelope, error)
        finally:
            self._storing -= 1
            ticket.release()

    def _refuse(self, session: Session, envelope: Envelope, error: Error) -> None:
        """Report a failed event to its client, or count it as dropped if the client expects no reply."""
        if envelope.id:
            self._fail(session, envelope.id, error)
        else:
            self._drops.report("event", envelope.to, error)

    async def _publish_acknowledged(
        self,
        session: Session,
        envelope: Envelope,
        options: SendOptions,
        ticket: Ticket,
        arrived_at: float,
        *,
        is_stored: bool = False,
    ) -> None:
        """Submit a client's event for acknowledged delivery, behind the client's earlier events for its receivers."""
        for flow in self._flows.of(envelope.to) if self._waits_for_receivers(session) else ():
            if self._queues.must_wait(session, flow):
                await self._queues.turn(session, flow)
        key = "" if options.priority else options.key or f"\0{envelope.to}"
        if key and self._may_overtake(session, envelope, is_stored) and not is_repeated(envelope.meta):
            key = ""
        await self._acked.submit(session, envelope, options, ticket, arrived_at, key)

    def _may_overtake(self, session: Session, event: Envelope, is_stored: bool) -> bool:
        """Return whether an earlier acknowledged event of a client may still wait, for a stream or for a receiver."""
        backlog = self._queues.backlogs.get(session)
        for flow in backlog.queues if backlog is not None and self._waits_for_receivers(session) else ():
            match flow:
                case (path, subject) if path == _ACKNOWLEDGED and subject != event.to:
                    return True
        return self._storing > is_stored or (is_stored and backlog is not None and _ACKNOWLEDGED in backlog.queues)

    # -- subscriptions and sessions

    def session_closed(self, session: Session) -> None:
        """End the subscriptions of a closed session. The events that the client has published are still sent."""
        self.subscriptions.session_closed(session)
        self._storing_singly.discard(session)

    # -- shutdown

    @property
    def publishing(self) -> int:
        """The number of events that wait to be stored in a durable stream."""
        return self._storing + self._runs.waiting

    async def drain(self) -> None:
        """Wait until no event waits to be stored. The caller must apply a timeout."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    async def close(self) -> None:
        """Cancel all publishing in flight, and end the clients' subscriptions."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await self.subscriptions.close()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start(self, coroutine: Any) -> "asyncio.Task[None]":
        return self._tasks.keep(start_task(coroutine, self._loop, name="fdn-event-gateway"))

    def _fail(self, session: Session, number: int, error: Error) -> None:
        session.reply(Envelope(Kind.ERROR, "", number, 0, None, encode(to_wire(error, node=self._node))))


def _run_kind(envelope: Envelope) -> int:
    """Return the kind of an envelope that is a run or may join one, or else 0."""
    if envelope.kind == _RUN:
        return _RUN
    is_plain = envelope.kind == _EVENT and not envelope.id and not envelope.deadline_ms
    return _EVENT if is_plain and type(envelope.body) is msgspec.Raw and envelope.meta != {} else 0


def _is_acknowledged(event: Envelope) -> bool:
    """Return whether a client requests acknowledged delivery for an event."""
    return bool(event.id) and event.meta is not None and _DELIVERY in event.meta


def _mixed_run(run: Envelope, origin: str) -> SharedRun | None:
    """Return the events of a RUN with meta, or None if the RUN is malformed."""
    meta, count = run.meta or {}, run_length(run)
    heads: list[Head]
    if _HEADS not in meta:  # the events share their headers
        heads = [(run.to, {_HEADERS: meta[_HEADERS]} if _HEADERS in meta else None)] * count
    else:
        try:
            heads = msgspec.convert(meta[_HEADS], _HEADS_TYPE)
        except msgspec.ValidationError:
            return None
    return SharedRun(heads[0][0], origin, heads, count, run.body) if len(heads) == count else None


def _id_of(envelope: Envelope) -> str | None:
    """Return the id by which a durable stream deduplicates the event, or None. It is not `envelope.id`."""
    id = None if envelope.meta is None else envelope.meta.get(MetaKey.DEDUP_ID)
    return id if isinstance(id, str) else None
