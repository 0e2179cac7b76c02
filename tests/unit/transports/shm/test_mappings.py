import os

import pytest

from fdn.transports.errors import SegmentUnavailable
from fdn.transports.shm.mapping_cache import MappingCache
from fdn.transports.shm.segment import Segment, make_segment, release_segment, rename_unused

MIB = 1 << 20


@pytest.fixture
def folder(tmp_path) -> str:
    return str(tmp_path)


@pytest.fixture
def mappings(folder) -> MappingCache:
    return MappingCache(folder, 2 * MIB, lambda fd, name, size: release_segment(folder, fd, name))


def made(folder: str, size: int = MIB) -> Segment:
    return make_segment(folder, size, lambda fd, name, size: release_segment(folder, fd, name))


def passed(mappings: MappingCache, segment: Segment) -> int:
    """Map it, look at it, let go of it. Returns where it was."""
    mapped = mappings.map(segment.name, 1)
    assert mapped[0] == segment[0]
    where = id(mapped)
    del mapped
    mappings.settle()
    return where


def test_memory_that_is_filled_anew_is_found_where_it_was_mapped(folder, mappings):
    segment = made(folder)
    first = passed(mappings, segment)
    assert (len(mappings.used), len(mappings)) == (0, 1)
    assert rename_unused(folder, segment)  # for its maker nobody uses it any more
    segment[0] = 7
    assert passed(mappings, segment) == first
    assert len(mappings) == 1


def test_one_in_use_has_its_lock_and_ends_with_its_last_reference(folder, mappings):
    segment = made(folder)
    for _ in range(2):  # mapped, then woken
        mapped = mappings.map(segment.name, 1)
        assert not rename_unused(folder, segment)
        view = mapped.view()[5:]
        del mapped
        mappings.settle()
        assert len(mappings.used) == 1
        assert not rename_unused(folder, segment)
        del view
        assert len(mappings) == 0
        assert rename_unused(folder, segment)
        passed(mappings, segment)


def test_the_last_to_let_go_removes_the_file(folder, mappings):
    segment = made(folder)
    mapped = mappings.map(segment.name, 1)
    del segment
    assert len(os.listdir(folder)) == 1
    del mapped
    mappings.settle()
    assert (os.listdir(folder), len(mappings)) == ([], 0)


def test_one_whose_maker_has_removed_it_does_not_rest_for_ever(folder, mappings):
    segment = made(folder)
    passed(mappings, segment)
    name = segment.name
    del segment
    assert os.listdir(folder) == []
    with pytest.raises(SegmentUnavailable):
        mappings.map(name, 1)
    mappings.drop_idle(only_removed=True)
    assert len(mappings) == 0


def test_idle_mappings_are_bounded(folder, mappings):
    segments = [made(folder) for _ in range(3)]
    for segment in segments:
        passed(mappings, segment)
    assert len(mappings) == 2
    large = made(folder, 3 * MIB)
    passed(mappings, large)
    assert len(mappings) == 2
    mappings.drop_idle()
    assert len(mappings) == 0
    assert len(os.listdir(folder)) == 4  # their makers have them
