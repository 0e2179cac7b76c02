"""The general path of an at-most-once event: it picks the members of queue groups, and waits for slow receivers.

`GeneralPath` makes one `SendTarget` for each receiving node. It serves the targets with capacity at once, and waits for
the others concurrently. A client's event never waits here. It enters a *flow*, its ordered queue to one receiver.
"""

import asyncio
import functools
import sys
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from fdn.calls.flow_queues import FlowKeys, WaitingMessage
from fdn.errors import Error, Unreachable, may_have_run
from fdn.events.broadcast_trees import EventTrees
from fdn.events.flows import ClientSender, EventFlows
from fdn.events.interests import SubjectRoute
from fdn.events.local_receivers import LocalReceivers
from fdn.events.queue_groups import QueueGroup
from fdn.events.remote_receivers import RemoteReceivers
from fdn.events.send_targets import SendTarget
from fdn.runtime.data.send_options import Key, SendOptions
from fdn.runtime.data.unsent import WaitingSenders
from fdn.scopes.context import DEADLINE_S_MAX, Scope, set_scope
from fdn.transports.channel import Channel
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope

if TYPE_CHECKING:
    from fdn.events.handshake_backlogs import HandshakeBacklogs

__all__ = ("GeneralPath",)

_MayFailOver = Callable[[str, str], bool]  # takes the name of a queue group, and a node id


class _NewestEvents(dict[tuple[object, str], int]):
    """For one queue group, the number of the newest event by client's session and receiving node."""


class TrafficSavings:
    """Counts the envelopes that a broadcast would have needed, and those that routing by interest did need.

    The figures derive from the publisher's counters, so a plain `publish` pays nothing for them. In the methods,
    `published` is the publisher's total of events, and `wanted` its total of direct envelopes.
    """

    def __init__(self) -> None:
        self._others = self._published = self._broadcast = self._wanted = self._saved = 0

    def on_members(self, others: int, published: int) -> None:
        """Set the number of other living members. It applies to the events after the first `published`."""
        self._broadcast += (published - self._published) * self._others
        self._others, self._published = others, published

    def on_spread(self) -> None:
        """Note that a counted event has gone to every member along a tree."""
        self._wanted += self._others

    def on_other_event(self, envelopes: int) -> None:
        """Count an event that the publisher's totals omit."""
        self._broadcast += self._others
        self._wanted += envelopes

    def totals(self, published: int, wanted: int) -> tuple[int, int]:
        """Return the envelopes that a broadcast would have needed, and those saved. Neither total ever decreases."""
        self.on_members(self._others, published)
        self._saved = max(self._saved, self._broadcast - self._wanted - wanted)
        return self._broadcast, self._saved


class GeneralPath:
    """Sends one event to all its receivers. All methods belong to the data plane's loop.

    Args:
        trees: Broadcasts the events that have too many receivers for direct links.
        get_backlogs: Returns the component that holds the events for blocked members.

    Attributes:
        direct_max: An event for more nodes than this is broadcast along the trees.
        unreachable: How often a subscribing node could not be reached.
        waiting_groups: Has the names of the queue groups for which a client's event waits in a flow to another node.
        savings: Compares the envelopes with those of a broadcast.
    """

    def __init__(
        self,
        node: str,
        local: LocalReceivers,
        remote: RemoteReceivers,
        trees: EventTrees,
        flows: EventFlows,
        senders: WaitingSenders,
        get_backlogs: "Callable[[], HandshakeBacklogs]",
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._node = node
        self._local = local
        self._remote = remote
        self._trees = trees
        self._flows = flows
        self._senders = senders
        self._get_backlogs = get_backlogs
        self._loop = loop
        self.direct_max = sys.maxsize
        self.unreachable = 0
        self.waiting_groups: weakref.WeakValueDictionary[str, _NewestEvents] = weakref.WeakValueDictionary()
        self._client_events = 0
        self.savings = TrafficSavings()

    async def send(
        self,
        route: SubjectRoute,
        event: Envelope,
        deadline_at: float,
        options: SendOptions | None = None,
        client: ClientSender | None = None,
        turns: Sequence[str] = (),
    ) -> int:
        """Send to the receivers that have capacity, then to the rest concurrently, so that a slow one delays no other.

        Args:
            turns: For each queue group, the node whose turn the caller has drawn.

        Returns:
            The number of nodes reached. For a `client`, a node counts once the event is queued in its flow.
        """
        reached: set[str] = set()
        if len(route.nodes) > self.direct_max and await self._trees.broadcast(event, deadline_at):
            self.savings.on_spread()
            reached.update(route.nodes)
            # The trees serve the plain subscribers on other nodes. This node's subscribers and the queue groups remain.
            route = SubjectRoute((self._node,) if self._node in reached else (), route.groups)
        for node in route.latest_nodes:
            self._remote.supersede(node, event.to)
        later: list[SendTarget] = []
        plainly = not route.groups and options is None
        for target in map(SendTarget, route.nodes) if plainly else self._send_targets(route, event.to, options, turns):
            if client is not None and target.groups:
                self._number(client, target)
            if target.node == self._node:
                waiting = self._local.try_send(target, event, deadline_at, client)
                later += waiting
                # This node counts as reached unless all its subscriptions must wait.
                if not waiting or len(waiting) < len(target.here):
                    reached.add(target.node)
            elif self._remote.try_send(target, event, deadline_at, client):
                reached.add(target.node)
            else:
                later.append(target)
        if later and client is not None:
            for target in later:
                send = functools.partial(self._send_queued, target, deadline_at, self._order_check(client, target))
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

    def pick(self, group: QueueGroup, subject: str, turn: str = "") -> str:
        """Return the node of a queue group's next member, skipping full and unreachable nodes unless all are so."""
        if turn and self._may_take(turn, group, subject):
            return turn
        node = first = group.next()
        for _ in range(group.size):
            if self._may_take(node, group, subject):
                return node
            node = group.next()
        return first

    def _may_take(self, node: str, group: QueueGroup, subject: str) -> bool:
        return self._local.may_take(group.name, subject) if node == self._node else self._remote.may_take(node, subject)

    def _number(self, client: ClientSender, target: SendTarget) -> None:
        self._client_events += 1
        for group in target.groups:
            if (newest := self.waiting_groups.get(group.name)) is not None:
                newest[client.session, target.node] = self._client_events

    def _order_check(self, client: ClientSender, target: SendTarget) -> _MayFailOver:
        """Return the check that lets a waiting event fail over only to a node without a newer event of its client."""
        number, groups = self._client_events, () if target.here else target.groups
        newest = {it.name: self.waiting_groups.setdefault(it.name, _NewestEvents()) for it in groups}
        session = client.session
        return lambda group, node: newest[group].get((session, node), 0) <= number

    def _flow_of(self, target: SendTarget, event: Envelope) -> FlowKeys:
        if target.here:
            return self._flows.to_subscription(target.here[0])
        return self._flows.to_node(target.node, event.to)

    async def _send_queued(
        self, target: SendTarget, deadline_at: float, may_fail_over: _MayFailOver, message: WaitingMessage
    ) -> None:
        """Send a client's event from its flow. The client's call has returned, so only an expiry limits the wait."""
        event = message.envelope
        if target.here and not target.here[0]._blocks(event, self._node, target.is_acknowledged):
            self._local.deliver(target.here, target, event, deadline_at)
        elif target.here or not self._remote.try_send(target, event, deadline_at, None):
            set_scope(Scope(deadline_at=deadline_at or self._loop.time() + DEADLINE_S_MAX))
            await self._send_with_failover(target, {target.node}, set(), event, deadline_at, may_fail_over)

    async def _send_with_failover(
        self,
        target: SendTarget,
        tried: set[str],
        reached: set[str],
        event: Envelope,
        deadline_at: float,
        may_fail_over: _MayFailOver = lambda group, node: True,
    ) -> None:
        """Wait for a target's link or capacity, and send. If a group's node is unreachable, try another member."""
        remaining = [target]
        while remaining:
            target = remaining.pop()
            receivers = self._local if target.node == self._node else self._remote
            try:
                with self._senders.waiting(Channel.EVENTS, (target.node,), event.to):
                    await receivers.wait_and_send(target, event, deadline_at)
                reached.add(target.node)
            except Unreachable as error:
                self.unreachable += 1
                stranded = []
                for group in target.groups:
                    other = self._stand_in(group, target.options, tried)
                    if other is None or not may_fail_over(group.name, other):
                        stranded.append(group)
                    else:
                        tried.add(other)
                        remaining.append(SendTarget(other, False, (group,), target.options))
                # No other node can stand in for a node's plain subscribers.
                if target.plain or stranded:
                    rest = SendTarget(target.node, target.plain, stranded, target.options)
                    send = functools.partial(self._send_held, rest, deadline_at)
                    if self._get_backlogs().hold_or_drop(rest.node, event, rest.group_names(), send, error):
                        reached.add(rest.node)

    def _stand_in(self, group: QueueGroup, options: SendOptions | None, tried: set[str]) -> str | None:
        if options is None or options.key is None:
            return group.next_but(tried)
        return group.node_among(options.key, set(group.nodes) - tried) or group.next_but(tried)

    def _send_held(self, target: SendTarget, deadline_at: float, connection: Connection, event: Envelope) -> None:
        self._remote.send(connection, target, event, deadline_at)

    def _send_targets(
        self, route: SubjectRoute, subject: str, options: SendOptions | None, turns: Sequence[str]
    ) -> list[SendTarget]:
        """Pick a node for each queue group, and return one target for each receiving node."""
        picked: dict[str, list[QueueGroup]] = {}
        # Both copies of an event from another cluster must reach one node, which drops the second.
        key = None if options is None else options.key or options.event_id or None
        for place, group in enumerate(route.groups):
            turn = turns[place] if turns else ""
            node = self.pick(group, subject, turn) if key is None else self._pick_by_key(group, key)
            picked.setdefault(node, []).append(group)
        return [
            SendTarget(node, node in route.nodes, picked.get(node, ()), options)
            for node in dict.fromkeys((*route.nodes, *picked))
        ]

    def _pick_by_key(self, group: QueueGroup, key: Key) -> str:
        """Return the node of a key, even if it is full, to keep the order. Pick another only if it is unreachable."""
        node = group.node_of(key)
        if self._remote.is_failing(node):
            return group.node_among(key, [it for it in group.nodes if not self._remote.is_failing(it)]) or node
        return node
