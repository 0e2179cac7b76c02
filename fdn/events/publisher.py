"""The sending side of at-most-once events: from `node.publish` to every subscribing node, this one included.

`Publisher` finds an event's route, and sends it at once if all receivers have capacity. Consecutive events of one
subject then share a *run*, as casts do. `publish` does that for this node's events, and `forward` for a client's.
Both check every receiver before they send to any, so that `fdn.events.general_path` can take over without a duplicate.

An event for a durable stream passes `StreamGate` first. Acknowledged delivery is in `fdn.events.delivery`.

A `Parcel` is a body with attached buffers. A *borrowed* buffer still belongs to the caller.
"""

import asyncio
import functools
import inspect
import itertools
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import BadRequest, Error
from fdn.events.broadcast_trees import EventTrees
from fdn.events.event_runs import RUN_EVENTS_MIN, SharedRun
from fdn.events.flows import ClientSender, EventFlows
from fdn.events.general_path import GeneralPath
from fdn.events.interests import Interests, SubjectRoute
from fdn.events.local_receivers import CrossedEvents, LocalReceivers
from fdn.events.local_subscriptions import LocalQueueGroup, LocalSubscriptions, SubjectSubscriptions
from fdn.events.queue_groups import QueueGroup
from fdn.events.remote_receivers import RemoteReceivers
from fdn.events.send_targets import PLAIN_GROUP
from fdn.events.stream_gate import StreamGate
from fdn.events.subscriptions import Subscription
from fdn.handlers.worker_tasks import yield_to_loop
from fdn.messages.borrowed_sends import send_borrowed, send_with_options
from fdn.messages.completed_future import CompletedFuture, completed_future
from fdn.messages.message_metrics import Recorder
from fdn.messages.node_allowances import NodeAllowances
from fdn.messages.payloads import encode_value
from fdn.messages.published import Published
from fdn.messages.subject_matching import valid_subject
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.data_plane import NoTicket
from fdn.runtime.data.send_options import NO_OPTIONS, SendOptions
from fdn.runtime.membership.view import View
from fdn.scopes.context import expiry_of, get_scope, inherited_meta, merged_headers, with_headers
from fdn.settings import Settings
from fdn.transports.buffer_ownership import has_borrowed
from fdn.transports.open_run import CLOSED_RUN
from fdn.transports.parcel import Parcel
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

if TYPE_CHECKING:
    from fdn.events.handshake_backlogs import HandshakeBacklogs

__all__ = ("Publisher",)

_NO_TICKET: Final = NoTicket()
_EVENT: Final = int(Kind.EVENT)  # looking up an enum member costs as much as making an envelope
_GROUPS: Final = int(MetaKey.GROUPS)
_HEADERS: Final = int(MetaKey.HEADERS)
_STAMP: Final = int(MetaKey.STAMP)
# A stamp holds the boot generation above a counter, because a node keeps its id across restarts. It stays below 2^53.
_STAMP_COUNTER_BITS: Final = 40
_STAMP_GENERATIONS: Final = 4096


class _GroupNodes:
    """A queue group, with the way to each of its nodes."""

    def __init__(self, group: QueueGroup, nodes: Mapping[str, Connection | LocalQueueGroup]) -> None:
        self.group = group
        self.nodes = nodes

    def distribute(self, run: SharedRun) -> list[tuple[Connection | LocalQueueGroup, SharedRun]]:
        """Give each event to the node whose turn it is, and return each node with its share."""
        if len(self.nodes) == 1:
            return [(it, run) for it in self.nodes.values()]
        places: dict[str, list[int]] = {}
        for place in range(run.count):
            places.setdefault(self.group.next(), []).append(place)
        return [(self.nodes[node], run[own]) for node, own in places.items()]


type _Receiver = Connection | Subscription[Any] | _GroupNodes


class Publisher:
    """Sends one node's events. All methods belong to the data plane's loop.

    Args:
        interests: The routing table with the interests of all members.
        trees: Broadcasts the events that have too many receivers for direct links.

    Attributes:
        published: The number of events since the start.
        allowances: The send limits that full subscriptions on other nodes have set.
        flows: Maps the events of clients to the queues in which they wait.
        local: Delivers to the subscriptions of this node.
        general: Sends the events that must wait, and those of `publish_with`.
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
        self._spans = recorder.spans
        self._now = recorder.now
        self._drops = recorder.drops
        self.publish_with = recorder.timed("event.out", self._publish_with)
        self._node = node
        self._stamp = (generation % _STAMP_GENERATIONS) << _STAMP_COUNTER_BITS
        self._data_links = links
        self.may_note = links.may_note
        self._here = here
        self._interests = interests
        links.patterns_of = interests.patterns_of
        # The route caches of `Interests`, by subject. `_stored_routes` has the subjects whose events are stored,
        # stamped or counted as missed, which must miss the fast path.
        self._routes = interests.routes
        self._stored_routes = interests.stored_routes
        self._gate = gate
        self._loop = loop
        self._body_bytes_max = settings.data.body_bytes_max
        # A larger body takes the general path, `publish_with`.
        self._large_bytes = min(settings.data.chunk_bytes, self._body_bytes_max)
        self.sends_per_pass_max = settings.data.sends_per_pass_max
        # the value of `published` at which `publish` next yields to the event loop
        self._yield_at = self.sends_per_pass_max
        # completed awaitables by node count, for events that need no wait
        self._sent_to: dict[int, CompletedFuture[int]] = {}
        self._sent_to_none, self._sent_to_one = completed_future(0, loop), completed_future(1, loop)
        self.published = self._sent_at_once = 0
        self._last_route: SubjectRoute | None = None  # the route of the last event of `publish`
        self._last_subject = ""
        self._repeats = 0  # the events before that one which had the same subject and route
        self._run = CLOSED_RUN  # the run of that event, if it has only one receiving node
        self._has_deferred = False  # whether `defer` was called in this loop iteration
        self._deferred: list[CoroutineType[Any, Any, int]] = []  # its results, which may not have begun
        self.allowances = NodeAllowances(loop, of_events=True)
        # The allowances' own dict, not a copy. It is empty while no node limits this publisher.
        self._limited = self.allowances.by_node
        self.flows = flows = EventFlows(node, here, interests, self.allowances)
        timeout_s = settings.calls.timeout_s
        crossed = CrossedEvents(settings.delivery.dedup_window)
        self.local = LocalReceivers(node, here, flows, links.senders, self._drops, crossed, timeout_s, loop)
        self._remote = RemoteReceivers(links, self.allowances, flows, timeout_s, loop)
        self._links = self._remote.links
        self.general = GeneralPath(node, self.local, self._remote, trees, flows, links.senders, self.get_backlogs, loop)
        self._settings = settings
        self.backlogs: HandshakeBacklogs | None = None
        self.earlier_events: Callable[[str], Callable[[], None]] = lambda node: lambda: None

    @property
    def sent(self) -> int:
        """The number of events to other nodes, once for each node. An event without subscribers is not sent."""
        return self._sent_at_once + self._remote.sent

    def publish(
        self,
        subject: str,
        payload: Any = None,
        headers: Mapping[str, str] | None = None,
        options: SendOptions | None = None,
    ) -> Awaitable[int]:
        """Send an event to every subscribing node, at most once. The events of one task arrive in order.

        The event is sent during the call if all receivers have capacity. Otherwise the `await` waits for a link to
        open, or for a receiver's credit. The `await` also runs this node's plain `def` handlers, and raises the errors.

        Args:
            headers: Extend and override the headers of the scope.
            options: Only `key`, on a node without lanes. All other options need `publish_with`.

        Returns:
            The number of nodes that the event was sent to, this one included; 0 if no node subscribes.

        Raises:
            BadRequest: The subject or a header is invalid, or the payload cannot be sent.
            DeadlineExceeded: A receiver granted no credit in time. The other receivers have got the event.
        """
        route = self._routes.get(subject)
        if route is None:
            try:
                route = self._stored_routes.get(subject) or self._interests.find_route(valid_subject(subject))
            except BadRequest as invalid:
                return _raise(invalid)
            if subject in self._stored_routes:
                return self.defer(headers, self.publish_with, subject, payload, options)
        body = payload
        if type(payload) is not bytes:
            try:
                body = encode_value(payload, self.may_note)
            except BadRequest as unsendable:
                return self.defer(headers, self._refuse, subject, unsendable)
            if type(body) is Parcel and body is not payload and has_borrowed(body):
                if options is not None:
                    return self.defer(headers, self.publish_with, subject, payload, options)
                return self.defer(headers, send_borrowed, self.publish, subject, body, self._large_bytes)
        if body is not None and len(body) > self._large_bytes:
            if len(body) > self._body_bytes_max:
                return self.defer(headers, self._refuse, subject, self._too_large(subject, len(body)))
            return self.defer(headers, self.publish_with, subject, body, options)
        scope = get_scope()
        if (
            subject == self._last_subject
            and route is self._last_route
            and scope is None
            and headers is None
            and options is None
        ):
            if not self._limited and self._run.add(body):
                self.published = published = self.published + 1
                self._sent_at_once += 1
                (self._meters.known.get(subject) or self._meters[subject]).untimed += 1
                return self._sent_to_one if published < self._yield_at else self._yield_to_loop(1)
            self._repeats += 1
        else:
            self._last_route, self._last_subject, self._repeats = route, subject, 0
        self._run = CLOSED_RUN
        meta: dict[int, Any] | None = None
        deadline_at = 0.0
        if scope is not None:
            meta = inherited_meta(scope)
            deadline_at = expiry_of(scope)
        if headers is not None:
            try:
                baggage = merged_headers(scope, headers)
            except BadRequest as invalid:
                return _raise(invalid)
            meta = {_HEADERS: baggage} if meta is None else meta | {_HEADERS: baggage}
        key = None
        if self._has_deferred and (options is not None or self._has_unbegun_event()):
            return self.defer(headers, self.publish_with, subject, body, options)
        if options is not None:
            key, meta = options.key, options.add_to(meta)
        self.published += 1
        # `node` is the sole receiving node, or empty.
        group = route.only_group
        node = route.only if group is None else group.next() if key is None else group.node_of(key)
        link = self._links.get(node)
        connection = None if link is None else link.connection
        if (
            connection is not None
            and not connection.full
            and not self._limited
            and (group is None or connection.has_credit)
        ):
            if group is not None:
                meta = group.meta if meta is None else meta | group.meta
            if self._repeats < RUN_EVENTS_MIN or (group and not self._data_links.may_write("group_runs")):
                connection.send(Envelope(_EVENT, subject, 0, 0, meta, body), deadline_at)
            else:
                run = connection.send_plain(_EVENT, subject, body, meta)
                self._run = run if group is None else CLOSED_RUN  # the next event is another member's turn
            self._sent_at_once += 1
            sent, done = 1, self._sent_to_one
        else:
            turns = [node] if group else [it.next() if key is None else it.node_of(key) for it in route.groups]
            sent = self._try_send_all(route, turns, subject, meta, body, deadline_at)
            if sent < 0:
                event = Envelope(_EVENT, subject, 0, 0, meta, body)
                return self.defer(headers, self._publish_waiting, route, event, deadline_at, options, turns)
            if meta and not sent:
                self._spans.note("event.sent", subject, meta, self._now(), text=self.describe_receivers(subject))
            done = self._sent_to.get(sent) or self._sent_to.setdefault(sent, completed_future(sent, self._loop))
        # Count the event without timing it. `known` is a cache of `_meters[...]`.
        (self._meters.known.get(subject) or self._meters[subject]).untimed += 1
        return done if self.published < self._yield_at else self._yield_to_loop(sent)

    async def _publish_with(
        self, subject: str, payload: Any, options: SendOptions | None, client: ClientSender | None = None
    ) -> int:
        """Publish an event through the general path, which handles `SendOptions`, durable streams and clients' events.

        Within a queue group, events of one key go to one member as long as the members stay the same. The event of
        a `client` never waits for a receiver here: it enters that receiver's flow.

        It also raises the errors of `publish`.

        Raises:
            Overloaded: A receiver is full, and `options.refuse` is set. The other receivers have got the event.
        """
        route = self._routes.get(subject) or self._stored_routes.get(subject) or self.route(subject)
        body = encode_value(payload, self.may_note)
        if body is not None and len(body) > self._body_bytes_max:
            raise self._too_large(subject, len(body))
        if type(body) is Parcel and body is not payload and has_borrowed(body):
            return await send_with_options(self._publish_with, subject, body, options)
        effective = options or NO_OPTIONS
        if route.is_stored or effective.id is not None:
            gate = self._gate
            if gate.sink is not None and not effective.clusters and (stream := gate.known_stream(subject)):  # faster
                is_new: bool | None = await gate.sink.store(stream, subject, body, effective.key, effective.id or "")
            else:
                is_new = await gate.store(subject, body, effective.key, effective.id, effective.crossing())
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
            self.get_backlogs().missed.on_skipped(
                route, subject, is_broadcast=len(route.nodes) > self.general.direct_max
            )
        scope = get_scope()
        meta = None if scope is None else inherited_meta(scope)
        if not route.nodes and not route.groups:
            if meta and client is None and not route.is_stored:  # the gateway has recorded a client's event
                self._spans.note("event.sent", subject, meta, self._now(), text=self.describe_receivers(subject))
            return self._sent_to_none
        deadline_at = 0.0 if scope is None else expiry_of(scope)
        if route.is_stamped:
            meta = {**(meta or {}), **self.new_stamp()}
        if route.is_forked:  # the options replace this id by one from an earlier fork
            meta = {**(meta or {}), **self.new_event_id()}
        event = Envelope(_EVENT, subject, 0, 0, meta if options is None else options.add_to(meta), body)
        return self.general.send(route, event, deadline_at, options, client)

    def new_stamp(self) -> dict[int, int]:
        """Return the meta by which a client that moves recognises its second copy of one event."""
        self._stamp += 1
        return {_STAMP: self._stamp}

    def new_event_id(self) -> dict[int, str]:
        """Return the meta by which another cluster recognises its second copy of one event."""
        return {int(MetaKey.EVENT_ID): f"{self._node}/{self.new_stamp()[_STAMP]:x}"}

    def check_reports(self, route: SubjectRoute, subject: str) -> None:
        """Raise `BadRequest` if a queue group could lose an at-least-once event unnoticed.

        The clients of the last release may do that, so the check begins with the upgrade's confirmation.
        """
        for group in route.groups:
            if group.is_mute and self._data_links.may_write("client_instances"):
                raise BadRequest(
                    f"no member of the consumer group {group.name} can report that it has handled {subject!r}",
                    hint="nothing was published; omit delivery=, or upgrade its clients to the feature `handled`",
                )

    def shares_of(self, run: SharedRun) -> "list[tuple[_Receiver, SharedRun]] | None":
        """Divide a client's events among their receivers, for `forward`.

        Returns:
            None if they need the general path: a stream or a tree is involved, a receiver is full, or a subject is
            invalid.
        """
        if run.size > self._large_bytes:
            return None
        receivers_of: dict[str, list[_Receiver]] = {}
        known: dict[tuple[SubjectRoute, SubjectSubscriptions], list[_Receiver]] = {}  # subjects share their matches
        for subject in run.subjects:
            try:
                route = self._routes.get(subject) or self.route(subject)
            except BadRequest:
                return None
            if subject in self._stored_routes:
                return None
            key = route, self._here.by_subject.get(subject) or self._here.of(subject)
            if (receivers := None if self._limited else known.get(key)) is None:
                if (receivers := self._ready_receivers(*key, subject, run)) is None:
                    return None
                known[key] = receivers
            receivers_of[subject] = receivers
        if len(known) == 1:
            return [(it, run) for it in receivers_of[run.subject]]
        places: dict[_Receiver, list[int]] = {}
        for place, (subject, _) in enumerate(run.all_heads):
            for receiver in receivers_of[subject]:
                places.setdefault(receiver, []).append(place)
        if _may_regroup(places):
            return [(receiver, run[own]) for receiver, own in places.items()]
        return [(it, run[at : at + 1]) for at, (subject, _) in enumerate(run.all_heads) for it in receivers_of[subject]]

    def _ready_receivers(
        self, route: SubjectRoute, here: SubjectSubscriptions, subject: str, run: SharedRun
    ) -> "list[_Receiver] | None":
        """Return the receivers of a subject if each could take the whole run now, or else None."""
        others = [node for node in route.nodes if node != self._node]
        connections = self._remote.ready_connections(others, subject)
        if connections is None or len(route.nodes) > self.general.direct_max:
            return None
        receivers: list[_Receiver] = [*connections]
        for subscription in here.plain if self._node in route.nodes else ():
            if not subscription._takes(run.count, run.size):
                return None
            receivers.append(subscription)
        for group in route.groups:
            members, others = here.groups.get(group.name), [node for node in group.nodes if node != self._node]
            connections = self._remote.ready_connections(others, subject, others)
            if connections is None or group.name in self.general.waiting_groups:
                return None
            nodes: dict[str, Connection | LocalQueueGroup] = dict(zip(others, connections, strict=True))
            if self._node in group.nodes:
                if members is None or not members.takes(run.count, run.size):
                    return None
                nodes[self._node] = members
            receivers.append(_GroupNodes(group, nodes))
        return receivers

    def forward(self, run: SharedRun, shares: "list[tuple[_Receiver, SharedRun]]") -> None:
        """Send a client's events, directly after `shares_of` has divided them."""
        for receiver, share in shares:
            if isinstance(receiver, Subscription):
                receiver._deliver_run(share, _NO_TICKET)
            elif not isinstance(receiver, _GroupNodes):
                self._send_run(share, receiver, None)
            else:
                for node, own in receiver.distribute(share):
                    if isinstance(node, LocalQueueGroup):
                        for member, part in node.distribute(own):
                            member._deliver_run(part, _NO_TICKET)
                    else:
                        self._send_run(own, node, receiver.group.meta)
        self.published += run.count
        self._meters.count_untimed(run.subjects)

    def _send_run(self, run: SharedRun, connection: Connection, group_meta: dict[int, Any] | None) -> None:
        """Send a client's events to another node. The events of a run between members differ only in their bodies."""
        self._sent_at_once += run.count
        start, may_run = 0, group_meta is None or self._data_links.may_write("group_runs")
        for (subject, meta), alike in itertools.groupby(run.all_heads):
            bodies = run.bodies[start : start + len(list(alike))]
            start += len(bodies)
            if meta is None and may_run and len(bodies) >= RUN_EVENTS_MIN:
                rest, longest = iter(bodies), max(map(len, bodies))
                for body in rest:
                    connection.send_plain(_EVENT, subject, body, group_meta).fill(rest, longest)
            else:
                own = meta if group_meta is None else (meta or {}) | group_meta
                for body in bodies:
                    connection.send(Envelope(_EVENT, subject, 0, 0, own, body))

    def route(self, subject: str) -> SubjectRoute:
        """Return the receivers of a subject's events.

        Raises:
            BadRequest: The subject is invalid.
        """
        known = self._routes.get(subject) or self._stored_routes.get(subject)
        return known or self._interests.find_route(valid_subject(subject))

    def describe_receivers(self, subject: str) -> str:
        """Return the receivers of a subject's events, as text for a story."""
        try:
            route = self._routes.get(subject) or self.route(subject)
        except BadRequest:
            return "invalid subject"
        if not route.nodes and not route.groups:
            if route.is_stored and self._gate.stores(subject):
                return "to a stream"
            return "its subscribers are absent" if route.absent else "no subscriber"
        return _describe(len(route.nodes), len(route.groups))

    def get_backlogs(self) -> "HandshakeBacklogs":
        """Return the component that holds and counts the events for blocked members. Most nodes never build it."""
        if self.backlogs is None:
            from fdn.events.handshake_backlogs import HandshakeBacklogs
            from fdn.events.missed_events import MissedEvents

            missed = MissedEvents(self._node, self._data_links, self._interests, self._here, self._drops)
            self.backlogs = HandshakeBacklogs(
                self._data_links, missed, lambda node: self.earlier_events(node), self._settings, self._loop
            )
        return self.backlogs

    def on_link_broken(self, node: str) -> None:
        """Note that the at-most-once events in flight to a node may be lost."""
        if node in self._links:
            self.get_backlogs().missed.on_link_broken(node)

    def on_view(self, view: View) -> None:
        """Apply a membership change: forget the former members."""
        self.general.savings.on_members(max(0, len(view.offers) - 1), self.published)
        self.general.direct_max = view.direct_max
        if self.backlogs is not None:
            self.backlogs.on_view()
        self._remote.on_view(view)

    def defer(
        self, headers: Mapping[str, str] | None, send: Callable[..., Awaitable[int]], /, *values: Any, **options: Any
    ) -> Awaitable[int]:
        """Call a slower way to publish, which begins at the `await`. It finds an event's own headers in the scope.

        That `await` may be in a new task, so later events are deferred too until this one has begun. Events with a key
        or for this node are deferred until the loop's next iteration.
        """
        if not self._has_deferred:
            self._has_deferred = True
            self._loop.call_soon(self._forget_deferred)
        sending = send(*values, **options) if headers is None else with_headers(headers, send, *values, **options)
        if type(sending) is CoroutineType:
            self._deferred.append(sending)
            self._run = CLOSED_RUN
        return sending

    def _has_unbegun_event(self) -> bool:
        deferred = self._deferred
        while deferred and inspect.getcoroutinestate(deferred[-1]) != inspect.CORO_CREATED:
            deferred.pop()
        return bool(deferred)

    def _forget_deferred(self) -> None:
        self._has_deferred = False
        self._deferred.clear()

    async def _publish_waiting(
        self, route: SubjectRoute, event: Envelope, deadline_at: float, options: SendOptions | None, turns: list[str]
    ) -> int:
        """Finish a `publish` that could not be sent at once, and record its duration."""
        began = self._now()
        try:
            sent = await self.general.send(route, event, deadline_at, options, turns=turns)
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

    def _try_send_all(
        self,
        route: SubjectRoute,
        turns: Sequence[str],
        subject: str,
        meta: dict[int, Any] | None,
        body: Any,
        deadline_at: float,
    ) -> int:
        """Send to all receiving nodes if all can take the event now. Return their number, or else -1.

        Args:
            turns: For each queue group of the route, the node whose turn it is.
        """
        if len(route.nodes) > self.general.direct_max:
            return -1
        # By node, the meta that names its groups. Plain subscribers alone need no name.
        receivers = dict.fromkeys(route.nodes, meta)
        for place, node in enumerate(turns):
            names = [PLAIN_GROUP] if node in receivers else []
            if (earlier := receivers.get(node)) is not None and earlier is not meta:
                names = earlier[_GROUPS]
            names.append(route.groups[place].name)
            receivers[node] = {_GROUPS: names} if meta is None else meta | {_GROUPS: names}
        is_here = self._node in receivers
        meta_here = receivers.pop(self._node, None)
        connections = self._remote.ready_connections(receivers, subject, turns)
        if connections is None or (is_here and (self._has_deferred or not self.local.can_queue(subject))):
            return -1
        for connection, own_meta in zip(connections, receivers.values(), strict=True):
            if own_meta is not None or self._repeats < RUN_EVENTS_MIN:
                # Each connection writes the remaining time into its own envelope.
                connection.send(Envelope(_EVENT, subject, 0, 0, own_meta, body), deadline_at)
            else:
                connection.send_plain(_EVENT, subject, body)
        self._sent_at_once += len(connections)
        if is_here:
            self.local.queue(Envelope(_EVENT, subject, 0, 0, meta_here, body), deadline_at)
        return len(connections) + is_here

    def _too_large(self, subject: str, size: int) -> BadRequest:
        return BadRequest(
            f"payload of {size} bytes for {subject!r} exceeds data.body_bytes_max={self._body_bytes_max}",
            hint="publish less at once, or raise data.body_bytes_max on every node",
        )


async def _raise(error: Error) -> int:
    raise error


@functools.lru_cache(256)
def _describe(nodes: int, groups: int) -> str:
    counts = (nodes, "node(s)"), (groups, "queue group(s)")
    return "to " + " and ".join(f"{count} {what}" for count, what in counts if count)


def _may_regroup(receivers: Collection[_Receiver]) -> bool:
    """Return whether each receiver may get its share of a run at once, before the next receiver gets its own.

    That would reorder the events of a queue group that several routes name, and the handlers of this node's program.
    """
    subscriptions = [it for it in receivers if isinstance(it, Subscription)]
    groups = [it for it in receivers if isinstance(it, _GroupNodes)]
    for nodes in (it.nodes.values() for it in groups):
        subscriptions += (member for it in nodes if isinstance(it, LocalQueueGroup) for member in it.members)
    return len({it.group.name for it in groups}) == len(groups) and all(it._is_for_client for it in subscriptions)
