"""Chooses a node that offers a target, opens the link to it, and waits for capacity for the message.

An *allowance* is a permit to send to a service whose mailbox is full: see `fdn.messages.allowances`. *Credit* is the
flow-control window that the receiver grants on a connection. A *lane* is one of the parallel links to a node; a
message's send options choose it.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import DeadlineExceeded, Overloaded, Unreachable
from fdn.messages.node_allowances import NodeAllowances
from fdn.messages.route_directory import Route
from fdn.messages.send_deadline import timeout_at
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.outlets import Outlet
from fdn.runtime.data.send_options import SendOptions
from fdn.runtime.data.unsent import ANY_TARGET
from fdn.runtime.links.link import Link
from fdn.transports.channel import Channel
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope

if TYPE_CHECKING:
    from fdn.runtime.data.lanes import Lanes

__all__ = ("CallPath", "Connector", "LaneSender")

_BACKPRESSURE_HINT: Final = "the receiver's handlers cannot keep up; slow down or add nodes"


class CallPath:
    """The open path of one call to the instance that was chosen for it.

    Attributes:
        to: The target as it is sent on the wire.
        route: The route on which it was chosen.
        link: The link to the node, or None for this node.
        send: Sends an envelope that needs credit, with its deadline as loop time.
        outlet: Makes the outlet for the call's request stream.
        watch: The route's callback that watches the outcome of calls, or None.
    """

    __slots__ = ("instance", "link", "node", "outlet", "route", "send", "to", "watch")

    def __init__(
        self,
        route: Route,
        instance: str,
        link: Link | None,
        send: Callable[[Envelope, float], None],
        outlet: Callable[[], Outlet],
    ) -> None:
        self.to = route.to
        self.watch = route.watch
        self.route = route
        self.instance = instance
        self.node = route.node_of(instance)
        self.link = link
        self.send = send
        self.outlet = outlet


class LaneSender:
    """Sends one message with send options on an open connection, with the interface of `Connection.send`."""

    __slots__ = ("_connection", "_lanes", "_options")

    def __init__(self, lanes: Lanes, connection: Connection, options: SendOptions) -> None:
        self._lanes = lanes
        self._connection = connection
        self._options = options

    def send(self, envelope: Envelope, deadline_at: float) -> None:
        self._lanes.send(self._connection, envelope, self._options, deadline_at)


class Connector:
    """Opens links to nodes, and waits for capacity on them. All methods run on the data plane's loop.

    Args:
        node: This node's id. It is always reachable, without a link.
        refuses: Whether a full queue raises `Overloaded` instead of making its senders wait (`data.when_full`).

    Attributes:
        allowances: The send limits that full services have set, including the services of this node.
        may_overfill: Returns whether the running code may send to a full local service without an allowance.
        links: The links that `reach` has used, by node.
    """

    def __init__(self, node: str, data_links: DataLinks, loop: asyncio.AbstractEventLoop, *, refuses: bool) -> None:
        self.links: dict[str, Link] = {}
        self.allowances = NodeAllowances(loop, of_events=False)
        self.may_overfill: Callable[[str], bool] = lambda target: False
        self._node = node
        self._data_links = data_links
        self._senders = data_links.senders
        self._loop = loop
        self._refuses = refuses

    async def reach(
        self, route: Route, first: str, avoid: Sequence[str], deadline_at: float, options: SendOptions | None = None
    ) -> tuple[str, str, Connection | None]:
        """Return an instance, preferably `first`, with its node and the open connection, or None for this node.

        Nothing has been sent to a node that cannot be dialled, so the next node is tried safely. A message without a
        key also avoids an instance that is full. If the message cannot avoid that instance, it waits for an allowance.

        Args:
            avoid: The instances that have failed.

        Raises:
            DeadlineExceeded: The link did not open in time, or the instance gave no allowance in time.
            Overloaded: The instance is full, and the sender does not wait.
            Unreachable: No node of the route can be dialled.
        """
        wanted = route.node_of(first)
        with self._senders.waiting(Channel.DATA, route.nodes, route.to):
            node, connection = await self._reach(route, wanted, [*map(route.node_of, avoid)], deadline_at, options)
        return (
            first if node == wanted else route.instance_on(node, None if options is None else options.key),
            node,
            connection,
        )

    async def reach_free(
        self, route: Route, first: str, avoid: Sequence[str], deadline_at: float, options: SendOptions | None
    ) -> tuple[str, str, Connection | None]:
        """Do `reach` for a call. Choose again if other calls have filled the instance while its link was opening."""
        found = await self.reach(route, first, avoid, deadline_at, options)
        for _ in route.nodes if route.marks_calls and (options is None or options.key is None) else ():
            if not route.is_overbooked(found[0]):
                break
            found = await self.reach(route, route.pick(avoid), avoid, deadline_at, options)
        return found

    async def _reach(
        self, route: Route, first: str, avoid: Sequence[str], deadline_at: float, options: SendOptions | None
    ) -> tuple[str, Connection | None]:
        failure: Unreachable | None = None
        avoided = list(avoid)
        node = first
        # At most one attempt for each node of the route.
        for _ in route.nodes:
            # This is empty unless some service is full.
            if self.allowances.by_node:
                others: Sequence[str] = ()
                if options is None or options.key is None:
                    node = self.allowances.choose(route, node, avoided)
                    others = [it for it in route.nodes if it != node and it not in avoided]
                refuses = self._refuses if options is None else options.refuse
                if node != self._node or not self.may_overfill(route.to):
                    node = await self.allowances.spend(node, route.to, deadline_at, refuses=refuses, others=others)
                    deadline_at = self.allowances.extend(deadline_at, node, route.to)
            if node == self._node:
                return node, None
            try:
                async with asyncio.timeout_at(deadline_at):
                    link, connection = await self._open(node)
            except Unreachable as error:
                failure = failure or error
            except TimeoutError:
                raise DeadlineExceeded(
                    f"the link to node {node} did not open before the deadline", hint="see `fdn members`", node=node
                ) from failure
            else:
                self.links[node] = link
                return node, connection
            avoided.append(node)
            node = route.next_but(avoided)
        # A message from another cluster takes no fallback, which may lead back there.
        if (fallback := route.fallback) is not None and (options is None or not options.clusters):
            first = fallback.pick((), None if options is None else options.key)
            return (await self.reach(fallback, first, (), deadline_at, options))[1:]
        assert failure is not None
        raise failure

    async def lane(
        self, node: str, options: SendOptions, body: Any, deadline_at: float, called: str = "", cast: str = ""
    ) -> tuple[Link, LaneSender]:
        """Return an open lane with capacity for one message. Send the message before the next `await`.

        Args:
            called: The target, if the message is a call.
            cast: The target, if the message is a cast. Its receiver's progress extends a default timeout.

        Raises:
            DeadlineExceeded: The lane had no capacity in time.
            Overloaded: The lane is full, and `options.refuse` is set.
        """
        lanes = self._data_links.lanes(node, Channel.DATA)
        try:
            async with timeout_at(lambda: self.allowances.extend(deadline_at, node, cast)):
                with self._senders.waiting(Channel.DATA, (node,), ANY_TARGET):
                    link, connection = await lanes.reach(options, 0 if body is None else len(body), called)
        except TimeoutError:
            raise self._no_credit(node) from None
        return link, LaneSender(lanes, connection, options)

    async def wait_capacity(
        self, connection: Connection, node: str, deadline_at: float, body: Any = None, cast: str = ""
    ) -> None:
        """Wait until the connection has capacity for a message with this body. `lane` describes `cast`.

        Raises:
            DeadlineExceeded: The connection had no capacity in time.
            Overloaded: The connection is full, and `refuses` is set.
            Unreachable: The connection was lost.
        """
        size = 0 if body is None else len(body)
        if connection.has_capacity(size):
            return  # the connection is full only for large messages
        if self._refuses:
            raise Overloaded(f"the queue to node {node} is full (data.when_full)", hint=_BACKPRESSURE_HINT, node=node)
        try:
            async with timeout_at(lambda: self.allowances.extend(deadline_at, node, cast)):
                with self._senders.waiting(Channel.DATA, (node,), ANY_TARGET):
                    await connection.wait_capacity(size)
        except TimeoutError:
            raise self._no_credit(node) from None
        link = self.links.get(node)
        if link is None or link.connection is not connection:
            raise Unreachable(
                f"the link to node {node} was lost while messages waited for room",
                hint="earlier casts to it may be lost: they are at most once",
            )

    async def _open(self, node: str) -> tuple[Link, Connection]:
        link = self._data_links.link(node, Channel.DATA)
        try:
            return link, await link.wait_open()
        except Unreachable:
            other = self._data_links.link(node, Channel.DATA)
            if other is link:
                raise
            return other, await other.wait_open()  # the link was replaced meanwhile, by a route through other nodes

    @staticmethod
    def _no_credit(node: str) -> DeadlineExceeded:
        return DeadlineExceeded(
            f"node {node} granted no credit before the deadline", hint=_BACKPRESSURE_HINT, node=node
        )
