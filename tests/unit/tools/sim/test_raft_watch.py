"""The watch sees what is not as it must be: each property is broken once."""

import random

import pytest

from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import Durable, Persist, Persisted, Received, Tick
from fdn.consensus.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryKind,
    HeartbeatReply,
    PreVote,
    PreVoteReply,
    RequestVoteReply,
    Snapshot,
)
from fdn.consensus.raft.raft import Raft
from fdn.consensus.raft.settings import RaftSettings
from tools.sim.raft_watch import RaftWatch
from tools.sim.report import Violation


def entry(index, term, data=b""):
    return Entry(LogIndex(index), Term(term), EntryKind.COMMAND, data)


def disk(voters=("a",), entries=()):
    snapshot = Snapshot(LogIndex(0), Term(0), Configuration(tuple(map(NodeId, voters))))
    return Durable(snapshot, tuple(entries), Term(max((it.term for it in entries), default=0)))


def core(durable, name="a"):
    return Raft(NodeId(name), durable, RaftSettings(), random.Random(1), 100.0)


def begin(watch, name="a", voters=("a",), entries=()):
    durable = disk(voters, entries)
    raft = core(durable, name)
    watch.on_start(name, raft, durable)
    return raft


def lead(watch, raft):
    """Alone in its group it is elected as soon as its disk has done what it is told."""
    effects = raft.handle(Tick(), 101.0)
    while writes := [it for it in effects if isinstance(it, Persist)]:
        watch.on_synced("a", writes[-1])
        effects = raft.handle(Persisted(writes[-1].token), 101.0)


def test_a_group_of_one_is_as_it_must_be():
    watch = RaftWatch()
    raft = begin(watch)
    watch.on_step("a")
    lead(watch, raft)
    watch.on_step("a")
    assert watch.leaders == {1: "a"}


def test_two_entries_at_one_index():
    watch = RaftWatch()
    begin(watch, "a", entries=[entry(1, 1), entry(2, 1)])
    begin(watch, "b", entries=[entry(1, 1), entry(2, 1, b"other")])
    watch.on_applied("a", [entry(1, 1), entry(2, 1)])
    with pytest.raises(Violation, match="state machine safety: b"):
        watch.on_applied("b", [entry(1, 1), entry(2, 1, b"other")])


def test_two_leaders_and_one_that_lacks_something():
    watch = RaftWatch()
    raft = begin(watch)
    lead(watch, raft)
    watch.on_leader("a", raft)
    with pytest.raises(Violation, match="election safety"):
        watch.on_leader("somebody else", raft)
    watch.applied[1] = entry(1, 0, b"other")
    with pytest.raises(Violation, match="leader completeness"):
        watch.on_leader("a", raft)


def test_state_that_goes_backwards_is_a_violation():
    watch = RaftWatch()
    raft = begin(watch, entries=[entry(1, 3)])
    lead(watch, raft)
    watch.on_step("a")
    watch.cores["a"] = core(disk(entries=[entry(1, 3)]))
    with pytest.raises(Violation, match="takes back a vote or a term"):
        watch.on_step("a")


def test_a_commit_without_its_quorum():
    """b says that it holds the leader's entry, and does not."""
    watch = RaftWatch()
    group = {name: begin(watch, name, ("a", "b", "c")) for name in ("a", "b", "c")}
    leader, b = group["a"], NodeId("b")
    leader.handle(Tick(), 101.0)
    leader.handle(Received(b, PreVoteReply(Term(1), True)), 101.0)
    leader.handle(Persisted(1), 101.0)
    (write,) = (it for it in leader.handle(Received(b, RequestVoteReply(Term(1), True)), 101.0) if type(it) is Persist)
    watch.on_synced("a", write)
    leader.handle(Persisted(write.token), 101.0)
    watch.on_step("a")
    leader.handle(Received(b, AppendEntriesReply(Term(1), LogIndex(1))), 101.0)
    with pytest.raises(Violation, match=r"commits 1, which \['a'\] hold"):
        watch.on_step("a")


def test_words_that_the_disk_does_not_back():
    watch = RaftWatch()
    begin(watch, entries=[entry(1, 1)])
    watch.on_send("a", "b", PreVote(Term(9), LogIndex(1), Term(1)))
    watch.on_send("a", "b", AppendEntriesReply(Term(1), LogIndex(1)))
    with pytest.raises(Violation, match="its disk knows of term 1 only"):
        watch.on_send("a", "b", HeartbeatReply(Term(2), 1))
    with pytest.raises(Violation, match="its disk ends at 1"):
        watch.on_send("a", "b", AppendEntriesReply(Term(1), LogIndex(2)))


def test_losing_acknowledged_entries_is_a_violation():
    watch = RaftWatch()
    begin(watch, entries=[entry(1, 1), entry(2, 1)])
    watch.on_send("a", "b", AppendEntriesReply(Term(1), LogIndex(2)))
    with pytest.raises(Violation, match="lost entries up to 2"):
        begin(watch, entries=[entry(1, 1)])


def test_a_vote_given_twice_whatever_was_between():
    watch = RaftWatch()
    begin(watch, entries=[entry(1, 2)])
    watch.on_send("a", "b", RequestVoteReply(Term(2), True))
    begin(watch, entries=[entry(1, 2)])
    watch.on_send("a", "b", RequestVoteReply(Term(2), True))
    with pytest.raises(Violation, match="votes for c in term 2, and had voted for b"):
        watch.on_send("a", "c", RequestVoteReply(Term(2), True))


def test_a_member_that_takes_a_write_for_done():
    watch = RaftWatch()
    raft = begin(watch, voters=("a", "b"))
    append = AppendEntries(Term(1), LogIndex(0), Term(0), LogIndex(0), (entry(1, 1),))
    effects = raft.handle(Received(NodeId("b"), append), 101.0)
    (write,) = (it for it in effects if isinstance(it, Persist))
    watch.on_step("a")
    raft.handle(Persisted(write.token), 101.0)
    with pytest.raises(Violation, match="believes that its disk holds 1 of term 1"):
        watch.on_step("a")
