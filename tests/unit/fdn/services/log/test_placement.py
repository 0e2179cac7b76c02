import collections

import pytest

from fdn.services.log.placement import ReplicaHealth, ranked, wanted_replicas
from fdn.services.log.records import LogMetadata, StreamPolicy


@pytest.mark.parametrize(
    ("count", "copies", "fit", "lost", "wanted"),
    [
        (3, "abc", "abd", "", "abc"),
        (3, "abc", "abd", "c", "abd"),
        (3, "abc", "ab", "c", "abc"),
        (0, "a", "ab", "", "ab"),
        (2, "abc", "ac", "", "ac"),
        (1, "abc", "abc", "", "a"),
    ],
)
def test_only_a_lost_copy_is_replaced_and_the_leader_stays(count, copies, fit, lost, wanted):
    row = LogMetadata("s", policy=StreamPolicy(copies=count), leader="a", copies=tuple(copies))
    assert set(wanted_replicas(row, ReplicaHealth(fit=frozenset(fit), lost=frozenset(lost)))) == set(wanted)


@pytest.mark.parametrize(("lost", "stays"), [("n2-x/old", False), ("n2-y/old", False), ("n3-x/old", True)])
def test_a_lost_copy_goes_without_a_replacement_if_its_node_has_a_new_store(lost, stays):
    fit = ("n1-x/one", "n2-x/new")
    row = LogMetadata("s", leader=fit[0], copies=(*fit, lost))
    assert set(wanted_replicas(row, ReplicaHealth(fit=frozenset(fit), lost=frozenset([lost])))) == {
        *fit,
        *[lost] * stays,
    }


def test_streams_spread_evenly():
    firsts = collections.Counter(ranked(f"s{number}", "abc")[0] for number in range(300))
    assert all(75 < firsts[copy] < 125 for copy in "abc")
