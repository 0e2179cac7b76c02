import os

import pytest

from fdn.transports.errors import SegmentUnavailable
from fdn.transports.shm.pool import SegmentLender, SegmentPool
from fdn.transports.shm.segment import segment_of

MIB = 1 << 20


def name_of(view: memoryview) -> str:
    return segment_of(view).name


def inode_of(view: memoryview) -> int:
    return os.fstat(segment_of(view).shared_fd).st_ino


@pytest.fixture
def folder(tmp_path) -> str:
    return str(tmp_path)


@pytest.fixture
def one(folder) -> SegmentPool:
    return SegmentPool(16 * MIB, 10, 4 * MIB, folder)


@pytest.fixture
def two(folder) -> SegmentPool:
    return SegmentPool(16 * MIB, 3, 4 * MIB, folder)


def test_a_segment_filled_by_one_pool_is_received_by_another(one, two):
    segment = one.allocate(100_000)
    segment[5:10] = b"hello"
    view = two.receive(name_of(segment), 5, 5)
    assert bytes(view) == b"hello"
    assert view.readonly
    assert segment_of(two.receive(name_of(segment), 5, 5)) is segment_of(view)  # mapped once
    assert (two.stats().mapped, two.stats().received) == (1, 2)


def test_a_handle_in_flight_keeps_the_segment(one, two, folder):
    loan = SegmentLender(one, "n2")
    segment = one.allocate(MIB)
    name = name_of(segment)
    token = loan.lend(segment_of(segment))
    del segment
    view = two.receive(name, 0, 10)
    two.settle()
    assert (one.stats().own, one.stats().in_flight) == (1, 1)
    assert not one.returned(token, "n3")
    assert not one.returned(token + 1, "n2")
    assert one.returned(token, "n2")
    assert (one.stats().own, one.stats().in_flight) == (0, 0)
    one.close()
    assert len(os.listdir(folder)) == 1
    del view
    assert os.listdir(folder) == []


def test_a_connection_that_ends_gives_back_what_it_had_lent(one, folder):
    ended, lives = SegmentLender(one, "n2"), SegmentLender(one, "n2")
    for loan in (ended, lives):
        loan.lend(segment_of(one.allocate(MIB)))
    ended.end()
    assert one.stats().in_flight == 1
    assert one.stats().own == 1


def test_a_segment_that_nobody_uses_is_used_again_under_another_name(one, two):
    segment = one.allocate(MIB)
    name = name_of(segment)
    inode = inode_of(segment)
    view = two.receive(name, 0, MIB)
    two.settle()
    del segment
    assert one.stats().spare_bytes == MIB
    busy = one.allocate(MIB)  # the reader still has it
    assert inode_of(busy) != inode
    del view
    again = one.allocate(MIB - 5000)
    assert inode_of(again) == inode
    assert name_of(again) != name
    assert one.stats().spare_bytes == 0
    with pytest.raises(SegmentUnavailable):
        two.receive(name, 0, 1)
    assert two.stats().lost == 1


def test_a_spare_that_its_last_reader_removed_is_not_used(one, two, folder):
    segment = one.allocate(MIB)
    name = name_of(segment)
    view = two.receive(name, 0, MIB)
    two.settle()
    del segment
    busy = one.allocate(MIB)  # trying the spare costs its lock for a moment; it is taken again
    os.unlink(os.path.join(folder, name))  # as a reader does that was the last in just that moment
    del view
    fresh = one.allocate(MIB)
    assert len({name_of(busy), name_of(fresh), name}) == 3
    assert sorted(os.listdir(folder)) == sorted([name_of(busy), name_of(fresh)])


def test_a_lent_or_referenced_segment_is_not_reused(one):
    loan = SegmentLender(one, "n2")
    segment = one.allocate(MIB)
    inode = inode_of(segment)
    token = loan.lend(segment_of(segment))
    view = segment[5:]
    del segment
    for _ in range(2):
        other = one.allocate(MIB)
        assert inode_of(other) != inode
        del other
        one.returned(token, "n2")  # the view is left
    del view
    assert inode in {inode_of(each) for each in (one.allocate(MIB), one.allocate(MIB)) if each}


def test_spares_are_bounded(one, folder):
    segments = [one.allocate(MIB) for _ in range(8)]
    assert one.stats().spare_bytes == 0
    segments.clear()
    assert one.stats().spare_bytes == 4 * MIB
    assert len(os.listdir(folder)) == 4
    large = one.allocate(5 * MIB)
    del large
    middling = one.allocate(3 * MIB)  # the oldest give way to it
    del middling
    assert 3 * MIB <= one.stats().spare_bytes <= 4 * MIB
    assert sum(os.stat(os.path.join(folder, name)).st_size for name in os.listdir(folder)) <= 4 * MIB
    one.close()
    assert os.listdir(folder) == []


def test_the_bounds_are_kept_and_named(one, two):
    held = [one.allocate(3 * MIB) for _ in range(5)]
    with pytest.raises(SegmentUnavailable, match=r"shared\.bytes_max"):
        one.allocate(2 * MIB)
    assert one.stats().refused == 1
    del held
    other = one.allocate(16 * MIB)  # the spare makes room
    assert one.stats().spare_bytes == 0
    del other
    many = [two.allocate(1) for _ in range(3)]
    with pytest.raises(SegmentUnavailable, match=r"shared\.segments_max"):
        two.allocate(1)
    del many


def test_past_the_bound_what_comes_is_copied(one, two):
    segments = [one.allocate(10) for _ in range(4)]
    for number, segment in enumerate(segments):
        segment[0] = number
    views = [two.receive(name_of(segment), 0, 1) for segment in segments]
    assert [view[0] for view in views] == [0, 1, 2, 3]
    assert (two.stats().mapped, two.stats().copied) == (3, 1)
    with pytest.raises(SegmentUnavailable):
        two.receive(name_of(segments[3]), 0, MIB)
    with pytest.raises(SegmentUnavailable):
        two.receive("fdn-" + "0" * 32, 0, 1)


@pytest.mark.parametrize(("offset", "length"), [(-1, 5), (0, 0), (0, 1 << 40), (4096, 1), (1 << 62, 1 << 62)])
def test_a_range_outside_the_segment_is_unavailable(one, two, offset, length):
    segment = one.allocate(4096)
    for _ in range(2):  # mapped or not
        with pytest.raises(SegmentUnavailable):
            two.receive(name_of(segment), offset, length)
        two.receive(name_of(segment), 0, 4096)


def test_a_closed_pool_keeps_nothing(one, folder):
    segment = one.allocate(10)
    one.close()
    one.close()
    segment[0] = 1
    assert len(os.listdir(folder)) == 1
    del segment
    assert os.listdir(folder) == []


def test_files_of_killed_processes_are_swept(one, folder):
    pid = os.fork()
    if not pid:
        kept = SegmentPool(MIB, 10, 0, folder).allocate(10)
        os._exit(0 if segment_of(kept).own else 1)  # as SIGKILL would: no finalizer runs
    assert os.waitpid(pid, 0)[1] == 0
    assert len(os.listdir(folder)) == 1
    mine = one.allocate(10)
    assert one.sweep() == 1
    assert os.listdir(folder) == [name_of(mine)]


@pytest.mark.parametrize("is_received", [False, True])
def test_a_segment_that_a_forked_child_maps_is_not_refilled(one, two, folder, is_received):
    view = one.allocate(MIB)
    view[0] = 1
    if is_received:
        view = two.receive(name_of(view), 0, MIB)
    refilled, on_refilled = os.pipe()
    if not (pid := os.fork()):
        os.close(on_refilled)
        os.read(refilled, 1)
        os._exit(view[0])
    del view
    two.settle()
    one.allocate(MIB)[0] = 2
    os.close(on_refilled)
    os.close(refilled)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 1
    assert one.allocate(MIB)[0] == 2  # a later segment is reused
    assert len(os.listdir(folder)) == 1
