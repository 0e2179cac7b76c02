"""Three of five are gone for good: the longest log that remains becomes a group of its own."""

import dataclasses
import random
from pathlib import Path

import msgspec
import pytest

from fdn.consensus.errors import RecoveryRefused
from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import Apply, Durable, Persist, Persisted, RaftRole, Tick
from fdn.consensus.raft.messages import Entry, EntryKind, Snapshot
from fdn.consensus.raft.raft import Raft
from fdn.consensus.raft.settings import RaftSettings
from fdn.consensus.recovery import choose, survey
from fdn.consensus.storage.sqlite import SqliteStorage

FIVE = tuple(map(NodeId, "abcde"))
FOUNDING = Snapshot(LogIndex(0), Term(0), Configuration(FIVE))


def entries(*terms: int) -> tuple[Entry, ...]:
    return tuple(
        Entry(LogIndex(index), Term(term), EntryKind.COMMAND, b"%d" % index) for index, term in enumerate(terms, 1)
    )


def holding(node: str, *terms: int, founding: Snapshot = FOUNDING):
    return survey(NodeId(node), Durable(founding, entries(*terms), Term(max(terms, default=0))))


def test_the_log_that_an_election_would_prefer():
    assert choose([holding("a", 1, 1, 1, 1), holding("b", 1, 2)]).node == "b"
    assert choose([holding("a", 1, 2, 2), holding("b", 1, 2)]).node == "a"


def test_a_majority_needs_no_recovery():
    with pytest.raises(RecoveryRefused, match="a, b, c are a majority"):
        choose([holding(it, 1) for it in "abc"])


def test_a_log_that_knows_that_it_is_old_completes_no_majority():
    old = holding("c", 1)
    old = dataclasses.replace(old, summary=msgspec.structs.replace(old.summary, is_rolled_back=True))
    assert choose([holding("a", 1, 1), holding("b", 1), old]).node == "a"


def test_a_witness_has_nothing_to_go_on_with():
    founding = Snapshot(LogIndex(0), Term(0), Configuration(FIVE, witnesses=(NodeId("e"),)))
    with pytest.raises(RecoveryRefused, match="holds data"):
        choose([holding("e", founding=founding)])


def test_the_new_group_serves_with_all_that_the_survivor_held(tmp_path: Path):
    found = []
    for name, terms in (("a", (1, 1)), ("b", (1, 1, 2))):
        storage = SqliteStorage(tmp_path / name, NodeId(name), FOUNDING)
        storage.open()
        storage.write([Persist(1, Term(3), NodeId("c"), entries(*terms))])
        storage.close()
        found.append(survey(NodeId(name), storage.open().durable))
        storage.close()
    best = choose(found)
    assert best.node == "b"

    storage = SqliteStorage(tmp_path / "b", best.node, FOUNDING)
    storage.open()
    assert storage.force_new_group() == Configuration(FIVE)
    storage.close()
    durable = storage.open().durable
    raft = Raft(best.node, durable, RaftSettings(), random.Random(1), 100.0)
    applied, effects = [], raft.handle(Tick(), 100.0)
    while effects:
        applied += [entry for it in effects if isinstance(it, Apply) for entry in it.entries]
        writes = [it for it in effects if isinstance(it, Persist)]
        storage.write(writes)
        effects = raft.handle(Persisted(writes[-1].token), 100.0) if writes else []
    storage.close()
    assert raft.status().role is RaftRole.LEADER
    assert raft.status().configuration == Configuration((best.node,))
    assert applied[:3] == list(entries(1, 1, 2))
