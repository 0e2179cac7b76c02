from fdn.topologies.hyparview.distances import NeighborDistances
from fdn.topologies.identity import NodeId

A, B, C, D = map(NodeId, "abcd")


def measured(**took_s):
    distances = NeighborDistances(unbiased_count=1)
    for node, seconds in took_s.items():
        distances.opened(NodeId(node), seconds)
    return distances


def test_the_farthest_but_one_is_given_up_for_one_that_is_clearly_nearer():
    distances = measured(a=0.5, b=0.25, c=0.125, d=0.24)
    assert distances.farthest([A, B, C]) == B
    assert distances.is_nearer(C, than=B)
    assert not distances.is_nearer(D, than=B)  # it may as well be chance
    assert not distances.is_nearer(NodeId("unknown"), than=B)


def test_an_unmeasured_link_is_not_given_up():
    distances = measured(a=0.5)
    assert distances.farthest([A, B]) is None
    distances.opened(B, 0.0)
    assert distances.farthest([A, B]) is None


def test_links_that_are_gone_are_forgotten():
    distances = measured(a=0.5, b=0.25)
    distances.forget(A)
    assert distances.farthest([A, B]) is None
