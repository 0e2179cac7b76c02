import itertools

import pytest

from fdn.registry.versions import version_key


def test_versions_sort_in_natural_order():
    ordered = ["1.2-alpha", "1.2-rc1", "1.2-rc2", "1.2", "1.2.1", "1.9", "1.10", "2-beta", "2", "10"]
    for lower, higher in itertools.pairwise(ordered):
        assert version_key(lower) < version_key(higher)


@pytest.mark.parametrize(
    ("one", "other"), [("1.2", "1.2.0"), ("v1.2", "1.2"), ("1.2+build7", "1.2"), ("1.0-rc1", "1-RC1")]
)
def test_insignificant_version_parts_are_ignored(one: str, other: str):
    assert version_key(one) == version_key(other)


def test_a_hostile_one_is_cut():
    assert len(version_key("1." * 10_000)) <= 33
    assert version_key("9" * 10_000) > version_key("1")
