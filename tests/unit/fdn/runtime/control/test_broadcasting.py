import asyncio

import msgspec
import pytest

from fdn.runtime.control.broadcaster import BROADCAST, Broadcaster
from fdn.runtime.loops.core_pump import CorePump
from fdn.topologies import plumtree
from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.identity import NodeId
from fdn.topologies.plumtree.messages import SHARED, Gossip, HeldBroadcast, IHave
from tests.unit.fdn.harness import until, virtual

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


class Three:
    """a - b - c, in a line."""

    def __init__(self) -> None:
        self.heard: list[tuple[NodeId, NodeId, str, bytes]] = []
        self.repaired: list[NodeId] = []
        self.lost: set[NodeId] = set()  # to whom messages are lost
        self.nodes = {node: self._make(node) for node in (A, B, C)}
        self.nodes[A].set_neighbours(frozenset((B,)))
        self.nodes[B].set_neighbours(frozenset((A, C)))
        self.nodes[C].set_neighbours(frozenset((B,)))

    def _make(self, node: NodeId) -> Broadcaster:
        loop = asyncio.get_running_loop()

        def send(peer: NodeId, protocol: str, body: bytes) -> None:
            assert protocol == BROADCAST
            if peer not in self.lost:
                loop.call_soon(self.nodes[peer].on_message, node, msgspec.Raw(body))

        return Broadcaster(
            node,
            1,
            CorePump(loop, lambda: None),
            send,
            lambda root, protocol, body: self.heard.append((node, root, protocol, bytes(body))),
            self.repaired.append,
        )


@virtual
async def test_everybody_else_hears_of_it_once():
    three = Three()
    three.nodes[A].broadcast("fdn.test", b"\x07")
    await until(lambda: len(three.heard) == 2)
    await asyncio.sleep(5)
    assert three.heard == [(B, A, "fdn.test", b"\x07"), (C, A, "fdn.test", b"\x07")]


@virtual
async def test_gaining_a_neighbour_after_having_none_is_reported():
    three = Three()
    assert not three.nodes[C].set_neighbours(frozenset((A, B)))
    assert not three.nodes[C].set_neighbours(frozenset())
    assert three.nodes[C].set_neighbours(frozenset((B,)))


@virtual
async def test_a_missing_broadcast_is_repaired_by_a_node_that_has_it():
    three = Three()
    said = IHave((HeldBroadcast(plumtree.BroadcastId(A, 1, 9), 2, SHARED),))
    three.nodes[C].on_message(B, msgspec.Raw(plumtree.encode(said)))
    await until(lambda: three.repaired == [B])


@virtual
async def test_a_malformed_message_is_refused_and_an_unreadable_payload_is_dropped():
    three = Three()
    with pytest.raises(RemoteProtocolError):
        three.nodes[A].on_message(B, msgspec.Raw(b"\xc0"))
    gossip = Gossip(plumtree.BroadcastId(B, 1, 1), 1, b"\xc0")
    three.nodes[A].on_message(B, msgspec.Raw(plumtree.encode(gossip)))
    assert three.heard == []
    assert three.nodes[A].stats().delivered == 1
