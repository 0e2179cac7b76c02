import pytest

from fdn.values.wildcards import overlap


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ("a.>", "a.b.c", True),
        ("a.*", "*.b", True),
        (">", "a", True),
        ("a.>", "a", False),
        ("a.*", "a.b.c", False),
        ("a.b.>", "a.c.>", False),
    ],
)
def test_patterns_overlap_if_one_subject_matches_both(one, other, expected):
    assert overlap(one, other) == overlap(other, one) == expected
