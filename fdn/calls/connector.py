"""Chooses a node that offers a target, opens the link to it, and waits for room for the message."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from fdn.errors import DeadlineExceeded, Overloaded, Unreachable
from fdn.messages.directory import Route
from fdn.messages.node_allowances import NodeAllowances
from fdn.runtime.data.data_links import DataLinks
from fdn.runtime.data.lanes import Lanes
from fdn.runtime.data.outlets import Outlet
from fdn.runtime.data.send_options import SendOptions
from fdn.runtime.links.link import Link
from fdn.transports.channel import Channel
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope

__all__ = ("Connector", "LaneSender", "Way")

_NO_ROOM: Final = "the receiver's handlers cannot keep up; slow down or add nodes"


class Way:
    """How one call gets to one node.

    Attributes:
        to: What goes on the wire.
        node: Node id.
        link: None for this node itself.
        send: Sends an envelope that needs credit, with its deadline as loop time.
        outlet: Makes a way out for the call's request stream.
        watch: As of the route that led here.
    """

    __slots__ = ("link", "node", "outlet", "send", "to", "watch")

    def __init__(
        self,
        route: Route,
        node: str,
        link: Link | None,
        send: Callable[[Envelope, float], None],
        outlet: Callable[[], Outlet],
    ) -> None:
        self.to = route.to
        self.watch = route.watch
        self.node = node
        self.link = link
        self.send = send
        self.outlet = outlet


class LaneSender:
    """An open connection, as the sender of one message with options."""

    __slots__ = ("_connection", "_lanes", "_options")

    def __init__(self, lanes: Lanes, connection: Connection, options: SendOptions) -> None:
        self._lanes = lanes
        self._connection = connection
        self._options = options

    def send(self, envelope: Envelope, deadline_at: float) -> None:
        self._lanes.send(self._connection, envelope, self._options, deadline_at)


class Connector:
    """Opens links to nodes and waits for room on them. All methods belong to the data plane's loop.

    Args:
        node: Our own node id: to it there is always a way.
        refuses: Whether a full queue raises Overloaded instead of making its senders wait (`data.when_full`).

    Attributes:
        allowances: The limits that full services have set, also those on this node.
        may_overfill: Returns whether the running code may send to a full local service without an allowance.
        links: Those that ways have led over, by node.
    """

    def __init__(self, node: str, data_links: DataLinks, loop: asyncio.AbstractEventLoop, *, refuses: bool) -> None:
        self.links: dict[str, Link] = {}
        self.allowances = NodeAllowances(loop, of_events=False)
        self.may_overfill: Callable[[str], bool] = lambda target: False
        self._node = node
        self._data_links = data_links
        self._loop = loop
        self._refuses = refuses

    async def reach(
        self, route: Route, first: str, avoid: Sequence[str], deadline_at: float, options: SendOptions | None = None
    ) -> tuple[str, Connection | None]:
        """`first` and the open connection to it (None: it is this node), or another of the route's nodes.

        Nothing has been sent to a node that cannot be dialled, so any other may be asked instead. A message without
        a key also avoids an instance that is full. If it cannot, it waits for an allowance.

        Raises:
            DeadlineExceeded: The link did not open in time, or the instance took no message.
            Overloaded: The instance is full, and the sender does not wait.
            Unreachable: None of them can be dialled.
        """
        failure: Unreachable | None = None
        avoided = list(avoid)
        node = first
        for _ in route.nodes:
            if self.allowances.by_node:
                if options is None or options.key is None:
                    node = self.allowances.choose(route, node, avoided)
                refuses = self._refuses if options is None else options.refuse
                if node != self._node or not self.may_overfill(route.to):
                    await self.allowances.spend(node, route.to, deadline_at, refuses=refuses)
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
        assert failure is not None
        raise failure

    async def lane(
        self, node: str, options: SendOptions, body: Any, deadline_at: float, called: str = ""
    ) -> tuple[Link, LaneSender]:
        """The lane for one message, open and with room: send before the next `await`. `called` is a call's target.

        Raises:
            DeadlineExceeded: There was no room in time.
            Overloaded: There is none, and `options.refuse`.
        """
        lanes = self._data_links.lanes(node, Channel.DATA)
        try:
            async with asyncio.timeout_at(deadline_at):
                link, connection = await lanes.reach(options, 0 if body is None else len(body), called)
        except TimeoutError:
            raise self._no_credit(node) from None
        return link, LaneSender(lanes, connection, options)

    async def wait_room(self, connection: Connection, node: str, deadline_at: float, body: Any = None) -> None:
        """Return when a message with this body fits.

        Raises:
            DeadlineExceeded: It did not in time.
            Overloaded: It does not, and `refuses`.
            Unreachable: The connection was lost.
        """
        size = 0 if body is None else len(body)
        if connection.has_room(size):
            return  # it is for large messages that there is none
        if self._refuses:
            raise Overloaded(f"the queue to node {node} is full (data.when_full)", hint=_NO_ROOM, node=node)
        try:
            async with asyncio.timeout_at(deadline_at):
                await connection.wait_room(size)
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
            return other, await other.wait_open()  # meanwhile there is another way, over others

    @staticmethod
    def _no_credit(node: str) -> DeadlineExceeded:
        return DeadlineExceeded(f"node {node} granted no credit before the deadline", hint=_NO_ROOM, node=node)
