"""A sweep of large rows reads each batch about once, and leaves few free pages."""

import contextlib
import sqlite3
from pathlib import Path

import msgspec
import pytest

from fdn.services.log import batch_table
from fdn.services.log.records import LogBatch, LogMetadata
from fdn.services.log.replication import LogWrite
from fdn.services.partitions.store import PartitionStore

BATCHES = 32
ROW_BYTES = 512 * 1024


def test_large_batches_are_read_once_and_give_their_pages_to_the_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, rows = tmp_path / "partitions.db", {f"row/{it}": bytes([it]) * ROW_BYTES for it in range(BATCHES)}
    with contextlib.closing(PartitionStore(path, "n1", log_bytes=2 * ROW_BYTES)) as store:
        store.open("abcd")
        metadata, total_bytes = LogMetadata("0", uid="u", copies=(store.me,), version=1), 0
        store.write([metadata])
        for index, (key, value) in enumerate(rows.items(), 1):
            changes = msgspec.msgpack.encode({key: value})
            total_bytes += len(changes) + batch_table.ROW_BYTES
            store.write([LogWrite("u", batches=[LogBatch(index, 1, 0, 1.0, total_bytes, b"", changes)])])
        reads, verified = [], batch_table.verified_changes
        monkeypatch.setattr(batch_table, "verified_changes", lambda *row: reads.append(row[0].index) or verified(*row))

        store.sweep([(metadata, BATCHES)], 2.0)

        assert len(reads) < 1.5 * BATCHES
        assert (store.applied("u"), store.base_index("u")) == (BATCHES, BATCHES - 2)
        assert dict(store.reader("u", pytest.fail).scan("", "z", 100, False)) == rows
    with contextlib.closing(sqlite3.connect(path)) as database:
        assert database.execute("PRAGMA freelist_count").fetchone()[0] * 4096 < 3 * ROW_BYTES
