from collections.abc import Iterator
from pathlib import Path

import blake3
import pytest

from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.messages import Snapshot
from fdn.consensus.storage.directory import LockedDirectory
from fdn.consensus.storage.errors import LogCorrupted
from fdn.consensus.storage.snapshot_files import SnapshotFiles

DATA = bytes(range(256)) * 8192  # 2 MiB


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[LockedDirectory]:
    made = LockedDirectory(tmp_path)
    yield made
    made.close()


def of(data: bytes, index: int = 7) -> Snapshot:
    return Snapshot(LogIndex(index), Term(2), Configuration(), len(data), blake3.blake3(data).digest())


def test_a_saved_snapshot_can_be_read_whole_and_in_chunks(directory: LockedDirectory):
    files = SnapshotFiles(directory)
    snapshot = files.save(LogIndex(7), Term(2), Configuration(), [DATA[:5], b"", DATA[5:]])
    assert snapshot == of(DATA)
    assert b"".join(files.read(snapshot)) == DATA
    assert files.read_chunk(snapshot, 100, 50) == DATA[100:150]
    assert files.read_chunk(snapshot, len(DATA), 50) == b""
    assert files.read_chunk(of(DATA, 8), 0, 50) is None
    files.check_exists(snapshot)


def test_a_snapshot_being_sent_stays_readable_after_a_newer_one_replaces_it(directory: LockedDirectory):
    """Else a large one never gets anywhere on a node that compacts often."""
    files = SnapshotFiles(directory)
    old = files.save(LogIndex(7), Term(2), Configuration(), [DATA])
    assert files.read_chunk(old, 0, 50) == DATA[:50]
    files.keep_only(files.save(LogIndex(8), Term(2), Configuration(), [b"newer"]))
    assert files.read_chunk(old, 50, 50) == DATA[50:100]
    assert [it.name for it in directory.path.glob("snapshot-0*")] == ["snapshot-00000000000000000008-2"]
    assert files.read_chunk(old, 100, len(DATA)) == DATA[100:]
    assert files.read_chunk(old, 0, 50) is None


def test_a_snapshot_without_readers_takes_no_disk_space(directory: LockedDirectory):
    files = SnapshotFiles(directory)
    old = files.save(LogIndex(7), Term(2), Configuration(), [DATA])
    files.read_chunk(old, 0, 50)
    for index in (8, 9):
        files.keep_only(files.save(LogIndex(index), Term(2), Configuration(), [b"newer"]))
    assert files.read_chunk(old, 50, 50) is None
    files.close()


def test_a_witness_accepts_a_snapshot_without_chunks(directory: LockedDirectory):
    files = SnapshotFiles(directory)
    files.accept(of(b""))
    assert b"".join(files.read(of(b""))) == b""


def test_chunks_may_be_resent_from_any_offset(directory: LockedDirectory):
    files = SnapshotFiles(directory)
    files.store_chunk(0, b"another one, given up")
    files.store_chunk(0, DATA[:1000])
    files.store_chunk(1000, DATA[1000:3000])
    files.store_chunk(1000, DATA[1000:])  # said again, in other pieces
    files.accept(of(DATA))
    assert b"".join(files.read(of(DATA))) == DATA


def test_a_snapshot_that_differs_from_the_leaders_description_is_not_accepted(directory: LockedDirectory):
    files = SnapshotFiles(directory)
    files.store_chunk(0, DATA[:-1])
    with pytest.raises(LogCorrupted, match="is not the snapshot"):
        files.accept(of(DATA))
    assert files.read_chunk(of(DATA), 0, 1) is None


def test_a_bit_that_has_flipped_is_found(directory: LockedDirectory):
    files = SnapshotFiles(directory)
    snapshot = files.save(LogIndex(7), Term(2), Configuration(), [DATA])
    [path] = directory.path.glob("snapshot-0*")
    damaged = bytearray(DATA)
    damaged[1_500_000] ^= 1
    path.write_bytes(damaged)
    files.check_exists(snapshot)  # which looks at its length alone
    with pytest.raises(LogCorrupted):
        list(files.read(snapshot))
    path.write_bytes(DATA[:-1])
    with pytest.raises(LogCorrupted, match="expected the 2097152 bytes"):
        files.check_exists(snapshot)
    path.unlink()
    with pytest.raises(LogCorrupted, match="is missing"):
        files.check_exists(snapshot)
    with pytest.raises(LogCorrupted, match="is missing"):
        list(files.read(snapshot))


def test_only_the_current_and_the_incoming_snapshot_are_kept(directory: LockedDirectory):
    files = SnapshotFiles(directory)
    for index in (5, 6, 7):
        files.save(LogIndex(index), Term(2), Configuration(), [b"data"])
    files.store_chunk(0, b"on its way")
    files.keep_only(of(b"data", 6))
    assert sorted(path.name for path in directory.path.glob("snapshot-*")) == [
        "snapshot-00000000000000000006-2",
        "snapshot-received.part",
    ]
