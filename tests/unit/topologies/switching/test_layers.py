"""Links that several overlays share."""

import random

from fdn.topologies.full_mesh import FullMesh
from fdn.topologies.hyparview.hyparview import HyParView
from fdn.topologies.hyparview.messages import Join, Peer
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import (
    Connect,
    DropLink,
    LinkDown,
    LinkUp,
    OverlayEffect,
    OverlayInput,
    OverlaySend,
    Pinned,
)
from fdn.topologies.static import StaticOverlay
from fdn.topologies.swim import MemberChanged, MemberClaim, Status
from fdn.topologies.switching.layers import OverlayLayers
from fdn.topologies.switching.messages import Layer, LayerEnvelope

ME, A, B = NodeId("me"), NodeId("a"), NodeId("b")
OLD, NEW = Layer(0, NodeId(""), "full-mesh"), Layer(2, A, "hyparview")


def changed(node: NodeId, port: int = 1, status: Status = Status.ALIVE) -> MemberChanged:
    return MemberChanged(node, None, MemberClaim(node, (1, 0), status, node, {"gossip": f"tcp://{node}:{port}"}), 0.0)


def both(*members: NodeId) -> OverlayLayers:
    layers = OverlayLayers()
    layers.add(OLD, FullMesh(), 0.0)
    for member in members:
        layers.handle(changed(member), 0.0)
    return layers


def hyparview() -> HyParView:
    return HyParView(Peer(ME, (1, 0), {}), HyParViewSettings(), random.Random(1))


def test_an_existing_link_is_not_requested_again_and_is_up_at_once():
    layers = both(A)
    assert not layers.is_ready(OLD)
    layers.handle(LinkUp(A), 0.0)
    assert layers.is_ready(OLD)
    effects = layers.add(NEW, hyparview(), 0.0)
    (said,) = effects  # it has asked over the open link
    assert isinstance(said, OverlaySend)
    assert isinstance(said.message, LayerEnvelope)
    assert said.message.layer == NEW
    assert isinstance(said.message.message, Join)


def test_a_later_layer_learns_how_long_an_open_link_took():
    told = []

    class Overlay(FullMesh):
        def handle(self, input: OverlayInput, now: float) -> list[OverlayEffect]:
            told.append(input)
            return super().handle(input, now)

    layers = both(A)
    layers.handle(LinkUp(A, took_s=0.25), 0.0)
    layers.add(NEW, Overlay(), 9.0)
    assert told[-1] == LinkUp(A, took_s=0.25)


def test_a_link_is_closed_when_the_last_has_given_it_up():
    layers = both(A, B)
    layers.handle(LinkUp(A), 0.0)
    layers.handle(LinkUp(B), 0.0)
    layers.add(NEW, hyparview(), 0.0)
    layers.freeze(OLD)
    assert layers.neighbours(OLD) == {A, B}
    closed = {effect.peer for effect in layers.remove(OLD, "over") if isinstance(effect, DropLink)}
    assert len(closed) == 1  # the new one asks the other
    assert layers.remove(NEW, "over") == [DropLink(({A, B} - closed).pop(), "over")]


def test_links_of_an_overlay_that_was_left_follow_the_dead():
    layers = both(A)
    layers.freeze(OLD)
    assert [type(effect) for effect in layers.handle(changed(A, status=Status.DEAD), 0.0)] == [DropLink]
    assert layers.members == {}


def test_a_member_that_moved_is_dialled_anew_once():
    layers = both(A)
    layers.add(NEW, FullMesh(), 0.0)
    layers.handle(LinkUp(A), 0.0)
    effects = layers.handle(changed(A, port=2), 0.0)
    assert [type(effect) for effect in effects] == [DropLink, Connect]
    assert not layers.is_ready(OLD)
    layers.handle(LinkUp(A), 0.0)
    assert layers.is_ready(OLD)
    assert layers.is_ready(NEW)
    layers.handle(LinkDown(A), 0.0)
    assert not layers.is_ready(NEW)


def test_a_later_layer_learns_the_pinned_peers():
    layers = OverlayLayers()
    layers.handle(changed(A), 0.0)
    layers.handle(Pinned({A: {"gossip": "tcp://a:1"}, B: {"gossip": "tcp://b:1"}}), 0.0)
    (connect,) = layers.add(NEW, StaticOverlay(ME, ME, []), 0.0)
    assert connect == Connect(A, {"gossip": "tcp://a:1"})
    assert layers.neighbours(NEW) == {A}  # the other is dead, or not known yet
    assert layers.handle(changed(B, port=2), 0.0) == [Connect(B, {"gossip": "tcp://b:2"})]


def test_links_that_nobody_holds_mean_nothing():
    layers = both()
    assert layers.handle(LinkUp(A), 0.0) == []
    assert layers.is_ready(OLD)  # there is nobody to have for a neighbour
    assert layers.endpoints(A) == {}
