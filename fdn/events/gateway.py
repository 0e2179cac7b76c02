"""The event gateway: it publishes on behalf of clients. `fdn.events.client_subscriptions` subscribes for them.

A client's events are published by this node, in their order, with the client's expiry and trace. Consecutive events
without meta travel as runs. A receiver that cannot take a whole run gets its events singly.

An event that wants no ACK waits for room without a timeout. It keeps its batch's credit, which slows its client down.
The deadline of an event for a stream limits only the wait for its ACK, because clients derive it from their timeout.
"""

import asyncio
import collections
from typing import Any, Final

import msgspec

from fdn.background import start_task
from fdn.calls.client_probe import ClientProbe
from fdn.errors import Error, Overloaded, to_wire
from fdn.events.client_runs import ID_REUSED_ACK, ClientRuns, WaitingEvent
from fdn.events.client_subscriptions import ClientSubscriptions
from fdn.events.delivery.classes import Promise
from fdn.events.delivery.courier import Courier
from fdn.events.delivery.frames import read_message_id
from fdn.events.service import Events
from fdn.messages.observers import observed
from fdn.messages.payloads import encode
from fdn.messages.published import ID_REUSED, Published
from fdn.messages.subjects import valid_event_id
from fdn.runtime.data.data_plane import NoTicket, Origin, Ticket
from fdn.runtime.data.send_options import NO_OPTIONS, SendOptions, options_from_wire
from fdn.runtime.links.sessions import Session
from fdn.scopes.context import forwarded_scope, patient_scope, scope_var
from fdn.settings import Settings
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import bodies_of, members, split_run

__all__ = ("EventGateway",)

_GIVEN_UP = "a subscriber had no room until the node stopped, or until links.sessions_max departed clients waited"
_RUN: Final = int(Kind.RUN)  # looking up an enum member costs as much as making an envelope


class EventGateway:
    """Serves the events and subscriptions of clients. Nodes announce their interests in their offers instead."""

    def __init__(
        self,
        events: Events,
        courier: Courier,
        probe: ClientProbe,
        node: str,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._events = events
        self._courier = courier
        self._publish = observed(events.observer, "event.out", events.publisher.publish)
        self._publish_with = observed(events.observer, "event.out", events.publisher.publish_with)
        self._publish_kept = observed(events.observer, "event.out", events.recorder.timed("event.out", courier.publish))
        self.subscriptions = ClientSubscriptions(events, probe, node, settings, loop)
        self.on_subscribe = self.subscriptions.on_subscribe
        self.on_unsubscribe = self.subscriptions.on_unsubscribe
        self.judge_again = self.subscriptions.judge_again
        self._node = node
        self._loop = loop
        self._waiting_max = settings.data.credit_messages
        self._default_timeout_s = settings.calls.timeout_s
        self._no_options = NO_OPTIONS if settings.events.parallelism > 1 else None
        self._publishing: dict[Session, collections.deque[WaitingEvent]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._storing = 0
        self._runs = ClientRuns(events, self._default_timeout_s, loop, self._start, self._refuse)
        self._drops = events.recorder.drops
        self._publishers: dict[Session, asyncio.Task[None]] = {}  # the tasks that empty `_publishing`
        self._departed: dict[Session, None] = {}  # the closed sessions in `_publishing`, oldest first
        self._departed_max = settings.links.sessions_max

    # -- what a client publishes

    def on_run(self, origin: Origin, run: Envelope, ticket: Ticket) -> None:
        """Take a RUN of EVENTs. A run without credit is split, so that each event counts towards the limit."""
        if origin.is_client and not isinstance(ticket, NoTicket):
            self.publish(origin, Envelope(_RUN, run.to, body=run.body), ticket)
        else:
            for event in split_run(run, Kind.EVENT):
                self._events.on_event(origin, event, ticket)

    def publish(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Take a client's EVENT or RUN."""
        assert isinstance(origin, Session)
        waiting = self._publishing.get(origin)
        if waiting is None:
            if self._pass_on(envelope):
                return
            waiting = self._publishing[origin] = collections.deque()
            self._publishers[origin] = self._start(self._publish_all(origin, waiting))
        # The last batch within the credit may pass the limit.
        if len(waiting) >= self._waiting_max and isinstance(ticket, NoTicket):
            self._refuse(origin, envelope, Overloaded("the client has sent more than its credit"))
            return
        ticket.held += 1
        waiting.append((envelope, ticket, self._loop.time()))

    async def _publish_all(self, session: Session, waiting: "collections.deque[WaitingEvent]") -> None:
        """One task a client, for as long as it has something to publish: that keeps the order."""
        gate = self._events.gate
        try:
            may_run = True  # until an event gets a task, which a run would overtake
            while waiting:
                has_room = self._storing + self._runs.waiting < self._waiting_max
                if gate.is_active and may_run and has_room and self._runs.take(session, waiting):
                    continue
                envelope, ticket, arrived_at = waiting.popleft()
                try:
                    if self._pass_on(envelope):
                        continue
                    if envelope.kind == _RUN:
                        envelope, *rest = split_run(envelope, Kind.EVENT)
                        ticket.held += len(rest)
                        waiting.extendleft((event, ticket, arrived_at) for event in reversed(rest))
                    options = options_from_wire(envelope.meta) or self._no_options
                    if (gate.is_active or envelope.id) and await self._begin_storing(session, envelope, ticket):
                        may_run = False
                        continue
                    if envelope.id and envelope.meta is not None and MetaKey.DELIVERY in envelope.meta:
                        await self._publish_surely(session, envelope, envelope.meta, options or NO_OPTIONS)
                        continue
                    scope_var.set(patient_scope(envelope.meta, envelope.deadline_ms, arrived_at))
                    if options is None:
                        await self._publish(envelope.to, envelope.body)
                    else:
                        await self._publish_with(envelope.to, envelope.body, options)
                except Error as error:
                    self._refuse(session, envelope, error)
                except asyncio.CancelledError:
                    for unsent in (envelope, *(each[0] for each in waiting)):
                        self._drops.report("event", unsent.to, _GIVEN_UP, members(unsent) if unsent.kind == _RUN else 1)
                    raise
                finally:
                    ticket.release()
        finally:
            del self._publishing[session], self._publishers[session]
            self._departed.pop(session, None)

    def _pass_on(self, envelope: Envelope) -> bool:
        """See `Publisher.pass_on`."""
        if envelope.meta is not None or envelope.id or envelope.deadline_ms:
            return False
        if self._no_options is not None or self._events.observer is not None:
            return False
        bodies = bodies_of(envelope) if envelope.kind == _RUN else [envelope.body]
        return self._events.publisher.pass_on(envelope.to, bodies)

    async def _begin_storing(self, session: Session, envelope: Envelope, ticket: Ticket) -> bool:
        """Publish a stream's event in a task, so that many share one sync. Returns False for an ordinary event."""
        timeout_s = envelope.deadline_ms / 1000 or self._default_timeout_s
        scope_var.set(forwarded_scope(envelope.meta, self._loop.time() + timeout_s))
        await self._events.gate.settled()
        if not self._events.gate.stores(envelope.to) and _id_of(envelope) is None:
            return False
        ticket.held += 1
        self._storing += 1
        storing = self._start(self._store(session, envelope, ticket))
        if self._storing + self._runs.waiting >= self._waiting_max:
            await storing
        return True

    async def _store(self, session: Session, envelope: Envelope, ticket: Ticket) -> None:
        try:
            options = options_from_wire(envelope.meta) or NO_OPTIONS
            if (id := _id_of(envelope)) is not None:
                options = options.with_id(valid_event_id(id))
            if envelope.id and envelope.meta is not None and MetaKey.DELIVERY in envelope.meta:
                await self._publish_surely(session, envelope, envelope.meta, options)
                return
            result = await self._publish_with(envelope.to, envelope.body, options)
            if envelope.id:
                session.answer(_acknowledgement(envelope.id, result))
        except Error as error:
            self._refuse(session, envelope, error)
        finally:
            self._storing -= 1
            ticket.release()

    def _refuse(self, session: Session, envelope: Envelope, error: Error) -> None:
        if envelope.id:
            self._fail(session, envelope.id, error)
        else:
            self._drops.report("event", envelope.to, error)

    async def _publish_surely(
        self, session: Session, envelope: Envelope, meta: dict[int, Any], options: SendOptions
    ) -> None:
        """Take over an event for acknowledged delivery, and confirm that to the client."""
        # The client's own wait does not limit delivery. The event expires only if the client sets a deadline.
        expires_at = envelope.deadline_ms and self._loop.time() + envelope.deadline_ms / 1000
        scope_var.set(msgspec.structs.replace(forwarded_scope(envelope.meta, expires_at), expires_at=expires_at))
        identity = read_message_id(meta)
        if identity is not None and identity.origin != session.peer:
            identity = None  # a client's word for another's counts for nothing
        asked = Promise(key=options.key or "", priority=options.priority, id=options.id)
        try:
            result = await self._publish_kept(envelope.to, envelope.body, asked, identity)
        except Error as error:
            self._fail(session, envelope.id, error)
        else:
            session.answer(_acknowledgement(envelope.id, result))

    # -- what it wants

    def on_handled(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """A HANDLED came in. A client reports on a subscription; a node reports to the courier."""
        assert isinstance(origin, Session)
        if origin.is_client:
            self.subscriptions.on_handled(origin, envelope)
        else:
            self._courier.on_handled(origin, envelope)

    def session_closed(self, session: Session) -> None:
        """A client's session has ended, and with it what it wanted. What it published is still sent."""
        self.subscriptions.session_closed(session)
        if session in self._publishing:
            self._departed[session] = None
            if len(self._departed) > self._departed_max:
                oldest = next(iter(self._departed))
                del self._departed[oldest]
                self._publishers[oldest].cancel()

    # -- the end

    @property
    def publishing(self) -> int:
        """Clients whose events are being published, and events that wait for their stream."""
        return len(self._publishing) + self._storing + self._runs.waiting

    async def drain(self) -> None:
        """Return when all that clients have published is sent; bound it with a timeout."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    async def close(self) -> None:
        """Give up everything under way."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await self.subscriptions.close()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start(self, coroutine: Any) -> "asyncio.Task[None]":
        task: asyncio.Task[None] = start_task(coroutine, self._loop, name="fdn-event-gateway")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _fail(self, session: Session, number: int, error: Error) -> None:
        session.answer(Envelope(Kind.ERROR, "", number, 0, None, encode(to_wire(error, node=self._node))))


def _acknowledgement(number: int, result: int) -> Envelope:
    body = encode((int(result), result.duplicate)) if isinstance(result, Published) else None
    return Envelope(Kind.ACK, "", number, 0, None, ID_REUSED_ACK if result is ID_REUSED else body)


def _id_of(envelope: Envelope) -> str | None:
    id = None if envelope.meta is None else envelope.meta.get(MetaKey.DEDUP_ID)
    return id if isinstance(id, str) else None
