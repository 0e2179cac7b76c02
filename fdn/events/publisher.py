"""The sending side of at-most-once events: from `node.publish` to every subscribing node, this one included.

An event takes one of three paths:

- `Publisher.publish` is the hot path. It sends without a coroutine when the route is cached and all links have
  capacity.
- `try_forward` does the same for a client's events, and also serves this node's subscriptions.
- Every other event takes `_send_to_all`, which makes one `_SendTarget` for each receiving node, and waits for the slow
  ones concurrently.

The two fast paths check every receiver before they send to any, so that the fallback sends no duplicate. All three must
respect allowances, and count in `published` and `sent`.

An event for a durable stream passes `StreamGate` first. Acknowledged delivery is in `fdn.events.delivery`.

Terms:

- A *plain* subscriber is in no queue group.
- *Credit* is a link's flow-control window. An *allowance* is a further send limit that a full subscription has set.
- A *flow* is the ordered queue in which a client's events wait for one receiver.
- A `Parcel` is a body with attached buffers. A *borrowed* buffer still belongs to the caller.
"""

import asyncio
import contextlib
import functools
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from msgspec import Raw

from fdn.calls.flow_queues import FlowKeys, WaitingMessage
from fdn.errors import BadRequest, DeadlineExceeded, Error, Unreachable, may_have_run
from fdn.events.broadcast_trees import EventTrees
from fdn.events.flows import ClientSender, EventFlows
from fdn.events.interests import Interests, QueueGroup, SubjectRoute
from fdn.events.local_subscriptions import LocalSubscriptions
from fdn.events.local_waits import LocalWaits
from fdn.events.queue import Delivery
from fdn.events.savings import TrafficSavings
from fdn.events.stream_gate import StreamGate
from fdn.events.subscriptions import Subscription
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.messages.borrowed_sends import send_borrowed, send_with_options
from fdn.messages.completed_future import CompletedFuture, completed_future
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.message_metrics import Recorder
from fdn.messages.node_allowances import NodeAllowances
from fdn.messages.payloads import encode, prepare_local_delivery
from fdn.messages.published import ID_REUSED, Published
from fdn.messages.send_deadline import AtMostOnceDeadline, SoftDeadline, send_deadline, timeout_at
from fdn.messages.subject_matching import valid_subject
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.data_plane import NoTicket
from fdn.runtime.data.outlets import does_not_fit_frame
from fdn.runtime.data.send_options import NO_OPTIONS, Key, SendOptions, node_of_key
from fdn.runtime.links.link import Link, LinkState
from fdn.runtime.membership.view import View
from fdn.scopes.context import DEADLINE_S_MAX, Scope, expiry_of, get_scope, inherited_meta, set_scope
from fdn.settings import Settings
from fdn.transports.buffer_ownership import has_borrowed
from fdn.transports.channel import Channel
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.parcel import Parcel
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

if TYPE_CHECKING:
    from fdn.events.handshake_backlogs import HandshakeBacklogs

__all__ = ("PLAIN_GROUP", "Publisher")

PLAIN_GROUP: Final = ""  # in an envelope's list of groups, the name for the subscribers without a queue group
# Makes a receipt from an envelope, its queue group and its expiry time.
_Issue = Callable[[Envelope, str, float], Receipt]
_NO_TICKET: Final = NoTicket()
_EVENT: Final = int(Kind.EVENT)  # looking up an enum member costs as much as making an envelope
_STAMP: Final = int(MetaKey.STAMP)
# A stamp holds the boot generation above a counter, because a node keeps its id across restarts. It stays below 2^53.
_STAMP_COUNTER_BITS: Final = 40
_STAMP_GENERATIONS: Final = 4096


class Publisher:
    """Sends one node's events. All methods belong to the data plane's loop.

    Args:
        node: This node's id.
        generation: This node's boot generation.
        here: The subscriptions of this node.
        interests: The routing table with the interests of all members.
        trees: Broadcasts the events that have too many receivers for direct links.

    Attributes:
        published: The number of events since the start.
        sent: The number of envelopes to other nodes. An event without subscribers is not sent.
        unreachable: How often a subscribing node could not be reached.
        allowances: The send limits that full subscriptions on other nodes have set.
        flows: Maps the events of clients to the queues in which they wait.
        local_waits: Makes publishers wait for the full subscriptions of this node.
        on_refused: Called for each at-least-once event of this node that a client of this node had no space for.
        savings: Compares the envelopes with those of a broadcast.
        backlogs: The result of `get_backlogs`, or None before its first call.
        earlier_events: Takes a node id. Returns a function that sends it the acknowledged events submitted so far.
    """

    def __init__(
        self,
        node: str,
        generation: int,
        links: DataLinks,
        here: LocalSubscriptions,
        interests: Interests,
        trees: EventTrees,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        recorder: Recorder,
        gate: StreamGate,
    ) -> None:
        self._meters = recorder.tables["event.out"]
        self._now = recorder.now
        self._drops = recorder.drops
        self.publish_with = recorder.timed("event.out", self._publish_with)
        self._node = node
        self._stamp = (generation % _STAMP_GENERATIONS) << _STAMP_COUNTER_BITS
        self._data_links = links
        self._here = here
        self._interests = interests
        links.patterns_of = interests.patterns_of
        # The route caches of `Interests`, by subject. `_stored_routes` has the subjects whose events are stored,
        # stamped or counted as missed, which must miss the fast path.
        self._routes = interests.routes
        self._stored_routes = interests.stored_routes
        self._gate = gate
        self._trees = trees
        self._loop = loop
        self._timeout_s = settings.calls.timeout_s
        self._body_bytes_max = settings.data.body_bytes_max
        # A larger body takes the general path, `publish_with`.
        self._large_bytes = min(settings.data.chunk_bytes, self._body_bytes_max)
        self.sends_per_pass_max = settings.data.sends_per_pass_max
        # the value of `published` at which `publish` next yields to the event loop
        self._yield_at = self.sends_per_pass_max
        # completed awaitables by node count, for events that need no wait
        self._sent_to: dict[int, CompletedFuture[int]] = {}
        self._sent_to_none, self._sent_to_one = completed_future(0, loop), completed_future(1, loop)
        self._direct_max = sys.maxsize  # an event for more nodes than this is broadcast along the trees
        self._links: dict[str, Link] = {}
        self._failing: dict[str, Link] = {}  # the links whose last attempt to open failed
        self.published = self.sent = self.unreachable = 0
        self.allowances = NodeAllowances(loop, of_events=True)
        # The allowances' own dict, not a copy. It is empty while no node limits this publisher.
        self._limited = self.allowances.by_node
        self.flows = EventFlows(node, here, interests, self.allowances)
        self.local_waits = LocalWaits(loop)
        self.on_refused: Callable[[], None] = lambda: None
        self.savings = TrafficSavings()
        self._settings = settings
        self.backlogs: HandshakeBacklogs | None = None
        self.earlier_events: Callable[[str], Callable[[], None]] = lambda node: lambda: None

    def publish(self, subject: str, payload: Any = None) -> Awaitable[int]:
        """Send an event to every subscribing node, at most once. The events of one task arrive in order.

        The event is sent during the call if all links are open and have capacity. Otherwise the `await` waits for a
        link to open, or for a receiver's credit. Errors are raised by the `await`.

        Returns:
            The number of nodes that the event was sent to, this one included; 0 if no node subscribes.

        Raises:
            BadRequest: The subject is invalid, or the payload cannot be sent.
            DeadlineExceeded: A receiver granted no credit in time. The other receivers have got the event.
        """
        route = self._routes.get(subject)
        if route is None:
            if subject in self._stored_routes:
                return self.publish_with(subject, payload, None)
            return self._publish_uncached(subject, payload)
        body = payload
        if type(payload) is not bytes:
            try:
                body = encode(payload)
            except BadRequest as unsendable:
                return self._refuse(subject, unsendable)
            if type(body) is Parcel and body is not payload and has_borrowed(body):
                return send_borrowed(self.publish, subject, body, self._large_bytes)
        if body is not None and len(body) > self._large_bytes:
            if len(body) > self._body_bytes_max:
                return self._refuse(subject, self._too_large(subject, len(body)))
            return self.publish_with(subject, body, None)
        scope = get_scope()
        meta: dict[int, Any] | None = None
        deadline_at = 0.0
        if scope is not None:
            deadline_at = expiry_of(scope)
            meta = inherited_meta(scope)
        self.published = published = self.published + 1
        # `only` is the sole receiving node, or empty.
        link = self._links.get(route.only)
        connection = None if link is None else link.connection
        if connection is not None and not connection.full and not self._limited:
            connection.send(Envelope(_EVENT, subject, 0, 0, meta, body), deadline_at)
            self.sent += 1
            sent, done = 1, self._sent_to_one
        else:
            event = Envelope(_EVENT, subject, 0, 0, meta, body)
            if not self._try_send_all(route, event, deadline_at):
                return self._publish_waiting(route, event, deadline_at)
            sent = len(route.nodes)
            done = self._sent_to.get(sent) or self._sent_to.setdefault(sent, completed_future(sent, self._loop))
        # Count the event without timing it. `known` is a cache of `_meters[...]`.
        (self._meters.known.get(subject) or self._meters[subject]).untimed += 1
        return done if published < self._yield_at else self._yield_to_loop(sent)

    async def _publish_with(
        self, subject: str, payload: Any, options: SendOptions | None, client: ClientSender | None = None
    ) -> int:
        """Publish an event through the general path, which handles `SendOptions`, durable streams and clients' events.

        Within a queue group, events of one key go to one node as long as the group's nodes stay the same. The event of
        a `client` never waits for a receiver here: it enters that receiver's flow.

        It also raises the errors of `publish`.

        Raises:
            Overloaded: A receiver is full, and `options.refuse` is set. The other receivers have got the event.
        """
        route = self._routes.get(subject) or self._stored_routes.get(subject) or self.route(subject)
        body = encode(payload)
        if body is not None and len(body) > self._body_bytes_max:
            raise self._too_large(subject, len(body))
        if type(body) is Parcel and body is not payload and has_borrowed(body):
            return await send_with_options(self._publish_with, subject, body, options)
        effective = options or NO_OPTIONS
        if route.is_stored or effective.id is not None:
            gate = self._gate
            if gate.sink is not None and (stream := gate.known_stream(subject)):  # saves a coroutine
                is_new: bool | Published | None = await gate.sink.store(
                    stream, subject, body, effective.key, effective.id or ""
                )
            else:
                is_new = await gate.store(subject, body, effective.key, effective.id)
            if is_new is ID_REUSED and gate.sink is not None:
                gate.sink.on_reused_id(subject)
                return ID_REUSED
            if is_new is False:
                return Published(0, duplicate=True)
            route = self._stored_routes.get(subject) or self.route(subject)
            self._yield_at += bool(is_new)  # storing the event has yielded to the event loop
        sent = await self.fan_out(route, subject, body, options, client)
        if effective.id is not None:
            return Published(sent)
        return sent if self.published < self._yield_at else await self._yield_to_loop(sent)

    def fan_out(
        self, route: SubjectRoute, subject: str, body: Any, options: SendOptions | None, client: ClientSender | None
    ) -> Awaitable[int]:
        """Send an encoded event to its subscribers, after any stream has stored it. Return the number of nodes."""
        self.published += 1
        if route.skipped:
            self.get_backlogs().missed.on_skipped(route, subject, is_broadcast=len(route.nodes) > self._direct_max)
        if not route.nodes and not route.groups:
            return self._sent_to_none
        scope = get_scope()
        meta = None if scope is None else inherited_meta(scope)
        deadline_at = 0.0 if scope is None else expiry_of(scope)
        if route.is_stamped:
            meta = {**(meta or {}), **self.new_stamp()}
        event = Envelope(_EVENT, subject, 0, 0, meta if options is None else options.add_to(meta), body)
        return self._send_to_all(route, event, deadline_at, options, client)

    def new_stamp(self) -> dict[int, int]:
        """Return the meta by which a client that moves recognises its second copy of one event."""
        self._stamp += 1
        return {_STAMP: self._stamp}

    def try_forward(self, subject: str, bodies: Sequence[Raw], meta: dict[int, Any] | None = None) -> bool:
        """Send a client's events at once, to all receivers or to none. `meta` may hold only their headers.

        Returns:
            False if nothing was sent: a stream, a tree or another node's group is involved, or a receiver is full.
        """
        route, size = self._routes.get(subject), sum(map(len, bodies))
        if meta:  # each event to another node repeats the headers
            size += len(bodies) * len(encode(meta))
        if route is None or len(route.nodes) > self._direct_max or size > self._large_bytes:
            return False
        here = self._here.of(subject).plain if self._node in route.nodes else ()
        for subscription in here:
            if not subscription._takes(len(bodies), size):
                return False
        groups = []
        for group in route.groups:
            local_group = self._here.of(subject).groups.get(group.name)
            if group.nodes != (self._node,) or local_group is None or not local_group.takes(len(bodies), size):
                return False
            groups.append(local_group)
        connections = self._connections([node for node in route.nodes if node != self._node], subject)
        if connections is None:
            return False
        for connection in connections:
            for body in bodies:
                connection.send(Envelope(_EVENT, subject, 0, 0, meta, body))
        shares = [(subscription, bodies) for subscription in here]
        for local_group in groups:
            shares += local_group.distribute(bodies)
        for subscription, share in shares:
            # A client's subscription may pass the whole run on to its client, past its queue.
            if subscription._forward_run is None or not subscription._forward_run(subject, share, meta):
                for body in share:
                    subscription.deliver(Delivery(Envelope(_EVENT, subject, 0, 0, meta, body), self._node), _NO_TICKET)
        self.published += len(bodies)
        self.sent += len(bodies) * len(connections)
        self._meters[subject].untimed += len(bodies)
        return True

    def route(self, subject: str) -> SubjectRoute:
        """Return the receivers of a subject's events.

        Raises:
            BadRequest: The subject is invalid.
        """
        known = self._routes.get(subject) or self._stored_routes.get(subject)
        return known or self._interests.route(valid_subject(subject))

    def pick(self, group: QueueGroup, subject: str) -> str:
        """Return the next node of a queue group, skipping full and unreachable nodes unless all are so."""
        node = first = group.next()
        for _ in group.nodes:
            if self._may_take(node, group.name, subject):
                return node
            node = group.next()
        return first

    async def send_local(
        self,
        event: Envelope,
        plain: bool,
        groups: Sequence[QueueGroup],
        deadline_at: float,
        issue: _Issue | None = None,
    ) -> bool:
        """Deliver an at-least-once event to subscriptions on this node, and wait while they are full.

        Args:
            plain: Whether the subscriptions without a queue group get the event.
            groups: The queue groups of which one local member gets the event.
            issue: Makes the receipt of an at-least-once event for one group.

        Returns:
            False if no subscription matches, or all have closed during the wait.

        Raises:
            DeadlineExceeded: A subscription stayed full until the deadline.
        """
        target = _SendTarget(self._node, plain, groups)
        target.issue = issue
        target.is_acknowledged = True
        for waiting in self._try_send_local(target, event, deadline_at, None):
            with self._data_links.senders.waiting(Channel.EVENTS, (self._node,), event.to):
                await self._wait_and_send(waiting, event, deadline_at)
        return any(not subscription.closed for subscription in target.here)

    def get_backlogs(self) -> "HandshakeBacklogs":
        """Return the component that holds and counts the events for blocked members. Most nodes never build it."""
        if self.backlogs is None:
            from fdn.events.handshake_backlogs import HandshakeBacklogs
            from fdn.events.missed_events import MissedEvents

            missed = MissedEvents(self._data_links, self._interests, self._here, self._drops)
            self.backlogs = HandshakeBacklogs(
                self._data_links, missed, lambda node: self.earlier_events(node), self._settings, self._loop
            )
        return self.backlogs

    def on_view(self, view: View) -> None:
        """Apply a membership change: drop the links and the allowances of former members."""
        # The first argument is the number of other members.
        self.savings.on_members(max(0, len(view.offers) - 1), self.published)
        self._direct_max = view.direct_max
        if self.backlogs is not None:
            self.backlogs.on_view()
        for links in (self._links, self._failing):
            for node in [node for node in links if node not in view.members]:
                del links[node]
        for node in list(self._limited):
            if not self._data_links.is_member(node):
                # An empty mapping lifts the node's limits.
                self.allowances.put(node, {})

    async def _publish_uncached(self, subject: str, payload: Any) -> int:
        self._interests.route(valid_subject(subject))  # caches the route, so that `publish` finds it
        return await self.publish(subject, payload)

    async def _publish_waiting(self, route: SubjectRoute, event: Envelope, deadline_at: float) -> int:
        """Finish a `publish` that could not be sent at once, and record its duration."""
        began = self._now()
        try:
            sent = await self._send_to_all(route, event, deadline_at)
        except BaseException as error:
            self._meters[event.to].failed(began, get_scope(), "", error)
            raise
        self._meters[event.to].done(began, get_scope(), "")
        return sent if self.published < self._yield_at else await self._yield_to_loop(sent)

    async def _refuse(self, subject: str, error: Error) -> int:
        self._meters[subject].failed(self._now(), get_scope(), "", error)
        raise error

    async def _yield_to_loop(self, sent: int) -> int:
        """Yield to the event loop once, so that a publishing loop does not starve other tasks. Return `sent`."""
        self._yield_at = self.published + self.sends_per_pass_max
        await yield_to_loop()
        return sent

    def _try_send_all(self, route: SubjectRoute, event: Envelope, deadline_at: float) -> bool:
        """Send to all receivers if all are other nodes that can take the event now. Otherwise return False."""
        if route.groups or len(route.nodes) > self._direct_max:
            return False
        connections = self._connections(route.nodes, event.to)
        if connections is None:
            return False
        for connection in connections:
            if deadline_at:  # each connection writes the remaining time into its own envelope
                event = Envelope(_EVENT, event.to, 0, 0, event.meta, event.body)
            connection.send(event, deadline_at)
        self.sent += len(connections)
        return True

    def _connections(self, nodes: Sequence[str], subject: str) -> list[Connection] | None:
        """Return the connections to `nodes`, or None unless all are open and have capacity."""
        connections = []
        for node in nodes:
            link = self._links.get(node)
            connection = None if link is None else link.connection
            if connection is None or connection.full or (self._limited and self.allowances.limits(node, subject)):
                return None
            connections.append(connection)
        return connections

    async def _send_to_all(
        self,
        route: SubjectRoute,
        event: Envelope,
        deadline_at: float,
        options: SendOptions | None = None,
        client: ClientSender | None = None,
    ) -> int:
        """Send to the receivers that have capacity, then to the rest concurrently, so that a slow one delays no other.

        Returns:
            The number of nodes reached. For a `client`, a node counts once the event is queued in its flow.
        """
        reached: set[str] = set()
        if len(route.nodes) > self._direct_max and await self._trees.broadcast(event, deadline_at):
            self.savings.on_spread()
            reached.update(route.nodes)
            # The trees serve the plain subscribers on other nodes. This node's subscribers and the queue groups remain.
            route = SubjectRoute((self._node,) if self._node in reached else (), route.groups)
        later: list[_SendTarget] = []
        plainly = not route.groups and options is None
        for target in map(_SendTarget, route.nodes) if plainly else self._send_targets(route, event.to, options):
            if target.node == self._node:
                waiting = self._try_send_local(target, event, deadline_at, client)
                later += waiting
                # This node counts as reached unless all its subscriptions must wait.
                if not waiting or len(waiting) < len(target.here):
                    reached.add(target.node)
            elif self._try_send_remote(target, event, deadline_at, client):
                reached.add(target.node)
            else:
                later.append(target)
        if later and client is not None:
            for target in later:
                send = functools.partial(self._send_queued, target, deadline_at)
                client.queues.put(
                    client.session, WaitingMessage(self._flow_of(target, event), event, client.ticket, send)
                )
                reached.add(target.node)
            return len(reached)
        if len(later) == 1:
            try:
                await self._send_with_failover(later[0], {later[0].node}, reached, event, deadline_at)
            except Error as error:
                if reached:
                    # Some receivers have the event, so this marks the error as not retryable.
                    may_have_run(error)
                raise
        elif later:
            tried = {target.node for target in later}
            work = (self._send_with_failover(target, tried, reached, event, deadline_at) for target in later)
            failures = [each for each in await asyncio.gather(*work, return_exceptions=True) if each is not None]
            if failures:
                raise may_have_run(failures[0]) if reached else failures[0]
        return len(reached)

    def _try_send_remote(
        self, target: "_SendTarget", event: Envelope, deadline_at: float, client: ClientSender | None
    ) -> bool:
        """Send an event to another node, unless it must wait. Return whether it was sent."""
        link = self._links.get(target.node)
        connection = None if link is None else link.connection
        if connection is None or (client and client.queues.must_wait(client.session, self._flow_of(target, event))):
            return False
        size = 0 if event.body is None else len(event.body)
        if target.options is not None:
            connection = self._data_links.lanes(target.node, Channel.EVENTS).try_reach(target.options, size)
        if connection is None or not connection.has_capacity(size):
            return False
        if self._limited and not self.allowances.try_spend(target.node, event.to):
            return False
        self._send(connection, target, event, deadline_at)
        return True

    def _try_send_local(
        self, target: "_SendTarget", event: Envelope, deadline_at: float, client: ClientSender | None
    ) -> "list[_SendTarget]":
        """Deliver an event to the local subscriptions that have space. Return a target for each one that must wait."""
        target.here = self._local_subscriptions(event.to, target)
        ready, waiting = [], []
        for subscription in target.here:
            if subscription._blocks(event, self._node, target.is_acknowledged) or (
                client and client.queues.must_wait(client.session, self.flows.to_subscription(subscription))
            ):
                waiting.append(target.only_for(subscription))
            else:
                ready.append(subscription)
        if ready:
            self._deliver_local(ready, target, event, deadline_at)
        return waiting

    def _flow_of(self, target: "_SendTarget", event: Envelope) -> FlowKeys:
        return self.flows.to_subscription(target.here[0]) if target.here else self.flows.to_node(target.node, event.to)

    async def _send_queued(self, target: "_SendTarget", deadline_at: float, message: WaitingMessage) -> None:
        """Send a client's event from its flow. The client's call has returned, so only an expiry limits the wait."""
        event = message.envelope
        if target.here and not target.here[0]._blocks(event, self._node, target.is_acknowledged):
            self._deliver_local(target.here, target, event, deadline_at)
        elif target.here or not self._try_send_remote(target, event, deadline_at, None):
            set_scope(Scope(deadline_at=deadline_at or self._loop.time() + DEADLINE_S_MAX))
            await self._send_with_failover(target, {target.node}, set(), event, deadline_at)

    async def _send_with_failover(
        self, target: "_SendTarget", tried: set[str], reached: set[str], event: Envelope, deadline_at: float
    ) -> None:
        """Wait for a target's link or capacity, and send. If a group's node is unreachable, try another member."""
        remaining = [target]
        while remaining:
            target = remaining.pop()
            try:
                with self._data_links.senders.waiting(Channel.EVENTS, (target.node,), event.to):
                    await self._wait_and_send(target, event, deadline_at)
                reached.add(target.node)
            except Unreachable as error:
                self.unreachable += 1
                stranded = []
                for group in target.groups:
                    other = group.next_but(tried)
                    if other is None:
                        stranded.append(group)
                    else:
                        tried.add(other)
                        remaining.append(_SendTarget(other, False, (group,), target.options))
                # No other node can stand in for a node's plain subscribers.
                if target.plain or stranded:
                    rest = _SendTarget(target.node, target.plain, stranded, target.options)
                    send = functools.partial(self._send_held, rest, deadline_at)
                    if self.get_backlogs().hold_or_drop(rest.node, event, rest.group_names(), send, error):
                        reached.add(rest.node)

    def _send_held(self, target: "_SendTarget", deadline_at: float, connection: Connection, event: Envelope) -> None:
        self._send(connection, target, event, deadline_at)

    def _send_targets(self, route: SubjectRoute, subject: str, options: SendOptions | None) -> "list[_SendTarget]":
        """Pick a node for each queue group, and return one target for each receiving node."""
        picked: dict[str, list[QueueGroup]] = {}
        key = None if options is None else options.key
        for group in route.groups:
            node = self.pick(group, subject) if key is None else self._pick_by_key(group, key)
            picked.setdefault(node, []).append(group)
        return [
            _SendTarget(node, node in route.nodes, picked.get(node, ()), options)
            for node in dict.fromkeys((*route.nodes, *picked))
        ]

    def _pick_by_key(self, group: QueueGroup, key: Key) -> str:
        """Return the node of a key, even if it is full, to keep the order. Pick another only if it is unreachable."""
        node = node_of_key(key, group.nodes)
        link = self._failing.get(node)
        return group.next() if link is not None and self._still_fails(node, link) else node

    def _may_take(self, node: str, group: str, subject: str) -> bool:
        """Return whether a group's node can take an event now, as far as this node knows."""
        if node == self._node:
            local_group = self._here.of(subject).groups.get(group)
            # None: the group has closed since the route was built
            return local_group is not None and local_group.has_space
        link = self._links.get(node)
        if link is not None and link.connection is not None and not link.connection.has_credit:
            return False
        if self._limited and self.allowances.limits(node, subject):
            return False
        return node not in self._failing or not self._still_fails(node, self._failing[node])

    def _still_fails(self, node: str, link: Link) -> bool:
        """Return whether a link that failed to open is still not open, and retry it in the background.

        Publishers do not wait for the retry, because a node with one broken channel would delay each of them.
        """
        link.open()
        if link.connection is None and link.state is not LinkState.CLOSED:
            return True
        self._failing.pop(node, None)
        return False

    async def _wait_and_send(self, target: "_SendTarget", event: Envelope, deadline_at: float) -> None:
        """Wait until one target can take the event, and send it."""
        kind = SoftDeadline if target.is_acknowledged else AtMostOnceDeadline
        ends_at = send_deadline(self._loop.time(), self._timeout_s, kind)
        if target.node == self._node:
            # `here` is empty after a failover from another member of the group
            for subscription in target.here or self._local_subscriptions(event.to, target):
                blocks = functools.partial(subscription._blocks, event, self._node, target.is_acknowledged)
                try:
                    await self.local_waits.wait(subscription, event.to, blocks, ends_at)
                except TimeoutError:
                    raise _too_slow("a subscription on this node took nothing in", target, event) from None
                self._deliver_local((subscription,), target, event, deadline_at)
            return
        if self._limited:
            refuses = target.options is not None and target.options.refuse
            await self.allowances.spend(target.node, event.to, ends_at, refuses=refuses)
            ends_at = self.allowances.extend(ends_at, target.node, event.to)
        link = self._data_links.link(target.node, Channel.EVENTS)
        if self._failing.get(target.node) is link and self._still_fails(target.node, link):
            raise Unreachable(f"the events link to node {target.node} cannot be opened: {link.last_failure}")
        try:
            async with asyncio.timeout_at(ends_at):
                connection = await link.wait_open()
        except Unreachable:
            self._failing[target.node] = link
            link.dial_until_open()  # events skip the node until the link is open
            raise
        except TimeoutError:
            raise DeadlineExceeded(
                f"the events link to node {target.node} did not open before the deadline",
                hint="the node may be down or cut off; see `fdn members`. The other nodes received the event",
                node=target.node,
            ) from None
        self._links[target.node] = link
        async with self._until(ends_at, f"node {target.node} granted no credit", target, event):
            size = 0 if event.body is None else len(event.body)
            if target.options is None:
                await connection.wait_capacity(size)
            else:
                # Lanes are a channel's parallel connections, and the send options select one.
                link, connection = await self._data_links.lanes(target.node, Channel.EVENTS).reach(target.options, size)
        if link.connection is not connection:
            raise Unreachable(f"the events link to node {target.node} was lost while events waited for room")
        self._send(connection, target, event, deadline_at)

    def _send(self, connection: Connection, target: "_SendTarget", event: Envelope, deadline_at: float) -> None:
        if target.groups or deadline_at:  # each connection writes the remaining time into its own envelope
            event = Envelope(_EVENT, event.to, 0, 0, target.meta(event.meta), event.body)
        try:
            if target.options is None:
                connection.send(event, deadline_at)
            else:
                lanes = self._data_links.lanes(target.node, Channel.EVENTS)
                lanes.send(connection, event, target.options, deadline_at)
        except OversizedEnvelope as error:
            raise does_not_fit_frame(error, target.node) from error
        self.sent += 1

    @contextlib.asynccontextmanager
    async def _until(self, ends_at: float, what: str, target: "_SendTarget", event: Envelope) -> AsyncIterator[None]:
        """Apply the deadline `ends_at`, and raise `DeadlineExceeded` with the reason `what` when it passes."""
        try:
            async with timeout_at(lambda: self.allowances.extend(ends_at, target.node, event.to)):
                yield
        except TimeoutError:
            raise _too_slow(what, target, event) from None

    def _local_subscriptions(self, subject: str, target: "_SendTarget") -> Sequence[Subscription[Any]]:
        local = self._here.of(subject)
        groups = [group for group in target.groups if group.name in local.groups]
        return (*(local.plain if target.plain else ()), *(local.groups[group.name].next() for group in groups))

    def _deliver_local(
        self, subscriptions: Sequence[Subscription[Any]], target: "_SendTarget", event: Envelope, deadline_at: float
    ) -> None:
        """Deliver an event to local subscriptions, in the form that it would have after crossing the network."""
        envelope = Envelope(_EVENT, event.to, 0, 0, target.meta(event.meta), event.body)
        prepare_local_delivery(envelope)
        delivery = Delivery(envelope, self._node, deadline_at, None, target.is_acknowledged)
        # A target with `issue` is for one queue group, so it has only one subscription.
        if target.issue is not None and subscriptions and not subscriptions[0].closed:
            delivery.receipt = target.issue(envelope, subscriptions[0].queue, deadline_at)
        for subscription in subscriptions:
            subscription.deliver(delivery, _NO_TICKET)
        if delivery.is_refused:
            delivery.handled()
            self._drops.report("event", event.to, "a client makes no progress, and its queue is at its limit")
            self.on_refused()

    def _too_large(self, subject: str, size: int) -> BadRequest:
        return BadRequest(
            f"payload of {size} bytes for {subject!r} exceeds data.body_bytes_max={self._body_bytes_max}",
            hint="publish less at once, or raise data.body_bytes_max on every node",
        )


def _too_slow(what: str, target: "_SendTarget", event: Envelope) -> DeadlineExceeded:
    return DeadlineExceeded(
        f"{what} before the deadline, for an event of {event.to!r}",
        hint="a subscriber cannot keep up: publish less, add members to its consumer group, or give it a "
        "policy that drops. The other nodes received the event",
        node=target.node,
    )


class _SendTarget:
    """One receiving node of an event, and the subscriptions on that node that the event is for.

    Attributes:
        node: The node's id.
        plain: Whether the event is for the subscriptions without a queue group.
        groups: The queue groups for which this node was picked.
        here: The selected subscriptions, if the node is this one.
        issue: Makes the event's receipt, if it needs one.
        options: The event's send options, or None.
    """

    __slots__ = ("groups", "here", "is_acknowledged", "issue", "node", "options", "plain")

    def __init__(
        self, node: str, plain: bool = True, groups: Sequence[QueueGroup] = (), options: SendOptions | None = None
    ) -> None:
        self.node = node
        self.plain = plain
        self.groups = groups
        self.options = options
        self.here: Sequence[Subscription[Any]] = ()
        self.issue: _Issue | None = None
        self.is_acknowledged = False

    def only_for(self, subscription: Subscription[Any]) -> "_SendTarget":
        """Return a copy of a local target that is restricted to one subscription."""
        part = _SendTarget(self.node, self.plain, self.groups, self.options)
        part.here = (subscription,)
        part.issue = self.issue
        part.is_acknowledged = self.is_acknowledged
        return part

    def meta(self, common: dict[int, Any] | None) -> dict[int, Any] | None:
        """Return the envelope's meta: `common`, plus the names of the groups for which this node was picked."""
        if not self.groups:
            return common
        return {**(common or {}), int(MetaKey.GROUPS): self.group_names()}

    def group_names(self) -> list[str]:
        """Return the names of the groups that the event is for, with `PLAIN_GROUP` for the plain subscribers."""
        names = [group.name for group in self.groups]
        return [PLAIN_GROUP, *names] if self.plain else names
