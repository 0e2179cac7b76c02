"""A witness: half of the voters with data may die at once, and it costs neither a write nor the group."""

import itertools

import pytest

from fdn.consensus.identity import Term
from fdn.consensus.raft.interface import ConnectionLost, RaftRole, Refusal, RequestOutcome
from fdn.consensus.raft.messages import AppendEntries, InstallSnapshot
from tests.unit.consensus.raft.driver import Cluster, nid

DATA = ("a", "b", "c", "d")


@pytest.fixture
def cluster():
    cluster = Cluster((*DATA, "w"), witnesses="w")
    cluster.elect("a")
    return cluster


def lose(cluster, *names):
    for name in names:
        cluster.crash(name)
    for name, node in cluster.nodes.items():
        if node.is_up:
            for lost in names:
                cluster.give(name, ConnectionLost(nid(lost)))


def test_a_witness_gets_no_entries_and_is_not_consulted_while_the_others_suffice(cluster):
    seen = []

    def look(letter):
        seen.append(letter)
        return False

    cluster.propose("a", count=5)
    cluster.settle(look)
    assert len(cluster.acknowledged) == 5
    assert not [it for it in seen if it.receiver == "w" and isinstance(it.message, AppendEntries | InstallSnapshot)]
    assert cluster["w"].status().last_index == 0


@pytest.mark.parametrize("dead", list(itertools.combinations(DATA, 2)), ids="".join)
def test_any_half_of_the_data_may_die_and_nothing_acknowledged_is_lost(cluster, dead):
    write = cluster.propose("a")
    slow = next(it for it in DATA if it not in ("a", *dead))
    cluster.settle(lambda letter: letter.receiver == slow)  # of the survivors only one holds it
    lose(cluster, *dead)
    cluster.settle()
    cluster.elapse(1.0)
    leader = cluster.leader()
    assert leader in set(DATA) - set(dead)
    again = cluster.propose(leader)
    cluster.settle()
    assert {write, again} <= cluster.acknowledged.keys()
    kept = {index for index, _ in cluster.nodes[leader].machine.values}
    assert set(cluster.acknowledged.values()) <= kept


def test_a_witness_does_not_vote_for_members_that_lack_entries_it_attested_to(cluster):
    lose(cluster, "c", "d")
    cluster.propose("a")
    cluster.settle()
    attested = cluster["w"].status().last_index
    assert attested == cluster["a"].status().commit_index
    lose(cluster, "a", "b")
    for name in ("c", "d"):
        cluster.restart(name)
    cluster.elapse(3.0)
    assert cluster.leader() is None
    cluster.restart("b")
    cluster.elapse(3.0)
    assert cluster.leader() == "b"


def test_a_restart_keeps_what_it_attested_to(cluster):
    lose(cluster, "c", "d")
    cluster.propose("a")
    cluster.settle()
    before = cluster["w"].status()
    cluster.crash("w")
    cluster.restart("w")
    after = cluster["w"].status()
    assert (after.last_index, after.term) == (before.last_index, before.term)
    assert before.last_index > 0


def test_a_witness_refuses_reads(cluster):
    answer = cluster.answer(cluster.read("w"))
    assert (answer.refusal, answer.leader) == (Refusal.NOT_LEADER, "a")


def test_a_witness_refuses_a_read_requested_before_it_knew_its_role():
    cluster = Cluster(("a", "b"))
    cluster.add("w")
    cluster.elect("a")
    cluster.change("a", ("a", "b", "w"), witnesses="w")
    cluster.settle()
    cluster.elapse(0.2)
    read = cluster.read("w")
    cluster.settle()
    assert read not in cluster.answers
    lose(cluster, "b")
    cluster.propose("a")
    cluster.settle()
    assert cluster.answer(read).refusal is Refusal.NOT_LEADER


def test_a_witness_never_leads(cluster):
    assert cluster.answer(cluster.transfer("a", "w")).refusal is Refusal.INVALID
    cluster.isolate("w")
    cluster.elapse(5.0)
    assert cluster.nodes[nid("w")].role is RaftRole.FOLLOWER
    assert cluster["w"].status().term == Term(1)


def test_a_witness_is_added_without_catching_up_and_can_be_removed():
    cluster = Cluster(("a", "b"))
    cluster.add("w")
    cluster.elect("a")
    cluster.propose("a", count=3)
    cluster.settle()
    request = cluster.change("a", ("a", "b", "w"), witnesses="w")
    cluster.settle()
    assert cluster.answer(request).outcome is RequestOutcome.DONE
    assert cluster["a"].status().configuration.witnesses == ("w",)
    lose(cluster, "b")
    cluster.propose("a")
    cluster.settle()
    assert len(cluster.acknowledged) == 4
    cluster.restart("b")
    cluster.elapse(0.2)
    request = cluster.change("a", ("a", "b"))
    cluster.settle()
    assert cluster.answer(request).outcome is RequestOutcome.DONE
    assert cluster["a"].status().configuration.witnesses == ()


def test_a_witness_is_never_promoted():
    """Its log stands for data that it never had."""
    cluster = Cluster(("a", "b", "w"), witnesses="w")
    cluster.elect("a")
    lose(cluster, "b")
    cluster.propose("a")
    cluster.settle()
    cluster.restart("b")
    cluster.elapse(0.2)
    cluster.change("a", ("a", "b"))
    cluster.settle()
    request = cluster.change("a", ("a", "b", "w"))
    cluster.settle()
    cluster.elapse(61.0)
    assert cluster.answer(request).refusal is Refusal.NOT_CAUGHT_UP
    assert cluster.nodes[nid("w")].machine.values == []


@pytest.mark.parametrize(
    ("voters", "learners", "witnesses", "why"),
    [
        ("abcw", "", "c", "holds data"),
        ("abcd", "w", "", "cannot become a learner"),
        ("abcdw", "", "x", "without a vote"),
        ("abcdwx", "", "x", "may be one witness"),
    ],
)
def test_changes_that_make_no_sense(cluster, voters, learners, witnesses, why):
    answer = cluster.answer(cluster.change("a", voters, learners, witnesses))
    assert answer.refusal is Refusal.INVALID
    assert why in answer.detail
