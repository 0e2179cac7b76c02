"""The Plumtree driver: broadcasts control messages to all members, along a tree over the overlay's links.

Only a partial overlay has such a tree. In a full mesh, the control plane sends to each member directly.
"""

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from fdn.runtime.loops.core_pump import CorePump
from fdn.topologies import plumtree
from fdn.topologies.identity import NodeId
from fdn.topologies.records import RecordsSettings

if TYPE_CHECKING:
    from fdn.topologies.stats import PlumtreeStats

__all__ = ("BROADCAST", "Broadcaster")

BROADCAST = "fdn.broadcast"
_log = logging.getLogger(__name__)
_HOPS = 4  # the typical depth of the tree
_LATE_WAIT_S_MAX = 2.0
_PAYLOAD_BYTES_MAX = RecordsSettings().record_bytes_max + 1024  # the largest payload is a record, plus its framing


class _Payload(msgspec.Struct, frozen=True, array_like=True):
    """The payload of a broadcast: another protocol's name and encoded message."""

    protocol: str
    body: msgspec.Raw


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(_Payload)


class Broadcaster:
    """Drives the control plane's Plumtree core.

    Args:
        send: Sends an encoded message to a neighbour.
        deliver: Called once for each broadcast of another node, with its origin, protocol and message.
        repair: Called with a neighbour that should hold a broadcast which this node has missed.
    """

    def __init__(
        self,
        me: NodeId,
        generation: int,
        pump: CorePump,
        send: Callable[[NodeId, str, bytes], None],
        deliver: Callable[[NodeId, str, msgspec.Raw], None],
        repair: Callable[[NodeId], None],
    ) -> None:
        self._me = me
        self._send = send
        self._deliver = deliver
        self._repair = repair
        settings = plumtree.PlumtreeSettings(payload_bytes_max=_PAYLOAD_BYTES_MAX, store_bytes_max=_PAYLOAD_BYTES_MAX)
        self._core = plumtree.Plumtree(me, generation, settings)
        # When this loop is late, the nodes on a message's path are probably late too, so wait longer for an announced
        # message. A premature request brings a duplicate and breaks up the tree, which delays every node further.
        self._driven = pump.drive(
            self._core, self._carry_out, on_late=lambda lag_s: min(_HOPS * lag_s, _LATE_WAIT_S_MAX)
        )
        self._peers: frozenset[NodeId] = frozenset()
        self._unreadable = 0  # count of payloads that could not be decoded

    def set_neighbours(self, peers: frozenset[NodeId]) -> bool:
        """Replace the set of neighbours. Return whether the node now has its first neighbours, after having none."""
        for peer in sorted(self._peers - peers):
            self._driven.feed_now(plumtree.NeighborDown(peer))
        for peer in sorted(peers - self._peers):
            self._driven.feed_now(plumtree.NeighborUp(peer))
        former, self._peers = self._peers, peers
        return bool(peers) and not former

    def broadcast(self, protocol: str, body: bytes) -> None:
        """Send a message to all other members."""
        self._driven.feed(plumtree.Broadcast(_encode(_Payload(protocol, msgspec.Raw(body)))))

    def on_message(self, sender: NodeId, body: msgspec.Raw | bytearray) -> None:
        """Process a Plumtree message from a neighbour.

        Raises:
            topologies.errors.RemoteProtocolError: The body is not a Plumtree message.
        """
        self._driven.feed(plumtree.PlumtreeReceived(sender, plumtree.decode(body)))

    def stats(self) -> "PlumtreeStats":
        return self._core.stats()

    def _carry_out(self, effect: plumtree.PlumtreeEffect) -> None:
        match effect:
            case plumtree.PlumtreeSend(peer, message):
                self._send(peer, BROADCAST, plumtree.encode(message))
            case plumtree.Delivered(id, payload):
                if id.root != self._me:
                    self._unwrap_and_deliver(id.root, payload)
            case plumtree.Missed(_, announced_by):
                holders = announced_by or sorted(self._peers)  # an announcer may no longer be a neighbour
                if holders:
                    self._repair(holders[0])

    def _unwrap_and_deliver(self, root: NodeId, payload: bytes) -> None:
        """Decode a broadcast's payload, and deliver it. An unreadable payload is counted and dropped."""
        try:
            decoded = _decoder.decode(payload)
        except (ValueError, RecursionError) as error:
            self._unreadable += 1
            # Log only when the count is a power of two, so that no peer can fill the disk.
            if self._unreadable & (self._unreadable - 1) == 0:
                _log.warning("a broadcast of %s cannot be read: %s", root, error, extra={"peer": root})
            return
        self._deliver(root, decoded.protocol, decoded.body)
