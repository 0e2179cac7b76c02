"""The cache of recent broadcasts, which serves grafts. It also records the path by which each one arrived."""

from collections import OrderedDict

import msgspec

from fdn.topologies.identity import NodeId
from fdn.topologies.plumtree.messages import BroadcastId

__all__ = ("BroadcastCache", "CachedBroadcast")


class CachedBroadcast(msgspec.Struct):
    """A cached broadcast: its payload, and the path by which it arrived."""

    payload: bytes
    round: int  # hops from the root to this node
    parent: NodeId | None  # the neighbour that pushed it; None for our own
    tree: NodeId


class BroadcastCache:
    """The latest messages, bounded in number and bytes; the oldest go first."""

    __slots__ = ("_bytes", "_bytes_max", "_count_max", "_messages")

    def __init__(self, count_max: int, bytes_max: int) -> None:
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._bytes = 0
        self._messages: OrderedDict[BroadcastId, CachedBroadcast] = OrderedDict()

    def __len__(self) -> int:
        return len(self._messages)

    def get(self, id: BroadcastId) -> CachedBroadcast | None:
        return self._messages.get(id)

    def put(self, id: BroadcastId, message: CachedBroadcast) -> None:
        self._messages[id] = message
        self._bytes += len(message.payload)
        while len(self._messages) > self._count_max or self._bytes > self._bytes_max:
            _, oldest = self._messages.popitem(last=False)
            self._bytes -= len(oldest.payload)
