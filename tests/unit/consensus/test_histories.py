"""The rules that tell two histories from an uncommitted tail, and pick the history that goes on."""

import pytest

from fdn.consensus.forks import LogSummary, fork_index, must_discard_log, newest_log, refuses_candidate
from fdn.consensus.raft.lineage import TENURES_MAX, UNKNOWN, Tenure, make_stamp
from fdn.consensus.raft.log import Log
from fdn.consensus.raft.messages import Entry, EntryKind, Snapshot

FIRST = Tenure(1, 1, 11, 1_000)
BEFORE = Tenure(3, 10, 33, 5_000)  # the restore lies between these two leaderships
AFTER = Tenure(2, 10, 22, 9_000)


def log(node, *lineage, committed=9, **more):
    term = lineage[-1].term
    facts = {"last_entry": (term, 20), "halves": (("a", "b", "c"),), "term": term} | more
    return LogSummary(node=node, lineage=lineage, committed=committed, **facts)


@pytest.mark.parametrize(
    ("one", "other", "fork"),
    [
        pytest.param(log("a", FIRST), log("b", FIRST, AFTER, committed=20), 0, id="uncommitted tail"),
        pytest.param(log("a", FIRST, committed=10), log("b", FIRST, AFTER), 10, id="committed tail"),
        pytest.param(log("a", FIRST, AFTER, committed=10, term=4), log("b", FIRST, BEFORE), 0, id="figure 8"),
        pytest.param(log("a", FIRST, AFTER, committed=10), log("b", FIRST, BEFORE), 10, id="leader lacks a commit"),
        pytest.param(log("a", FIRST, AFTER), log("b", FIRST, Tenure(2, 10, 23)), 10, id="reused term"),
        pytest.param(
            log("a", Tenure(2, 15, UNKNOWN), committed=15),
            log("b", FIRST, AFTER, committed=20, acknowledged={"a": (2, 12)}),
            0,
            id="compacted by an older release",
        ),
    ],
)
def test_only_a_difference_that_raft_cannot_produce_is_a_fork(one, other, fork):
    assert fork_index(one, other) == fork_index(other, one) == fork


@pytest.mark.parametrize(("leader", "is_decided"), [("", False), ("a", True)])
def test_a_wrong_clock_does_not_let_the_earlier_history_win(leader, is_decided):
    later = log("a", FIRST, AFTER, committed=20, leader=leader)
    earlier = log("c", FIRST, Tenure(3, 10, 33, 10**9), committed=20, acknowledged={"a": (3, 20)})
    assert (must_discard_log(later, earlier), must_discard_log(earlier, later, has_kept_lead=True)) == (
        False,
        is_decided,
    )


def test_a_thawed_leader_of_the_earlier_history_does_not_win():
    assert not must_discard_log(log("a", FIRST, AFTER, committed=20), log("c", FIRST, BEFORE, committed=20, leader="c"))


def test_of_two_lasting_leaders_the_later_one_wins():
    later, earlier = log("a", FIRST, AFTER, committed=20, leader="a"), log("c", FIRST, BEFORE, committed=20, leader="c")
    assert not must_discard_log(earlier, later)
    assert must_discard_log(earlier, later, has_kept_lead=True)
    assert not must_discard_log(later, earlier, has_kept_lead=True)


def test_a_voter_defends_a_later_tail_while_a_majority_may_hold_it():
    voter, candidate = log("a", FIRST, AFTER), log("c", FIRST, BEFORE, committed=20)
    assert refuses_candidate(voter, candidate, [candidate])
    assert newest_log([voter, candidate]) is voter
    assert not refuses_candidate(voter, candidate, [candidate, log("b", FIRST, BEFORE)])


def test_a_snapshot_keeps_the_identity_and_a_bounded_lineage():
    whole = Log(Snapshot(0, 0), [Entry(it, it, EntryKind.EMPTY, make_stamp(7 * it, it)) for it in range(1, 301)])
    received = Log(whole.snapshot_at(300, 0, b""))
    assert (received.identity, len(received.lineage(300))) == (whole.identity, TENURES_MAX)
    whole.truncate(300)
    assert whole.identity != received.identity
