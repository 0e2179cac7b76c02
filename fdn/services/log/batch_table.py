"""The table `batches` of a stream store. Every read verifies checksums.

A batch's row id is its log's *slot* (the log's number in this store) and its index. Sequence, time and size rise with
the index, so a binary search replaces every secondary index, and an append touches one table.

A batch holds events, and `changes` to the log's key-value state. Its `last` is the sequence number of the log's newest
event so far. A *header* is a batch without events and changes. A log's *base* is the header of the newest batch that
retention has removed. `loose_bytes` is the size of the applied changes that compaction has not removed yet.
"""

import bisect
import contextlib
import sqlite3
from collections.abc import Callable, Generator, Sequence
from typing import Final

from msgspec.structs import replace

from fdn.errors import Corrupt
from fdn.migrations.streams import unchecked_changes
from fdn.services.log.checksums import LogRecord, batch_crc, verified_changes, with_header_crc
from fdn.services.log.records import FOLDED, LogBatch

__all__ = ("INDEX_MAX", "ROW_BYTES", "BatchTable")

_INDEX_BITS: Final = 40
INDEX_MAX: Final = (1 << _INDEX_BITS) - 1
ROW_BYTES: Final = 56  # what a batch takes beside its events and changes
_COMPACT_BATCHES_MAX: Final = 20_000  # in one sweep, during which appends wait


class BatchTable:
    """The batches of all logs. Methods raise `Corrupt` for a wrong or missing row.

    Compaction removes changes that are already *folded*, that is, applied to the log's state. A batch up to
    `LogRecord.compacted` is therefore read with the changes `FOLDED`. If such a batch has no row, it has no events, and
    shares the header of the previous row.
    """

    def __init__(self, database: sqlite3.Connection) -> None:
        self._db = database

    def put(self, log: LogRecord, batches: Sequence[LogBatch]) -> None:
        """Store consecutive batches."""
        epoch = -1
        for it in batches:
            # A batch without content gets a row only if it begins an epoch, or is the first or the last one here.
            if it.events or it.changes != FOLDED or it.epoch != epoch or it is batches[-1]:
                # The column `changes` also holds a checksum of the header, so a read can verify a row without its
                # events.
                changes, epoch = with_header_crc(it), it.epoch
                header = (_id(log, it.index), epoch, it.last, it.time, it.total_bytes, batch_crc(it, changes))
                self._db.execute("REPLACE INTO batches VALUES (?, ?, ?, ?, ?, ?, ?, ?)", (*header, changes, it.events))

    def remove(self, log: LogRecord, after: int = 0, last: int = INDEX_MAX) -> None:
        """Remove a range of batches."""
        self._db.execute("DELETE FROM batches WHERE id > ? AND id <= ?", (_id(log, after), _id(log, last)))

    def tip(self, log: LogRecord, index: int = INDEX_MAX) -> LogBatch:
        """Return the header of the last row at or before `index`, or the base."""
        with contextlib.closing(self.rows(log, log.base.index, index, order="DESC LIMIT 1")) as rows:
            return next((replace(it, events=b"", changes=b"") for it in rows), log.base)

    def header(self, log: LogRecord, index: int) -> LogBatch:
        """Return the header of a batch that the log holds, or the base for an earlier index."""
        found = self.tip(log, index)
        # Only a compacted batch may lack its row.
        if found.index < index > log.compacted:
            raise Corrupt(f"batch {index} of stream {log.name} is missing")
        return found if found.index >= index else replace(found, index=index)

    def search(self, log: LogRecord, last: int, predicate: Callable[[LogBatch], bool]) -> LogBatch:
        """Return the last header up to the index `last` for which `predicate` is true, or the base.

        This is a binary search, so `predicate` must be true for a prefix of the log, and false for the rest.
        """
        indexes = range(log.base.index + 1, last + 1)
        count = bisect.bisect_left(indexes, True, key=lambda index: not predicate(self.header(log, index)))
        return self.header(log, log.base.index + count)

    def walk(self, log: LogRecord, after: int, last: int, *, events: bool = True) -> Generator[LogBatch]:
        """Yield the rows after the index `after`, up to the index `last`. The log must hold both indexes."""
        previous = self.header(log, after) if after < log.compacted else LogBatch(after)
        with contextlib.closing(self.rows(log, after, last, events=events)) as rows:
            for batch in rows:
                if batch.index > log.compacted:
                    is_next = batch.index == max(previous.index, log.compacted) + 1
                else:
                    # Compacted batches may skip indexes, so a missing row shows only in the total size of the events.
                    is_next = not events or batch.total_bytes - len(batch.events) == previous.total_bytes
                if not is_next:
                    break
                previous = batch
                yield replace(batch, changes=FOLDED) if batch.index <= log.compacted else batch
            else:
                # The rows had no gap. Unless they end too early, the walk is complete.
                if max(previous.index, log.compacted) >= last:
                    return
        raise Corrupt(f"batch {previous.index + 1} of stream {log.name} is missing")

    def compact(self, log: LogRecord, loose_bytes_max: int) -> LogRecord:
        """Remove the oldest folded changes, and the batches that hold nothing else. Returns the log's new record."""
        after = max(log.compacted, log.base.index)
        last, loose_bytes = min(log.applied, after + _COMPACT_BATCHES_MAX), log.loose_bytes
        # `emptied` collects the rows to delete, and `stripped` the batches to rewrite without their changes.
        previous, emptied, stripped = self.header(log, after), [], []
        with contextlib.closing(self.walk(log, after, last, events=False)) as batches:
            for batch in batches:
                has_events = batch.total_bytes > previous.total_bytes
                loose_bytes -= len(batch.changes) + ROW_BYTES
                is_last = batch.index == last or loose_bytes <= loose_bytes_max
                if not has_events and batch.epoch == previous.epoch and not is_last:
                    emptied.append((_id(log, batch.index),))
                elif 8 * len(batch.changes) > batch.total_bytes - previous.total_bytes:  # spares large events a rewrite
                    stripped.append(batch.index)
                previous = batch
                if is_last:
                    break
        for index in stripped:
            self.put(log, [replace(it, changes=b"") for it in self.rows(log, index - 1, index, events=True)])
        self._db.executemany("DELETE FROM batches WHERE id = ?", emptied)
        loose_bytes = max(0, loose_bytes) if previous.index < log.applied else 0
        return replace(log, compacted=previous.index, loose_bytes=loose_bytes)

    def rows(
        self, log: LogRecord, after: int, last: int, *, events: bool = False, order: str = ""
    ) -> Generator[LogBatch]:
        """Yield the verified rows after the index `after`, up to `last`. Their events are read only with `events`."""
        columns = f"id & {INDEX_MAX}, epoch, last, time, total_bytes, changes, crc, {'events' if events else 'NULL'}"
        query = f"SELECT {columns} FROM batches WHERE id > ? AND id <= ? ORDER BY id {order}"
        with contextlib.closing(self._db.execute(query, (_id(log, after), _id(log, last)))) as found:
            for index, epoch, sequence, time, total_bytes, stored, crc, content in found:
                batch = LogBatch(index, epoch, sequence, time, total_bytes, content or b"")
                if (changes := verified_changes(batch, stored)) is None:
                    changes = unchecked_changes(self._db, _id(log, index), batch)
                if events and crc != batch_crc(batch, stored):
                    raise Corrupt(f"batch {index} of stream {log.name} fails its checksum")
                yield LogBatch(index, epoch, sequence, time, total_bytes, batch.events, changes)


def _id(log: LogRecord, index: int) -> int:
    return log.slot << _INDEX_BITS | index
