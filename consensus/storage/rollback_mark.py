"""Rollback detection for databases. A *mark* is a high-water mark of a database's progress, in a separate file.

After a crash, SQLite replays its write-ahead log up to the first incomplete frame, and silently drops the rest. That is
right for a last transaction that was never acknowledged. It is wrong when the disk has damaged an earlier frame. A mark
is written after a commit, so a database that is behind its mark has lost writes.
"""

import enum
import os
from pathlib import Path
from typing import Final, Generic, TypeVar

import blake3
import msgspec

from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.storage.files import private_opener, sync
from fdn.consensus.storage.hash_chain import START

__all__ = ("Mark", "MarkFile", "ProgressMark", "Trust", "checksum_of")

_SLOT_BYTES: Final = 512  # a disk writes a sector as a whole, or not
_CHECK_BYTES: Final = 16
_encode = msgspec.msgpack.Encoder().encode


class Trust(enum.IntEnum):
    """Whether a store holds everything that it has acknowledged. A higher value means less trust."""

    CURRENT = 0
    COPIED = 1  # its files are copies, perhaps from an older backup
    ROLLED_BACK = 2  # it has lost writes


class Mark(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The mark of a Raft log.

    Attributes:
        sequence: The number of transactions that did more than append to the log.
        term: The current term.
        last_index: The index of the last entry.
        link: The checksum of the last entry.
        applied: The term and index of an entry that is known to be committed.
        written_ms: When the last entry was written, in Unix milliseconds; 0 if unknown.
    """

    sequence: int = 0
    term: Term = Term(0)
    last_index: LogIndex = LogIndex(0)
    link: bytes = START
    applied: tuple[int, int] = (0, 0)
    written_ms: int = 0


class _Progress(msgspec.Struct, frozen=True, array_like=True, order=True):
    number: int = 0  # rises with each write of the mark
    store: str = ""
    progress: tuple[int, int] = (0, 0)
    origin: int = 0  # the change time of the origin file, which no copy of that file keeps
    trust: Trust = Trust.CURRENT


_M = TypeVar("_M", Mark, _Progress)


class _Slots(Generic[_M]):
    """A file of two slots that are written in turn, so that a torn write leaves the previous value."""

    def __init__(self, path: Path, kind: type[_M]) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._kind: type[_M] = kind
        self._slot = 0  # to be written next

    def read(self) -> _M:
        """Return the newest intact value, or the zero value."""
        slots = os.pread(self._descriptor, 2 * _SLOT_BYTES, 0)
        first, second = self._unpack(slots[:_SLOT_BYTES]), self._unpack(slots[_SLOT_BYTES:])
        # Values compare field by field, so the greater one is the newer. The slot with the older value is written next.
        self._slot = int(first > second)
        return first if self._slot else second

    def put(self, value: _M) -> None:
        """Replace the older value, without a sync."""
        packed = _encode(value)
        # A slot is one length byte, the value, its checksum, and padding. So a value may have at most 255 bytes.
        slot = (bytes((len(packed),)) + packed + checksum_of(packed)).ljust(_SLOT_BYTES, b"\0")
        if os.pwrite(self._descriptor, slot, _SLOT_BYTES * self._slot) != _SLOT_BYTES:
            raise OSError("the mark was written in part only")
        self._slot = 1 - self._slot

    def sync(self) -> None:
        """Return when the values survive a power cut."""
        sync(self._descriptor)

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _unpack(self, slot: bytes) -> _M:
        end = 1 + slot[0] if slot else 0
        if end and checksum_of(slot[1:end]) == slot[end : end + _CHECK_BYTES]:
            try:
                return msgspec.msgpack.decode(slot[1:end], type=self._kind)
            except msgspec.MsgspecError:
                pass
        return self._kind()


class MarkFile(_Slots[Mark]):
    """The mark file of a Raft log. Its methods raise `OSError` when the disk fails."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, Mark)

    def write(self, mark: Mark) -> None:
        """Write and sync a mark."""
        self.put(mark)
        self.sync()


class ProgressMark:
    """Detects a rollback of the database `NAME.SUFFIX`. Its methods raise `OSError` when the disk fails.

    `NAME.mark` is written after each commit without a sync, which costs microseconds and survives SIGKILL.
    `NAME.origin` is empty and never changes, so a different change time shows that the directory is a copy.

    Attributes:
        trust: The verdict of `check`, or the last value of `set_trust`.
    """

    def __init__(self, database: Path) -> None:
        origin = database.with_suffix(".origin")
        open(origin, "ab", opener=private_opener).close()
        self._origin = origin.stat().st_ctime_ns
        self._slots = _Slots(database.with_suffix(".mark"), _Progress)
        self._last = self._slots.read()
        self._is_synced = True
        self.trust = Trust.CURRENT

    def check(self, store: str, progress: tuple[int, int]) -> Trust:
        """Compare an opened database with the mark. The verdict lasts through restarts, until `set_trust`.

        Args:
            store: The id of the database. A mark with another id is ignored.
            progress: A value that no commit lowers.
        """
        last = self._last
        # A `number` of 0 means that the file holds no intact mark.
        if last.number and last.store == store:
            is_copy = last.origin != self._origin
            # `Trust(True)` is COPIED, and `Trust(False)` is CURRENT.
            self.trust = Trust.ROLLED_BACK if progress < last.progress else max(last.trust, Trust(is_copy))
        self._last = _Progress(last.number, store, progress, self._origin)
        self.set_trust(self.trust)
        return self.trust

    def note(self, progress: tuple[int, int]) -> None:
        """Record the progress after a commit."""
        last, self._is_synced = self._last, False
        self._last = _Progress(last.number + 1, last.store, progress, last.origin, self.trust)
        self._slots.put(self._last)

    def set_trust(self, trust: Trust) -> None:
        """Store a verdict in both slots, and sync."""
        self.trust = trust
        for _ in range(2):
            self.note(self._last.progress)
        self.sync()

    def sync(self) -> None:
        """Make the mark survive a power cut. Call this about once a second."""
        if not self._is_synced:
            self._slots.sync()
            self._is_synced = True

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._slots.close()


def checksum_of(packed: bytes) -> bytes:
    """Return the checksum that is stored beside a small record."""
    digest: bytes = blake3.blake3(packed).digest(length=_CHECK_BYTES)
    return digest
