"""Merging is commutative, associative and idempotent, and replicas that have compared are equal."""

import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fdn.coordination.leaderless.crdt_replica import (
    ApplyUpdate,
    CrdtReplica,
    PurgeTombstones,
    RestoreEntry,
    TombstonePurged,
)
from fdn.coordination.leaderless.crdts import CrdtKind, ObjectUpdate
from fdn.topologies.anti_entropy import (
    AntiEntropyReceived,
    AntiEntropySend,
    AntiEntropySettings,
    EntryChanged,
    StartSync,
    VersionedEntry,
)
from fdn.topologies.anti_entropy.messages import Entries
from fdn.topologies.identity import NodeId

NAMES = tuple(map(NodeId, "abc"))
CHANGES = st.one_of(
    st.builds(ObjectUpdate, st.just(CrdtKind.COUNTER), st.just("o"), amount=st.integers(-5, 5)),
    st.builds(ObjectUpdate, st.just(CrdtKind.SET), st.just("o"), st.sampled_from("xy"), gone=st.booleans()),
    st.builds(
        ObjectUpdate,
        st.just(CrdtKind.MAP),
        st.just("o"),
        st.sampled_from("xy"),
        st.sampled_from([b"1", b"2"]),
        gone=st.booleans(),
    ),
)


def a_replica(name: str) -> CrdtReplica:
    return CrdtReplica(NodeId(name), AntiEntropySettings(), random.Random(name))


def make(replica: CrdtReplica, change: ObjectUpdate, wall_ms: int = 0) -> list[VersionedEntry]:
    effects = replica.handle(ApplyUpdate(change, wall_ms), 0.0)
    assert all(isinstance(effect, EntryChanged) for effect in effects)
    return [effect.entry for effect in effects if isinstance(effect, EntryChanged)]


def merged(entries: list[VersionedEntry]) -> CrdtReplica:
    replica = a_replica("z")
    for entry in entries:
        replica.handle(AntiEntropyReceived(NodeId("a"), Entries((entry,))), 0.0)
    return replica


def contents(replica: CrdtReplica) -> list[object]:
    return [replica.root(), *(replica.read(kind, "o") for kind in CrdtKind)]


def compare(one: CrdtReplica, other: CrdtReplica) -> None:
    """A whole round between two, and all that follows from it."""
    sides = {NodeId("one"): one, NodeId("other"): other}
    waiting = [(NodeId("one"), effect) for effect in one.handle(StartSync(NodeId("other")), 0.0)]
    while waiting:
        sender, effect = waiting.pop(0)
        if isinstance(effect, AntiEntropySend):
            received = AntiEntropyReceived(sender, effect.message)
            waiting += [(effect.peer, it) for it in sides[effect.peer].handle(received, 0.0)]


@settings(deadline=None)
@given(st.lists(st.tuples(st.sampled_from(NAMES), CHANGES, st.integers(0, 3)), max_size=12), st.randoms())
def test_order_and_duplicates_do_not_matter(steps, chance):
    writers = {name: a_replica(name) for name in NAMES}
    entries: list[VersionedEntry] = []
    for name, change, wall_ms in steps:
        for entry in make(writers[name], change, wall_ms):
            entries.append(entry)
            heard = chance.choice(NAMES)  # some see some of the others' changes before they make their own
            writers[heard].handle(AntiEntropyReceived(name, Entries((entry,))), 0.0)
    expected = contents(merged(entries))
    shuffled = chance.sample(entries, len(entries))
    assert contents(merged(shuffled + entries[: chance.randint(0, len(entries))])) == expected
    half = len(shuffled) // 2
    left, right = merged(shuffled[:half]), merged(shuffled[half:])
    compare(left, right)
    assert contents(left) == contents(right) == expected
    for one, other in (("a", "b"), ("b", "c"), ("a", "b")):
        compare(writers[NodeId(one)], writers[NodeId(other)])
    assert [contents(writer) for writer in writers.values()] == [expected] * 3


def test_goes_on_with_what_was_on_the_disk():
    before = a_replica("a")
    kept = make(before, ObjectUpdate(CrdtKind.COUNTER, "o", amount=5)) + make(
        before, ObjectUpdate(CrdtKind.COUNTER, "o", amount=2)
    )
    after = a_replica("a")
    for entry in kept:
        after.handle(RestoreEntry(entry), 0.0)
    compare(after, before)
    make(after, ObjectUpdate(CrdtKind.COUNTER, "o", amount=1))
    compare(before, after)
    assert before.read(CrdtKind.COUNTER, "o") == after.read(CrdtKind.COUNTER, "o") == 8


def test_old_removals_are_purged_to_free_capacity():
    replica = a_replica("a")
    for kind in (CrdtKind.SET, CrdtKind.MAP):
        make(replica, ObjectUpdate(kind, "o", "x"), 1000)
        make(replica, ObjectUpdate(kind, "o", "x", gone=True), 2000)
        make(replica, ObjectUpdate(kind, "o", "y", gone=True), 2000)
    make(replica, ObjectUpdate(CrdtKind.MAP, "o", "x", b"again"), 3000)
    assert replica.handle(PurgeTombstones(2000), 0.0) == []
    forgotten = replica.handle(PurgeTombstones(2001), 0.0)
    assert [type(effect) for effect in forgotten] == [TombstonePurged]
    assert replica.stats().entries == 1
    assert replica.read(CrdtKind.SET, "o") == []
    assert replica.read(CrdtKind.MAP, "o") == {"x": b"again"}


def test_passes_on_what_it_does_not_understand():
    strange = [
        VersionedEntry(b"\xc1", (1, 0), b""),
        VersionedEntry(msgspec.msgpack.encode(("counter", "o", "", "q")), (1, 0), b"five"),
    ]
    replica = merged(strange)
    assert replica.read(CrdtKind.COUNTER, "o") == 0
    other = a_replica("b")
    compare(other, replica)
    assert other.root() == replica.root()


def test_is_bounded():
    replica = CrdtReplica(NodeId("a"), AntiEntropySettings(entries_max=1), random.Random(0))
    make(replica, ObjectUpdate(CrdtKind.SET, "o", "x"))
    with pytest.raises(ValueError, match="parts_max=1"):
        make(replica, ObjectUpdate(CrdtKind.SET, "o", "y"))
    assert replica.read(CrdtKind.SET, "o") == ["x"]
