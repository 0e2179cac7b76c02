"""The sending side of at-most-once events: from `node.publish` to every subscribing node, this one included.

`Publisher.publish` is the hot path. It sends without a coroutine when the route is cached and all links have capacity.
Every other event takes `_send_to_all`, which makes one `_Errand` for each receiving node, and waits for the slow ones
concurrently. An event for a durable stream passes `StreamGate` first. Acknowledged delivery is in
`fdn.events.delivery`.
"""

import asyncio
import contextlib
import functools
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final

from msgspec import Raw

from fdn.calls.flow_queues import FlowKeys, WaitingMessage
from fdn.errors import BadRequest, DeadlineExceeded, Error, Unreachable, may_have_run
from fdn.events.flows import ClientSender, EventFlows
from fdn.events.interests import Interests, QueueGroup, SubjectRoute
from fdn.events.local_subscriptions import LocalSubscriptions
from fdn.events.queue import Delivery
from fdn.events.savings import TrafficSavings
from fdn.events.stream_gate import StreamGate
from fdn.events.subscriptions import Subscription
from fdn.events.trees import EventTrees
from fdn.handlers.handler_tasks import loop_pass
from fdn.messages.meters import Recorder
from fdn.messages.node_allowances import NodeAllowances
from fdn.messages.payloads import arrive, encode
from fdn.messages.published import ID_REUSED, Published
from fdn.messages.receipt import Receipt
from fdn.messages.settled import Settled, settled
from fdn.messages.snapshots import send_borrowed, send_with_options
from fdn.messages.subjects import valid_subject
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.data_plane import NoTicket
from fdn.runtime.data.outlets import does_not_fit_frame
from fdn.runtime.data.send_options import NO_OPTIONS, Key, SendOptions, node_of_key
from fdn.runtime.links.link import Link, LinkState
from fdn.runtime.membership.view import View
from fdn.scopes.context import DEADLINE_S_MAX, Scope, expiry_of, get_scope, inherited_meta, set_scope
from fdn.settings import Settings
from fdn.transports.borrowed import has_borrowed
from fdn.transports.channel import Channel
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.parcel import Parcel
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("PLAIN_GROUP", "Publisher")

PLAIN_GROUP: Final = ""  # in an envelope's list of groups, the name for the subscribers without a queue group
_Issue = Callable[[Envelope, str, float], Receipt]
_NO_TICKET: Final = NoTicket()
_EVENT: Final = int(Kind.EVENT)  # looking up an enum member costs as much as making an envelope


class Publisher:
    """Sends one node's events. All methods belong to the data plane's loop.

    Args:
        node: This node's id.
        here: The subscriptions of this node.
        wanted: The routing table with the interests of all members.
        trees: Broadcasts the events that have too many receivers for direct links.

    Attributes:
        published: The number of events since the start.
        sent: The number of envelopes to other nodes. An event without subscribers is not sent.
        unreachable: How often a subscribing node could not be reached.
        allowances: The send limits that full subscriptions on other nodes have set.
        flows: Maps the events of clients to the queues in which they wait.
        savings: Compares the envelopes with those of a broadcast.
    """

    def __init__(
        self,
        node: str,
        links: DataLinks,
        here: LocalSubscriptions,
        wanted: Interests,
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
        self._data_links = links
        self._here = here
        self._wanted = wanted
        links.patterns_of = wanted.patterns_of
        self._routes = wanted.routes
        self._stored_routes = wanted.stored_routes
        self._gate = gate
        self._trees = trees
        self._loop = loop
        self._timeout_s = settings.calls.timeout_s
        self._body_bytes_max = settings.data.body_bytes_max
        self._large_bytes = min(settings.data.chunk_bytes, self._body_bytes_max)
        self.sends_per_pass_max = settings.data.sends_per_pass_max
        # the value of `published` at which `publish` next yields to the event loop
        self._turn_at = self.sends_per_pass_max
        self._sent_to: dict[int, Settled[int]] = {}  # completed awaitables by node count, for events that need no wait
        self._sent_to_none, self._sent_to_one = settled(0, loop), settled(1, loop)
        self._direct_max = sys.maxsize  # an event for more nodes than this is broadcast along the trees
        self._links: dict[str, Link] = {}
        self._failing: dict[str, Link] = {}  # the links whose last attempt to open failed
        self.published = self.sent = self.unreachable = 0
        self.allowances = NodeAllowances(loop, of_events=True)
        self._limited = self.allowances.by_node
        self.flows = EventFlows(node, here, wanted, self.allowances)
        self.savings = TrafficSavings()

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
            return self._publish_slowly(subject, payload)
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
        link = self._links.get(route.only)
        connection = None if link is None else link.connection
        if connection is not None and not connection.full and not self._limited:
            connection.send(Envelope(_EVENT, subject, 0, 0, meta, body), deadline_at)
            self.sent += 1
            sent, done = 1, self._sent_to_one
        else:
            event = Envelope(_EVENT, subject, 0, 0, meta, body)
            if not self._send_at_once(route, event, deadline_at):
                return self._publish_late(route, event, deadline_at)
            sent = len(route.nodes)
            done = self._sent_to.get(sent) or self._sent_to.setdefault(sent, settled(sent, self._loop))
        (self._meters.known.get(subject) or self._meters[subject]).untimed += 1
        return done if published < self._turn_at else self._after_a_turn(sent)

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
        asked = options or NO_OPTIONS
        if route.is_stored or asked.id is not None:
            gate = self._gate
            if gate.sink is not None and (stream := gate.sure_stream(subject)):  # saves a coroutine
                is_new: bool | Published | None = await gate.sink.store(
                    stream, subject, body, asked.key, asked.id or ""
                )
            else:
                is_new = await gate.store(subject, body, asked.key, asked.id)
            if is_new is ID_REUSED and gate.sink is not None:
                gate.sink.on_reused_id(subject)
                return ID_REUSED
            if is_new is False:
                return Published(0, duplicate=True)
            route = self._stored_routes.get(subject) or self.route(subject)
            self._turn_at += bool(is_new)  # storing the event has yielded to the event loop
        sent = await self.announce(route, subject, body, options, client)
        if asked.id is not None:
            return Published(sent)
        return sent if self.published < self._turn_at else await self._after_a_turn(sent)

    def announce(
        self, route: SubjectRoute, subject: str, body: Any, options: SendOptions | None, client: ClientSender | None
    ) -> Awaitable[int]:
        """Send an encoded event to its subscribers, after any stream has stored it. Return the number of nodes."""
        self.published += 1
        if not route.nodes and not route.groups:
            return self._sent_to_none
        scope = get_scope()
        meta = None if scope is None else inherited_meta(scope)
        deadline_at = 0.0 if scope is None else expiry_of(scope)
        event = Envelope(_EVENT, subject, 0, 0, meta if options is None else options.add_to(meta), body)
        return self._send_to_all(route, event, deadline_at, options, client)

    def pass_on(self, subject: str, bodies: Sequence[Raw], meta: dict[int, Any] | None = None) -> bool:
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
            turns = self._here.of(subject).groups.get(group.name)
            if group.nodes != (self._node,) or turns is None or not turns.takes(len(bodies), size):
                return False
            groups.append(turns)
        connections = self._connections([node for node in route.nodes if node != self._node], subject)
        if connections is None:
            return False
        for connection in connections:
            for body in bodies:
                connection.send(Envelope(_EVENT, subject, 0, 0, meta, body))
        shares = [(subscription, bodies) for subscription in here]
        for turns in groups:
            shares += turns.deal(bodies)
        for subscription, share in shares:
            if subscription._pass_on is None or not subscription._pass_on(subject, share, meta):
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
        return known or self._wanted.route(valid_subject(subject))

    def pick(self, group: QueueGroup, subject: str) -> str:
        """Return the next node of a queue group, skipping full and unreachable nodes unless all are so."""
        node = first = group.next()
        for _ in group.nodes:
            if self._may_take(node, group.name, subject):
                return node
            node = group.next()
        return first

    async def send_here(
        self,
        event: Envelope,
        plain: bool,
        groups: Sequence[QueueGroup],
        deadline_at: float,
        issue: _Issue | None = None,
    ) -> bool:
        """Deliver an event to subscriptions on this node, and wait while they are full.

        Args:
            plain: Whether the subscriptions without a queue group get the event.
            groups: The queue groups of which one local member gets the event.
            issue: Makes the receipt of an at-least-once event for one group.

        Returns:
            False if no subscription matches, or all have closed during the wait.

        Raises:
            DeadlineExceeded: A subscription stayed full until the deadline.
        """
        errand = _Errand(self._node, plain, groups)
        errand.issue = issue
        for waiting in self._send_here_at_once(errand, event, deadline_at, None):
            await self._wait_and_send(waiting, event, deadline_at)
        return any(not subscription.closed for subscription in errand.here)

    def on_view(self, view: View) -> None:
        """Apply a membership change: drop the links and the allowances of former members."""
        self.savings.on_members(max(0, len(view.offers) - 1), self.published)
        self._direct_max = view.direct_max
        for links in (self._links, self._failing):
            for node in [node for node in links if node not in view.members]:
                del links[node]
        for node in list(self._limited):
            if not self._data_links.is_member(node):
                self.allowances.put(node, {})

    async def _publish_slowly(self, subject: str, payload: Any) -> int:
        self._wanted.route(valid_subject(subject))  # caches the route, so that `publish` finds it
        return await self.publish(subject, payload)

    async def _publish_late(self, route: SubjectRoute, event: Envelope, deadline_at: float) -> int:
        """Finish a `publish` that could not be sent at once, and record its duration."""
        began = self._now()
        try:
            sent = await self._send_to_all(route, event, deadline_at)
        except BaseException as error:
            self._meters[event.to].failed(began, get_scope(), "", error)
            raise
        self._meters[event.to].done(began, get_scope(), "")
        return sent if self.published < self._turn_at else await self._after_a_turn(sent)

    async def _refuse(self, subject: str, error: Error) -> int:
        self._meters[subject].failed(self._now(), get_scope(), "", error)
        raise error

    async def _after_a_turn(self, sent: int) -> int:
        """Yield to the event loop once, so that a publishing loop does not starve other tasks. Return `sent`."""
        self._turn_at = self.published + self.sends_per_pass_max
        await loop_pass()
        return sent

    def _send_at_once(self, route: SubjectRoute, event: Envelope, deadline_at: float) -> bool:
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
        if len(route.nodes) > self._direct_max and await self._trees.spread(event, deadline_at):
            self.savings.on_spread()
            reached.update(route.nodes)
            route = SubjectRoute((self._node,) if self._node in reached else (), route.groups)
        later: list[_Errand] = []
        plainly = not route.groups and options is None
        for errand in map(_Errand, route.nodes) if plainly else self._errands(route, event.to, options):
            if errand.node == self._node:
                waiting = self._send_here_at_once(errand, event, deadline_at, client)
                later += waiting
                if not waiting or len(waiting) < len(errand.here):
                    reached.add(errand.node)
            elif self._send_there_at_once(errand, event, deadline_at, client):
                reached.add(errand.node)
            else:
                later.append(errand)
        if later and client is not None:
            for errand in later:
                send = functools.partial(self._send_queued, errand, deadline_at)
                client.queues.put(
                    client.session, WaitingMessage(self._flow_of(errand, event), event, client.ticket, send)
                )
                reached.add(errand.node)
            return len(reached)
        if len(later) == 1:
            try:
                await self._see_to(later[0], {later[0].node}, reached, event, deadline_at)
            except Error as error:
                if reached:
                    may_have_run(error)
                raise
        elif later:
            tried = {errand.node for errand in later}
            work = (self._see_to(errand, tried, reached, event, deadline_at) for errand in later)
            failures = [each for each in await asyncio.gather(*work, return_exceptions=True) if each is not None]
            if failures:
                raise may_have_run(failures[0]) if reached else failures[0]
        return len(reached)

    def _send_there_at_once(
        self, errand: "_Errand", event: Envelope, deadline_at: float, client: ClientSender | None
    ) -> bool:
        """Send an event to another node, unless it must wait. Return whether it was sent."""
        link = self._links.get(errand.node)
        connection = None if link is None else link.connection
        if connection is None or (client and client.queues.holds(client.session, self._flow_of(errand, event))):
            return False
        size = 0 if event.body is None else len(event.body)
        if errand.options is not None:
            connection = self._data_links.lanes(errand.node, Channel.EVENTS).try_reach(errand.options, size)
        if connection is None or not connection.has_room(size):
            return False
        if self._limited and not self.allowances.try_spend(errand.node, event.to):
            return False
        self._send(connection, errand, event, deadline_at)
        return True

    def _send_here_at_once(
        self, errand: "_Errand", event: Envelope, deadline_at: float, client: ClientSender | None
    ) -> "list[_Errand]":
        """Deliver an event to the local subscriptions that have space. Return a target for each one that must wait."""
        errand.here = self._targets_here(event.to, errand)
        ready, waiting = [], []
        for subscription in errand.here:
            if subscription._blocks(event, self._node) or (
                client and client.queues.holds(client.session, self.flows.to_subscription(subscription))
            ):
                waiting.append(errand.only_for(subscription))
            else:
                ready.append(subscription)
        if ready:
            self._deliver_here(ready, errand, event, deadline_at)
        return waiting

    def _flow_of(self, errand: "_Errand", event: Envelope) -> FlowKeys:
        return self.flows.to_subscription(errand.here[0]) if errand.here else self.flows.to_node(errand.node, event.to)

    async def _send_queued(self, errand: "_Errand", deadline_at: float, message: WaitingMessage) -> None:
        """Send a client's event from its flow. The client's call has returned, so only an expiry limits the wait."""
        event = message.envelope
        if errand.here and not errand.here[0]._blocks(event, self._node):
            self._deliver_here(errand.here, errand, event, deadline_at)
        elif errand.here or not self._send_there_at_once(errand, event, deadline_at, None):
            set_scope(Scope(deadline_at=deadline_at or self._loop.time() + DEADLINE_S_MAX))
            await self._see_to(errand, {errand.node}, set(), event, deadline_at)

    async def _see_to(
        self, errand: "_Errand", tried: set[str], reached: set[str], event: Envelope, deadline_at: float
    ) -> None:
        """Wait for a target's link or capacity, and send. If a group's node is unreachable, try another member."""
        errands = [errand]
        while errands:
            errand = errands.pop()
            try:
                await self._wait_and_send(errand, event, deadline_at)
                reached.add(errand.node)
            except Unreachable as error:
                self.unreachable += 1
                is_lost = errand.plain
                for group in errand.groups:
                    other = group.next_but(tried)
                    if other is None:
                        is_lost = True
                    else:
                        tried.add(other)
                        errands.append(_Errand(other, False, (group,), errand.options))
                if is_lost:
                    self._drops.report("event", event.to, error)

    def _errands(self, route: SubjectRoute, subject: str, options: SendOptions | None) -> "list[_Errand]":
        """Pick a node for each queue group, and return one target for each receiving node."""
        picked: dict[str, list[QueueGroup]] = {}
        key = None if options is None else options.key
        for group in route.groups:
            node = self.pick(group, subject) if key is None else self._pick_by_key(group, key)
            picked.setdefault(node, []).append(group)
        return [
            _Errand(node, node in route.nodes, picked.get(node, ()), options)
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
            turns = self._here.of(subject).groups.get(group)
            return turns is not None and turns.has_room  # None: the group has closed since the route was built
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

    async def _wait_and_send(self, errand: "_Errand", event: Envelope, deadline_at: float) -> None:
        """Wait until one target can take the event, and send it."""
        scope = get_scope()
        ends_at = (scope and scope.deadline_at) or self._loop.time() + self._timeout_s
        if errand.node == self._node:
            # `here` is empty after a failover from another member of the group
            targets = errand.here or self._targets_here(event.to, errand)
            async with self._until(ends_at, "a subscription on this node took nothing in", errand, event):
                while (
                    blocked := next((each for each in targets if each._blocks(event, self._node)), None)
                ) is not None:
                    await blocked.wait_room()  # loop, because another subscription may fill up meanwhile
            self._deliver_here(targets, errand, event, deadline_at)
            return
        if self._limited:
            refuses = errand.options is not None and errand.options.refuse
            await self.allowances.spend(errand.node, event.to, ends_at, refuses=refuses)
        link = self._data_links.link(errand.node, Channel.EVENTS)
        if self._failing.get(errand.node) is link and self._still_fails(errand.node, link):
            raise Unreachable(f"the events link to node {errand.node} cannot be opened: {link.last_failure}")
        try:
            async with asyncio.timeout_at(ends_at):
                connection = await link.wait_open()
        except Unreachable:
            self._failing[errand.node] = link
            link.insist()  # events skip the node until the link is open
            raise
        except TimeoutError:
            raise DeadlineExceeded(
                f"the events link to node {errand.node} did not open before the deadline",
                hint="the node may be down or cut off; see `fdn members`. The other nodes received the event",
                node=errand.node,
            ) from None
        self._links[errand.node] = link
        async with self._until(ends_at, f"node {errand.node} granted no credit", errand, event):
            size = 0 if event.body is None else len(event.body)
            if errand.options is None:
                await connection.wait_room(size)
            else:
                link, connection = await self._data_links.lanes(errand.node, Channel.EVENTS).reach(errand.options, size)
        if link.connection is not connection:
            raise Unreachable(f"the events link to node {errand.node} was lost while events waited for room")
        self._send(connection, errand, event, deadline_at)

    def _send(self, connection: Connection, errand: "_Errand", event: Envelope, deadline_at: float) -> None:
        if errand.groups or deadline_at:  # each connection writes the remaining time into its own envelope
            event = Envelope(_EVENT, event.to, 0, 0, errand.meta(event.meta), event.body)
        try:
            if errand.options is None:
                connection.send(event, deadline_at)
            else:
                lanes = self._data_links.lanes(errand.node, Channel.EVENTS)
                lanes.send(connection, event, errand.options, deadline_at)
        except OversizedEnvelope as error:
            raise does_not_fit_frame(error, errand.node) from error
        self.sent += 1

    @contextlib.asynccontextmanager
    async def _until(self, ends_at: float, what: str, errand: "_Errand", event: Envelope) -> AsyncIterator[None]:
        """Apply the deadline `ends_at`, and raise `DeadlineExceeded` with the reason `what` when it passes."""
        try:
            async with asyncio.timeout_at(ends_at):
                yield
        except TimeoutError:
            raise DeadlineExceeded(
                f"{what} before the deadline, for an event of {event.to!r}",
                hint="a subscriber cannot keep up: publish less, add members to its consumer group, or give it a "
                "policy that drops. The other nodes received the event",
                node=errand.node,
            ) from None

    def _targets_here(self, subject: str, errand: "_Errand") -> Sequence[Subscription[Any]]:
        local = self._here.of(subject)
        groups = [group for group in errand.groups if group.name in local.groups]
        return (*(local.plain if errand.plain else ()), *(local.groups[group.name].next() for group in groups))

    def _deliver_here(
        self, targets: Sequence[Subscription[Any]], errand: "_Errand", event: Envelope, deadline_at: float
    ) -> None:
        """Deliver an event to local subscriptions, in the form that it would have after crossing the network."""
        envelope = Envelope(_EVENT, event.to, 0, 0, errand.meta(event.meta), event.body)
        arrive(envelope)
        delivery = Delivery(envelope, self._node, deadline_at)
        if errand.issue is not None and targets and not targets[0].closed:
            delivery.receipt = errand.issue(envelope, targets[0].queue, deadline_at)
        for subscription in targets:
            subscription.deliver(delivery, _NO_TICKET)

    def _too_large(self, subject: str, size: int) -> BadRequest:
        return BadRequest(
            f"payload of {size} bytes for {subject!r} exceeds data.body_bytes_max={self._body_bytes_max}",
            hint="publish less at once, or raise data.body_bytes_max on every node",
        )


class _Errand:
    """One receiving node of an event, and the subscriptions on that node that the event is for.

    Attributes:
        node: The node's id.
        plain: Whether the event is for the subscriptions without a queue group.
        groups: The queue groups for which this node was picked.
        here: The selected subscriptions, if the node is this one.
        issue: Makes the event's receipt, if it needs one.
        options: The event's send options, or None.
    """

    __slots__ = ("groups", "here", "issue", "node", "options", "plain")

    def __init__(
        self, node: str, plain: bool = True, groups: Sequence[QueueGroup] = (), options: SendOptions | None = None
    ) -> None:
        self.node = node
        self.plain = plain
        self.groups = groups
        self.options = options
        self.here: Sequence[Subscription[Any]] = ()
        self.issue: _Issue | None = None

    def only_for(self, subscription: Subscription[Any]) -> "_Errand":
        """Return a copy of a local target that is restricted to one subscription."""
        part = _Errand(self.node, self.plain, self.groups, self.options)
        part.here = (subscription,)
        part.issue = self.issue
        return part

    def meta(self, common: dict[int, Any] | None) -> dict[int, Any] | None:
        """Return the envelope's meta: `common`, plus the names of the groups for which this node was picked."""
        if not self.groups:
            return common
        names = [group.name for group in self.groups]
        return {**(common or {}), int(MetaKey.GROUPS): [PLAIN_GROUP, *names] if self.plain else names}
