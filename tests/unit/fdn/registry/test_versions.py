import itertools

import pytest

from fdn.registry.versions import version_of


def test_they_sort_as_people_count():
    ordered = ["1.2-alpha", "1.2-rc1", "1.2-rc2", "1.2", "1.2.1", "1.9", "1.10", "2-beta", "2", "10"]
    for lower, higher in itertools.pairwise(ordered):
        assert version_of(lower) < version_of(higher)


@pytest.mark.parametrize(
    ("one", "other"), [("1.2", "1.2.0"), ("v1.2", "1.2"), ("1.2+build7", "1.2"), ("1.0-rc1", "1-RC1")]
)
def test_what_says_nothing_does_not_count(one: str, other: str):
    assert version_of(one) == version_of(other)


def test_a_hostile_one_is_cut():
    assert len(version_of("1." * 10_000)) <= 33
    assert version_of("9" * 10_000) > version_of("1")
