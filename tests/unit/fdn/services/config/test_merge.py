import pytest

from fdn.keys.sealed_secrets import seal
from fdn.services.config.merge import merge, merge_edits
from fdn.services.config.model import (
    Authorship,
    ConfigHead,
    EventualEdit,
    MergeConflict,
    ValueChange,
    next_release,
)


@pytest.mark.parametrize(
    ("policy", "kept"),
    [
        ("latest", {"a": 0, "b": 2, "c": 2}),
        ("majority", {"a": 1, "b": 0, "c": 1, "d": 0}),
        ("structural", {"a": 1, "b": 2, "c": 2}),
    ],
)
def test_policies(policy, kept):
    base, early, late = dict.fromkeys("abcd", 0), Authorship(at=1, reached=3), Authorship(at=2, reached=2)
    one, other = base | {"a": 1, "c": 1}, {"a": 0, "b": 2, "c": 2}
    assert merge(base, one, other, policy, early, late) == merge(base, other, one, policy, late, early) == kept
    assert merge(seal(base), seal(one), seal(other), policy, early, late) == seal(kept)


def test_a_merge_lists_its_conflicts():
    head = ConfigHead(last=1, stable=next_release(ConfigHead(), {"s.a": 1}, Authorship(at=1)))
    edit = EventualEdit("boot", 1, ValueChange("s.a", 0, 2), "latest", Authorship(at=2))
    assert [*merge_edits(head, [edit]).stable.conflicts] == [MergeConflict("s.a", "latest", 1, 2, 2)]
