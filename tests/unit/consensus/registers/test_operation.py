"""Step by step what an operation asks; that promises are kept under faults is shown by the scenario `registers`."""

from fdn.consensus.registers.operation import LoadRegister, QuorumOperation, StoreRegister
from fdn.consensus.registers.quorum import Quorum
from fdn.consensus.registers.register_store import NEVER, Register

THREE = Quorum(("a", "b", "c"), 2, 2)
OLD, NEW = Register((1, 5), b"old"), Register((2, 3), b"new")


def load(replica: str) -> LoadRegister:
    return LoadRegister(replica, replica)


def store(replica: str, register: Register) -> StoreRegister:
    return StoreRegister(replica, replica, register)


def test_a_write_goes_above_what_a_quorum_has_seen():
    write = QuorumOperation(THREE, (b"x",), unique=7)
    assert write.begin() == [load("a"), load("b"), load("c")]
    assert write.loaded(load("a"), OLD) == []
    assert not write.may_have_written
    mine = Register((3, 7), b"x")
    assert write.loaded(load("c"), NEW) == [store("a", mine), store("b", mine), store("c", mine)]
    assert write.loaded(load("b"), OLD) == []
    assert write.may_have_written
    write.stored(store("b", mine))
    write.stored(store("b", mine))
    assert not write.is_done, "one replica counts once"
    assert write.missing == ("a", "c")
    write.stored(store("a", mine))
    assert write.is_done
    assert write.result == mine


def test_a_read_that_finds_enough_replicas_is_done_and_repairs_stale_ones():
    read = QuorumOperation(THREE)
    read.begin()
    read.loaded(load("a"), NEW)
    assert read.loaded(load("b"), NEW) == []
    assert read.is_done
    assert read.result == NEW
    assert read.loaded(load("c"), OLD) == [store("c", NEW)]
    assert read.reported == {"a": (2, 3), "b": (2, 3), "c": (1, 5)}


def test_a_read_finishes_a_write_that_is_half_done():
    read = QuorumOperation(THREE)
    read.begin()
    read.loaded(load("a"), NEW)
    assert read.loaded(load("b"), OLD) == [store("b", NEW), store("c", NEW)]
    assert not read.is_done, "the next read could miss it yet"
    read.stored(store("c", NEW))
    assert read.is_done


def test_an_unwritten_register_needs_no_replicas():
    read = QuorumOperation(THREE)
    read.begin()
    read.loaded(load("a"), NEVER)
    assert read.loaded(load("b"), NEVER) == []
    assert read.is_done
    assert read.result.value is None


def test_a_weak_read_does_not_wait_for_replicas():
    read = QuorumOperation(Quorum(("a", "b", "c"), 1, 2))
    read.begin()
    read.loaded(load("a"), NEW)
    assert read.is_done


def test_others_stand_in_where_that_is_allowed():
    assert QuorumOperation(THREE).failed(load("a")) is None
    write = QuorumOperation(THREE, (b"x",), stand_ins=["d"], counter_min=100)
    write.begin()
    assert write.failed(load("a")) == LoadRegister("d", "a")
    assert write.failed(load("a")) is None, "d does already"
    assert write.failed(load("b")) is None, "nobody is left"
    write.loaded(LoadRegister("d", "a"), NEVER)
    mine = Register((100, 0), b"x")
    assert write.loaded(load("c"), NEW) == [StoreRegister("d", "a", mine), store("b", mine), store("c", mine)]
