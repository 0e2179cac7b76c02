"""Sends this node's events to other nodes, and waits for their links, credit and allowances.

*Credit* is a link's flow-control window. An *allowance* is a further send limit that a full subscription has set.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Final

from fdn.errors import DeadlineExceeded, Unreachable
from fdn.events.flows import ClientSender, EventFlows
from fdn.events.send_targets import SendTarget, too_slow
from fdn.messages.node_allowances import NodeAllowances
from fdn.messages.send_deadline import AtMostOnceDeadline, send_deadline, timeout_at
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.outlets import does_not_fit_frame
from fdn.runtime.links.link import Link, LinkState
from fdn.runtime.membership.view import View
from fdn.transports.channel import Channel
from fdn.transports.errors import OversizedEnvelope
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("RemoteReceivers",)

_EVENT: Final = int(Kind.EVENT)  # looking up an enum member costs as much as making an envelope


class RemoteReceivers:
    """The links on which a node publishes. All methods belong to the data plane's loop.

    Args:
        timeout_s: How long a publisher waits for a receiver without progress.

    Attributes:
        links: The links that have opened, by node id.
        sent: The number of events that `send` has passed to a connection.
    """

    def __init__(
        self,
        links: DataLinks,
        allowances: NodeAllowances,
        flows: EventFlows,
        timeout_s: float,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._data_links = links
        self._allowances = allowances
        # The allowances' own dict, not a copy. It is empty while no node limits this publisher.
        self._limited = allowances.by_node
        self._flows = flows
        self._timeout_s = timeout_s
        self._loop = loop
        self.links: dict[str, Link] = {}
        self._failing: dict[str, Link] = {}  # the links whose last attempt to open failed
        self.sent = 0

    def on_view(self, view: View) -> None:
        """Drop the links and the allowances of former members."""
        for links in (self.links, self._failing):
            for node in [node for node in links if node not in view.members]:
                del links[node]
        for node in list(self._limited):
            if not self._data_links.is_member(node):
                # An empty mapping lifts the node's limits.
                self._allowances.put(node, {})

    def ready_connections(
        self, nodes: Iterable[str], subject: str, turns: Sequence[str] = ()
    ) -> list[Connection] | None:
        """Return the connections to `nodes`, or None unless all are open and have capacity.

        A node in `turns` also needs credit, because another member of its queue group may have some.
        """
        connections = []
        for node in nodes:
            link = self.links.get(node)
            connection = None if link is None else link.connection
            if connection is None or connection.full or (self._limited and self._allowances.limits(node, subject)):
                return None
            if node in turns and not connection.has_credit:
                return None
            connections.append(connection)
        return connections

    def may_take(self, node: str, subject: str) -> bool:
        """Return whether a node can take an event now, as far as this node knows."""
        link = self.links.get(node)
        if link is not None and link.connection is not None and not link.connection.has_credit:
            return False
        if self._limited and self._allowances.limits(node, subject):
            return False
        return not self.is_failing(node)

    def is_failing(self, node: str) -> bool:
        """Return whether the link to a node has failed to open, and is still not open."""
        return node in self._failing and self._still_fails(node, self._failing[node])

    def supersede(self, node: str, subject: str) -> None:
        """Drop a subject's large events that still wait for a node, because the node wants only the newest event."""
        link = self.links.get(node)
        if link is not None and link.connection is not None:
            link.connection.supersede_transfers(lambda it: it.to == subject and _is_replaceable(it))

    def try_send(self, target: SendTarget, event: Envelope, deadline_at: float, client: ClientSender | None) -> bool:
        """Send an event to another node, unless it must wait. Return whether it was sent."""
        link = self.links.get(target.node)
        connection = None if link is None else link.connection
        if connection is None:
            return False
        if client and client.queues.must_wait(client.session, self._flows.to_node(target.node, event.to)):
            return False
        size = 0 if event.body is None else len(event.body)
        if target.options is not None:
            connection = self._data_links.lanes(target.node, Channel.EVENTS).try_reach(target.options, size)
        if connection is None or not connection.has_capacity(size):
            return False
        if self._limited and not self._allowances.try_spend(target.node, event.to):
            return False
        self.send(connection, target, event, deadline_at)
        return True

    async def wait_and_send(self, target: SendTarget, event: Envelope, deadline_at: float) -> None:
        """Wait until another node can take the event, and send it."""
        ends_at = send_deadline(self._loop.time(), self._timeout_s, AtMostOnceDeadline)
        if self._limited:
            refuses = target.options is not None and target.options.refuse
            await self._allowances.spend(target.node, event.to, ends_at, refuses=refuses)
            ends_at = self._allowances.extend(ends_at, target.node, event.to)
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
        self.links[target.node] = link
        async with self._until(ends_at, f"node {target.node} granted no credit", target, event):
            size = 0 if event.body is None else len(event.body)
            if target.options is None:
                await connection.wait_capacity(size)
            else:
                # Lanes are a channel's parallel connections, and the send options select one.
                link, connection = await self._data_links.lanes(target.node, Channel.EVENTS).reach(target.options, size)
        if link.connection is not connection:
            raise Unreachable(f"the events link to node {target.node} was lost while events waited for room")
        self.send(connection, target, event, deadline_at)

    def send(self, connection: Connection, target: SendTarget, event: Envelope, deadline_at: float) -> None:
        """Send an event on a connection that has capacity."""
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

    def _still_fails(self, node: str, link: Link) -> bool:
        """Return whether a link that failed to open is still not open, and retry it in the background.

        Publishers do not wait for the retry, because a node with one broken channel would delay each of them.
        """
        link.open()
        if link.connection is None and link.state is not LinkState.CLOSED:
            return True
        self._failing.pop(node, None)
        return False

    @contextlib.asynccontextmanager
    async def _until(self, ends_at: float, what: str, target: SendTarget, event: Envelope) -> AsyncIterator[None]:
        """Apply the deadline `ends_at`, and raise `DeadlineExceeded` with the reason `what` when it passes."""
        try:
            async with timeout_at(lambda: self._allowances.extend(ends_at, target.node, event.to)):
                yield
        except TimeoutError:
            raise too_slow(what, target, event) from None


def _is_replaceable(envelope: Envelope) -> bool:
    """Return whether an envelope is an at-most-once event for plain subscribers only."""
    meta = envelope.meta or {}
    return envelope.kind == _EVENT and MetaKey.DELIVERY not in meta and MetaKey.GROUPS not in meta
