from fdn.coordination.leaderless.objects import CrdtKind, ObjectUpdate, StoredPart, changed, gone_since_ms, shown


def apply(parts, change, me, time):
    for key, writer, held in [*changed(change, parts, me, time)]:
        parts.setdefault(key, {})[writer] = held


def test_a_counter_sums_what_each_has_added():
    parts: dict[str, dict[str, StoredPart]] = {}
    for time, (me, amount) in enumerate([("a", 5), ("b", 2), ("a", -1)]):
        apply(parts, ObjectUpdate(CrdtKind.COUNTER, "c", amount=amount), me, time)
    assert shown(CrdtKind.COUNTER, parts) == 6
    assert {*parts[""]} == {"a", "b"}


def test_who_adds_to_a_set_wins_over_who_has_not_seen_it():
    parts: dict[str, dict[str, StoredPart]] = {}
    apply(parts, ObjectUpdate(CrdtKind.SET, "s", "x"), "a", 1)
    discarding = [*changed(ObjectUpdate(CrdtKind.SET, "s", "x", gone=True), parts, "b", 2 << 16)]
    apply(parts, ObjectUpdate(CrdtKind.SET, "s", "x"), "a", 3)
    for key, writer, held in discarding:
        assert held.version < parts[key][writer].version
        assert gone_since_ms(held) == 2
    apply(parts, ObjectUpdate(CrdtKind.SET, "s", "y"), "c", 4)
    assert shown(CrdtKind.SET, parts) == ["x", "y"]
    apply(parts, ObjectUpdate(CrdtKind.SET, "s", "x", gone=True), "b", 5)
    assert shown(CrdtKind.SET, parts) == ["y"]
    assert [*changed(ObjectUpdate(CrdtKind.SET, "s", "x", gone=True), parts, "b", 6)] == []


def test_the_last_writer_of_a_map_wins():
    parts: dict[str, dict[str, StoredPart]] = {}
    apply(parts, ObjectUpdate(CrdtKind.MAP, "m", "k", b"1"), "a", 1)
    apply(parts, ObjectUpdate(CrdtKind.MAP, "m", "k", b"2"), "b", 2)
    assert shown(CrdtKind.MAP, parts) == {"k": b"2"}
    apply(parts, ObjectUpdate(CrdtKind.MAP, "m", "k", gone=True), "a", 3)
    assert shown(CrdtKind.MAP, parts) == {}
