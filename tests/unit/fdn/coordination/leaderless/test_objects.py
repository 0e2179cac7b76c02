from fdn.coordination.leaderless.crdts import CrdtEntry, CrdtKind, ObjectUpdate, delta_of, removed_at_ms, value_of


def apply(parts, change, me, time):
    for key, writer, held in [*delta_of(change, parts, me, time)]:
        parts.setdefault(key, {})[writer] = held


def test_a_counter_sums_what_each_has_added():
    parts: dict[str, dict[str, CrdtEntry]] = {}
    for time, (me, amount) in enumerate([("a", 5), ("b", 2), ("a", -1)]):
        apply(parts, ObjectUpdate(CrdtKind.COUNTER, "c", amount=amount), me, time)
    assert value_of(CrdtKind.COUNTER, parts) == 6
    assert {*parts[""]} == {"a", "b"}


def test_an_add_to_a_set_wins_over_a_concurrent_remove():
    parts: dict[str, dict[str, CrdtEntry]] = {}
    apply(parts, ObjectUpdate(CrdtKind.SET, "s", "x"), "a", 1)
    discarding = [*delta_of(ObjectUpdate(CrdtKind.SET, "s", "x", gone=True), parts, "b", 2 << 16)]
    apply(parts, ObjectUpdate(CrdtKind.SET, "s", "x"), "a", 3)
    for key, writer, held in discarding:
        assert held.version < parts[key][writer].version
        assert removed_at_ms(held) == 2
    apply(parts, ObjectUpdate(CrdtKind.SET, "s", "y"), "c", 4)
    assert value_of(CrdtKind.SET, parts) == ["x", "y"]
    apply(parts, ObjectUpdate(CrdtKind.SET, "s", "x", gone=True), "b", 5)
    assert value_of(CrdtKind.SET, parts) == ["y"]
    assert [*delta_of(ObjectUpdate(CrdtKind.SET, "s", "x", gone=True), parts, "b", 6)] == []


def test_the_last_writer_of_a_map_wins():
    parts: dict[str, dict[str, CrdtEntry]] = {}
    apply(parts, ObjectUpdate(CrdtKind.MAP, "m", "k", b"1"), "a", 1)
    apply(parts, ObjectUpdate(CrdtKind.MAP, "m", "k", b"2"), "b", 2)
    assert value_of(CrdtKind.MAP, parts) == {"k": b"2"}
    apply(parts, ObjectUpdate(CrdtKind.MAP, "m", "k", gone=True), "a", 3)
    assert value_of(CrdtKind.MAP, parts) == {}
