import tracemalloc

import pytest

from fdn.consensus.machine import Compacted, History, KeyChange, KeyValue


def change(revision: int, key: str = "a") -> KeyChange:
    return KeyChange(revision, key, None, None)


def test_changes_from_a_revision_on():
    history = History(100)
    for revision in (1, 4, 9):
        history.add([change(revision, "a"), change(revision, "ab")])
    assert [(it.revision, it.key) for it in history.since(2)] == [(4, "a"), (4, "ab"), (9, "a"), (9, "ab")]
    assert [it.revision for it in history.since(4, "ab")] == [4, 9]
    assert [it.key for it in history.since(9, "a", exact=True)] == ["a"]
    assert history.since(10) == []


def test_the_oldest_changes_are_dropped_and_their_readers_are_notified():
    history = History(3)
    history.add([change(1)])
    history.add([change(2), change(2), change(2)])
    assert history.oldest == 2
    with pytest.raises(Compacted, match="from 2 on") as told:
        history.since(1)
    assert told.value.oldest == 2
    history.add([change(5)])
    assert history.oldest == 3, "a revision goes as a whole"
    assert [it.revision for it in history.since(3)] == [5]


def test_one_revision_is_kept_however_large():
    history = History(2)
    history.add([change(1), change(1), change(1)])
    assert len(history.since(1)) == 3


def test_a_state_that_was_replaced_has_no_past():
    history = History(10)
    history.add([change(3)])
    history.reset(50)
    with pytest.raises(Compacted):
        history.since(50)
    assert history.since(51) == []


def test_a_history_of_nothing():
    with pytest.raises(ValueError, match="keeps nothing"):
        History(0)


class Writer:
    """Adds changes whose rows are shared as in a store."""

    def __init__(self, history: History) -> None:
        self.history = history
        self.entries: dict[str, KeyValue] = {}
        self.revision = 0

    def write(self, **sizes: int | None) -> int:
        self.revision += 1
        changes = []
        for key, size in sizes.items():
            before = self.entries.pop(key, None)
            if size is not None:
                self.entries[key] = KeyValue(key, bytes(size), 1, self.revision, 1)
            changes.append(KeyChange(self.revision, key, self.entries.get(key), before))
        self.history.add(changes)
        return self.revision


@pytest.mark.parametrize(
    "sizes",
    [[100_000], [10_000], [3000], [100_000, None], [100_000, 1], [1, 10_000, 100_000, None]],
    ids=str,
)
@pytest.mark.parametrize("keys", [1, 3])
def test_replaced_values_take_no_more_memory_than_their_limit(sizes, keys):
    writer = Writer(History(1000, class_bytes_max=300_000))
    tracemalloc.start()
    try:
        for number in range(3000):
            writer.write(**{f"key{number // len(sizes) % keys}": sizes[number % len(sizes)]})
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < 1_500_000


def test_values_that_the_store_holds_count_for_nothing():
    writer = Writer(History(100, class_bytes_max=100_000))
    for number in range(50):
        writer.write(**{f"key{number}": 100_000})
    assert [len(it.now.value) for it in writer.history.since(1)] == [100_000] * 50


def test_a_deletion_beyond_the_limit_stays_until_the_next_large_value_is_replaced():
    writer = Writer(History(100, class_bytes_max=100_000))
    writer.write(a=100_000, b=100_000, c=100_000, small=1)
    deleted = writer.write(a=None, b=None)
    writer.write(small=2)
    assert [it.key for it in writer.history.since(deleted)] == ["a", "b", "small"]
    writer.write(c=1)
    with pytest.raises(Compacted) as told:
        writer.history.since(deleted, "a")
    assert told.value.oldest == deleted + 1
    assert list(writer.history.deletions()) == [("a", 1), ("b", 1)]
