"""An idle group is nearly silent, keeps a running leader, and replaces a silent one as early as a busy group."""

import collections
import itertools

import msgspec
import pytest

from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.raft.interface import ConnectionLost, RaftRole, RequestOutcome
from fdn.consensus.raft.messages import Heartbeat, HeartbeatReply, decode, encode
from fdn.consensus.raft.settings import RaftSettings
from tests.unit.consensus.raft.driver import Cluster, nid

BUSY = RaftSettings(heartbeat_interval_s=0.08, lease_s=0.16)
IDLE = msgspec.structs.replace(BUSY, quiescent_round_s=1.0)
PHASES_S = [number * 0.0437 for number in range(24)]  # across all keep-alives of a round


def idle(voters="abc", settings=IDLE, phase_s=0.0, **options):
    cluster = Cluster(voters, settings=settings, seed=int(phase_s * 1e4), **options)
    cluster.elect("a")
    cluster.elapse(2.0 + phase_s)
    return cluster


def sent_in(cluster, seconds):
    """Count the messages by their receiver."""
    sent = collections.Counter()
    cluster.elapse(seconds, lambda letter: sent.update([letter.receiver]))
    return sent


def seconds_until(cluster, condition):
    began = cluster.now
    while not condition():
        assert cluster.now - began < 3.0
        cluster.elapse(0.002)
    return cluster.now - began


def quiescent(cluster):
    return "".join(name for name, node in cluster.nodes.items() if node.is_up and node.raft.is_quiescent)


@pytest.mark.parametrize(
    ("voters", "witnesses", "expected"),
    [
        ("abc", "", {"a": 20, "b": 80, "c": 10}),
        ("abw", "w", {"a": 20, "b": 80, "w": 10}),
        ("abcde", "", {"a": 40, "b": 80, "c": 80, "d": 10, "e": 10}),
    ],
)
def test_only_the_sentinels_hear_more_than_one_round_a_second(voters, witnesses, expected):
    cluster = idle(voters, witnesses=witnesses)
    assert sent_in(cluster, 10.0) == expected
    assert all(peer.contact_age_s < 0.25 for peer in cluster["a"].status().peers.values())


def test_one_member_that_has_not_agreed_keeps_the_group_busy():
    assert sent_in(idle(own={nid("c"): BUSY}), 10.0) == {"a": 250, "b": 125, "c": 125}


def test_the_heartbeats_of_an_older_release_agree_to_nothing():
    assert decode(msgspec.msgpack.encode(["Heartbeat/1", 2, 3, 4, 0, 0.0, 9])).pause_s == 0
    assert not decode(msgspec.msgpack.encode(["HeartbeatReply/1", 2, 4, 0, 9])).can_quiesce
    heartbeat = Heartbeat(Term(2), LogIndex(3), 4, history=9, pause_s=1.0)
    assert msgspec.msgpack.decode(encode(heartbeat)) == ["Heartbeat/1", 2, 3, 4, -1, 0.0, 9, 1.0]
    reply = HeartbeatReply(Term(2), 4, history=9, can_quiesce=True)
    assert msgspec.msgpack.decode(encode(reply)) == ["HeartbeatReply/1", 2, 4, 0, 9, True]


def failover_s(voters, settings, phase_s, silent):
    cluster = idle(voters, settings, phase_s)
    cluster.isolate(*silent)
    return seconds_until(cluster, lambda: cluster.leader() not in (None, "a"))


@pytest.mark.parametrize(
    ("voters", "silent", "slots"), [("abc", "a", 1), ("abcde", "a", 1), ("abcde", "ab", 2), ("abcde", "ae", 1)]
)
def test_a_silent_leader_is_replaced_within_the_slot_of_a_busy_group(voters, silent, slots):
    quiet, busy = ([failover_s(voters, it, phase_s, silent) for phase_s in PHASES_S] for it in (IDLE, BUSY))
    assert max(*quiet, *busy) <= 0.25 + slots * 0.25 / len(voters) + 0.002
    assert sum(quiet) <= sum(busy) + 0.01 * len(PHASES_S)


@pytest.mark.parametrize("order", ["bc", "cb"])
def test_a_closed_connection_starts_the_election_at_once(order):
    cluster = idle()
    cluster.crash("a")
    for name in order:
        cluster.give(name, ConnectionLost(nid("a")))
        cluster.elapse(0.02)
    assert cluster.leader() in ("b", "c")


@pytest.mark.parametrize(("follower", "phase_s"), list(itertools.product("bc", PHASES_S[::3])))
def test_a_follower_that_loses_the_leader_deposes_nobody(follower, phase_s):
    cluster = idle(phase_s=phase_s)
    cluster.cut |= {("a", follower), (follower, "a")}
    cluster.elapse(3.0)
    assert (cluster.leader(), cluster["a"].term) == ("a", 1)
    cluster.heal()
    cluster.elapse(1.5)
    assert quiescent(cluster) == "abc"


def test_a_restarted_sentinel_is_refused_although_the_leader_cannot_hear_it():
    cluster = idle(phase_s=0.5)
    cluster.crash("b")
    cluster.restart("b")
    cluster.cut |= {("a", "b"), ("b", "a")}
    cluster.elapse(3.0)
    assert (cluster.leader(), cluster["a"].term) == ("a", 1)


@pytest.mark.parametrize("phase_s", PHASES_S[::3])
def test_a_leader_that_pauses_for_less_than_the_tolerance_of_a_busy_group_stays(phase_s):
    cluster = idle(phase_s=phase_s)
    cluster.nodes["a"].is_up = False
    cluster.elapse(0.16)
    cluster.nodes["a"].is_up = True
    cluster.elapse(1.0)
    assert (cluster.leader(), cluster["a"].term) == ("a", 1)


@pytest.mark.parametrize("lease", [False, True])
def test_a_cut_off_leader_serves_no_read_and_steps_down_a_timeout_after_it(lease):
    cluster = idle(phase_s=0.1)
    cluster.isolate("a")
    read = cluster.read("a", lease)
    cluster.elapse(0.26)
    assert cluster["a"].role is not RaftRole.LEADER
    assert cluster.answer(read).outcome is RequestOutcome.REFUSED


@pytest.mark.parametrize("phase_s", PHASES_S[::3])
def test_a_leader_that_hears_nobody_steps_down_after_its_next_round(phase_s):
    cluster = idle(phase_s=phase_s)
    cluster.cut |= {("b", "a"), ("c", "a")}
    assert seconds_until(cluster, lambda: cluster["a"].role is not RaftRole.LEADER) <= 1.252


def test_reads_leave_the_group_quiescent_but_a_lease_does_not():
    cluster = idle()
    reads = [cluster.read(name) for name in "aabc"]
    cluster.settle()
    assert {cluster.answer(read).outcome for read in reads} == {RequestOutcome.DONE}
    assert quiescent(cluster) == "abc"
    cluster.read("a", lease=True)
    cluster.settle()
    cluster.elapse(IDLE.lease_idle_s - 0.1)
    assert not quiescent(cluster)
    assert cluster.answer(cluster.read("a", lease=True)).outcome is RequestOutcome.DONE
    cluster.elapse(IDLE.lease_idle_s + 1.2)
    assert quiescent(cluster) == "abc"


@pytest.mark.parametrize(
    "act",
    [
        lambda cluster: cluster.propose("a"),
        lambda cluster: cluster.transfer("a", "b"),
        lambda cluster: cluster.change("a", "abw", "d"),
        lambda cluster: cluster.give("a", ConnectionLost(nid("b"))),
    ],
    ids=["write", "transfer", "change", "lost"],
)
def test_work_ends_the_quiescence_at_once_and_for_a_second(act):
    cluster = idle("abw", witnesses="w")
    cluster.add("d")
    act(cluster)
    cluster.settle()
    assert not quiescent(cluster)
    cluster.elapse(0.9)
    assert not quiescent(cluster)
    cluster.elapse(0.3)
    assert set(quiescent(cluster)) == cluster["b"].configuration.members


@pytest.mark.parametrize("laggard", ["c", "d"], ids=["voter", "learner"])
def test_a_member_that_lacks_an_entry_keeps_the_group_busy_until_it_has_caught_up(laggard):
    cluster = idle()
    cluster.add("d")
    cluster.change("a", "abc", "d")
    cluster.settle()
    cluster.nodes[laggard].is_stuck = True
    cluster.propose("a")
    cluster.elapse(1.8)
    assert not quiescent(cluster)
    cluster.crash(laggard)
    cluster.nodes[laggard].is_stuck = False
    cluster.restart(laggard)
    cluster.elapse(1.5)
    assert quiescent(cluster) == "abcd"
    assert cluster[laggard].status().applied_index == cluster["a"].status().last_index


def test_a_voter_that_has_missed_its_removal_does_not_keep_the_group_busy():
    cluster = idle("abcd")
    cluster.isolate("d")
    cluster.change("a", "abc")
    cluster.elapse(1.0)
    cluster.heal()
    cluster.elapse(2.0)
    assert cluster["d"].role is RaftRole.PRE_CANDIDATE
    assert (quiescent(cluster), cluster["a"].term) == ("abc", 1)


def test_a_member_that_restarts_unnoticed_learns_the_commit_index():
    cluster = idle(phase_s=0.1)
    cluster.crash("c")
    cluster.restart("c")
    cluster.elapse(0.5)
    assert (cluster["c"].leader, cluster["c"].status().applied_index) == ("a", 1)
