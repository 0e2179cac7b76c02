"""The promise of N, R and W, beside the slow and obvious way to see it: go through all sets."""

import itertools

import pytest

from fdn.consensus.registers.quorum import Quorum


@pytest.mark.parametrize("count", range(1, 7))
def test_strict_is_when_every_two_quorums_meet(count):
    replicas = tuple(f"n{number}" for number in range(count))
    for r, w in itertools.product(range(1, count + 1), repeat=2):
        readers, writers = itertools.combinations(replicas, r), [*itertools.combinations(replicas, w)]
        all_meet = all({*some} & {*others} for some in readers for others in writers)
        assert Quorum(replicas, r, w).is_strict == all_meet, (count, r, w)


@pytest.mark.parametrize(
    ("replicas", "r", "w"), [((), 1, 1), (("a", "a"), 1, 1), (("a",), 0, 1), (("a",), 1, 2), (("a", "b"), 3, 1)]
)
def test_refuses_what_cannot_be(replicas, r, w):
    with pytest.raises(ValueError, match="expected"):
        Quorum(replicas, r, w)
