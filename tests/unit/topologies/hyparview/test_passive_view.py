import random

import pytest

from fdn.topologies.hyparview.messages import Peer
from fdn.topologies.hyparview.passive_view import PassiveView
from fdn.topologies.identity import NodeId


def peer(name, generation=1):
    return Peer(NodeId(name), (generation, 0))


@pytest.fixture
def view():
    view = PassiveView(3, random.Random(1))
    for name in ("a", "b", "c"):
        view.add(peer(name))
    return view


def test_past_the_bound_somebody_is_forgotten_for_each_new_peer(view):
    view.add(peer("d"))
    assert len(view) == 3
    assert "d" in view


def test_peers_sent_in_a_shuffle_are_evicted_first(view):
    view.add(peer("d"), evict_first=(NodeId("x"), NodeId("b")))
    assert sorted(view) == ["a", "c", "d"]


def test_the_later_incarnation_of_a_peer_is_kept(view):
    view.add(peer("a", 2))
    view.add(peer("a", 1))
    assert len(view) == 3
    assert view.discard(NodeId("a")) == peer("a", 2)
    assert view.discard(NodeId("a")) is None


def test_a_sample_is_of_different_peers_and_never_longer_than_the_view(view):
    assert len({it.node for it in view.sample(2)}) == 2
    assert len(view.sample(9)) == 3


def test_a_choice_omits_the_excluded_peers(view):
    assert view.choose(excluding=("a", "c")) == peer("b")
    assert view.choose(excluding=("a", "b", "c")) is None


def test_each_is_forgotten_with_about_the_same_probability():
    rng = random.Random(1)
    gone = dict.fromkeys("abcd", 0)
    for _ in range(4000):
        view = PassiveView(4, rng)
        for name in "abcde":
            view.add(peer(name))
        (missing,) = set("abcd") - set(view)
        gone[missing] += 1
    assert min(gone.values()) > 850
