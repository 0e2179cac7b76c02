import pytest

from fdn.topologies.identity import NodeId
from tools.sim.floods import Floods
from tools.sim.hyparview_study import grow

DEAD = [NodeId(f"n{number}") for number in range(0, 60, 2)]


@pytest.fixture
def grown():
    return grow(60, seed=3, cycles=5)


def played(network, origin):
    flood = network.flood(origin)
    network.settle()
    return flood.hops


@pytest.mark.parametrize("is_frozen", [False, True])
def test_figures_computed_from_the_graph_match_a_flood(is_frozen):
    one, other = grow(60, seed=3, cycles=5), grow(60, seed=3, cycles=5)
    for network in (one, other):
        network.is_frozen = is_frozen
        network.kill(DEAD)
    floods = Floods(one)
    for origin in (NodeId("n1"), NodeId("n1"), NodeId("n31"), NodeId("n59")):
        expected = played(other, origin)
        assert floods.hops(origin) == expected
        assert floods.reached(origin) == len(played(other, origin))
    assert one.messages == other.messages  # the same repairs


def test_at_rest_nothing_is_sent(grown):
    before = grown.world.event_count
    floods = Floods(grown)
    assert floods.reached(NodeId("n7")) == 60
    assert max(floods.hops(NodeId("n7")).values()) > 1
    assert grown.world.event_count == before
