"""What is given to a copy: changes if they are known, else rows; in parts."""

import pytest

from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.machine import (
    Command,
    Compacted,
    MachineLimits,
    OpenSession,
    Put,
    SessionCommand,
    Txn,
    encode_command,
)
from fdn.consensus.machine.machine import Machine
from fdn.consensus.raft.messages import Entry, EntryKind
from fdn.coordination.key_value.change_feed import catch_up_page, change_batches
from fdn.coordination.requests.messages import CatchUpRequest


def machine(*sizes: int, changes_max: int = 100) -> Machine:
    """One that has put keys with values of these sizes, at revisions 2, 3, ..."""
    made = Machine(MachineLimits(), changes_max)
    commands: list[Command] = [OpenSession("test", 60.0)]
    puts = [
        SessionCommand(LogIndex(1), at + 1, at, Txn(then=(Put(f"k{at}", bytes(size)),)))
        for at, size in enumerate(sizes)
    ]
    for index, command in enumerate([*commands, *puts], 1):
        made.apply(Entry(LogIndex(index), Term(1), EntryKind.COMMAND, encode_command(command)))
    return made


def test_changes_since_a_revision_come_without_what_was_before():
    found = catch_up_page(machine(1, 2, 3), CatchUpRequest(2))
    assert (found.revision, found.rows, found.has_more) == (4, None, False)
    assert [(change.key, change.before) for change in found.changes] == [("k1", None), ("k2", None)]


def test_many_changes_come_in_parts():
    source = machine(*[100_000] * 6)
    first = catch_up_page(source, CatchUpRequest(1))
    assert ([change.revision for change in first.changes], first.revision, first.has_more) == ([2, 3], 3, True)
    second = catch_up_page(source, CatchUpRequest(first.revision))
    assert [change.revision for change in second.changes] == [4, 5]


def test_an_empty_or_far_behind_replica_gets_the_entries():
    source = machine(*[100_000] * 4, changes_max=1)
    for revision in (0, 2):
        page = catch_up_page(source, CatchUpRequest(revision))
        assert page.rows is not None
        assert ([row.key for row in page.rows], page.next, page.revision) == (["k0", "k1"], "k1\0", 5)
    last = catch_up_page(source, CatchUpRequest(0, "k3\0"))
    assert (last.rows, last.next) == ((), "")


def test_an_update_omits_changes_that_cannot_be_broadcast():
    source = machine(10, 60_000, 10, 10)
    told = [(it.since, it.revision, [change.key for change in it.changes]) for it in change_batches(source, 1)]
    assert told == [(1, 2, ["k0"]), (3, 5, ["k2", "k3"])]
    with pytest.raises(Compacted):
        list(change_batches(machine(1, 1, 1, changes_max=1), 1))
