"""Whole clusters change their overlay on a virtual clock, and whatever happens meanwhile, all end with the same."""

import random
from collections.abc import Callable
from typing import Any, cast

import pytest

from fdn.topologies.client_server.client_server import ClientServer
from fdn.topologies.client_server.settings import ClientServerSettings
from fdn.topologies.full_mesh import FullMesh
from fdn.topologies.hyparview import Peer
from fdn.topologies.hyparview.hyparview import HyParView
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from fdn.topologies.overlay import Overlay, OverlayMessage, OverlayReceived, OverlaySend
from fdn.topologies.static import StaticOverlay
from fdn.topologies.swim import MemberChanged, Status, Tick
from fdn.topologies.switching import (
    CommitSwitch,
    OverlaySwitcher,
    Shape,
    Switch,
    SwitchCommitResult,
    Switched,
    SwitchEnded,
    SwitchingSettings,
)
from fdn.topologies.switching.messages import (
    AnnounceDecision,
    DecisionAck,
    Layer,
    LayerEnvelope,
    PrepareSwitch,
    SwitchReady,
    TopologyDecision,
)
from tools.sim.graphs import components
from tools.sim.overlay_network import Host, OverlayNetwork, claim_of, is_server, peer_of, pin

FULL_MESH, HYPARVIEW, CLIENT_SERVER, STATIC = Shape.FULL_MESH, Shape.HYPARVIEW, Shape.CLIENT_SERVER, Shape.STATIC
SETTINGS = SwitchingSettings()
REST_S = 30.0  # until clients are where they belong


def maker(me: Peer, rng: random.Random) -> Callable[[Shape], Overlay]:
    def make(shape: Shape) -> Overlay:
        if shape is FULL_MESH:
            return FullMesh()
        if shape is HYPARVIEW:
            return HyParView(me, HyParViewSettings(), rng)
        if shape is CLIENT_SERVER:
            return ClientServer(me.node, me.endpoints, is_server(me.node), ClientServerSettings(), rng)
        if me.node == "n3":
            raise ValueError("it has no list")
        return StaticOverlay(me.node, me.node, [("n0", "n1")])

    return make


class Cluster(OverlayNetwork):
    """Switchers, and what they told."""

    def __init__(self, seed: int, count: int, first: Shape = FULL_MESH, latency: tuple[float, float] = (0.001, 0.01)):
        self.events: list[tuple[NodeId, Any]] = []
        self.consensus: Callable[[Layer], SwitchCommitResult | None] = SwitchCommitResult

        def make(me: Peer, rng: random.Random) -> Overlay:
            switcher = OverlaySwitcher(me.node, first, maker(me, rng), SETTINGS, joins=me.node != "n0")
            return cast("Overlay", switcher)

        super().__init__(seed, make, latency=latency)
        for index in range(count):
            self.start_member(f"n{index}")
        self.run(5.0)

    def _carry_out(self, host: Host, effects: Any) -> None:
        effects = list(effects)
        self.events += [(host.id, effect) for effect in effects if isinstance(effect, Switched | SwitchEnded)]
        super()._carry_out(host, effects)
        for effect in effects:
            if isinstance(effect, CommitSwitch) and (answer := self.consensus(effect.layer)) is not None:
                self.feed(host, cast("Any", answer))

    def core(self, name: str) -> OverlaySwitcher:
        return cast("OverlaySwitcher", self.hosts[NodeId(name)].overlay)

    def cores(self) -> list[OverlaySwitcher]:
        return [cast("OverlaySwitcher", host.overlay) for host in self.living()]

    def switch(self, shape: Shape) -> None:
        lead = self.hosts[self.cores()[0].coordinator]
        self.feed(lead, cast("Any", Switch(shape)))

    def ends(self) -> list[SwitchEnded]:
        return [event for _, event in self.events if isinstance(event, SwitchEnded)]

    def log_ends(self) -> set[Shape]:
        return {core.shape for core in self.cores()}

    def is_whole(self) -> bool:
        return components(self.graph()) == [len(self.living())]


@pytest.mark.parametrize("count", [1, 2, 3, 25])
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.long(keep_one_in=3)
def test_the_cluster_stays_connected_while_switching_there_and_back(seed: int, count: int):
    cluster = Cluster(seed, count)
    for shape in (HYPARVIEW, CLIENT_SERVER, FULL_MESH):
        cluster.switch(shape)
        for _ in range(60):
            cluster.run(0.1)
            assert cluster.is_whole()
        assert cluster.log_ends() == {shape}
        cluster.run(REST_S)
        assert cluster.asymmetric() == []
        for host in cluster.living():
            assert host.links.keys() == host.overlay.neighbours()  # the old ones are closed
    ends = cluster.ends()
    assert [(end.why_not, end.late) for end in ends] == [("", ())] * 3
    assert [end.settled.epoch for end in ends] == [2, 3, 4]
    assert {core.settled for core in cluster.cores()} == {ends[-1].settled}


def test_links_that_both_overlays_want_stay_open():
    cluster = Cluster(3, 8)
    cluster.switch(HYPARVIEW)
    cluster.run(SETTINGS.drain_s / 2)
    assert cluster.log_ends() == {HYPARVIEW}
    for host in cluster.living():
        assert {host.dials[peer] for peer in host.overlay.neighbours()} == {1}


def test_a_member_that_cannot_run_the_topology_blocks_the_switch():
    cluster = Cluster(1, 6)
    cluster.switch(STATIC)
    cluster.run(6.0)
    assert cluster.log_ends() == {FULL_MESH}
    (end,) = cluster.ends()
    assert "n3 cannot: it has no list" in end.why_not
    assert end.settled.layer.shape == FULL_MESH
    assert {core.settled for core in cluster.cores()} == {end.settled}
    assert all(core.planned is None for core in cluster.cores())
    assert all(len(host.links) == 5 for host in cluster.living())


def test_an_overlay_that_does_not_stand_in_time_is_given_up():
    cluster = Cluster(1, 3)  # without n3 all can have it, and n2 has no neighbour in it
    cluster.switch(STATIC)
    cluster.run(SETTINGS.timeout_s + 2)
    (end,) = cluster.ends()
    assert end.why_not == "it was not ready in time at n2"
    assert cluster.log_ends() == {FULL_MESH}


def test_a_fragmented_overlay_does_not_keep_its_fragments_from_the_next():
    cluster = Cluster(1, 3, first=STATIC)  # n2 has no neighbour in it
    assert not cluster.is_whole()
    cluster.switch(FULL_MESH)
    cluster.run(6.0)
    (end,) = cluster.ends()
    assert (end.why_not, end.late) == ("", ())
    assert cluster.log_ends() == {FULL_MESH}
    assert cluster.is_whole()


def test_consensus_has_the_last_word_and_orders_decisions():
    cluster = Cluster(2, 5)
    cluster.consensus = lambda layer: SwitchCommitResult(layer, why_not="no majority can be reached")
    cluster.switch(HYPARVIEW)
    cluster.run(REST_S)
    assert [end.why_not for end in cluster.ends()] == ["no majority can be reached"]
    assert cluster.log_ends() == {FULL_MESH}
    cluster.consensus = lambda layer: SwitchCommitResult(layer, revision=10**9)  # after a day of many writes
    cluster.switch(HYPARVIEW)
    cluster.run(REST_S)
    assert cluster.log_ends() == {HYPARVIEW}
    assert {core.settled.epoch for core in cluster.cores()} == {10**9 + 3}  # after 1 and 2


def test_without_a_word_of_consensus_nothing_changes():
    cluster = Cluster(2, 5)
    cluster.consensus = lambda layer: None
    cluster.switch(HYPARVIEW)
    cluster.run(2 * SETTINGS.timeout_s)
    assert "not decided it in time" in cluster.ends()[0].why_not
    assert cluster.log_ends() == {FULL_MESH}


def test_a_member_that_does_not_reply_blocks_the_switch():
    cluster = Cluster(2, 10)
    cluster.kill([NodeId("n7")])  # membership has not noticed
    cluster.switch(HYPARVIEW)
    cluster.run(SETTINGS.timeout_s - 1)
    assert cluster.log_ends() == {FULL_MESH}
    cluster.run(10.0)
    (end,) = cluster.ends()
    assert end.why_not == "it was not ready in time at n7"
    assert end.late == ("n7",)
    assert cluster.log_ends() == {FULL_MESH}


def test_a_member_that_dies_meanwhile_does_not():
    cluster = Cluster(2, 10)
    cluster.kill([NodeId("n7")])
    cluster.switch(HYPARVIEW)
    cluster.run(3.0)
    cluster.bury([NodeId("n7")])
    cluster.run(5.0)
    assert cluster.log_ends() == {HYPARVIEW}


@pytest.mark.parametrize("after_s", [0.002, 0.01, 0.02, 0.03, 0.04, 0.06, 0.1])
def test_when_the_leader_dies_the_next_goes_on(after_s: float):
    cluster = Cluster(4, 12)
    cluster.switch(HYPARVIEW)
    cluster.run(after_s)
    dead = cluster.cores()[1].coordinator
    cluster.kill([dead], notice=True)
    cluster.run(1.0)
    cluster.bury([dead])
    cluster.run(4 * SETTINGS.timeout_s)
    assert len(cluster.log_ends()) == 1
    assert len({core.settled.layer for core in cluster.cores()}) == 1
    assert all(core.planned is None for core in cluster.cores())
    assert cluster.is_whole()


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.long(keep_one_in=3)
def test_with_lost_messages_all_end_with_the_same(seed: int):
    cluster = Cluster(seed, 12)
    cluster.drop = lambda one, other, message: (
        isinstance(message, PrepareSwitch | SwitchReady | AnnounceDecision | DecisionAck) and cluster.rng.random() < 0.3
    )
    cluster.switch(HYPARVIEW)
    cluster.run(2 * SETTINGS.timeout_s)
    assert cluster.log_ends() == {HYPARVIEW}
    assert len({core.settled for core in cluster.cores()}) == 1


@pytest.mark.parametrize("shape", [HYPARVIEW, CLIENT_SERVER])
def test_a_pinned_member_that_is_dead_does_not_keep_all_from_it(shape: Shape):
    cluster = Cluster(2, 8)
    pin(cluster, ["n1", "n2", "n3"])
    cluster.kill([NodeId("n3")], notice=True)
    cluster.bury([NodeId("n3")])
    cluster.switch(shape)
    cluster.run(5.0)
    assert cluster.log_ends() == {shape}
    cluster.start_member("n3", generation=2)
    cluster.run(SETTINGS.timeout_s)
    assert NodeId("n3") in cluster.core("n1").neighbours()


def test_a_leader_wrongly_declared_dead_follows_its_successor():
    cluster = Cluster(2, 5)
    lead = cluster.hosts[NodeId("n0")]
    cluster.drop = lambda one, other, message: isinstance(message, SwitchReady)
    cluster.switch(HYPARVIEW)
    cluster.run(1.5)
    layer = cluster.core("n0").planned
    assert layer is not None
    decided = TopologyDecision(layer.epoch, NodeId("n1"), layer)
    cluster.feed(lead, OverlayReceived(NodeId("n1"), AnnounceDecision(decided)))
    cluster.run(2 * SETTINGS.timeout_s)
    (end,) = cluster.ends()
    assert (end.settled, end.why_not) == (decided, "")
    assert {core.settled for core in cluster.cores()} == {decided}


def test_a_leader_that_slept_through_the_decision_is_notified():
    cluster = Cluster(2, 5)
    cluster.consensus = lambda layer: None
    cluster.switch(HYPARVIEW)
    cluster.run(3.0)
    layer = cluster.core("n0").planned
    assert layer is not None
    decided = TopologyDecision(layer.epoch, NodeId("n1"), layer)  # by who led on, while n0 heard nothing
    cluster.drop = lambda one, other, message: other == "n0"
    for host in cluster.living()[1:]:
        cluster.feed(host, OverlayReceived(NodeId("n1"), AnnounceDecision(decided)))
    cluster.run(0.5)
    cluster.drop = None
    lead = cluster.core("n0")
    lead._decide(lead._leader_state, "too late", cluster.now)  # type: ignore[arg-type]  # its own timer was first
    cluster.run(3.0)
    assert {core.settled for core in cluster.cores()} == {decided}
    assert cluster.log_ends() == {HYPARVIEW}


def test_a_node_that_joins_meanwhile_does_not_lead_because_it_knows_few_members():
    core = OverlaySwitcher(NodeId("a"), FULL_MESH, maker(peer_of("a"), random.Random(1)), SETTINGS, joins=True)
    plan = PrepareSwitch(Layer(2, NodeId("n0"), HYPARVIEW), NodeId("n0"), 1, True)
    core.handle(OverlayReceived(NodeId("n1"), plan), 0.0)
    effects = core.handle(MemberChanged(NodeId("n1"), None, claim_of("n1"), 0.0), 0.0)
    assert not [said for said in effects if isinstance(said, OverlaySend) and isinstance(said.message, PrepareSwitch)]


def test_a_node_that_knows_no_server_yet_follows_when_it_does():
    servers: list[str] = []

    def make(shape: Shape) -> Overlay:
        if shape is CLIENT_SERVER and not servers:
            raise ValueError("no member is a server")
        return maker(peer_of("n9"), random.Random(1))(shape)

    core = OverlaySwitcher(NodeId("n9"), FULL_MESH, make, SETTINGS, joins=True)
    core.handle(MemberChanged(NodeId("n1"), None, claim_of("n1"), 0.0), 0.0)
    settled = TopologyDecision(2, NodeId("n0"), Layer(2, NodeId("n0"), CLIENT_SERVER))
    core.handle(OverlayReceived(NodeId("n1"), AnnounceDecision(settled)), 0.0)
    assert core.shape is FULL_MESH
    servers.append("n4")
    core.handle(MemberChanged(NodeId("n4"), None, claim_of("n4"), 0.0), 1.0)
    core.handle(Tick(), 1.0 + SETTINGS.timeout_s)
    assert core.shape is CLIENT_SERVER


def test_two_that_both_believe_to_lead_end_with_one_decision():
    cluster = Cluster(5, 12)
    for name, shape in (("n0", HYPARVIEW), ("n5", CLIENT_SERVER)):
        cluster.feed(cluster.hosts[NodeId(name)], cast("Any", Switch(shape)))
    cluster.run(3 * SETTINGS.timeout_s)
    assert len({core.settled for core in cluster.cores()}) == 1
    assert len(cluster.log_ends()) == 1
    assert cluster.is_whole()


def test_an_absent_node_follows_when_it_returns():
    cluster = Cluster(6, 10)
    away = NodeId("n9")
    others = [host.id for host in cluster.living() if host.id != away]
    cluster.cut = lambda one, other: away in (one, other)
    cluster.run(1.0)
    cluster.bury([away])
    for node in others:
        cluster.tell(cluster.hosts[away], node, Status.DEAD)
    cluster.switch(HYPARVIEW)
    cluster.run(5.0)
    assert cluster.core("n1").shape is HYPARVIEW
    assert cluster.core(away).shape is FULL_MESH
    cluster.cut = None
    for node in others:
        cluster.tell(cluster.hosts[node], away)
        cluster.tell(cluster.hosts[away], node)
    cluster.run(SETTINGS.timeout_s + 10)
    assert cluster.log_ends() == {HYPARVIEW}
    assert cluster.is_whole()


def test_a_joiner_with_other_settings_adopts_the_clusters_topology():
    cluster = Cluster(7, 5)
    make = cluster.make

    def other(me: Peer, rng: random.Random) -> Overlay:
        return cast("Overlay", OverlaySwitcher(me.node, HYPARVIEW, maker(me, rng), SETTINGS, joins=True))

    cluster.make = other
    cluster.start_member("n9")
    cluster.make = make
    cluster.run(SETTINGS.timeout_s + 5)
    assert cluster.log_ends() == {FULL_MESH}


def test_a_switch_that_cannot_begin_is_reported_at_once():
    cluster = Cluster(1, 3)
    lead = cluster.core("n0")
    with pytest.raises(ValueError, match="full-mesh already"):
        lead.handle(Switch(FULL_MESH), cluster.now)
    lead.handle(Switch(HYPARVIEW), cluster.now)
    with pytest.raises(ValueError, match="a switch to hyparview is under way"):
        lead.handle(Switch(CLIENT_SERVER), cluster.now)


def test_broadcasts_use_the_old_and_the_new_overlay_during_a_switch():
    cluster = Cluster(2, 20)
    core = cluster.core("n1")
    assert core.broadcast_peers() == frozenset()  # in a full mesh everybody is told directly
    cluster.switch(HYPARVIEW)
    cluster.run(SETTINGS.drain_s + 1)
    former = core.neighbours()
    assert core.broadcast_peers() == former
    cluster.switch(CLIENT_SERVER)
    cluster.run(0.5)
    assert core.shape is CLIENT_SERVER
    assert core.broadcast_peers() >= former | core.neighbours()
    cluster.run(SETTINGS.drain_s)
    assert core.broadcast_peers() == core.neighbours()


def test_implausible_and_stale_messages_are_counted():
    cluster = Cluster(1, 3)
    host, other = cluster.hosts[NodeId("n0")], NodeId("n1")
    past = Layer(0, NodeId("n7"), HYPARVIEW)
    later = TopologyDecision(9, other, Layer(9, other, "of-a-later-version"))

    class Foreign(OverlayMessage, frozen=True, tag="Foreign"):
        pass

    for message in (LayerEnvelope(past, Foreign()), SwitchReady(past), Foreign(), AnnounceDecision(later, 1)):
        before = cluster.core("n0").stats().ignored
        cluster.feed(host, OverlayReceived(other, message))
        assert cluster.core("n0").stats().ignored == before + 1
    assert cluster.core("n0").shape is FULL_MESH


def test_no_lie_leaves_a_cluster_without_epochs():
    cluster = Cluster(1, 3)
    last = Layer(2**64 - 1, NodeId("n9"), "hyparview")
    for message in (
        PrepareSwitch(last, NodeId("n9"), 1, True),
        AnnounceDecision(TopologyDecision(last.epoch, NodeId("n9"), last), 1, True),
    ):
        cluster.feed(cluster.hosts[NodeId("n1")], OverlayReceived(NodeId("n9"), message))
    cluster.run(5.0)
    assert cluster.log_ends() == {FULL_MESH}
    cluster.switch(HYPARVIEW)
    cluster.run(SETTINGS.timeout_s)
    assert cluster.log_ends() == {HYPARVIEW}
