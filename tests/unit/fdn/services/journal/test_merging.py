import pytest

from fdn.runtime.diagnostics.journal import JournalEntry
from fdn.services.journal.merging import merge_journals


@pytest.mark.parametrize(
    ("key", "times", "seen_by"),
    [
        ("k", {"a": [1], "b": [2]}, ["ab"]),
        ("", {"a": [1], "b": [2]}, ["a", "b"]),
        ("k", {"a": [1, 9], "b": [2, 8]}, ["ab", "ab"]),
        ("k", {"a": [1], "b": [9000]}, ["a", "b"]),
    ],
)
def test_witnesses_of_one_change_are_merged(key, times, seen_by):
    journals = {node: [JournalEntry(at, at, "member", "n", "died", key=key) for at in times[node]] for node in times}
    assert ["".join(change["seen_by"]) for change in merge_journals(journals)] == seen_by
