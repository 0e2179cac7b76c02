"""Lanes: parallel links to one peer on one channel. Each has its own connection, credit and link epoch."""

from collections.abc import Callable, Sequence
from typing import Final

from fdn.errors import Error, Overloaded, Unreachable
from fdn.runtime.data.send_options import SendOptions
from fdn.runtime.flow.lane_choice import LaneTable, bucket_of, choose_lane
from fdn.runtime.links.link import Link
from fdn.transports.transport import Connection
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("Lanes",)

_FULL: Final = "the queue to its node was full"
_OVERLOAD_HINT: Final = "the receiver's handlers or the network cannot keep up: slow down, or add nodes that serve it"


class Lanes:
    """The lanes to one peer on one channel, and the choice among them for each message.

    Lane 0 is the regular link. Further lanes are made and opened when they are first chosen.

    Ordering holds only within a lane. So messages with the same key and priority share a lane. Casts and events without
    a key or priority use lane 0, and so do the calls to a service that has been sent such a cast. Other calls take the
    lane where they wait least.

    Args:
        first: The link of lane 0.
        make: Makes the link of another lane.
        lanes_max: The largest number of lanes. The peer may admit fewer.
        on_shed: Called with the node and each queued CALL that was dropped for a more urgent message.
        service_of: Returns the service that a target belongs to.

    Attributes:
        links: The links made so far, by lane.
        table: The assignment of partition keys to lanes.
        why: The reason for the last message's lane.
        last: The last message's lane.
    """

    def __init__(
        self,
        first: Link,
        make: Callable[[int], Link],
        lanes_max: int,
        on_shed: Callable[[str, Envelope, Error], None],
        service_of: Callable[[str], str],
    ) -> None:
        self._service_of = service_of
        self._cast_to: set[int] = set()  # the buckets of services whose casts have used lane 0
        self._on_shed = on_shed
        self.links: list[Link] = [first]
        self.table = LaneTable(1)
        self.why = ""
        self.last = 0
        self._make = make
        self.lanes_max = lanes_max
        self._limit = lanes_max  # set by `limit`; at most `lanes_max`
        # the open lane that was last chosen for a message of priority 0 or lower
        self._current = 0

    @property
    def active(self) -> int:
        """How many lanes are in use."""
        self._adjust()
        return self.table.active

    def limit(self, lanes: int) -> None:
        """Set the largest number of lanes in use; at least one."""
        self._limit = max(1, min(lanes, self.lanes_max))
        self._adjust()

    def link(self, lane: int) -> Link:
        """Return the link of a lane, and make it if necessary."""
        while len(self.links) <= lane:
            self.links.append(self._make(len(self.links)))
        return self.links[lane]

    def pick(self, options: SendOptions, size: int, called: str = "") -> Link:
        """Choose the link for a message. The link may not be open yet. `called` is the target of a call."""
        active = self.active
        if options.key is not None:
            self.why, self.last = "its key: order is kept", self.table.lane_of(options.key)
            return self.link(self.last)
        if active == 1:
            self.why, self.last = "the only lane", 0
            return self.links[0]
        if not options.priority and (not called or bucket_of(self._service_of(called)) in self._cast_to):
            self.why, self.last = "the first lane: order is kept", 0
            return self.links[0]
        # Called for its effect: it makes the links of all lanes in use.
        self.link(active - 1)
        connections: Sequence[Connection | None] = [link.connection for link in self.links[:active]]
        for link, connection in zip(self.links, connections, strict=False):
            if connection is None:
                link.open()  # for later messages; this one does not wait for the dial
        lane, self.why = choose_lane(connections, self._current, size, options.priority)
        if options.priority <= 0 and connections[lane] is not None:
            self._current = lane
        self.last = lane
        return self.links[lane]

    def try_reach(self, options: SendOptions, size: int) -> Connection | None:
        """Return the message's connection if it is open and has queue capacity. After None, await `reach`."""
        connection = self.pick(options, size).connection if self.links[0].connection is not None else None
        return None if connection is None or not connection.has_capacity(size) else connection

    async def reach(self, options: SendOptions, size: int, called: str = "") -> tuple[Link, Connection]:
        """Wait until the message's link is open and has queue capacity. Call `send` before the next `await`.

        Raises:
            Unreachable: The link cannot be opened, or was lost during the wait.
            Overloaded: The queue is full, and `options.refuse` is set.
        """
        await self.links[0].wait_open()  # its WELCOME states how many lanes the peer admits
        while True:
            link = self.pick(options, size, called)
            connection = link.connection
            if connection is None:
                await link.wait_open()
            elif connection.has_capacity(size) or self._shed(link, connection, options, size):
                return link, connection
            elif options.refuse:
                raise Overloaded(
                    f"the queue to node {link.peer} is full on the {link.channel} channel", hint=_OVERLOAD_HINT
                )
            else:
                await connection.wait_capacity(size)
                if link.connection is not connection:
                    raise Unreachable(
                        f"the link to node {link.peer} was lost while messages waited for room",
                        hint="earlier messages to it may be lost: they are at most once",
                    )

    def send(self, connection: Connection, envelope: Envelope, options: SendOptions, deadline_at: float) -> None:
        """Send a message on the connection that `reach` or `try_reach` has returned."""
        # A message with `latest` replaces a queued message with the same value, so it needs the ranked queue too.
        if options.priority or options.latest:
            connection.send_ranked(envelope, options.priority, options.latest, deadline_at)
        else:
            connection.send(envelope, deadline_at)
        if options.key is not None:
            self.table.on_sent(options.key)
        elif envelope.kind == Kind.CAST:
            self.on_cast(envelope.to)

    def on_cast(self, target: str) -> None:
        """Keep later calls to this target's service on lane 0, behind a cast."""
        if self.lanes_max > 1:
            self._cast_to.add(bucket_of(self._service_of(target)))

    def _shed(self, link: Link, connection: Connection, options: SendOptions, size: int) -> bool:
        """Drop queued messages of lower priority to fit this one (load shedding). Return whether any were dropped."""
        dropped = connection.shed(options.priority, size)
        for envelope in dropped:
            if envelope.kind == Kind.CALL:  # only a call has a waiting caller
                self._on_shed(
                    link.peer, envelope, Overloaded(f"dropped for a more urgent message: {_FULL}", hint=_OVERLOAD_HINT)
                )
        return bool(dropped)

    def on_lost(self, lane: int) -> None:
        """Free the keys of a lane whose connection was lost: their messages in flight will never arrive."""
        self.table.on_received(lane, self.table.mark(lane))

    def _adjust(self) -> None:
        """Set the number of lanes in use to our limit, or to the number that the peer admits if that is lower."""
        lanes = min(self._limit, self.links[0].lanes_admitted)
        if lanes != self.table.active:
            self.table.set_active(lanes)
