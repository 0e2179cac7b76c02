"""Snapshot files: the current snapshot, one being received, and one being written."""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import blake3

from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.messages import Snapshot
from fdn.consensus.storage.descriptors import open_with_retry
from fdn.consensus.storage.directory import LockedDirectory
from fdn.consensus.storage.errors import LogCorrupted
from fdn.consensus.storage.files import sync

__all__ = ("SnapshotFiles",)

_CHUNK_BYTES: Final = 1 << 20
_RECEIVED: Final = "snapshot-received.part"
_TAKEN: Final = "snapshot-taken.part"


class SnapshotFiles:
    """The snapshot files of one directory. Failures raise `OSError`, and the owner decides what follows."""

    def __init__(self, directory: LockedDirectory) -> None:
        self._directory = directory
        self._path = directory.path
        # open descriptors, so that a transfer can finish after its file is deleted
        self._open_files: dict[Path, int] = {}
        # The files that `read_chunk` has read since the last `keep_only`.
        self._read_lately: set[Path] = set()

    def save(self, index: LogIndex, term: Term, configuration: Configuration, chunks: Iterable[bytes]) -> Snapshot:
        """Write and sync a snapshot under a temporary name, then rename it."""
        hasher, size = blake3.blake3(), 0
        with open(self._path / _TAKEN, "wb", opener=open_with_retry) as file:
            for chunk in chunks:
                file.write(chunk)
                hasher.update(chunk)
                size += len(chunk)
            file.flush()
            sync(file.fileno())
        snapshot = Snapshot(index, term, configuration, size, hasher.digest())
        os.replace(self._path / _TAKEN, self._file(snapshot))
        self._directory.sync()
        return snapshot

    def store_chunk(self, offset: int, data: bytes) -> None:
        """Write a chunk of the incoming snapshot. It need not survive a crash."""
        with open(self._path / _RECEIVED, "r+b" if offset else "wb", opener=open_with_retry) as file:
            file.truncate(offset)
            file.seek(offset)
            file.write(data)

    def accept(self, snapshot: Snapshot) -> None:
        """Verify and sync the completely received snapshot, and give it its final name.

        Raises:
            LogCorrupted: The file does not match the snapshot's size and digest.
        """
        received = self._path / _RECEIVED
        if not snapshot.size:
            self.store_chunk(0, b"")  # a witness receives no chunks
        with open(received, "rb", opener=open_with_retry) as file:
            # Reading to the end verifies the file.
            for _ in _verified_chunks(file.fileno(), snapshot, received):
                pass
            sync(file.fileno())
        os.replace(received, self._file(snapshot))
        self._directory.sync()

    def read(self, snapshot: Snapshot) -> Iterator[bytes]:
        """Yield a snapshot's bytes in chunks, and verify them at the end.

        Raises:
            LogCorrupted: The file is missing, or differs from what was written.
        """
        path = self._file(snapshot)
        try:
            # closed below; only a failed open means "missing"
            file = open(path, "rb", opener=open_with_retry)  # noqa: SIM115
        except FileNotFoundError:
            raise LogCorrupted(f"{path} is missing: the snapshot of index {snapshot.index}") from None
        with file:
            yield from _verified_chunks(file.fileno(), snapshot, path)

    def read_chunk(self, snapshot: Snapshot, offset: int, length: int) -> bytes | None:
        """Return a chunk of a snapshot, or None if its file is missing.

        After the first read, the file stays open until its last chunk is read, even if it is deleted. It is closed
        earlier if `keep_only` is called twice without a read in between.
        """
        path = self._file(snapshot)
        if path not in self._open_files:
            try:
                self._open_files[path] = open_with_retry(path, os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                return None
        self._read_lately.add(path)
        data = os.pread(self._open_files[path], length, offset)
        if offset + len(data) >= snapshot.size:
            self._close_file(path)
        return data

    def check_exists(self, snapshot: Snapshot) -> None:
        """Check that a snapshot's file exists and has the right size, without reading it.

        Raises:
            LogCorrupted: The file is missing, or has another size.
        """
        path = self._file(snapshot)
        found = path.stat().st_size if path.exists() else -1
        if found != snapshot.size:
            what = "is missing" if found < 0 else f"has {found} bytes"
            raise LogCorrupted(f"{path} {what}; expected the {snapshot.size} bytes of the snapshot of {snapshot.index}")

    def keep_only(self, snapshot: Snapshot) -> None:
        """Delete all other finished snapshots, and close the files that nobody has read since the previous call."""
        for path in self._open_files.keys() - self._read_lately:
            self._close_file(path)
        self._read_lately.clear()
        kept = self._file(snapshot)
        for path in self._path.glob("snapshot-*"):
            if path != kept and path.name not in (_RECEIVED, _TAKEN):
                with contextlib.suppress(OSError):  # a leftover file only wastes space
                    path.unlink()

    def close(self) -> None:
        """Close the files of the snapshots that are being sent."""
        for path in list(self._open_files):
            self._close_file(path)

    def _close_file(self, path: Path) -> None:
        os.close(self._open_files.pop(path))

    def _file(self, snapshot: Snapshot) -> Path:
        return self._path / f"snapshot-{snapshot.index:020d}-{snapshot.term}"


def _verified_chunks(descriptor: int, snapshot: Snapshot, path: Path) -> Iterator[bytes]:
    """Yield a file's chunks, then raise `LogCorrupted` unless they match the snapshot's size and digest."""
    hasher, size = blake3.blake3(), 0
    while chunk := os.pread(descriptor, _CHUNK_BYTES, size):
        size += len(chunk)
        hasher.update(chunk)
        yield chunk
    if size != snapshot.size or hasher.digest() != snapshot.digest:
        raise LogCorrupted(f"{path} is not the snapshot that was written: {size} bytes, {hasher.hexdigest()[:16]}...")
