"""Saved actors start near their partitions' leaders, and each node still gets its share."""

import collections

import pytest

from fdn.services.actors.actor_placement import ActorNode, home_near_leader


@pytest.mark.parametrize(
    ("weights", "leaders", "near"),
    [
        ({"a": 1, "b": 1, "c": 1}, "aaabbbcc", 11 / 12),
        ({"a": 1, "b": 1, "c": 1, "d": 5}, "aaabbbcc", 3 / 8),
        ({"a": 1, "b": 1}, ["a", "x", "", "a", "a", "a", "a", "a"], 1 / 2),
        ({"a": 3}, "aaaaaaaa", 1),
        ({"a": 1, "b": 3}, "xxxxxxxx", 0),
    ],
)
def test_a_leader_gets_the_actors_of_its_partitions_up_to_its_share(weights, leaders, near):
    nodes = [ActorNode(name, name, weight=weight) for name, weight in weights.items()]
    homes = [home_near_leader(f"cart/{key}", nodes, [*leaders], key % 8) for key in range(4000)]
    shares = {name: 4000 * weight / sum(weights.values()) for name, weight in weights.items()}
    assert collections.Counter(homes) == pytest.approx(shares, abs=100)
    assert sum(home == leaders[key % 8] for key, home in enumerate(homes)) == pytest.approx(4000 * near, abs=100)


def test_a_leader_passes_on_the_actors_of_only_one_partition():
    nodes = [ActorNode(name, name) for name in "abc"]
    homes = {(home_near_leader(f"cart/{key}", nodes, [*"abcabcab"], key % 8), key % 8) for key in range(800)}
    assert sorted(partition for home, partition in homes if home == "c") == [2, 5, 6, 7]
