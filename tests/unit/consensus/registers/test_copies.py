import pytest

from fdn.consensus.registers.register_store import NEVER, CopiesFull, Register, RegisterStore


def test_the_later_one_stays_whatever_the_order():
    old, new = Register((1, 9), b"old"), Register((2, 1), b"new")
    for order in ((old, new), (new, old)):
        copies = RegisterStore(10, 10)
        for register in order:
            copies.store("a", register)
        assert copies.load("a") == new
    assert copies.load("b") == NEVER


def test_values_kept_for_other_replicas_are_readable_until_handed_off():
    copies = RegisterStore(10, 10)
    copies.store("a", Register((2, 0), b"two"), "n1")
    copies.store("a", Register((1, 0), b"one"))
    assert copies.load("a").value == b"two"
    assert copies.owners() == ["n1"]
    assert [*copies.hints_for("n1")] == [("a", Register((2, 0), b"two"))]
    copies.store("a", Register((3, 0), b"three"), "n1")
    assert not copies.drop_hint("n1", "a", (2, 0)), "a later one came meanwhile"
    assert copies.drop_hint("n1", "a", (3, 0))
    assert not copies.drop_hint("n1", "a", (3, 0))
    assert (copies.hint_count, copies.owners(), copies.load("a").value) == (0, [], b"one")


def test_is_bounded():
    copies = RegisterStore(1, 1)
    copies.check("a")
    copies.store("a", Register((1, 0), b""))
    copies.check("a")
    copies.check("x", "n1")
    copies.store("x", Register((1, 0), b""), "n1")
    copies.check("x", "n1")
    for key, owner in (("b", ""), ("b", "n1"), ("x", "n2")):
        with pytest.raises(CopiesFull):
            copies.check(key, owner)


def test_a_hint_frees_its_bytes_when_its_owner_has_it():
    copies = RegisterStore(10, 10, 150)
    copies.store("a", Register((1, 1), bytes(100)), "n1")
    with pytest.raises(CopiesFull, match="101 of 150 bytes"):
        copies.check("b", value=bytes(100))
    assert copies.drop_hint("n1", "a", (1, 1))
    copies.check("b", value=bytes(149))
