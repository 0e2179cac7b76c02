"""The order among the messages of one connection, while some of them travel in chunks.

Small messages pass between the chunks of a large one, unless they share an *order key* with it. The keys are a cast's
service, an event's subscriptions, a stream, and a partition key. A call waits for the earlier casts to its service.
Later messages wait for a call only if it is a medium transfer, so that congestion changes no order within a service.
Each priority has its own order.

Each key has a FIFO queue, and a message may leave when it is first in all its queues. A small message that has to wait
is a *follower*. Pure: no clock, no socket.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from typing import Final, NamedTuple

from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = (
    "HeldMessage",
    "OnExpired",
    "OrderKeys",
    "OrderedMessage",
    "PeerReceivers",
    "SendOrder",
    "SendRank",
    "order_keys",
)

OnExpired = Callable[[Envelope], None]
SendRank = tuple[int, str]  # the priority and the `latest` name of a message that has either
OrderKeys = tuple[Hashable, ...]

_CALL: Final = int(Kind.CALL)
_CAST: Final = int(Kind.CAST)
_EVENT: Final = int(Kind.EVENT)
_ITEM: Final = int(Kind.ITEM)
_END: Final = int(Kind.END)
_PARTITION_KEY: Final = int(MetaKey.PARTITION_KEY)
_REQUEST_STREAM: Final = int(MetaKey.REQUEST_STREAM)


class PeerReceivers(NamedTuple):
    """Names the receivers of an address at the other end of a connection.

    Attributes:
        service_of: Returns the service of a call's or cast's target.
        patterns_of: Returns the peer's subscribed patterns that match a subject.
    """

    # by default, the target itself is the service
    service_of: Callable[[str], str] = str
    patterns_of: Callable[[str], Sequence[str]] = lambda subject: ()


def order_keys(envelope: Envelope, rank: SendRank | None, receivers: PeerReceivers) -> OrderKeys:
    """Return the order keys of a message. The first key of a call is that of its service."""
    kind, meta = envelope.kind, envelope.meta
    if kind in (_ITEM, _END):
        # the items and the end of one stream share a key, whatever their priority
        return ((_ITEM, envelope.to, envelope.id),)
    priority = 0 if rank is None else rank[0]
    keys: OrderKeys = ()
    if kind in (_CAST, _CALL):
        # calls use the key of casts, so that they wait for the earlier casts
        keys = ((_CAST, priority, receivers.service_of(envelope.to)),)
    elif kind == _EVENT:
        names = dict.fromkeys((envelope.to, *receivers.patterns_of(envelope.to)))
        keys = tuple((_EVENT, priority, name) for name in names)
    if meta is None:
        return keys
    if isinstance(partition_key := meta.get(_PARTITION_KEY), str | bytes):
        keys += ((priority, partition_key),)
    if _REQUEST_STREAM in meta:  # the END of an empty stream needs no window, so it follows at once
        keys += ((_ITEM, "request", envelope.id),)
    return keys


class OrderedMessage:
    """A queued message that takes part in the per-key order.

    Attributes:
        keys: The order keys in whose queues the message waits.
        deadline_at: The loop time after which the message is dropped, or 0.0.
        size: Its bytes, as its send queue counts them.
        name: The address and the `latest` name under which a newer message replaces it, or None.
    """

    __slots__ = ("deadline_at", "envelope", "keys", "name", "on_expired", "rank", "size")

    def __init__(
        self,
        envelope: Envelope,
        size: int,
        keys: OrderKeys,
        deadline_at: float,
        on_expired: OnExpired | None,
        rank: SendRank | None,
    ) -> None:
        self.envelope = envelope
        self.size = size
        self.keys = keys
        self.deadline_at = deadline_at
        self.on_expired = on_expired
        self.rank = rank
        self.name = (envelope.to, rank[1]) if rank is not None and rank[1] else None


class HeldMessage(OrderedMessage):
    """A small message that waits behind a large one."""

    __slots__ = ()


class SendOrder:
    """The per-key queues of one connection. A queue exists only while a large message blocks its key."""

    def __init__(self) -> None:
        # by order key: the waiting messages, oldest first
        self._queues: dict[Hashable, OrderedDict[OrderedMessage, None]] = {}
        self._followers: dict[HeldMessage, None] = {}
        self._named: dict[tuple[str, str], OrderedMessage] = {}
        self._calls: set[OrderedMessage] = set()  # the calls that leave the queue of their service at its front
        # the followers that have left their queues, until `take_released` returns them
        self._released: list[HeldMessage] = []

    def __bool__(self) -> bool:
        return bool(self._queues)

    @property
    def followers(self) -> Iterator[HeldMessage]:
        """The small messages that wait, oldest first."""
        return iter((*self._released, *self._followers))

    def blocks(self, keys: OrderKeys) -> bool:
        """Return whether a new message with these keys has to wait."""
        return not self._queues.keys().isdisjoint(keys)

    def add(self, message: OrderedMessage, *, is_medium: bool = False) -> None:
        """Append a message to the queue of each of its keys. A medium call stays in the queue of its service."""
        for key in message.keys:
            self._queues.setdefault(key, OrderedDict())[message] = None
        if message.name is not None:
            self._named[message.name] = message
        if isinstance(message, HeldMessage):
            self._followers[message] = None
        if message.envelope.kind == _CALL and message.keys and not is_medium:
            self._calls.add(message)
            self._advance([message.keys[0]])

    def named(self, name: tuple[str, str]) -> OrderedMessage | None:
        """Return the newest message with this address and `latest` name."""
        return self._named.get(name)

    def is_first(self, message: OrderedMessage, beside: Collection[OrderedMessage] = ()) -> bool:
        """Return whether no message is ahead of this one, apart from those in `beside`."""
        firsts = (next(each for each in self._queues[key] if each not in beside) for key in message.keys)
        return all(first is message for first in firsts)

    def remove(self, message: OrderedMessage) -> None:
        """Remove a message that has left or was dropped. `take_released` then returns the followers that it blocked."""
        self._leave(message)
        self._advance(list(message.keys))

    def take_released(self) -> list[HeldMessage]:
        """Return the followers that may leave, in their order, and forget them."""
        released, self._released = self._released, []
        return released

    def _advance(self, keys: list[Hashable]) -> None:
        """Release the followers that are first in all their queues, beginning with the queues of `keys`.

        A call in `_calls` leaves its service's queue at the front, so that it blocks no later message.
        """
        while keys:
            key = keys.pop()
            if key not in self._queues:
                continue
            first = next(iter(self._queues[key]))
            if first in self._calls and key == first.keys[0]:
                self._calls.remove(first)
                self._leave_queue(first, key)
                first.keys = first.keys[1:]
                keys.append(key)
            if isinstance(first, HeldMessage) and self.is_first(first):
                self._leave(first)
                self._released.append(first)
                keys += first.keys

    def _leave(self, message: OrderedMessage) -> None:
        for key in message.keys:
            self._leave_queue(message, key)
        if message.name is not None and self._named.get(message.name) is message:
            del self._named[message.name]
        if isinstance(message, HeldMessage):
            del self._followers[message]
        self._calls.discard(message)

    def _leave_queue(self, message: OrderedMessage, key: Hashable) -> None:
        queue = self._queues[key]
        del queue[message]
        if not queue:
            del self._queues[key]
