"""The values in `streams.db` that 0.1.0 has stored without the checksums of `fdn.services.log.checksums`.

The small tables get their checksums when the file opens. Batches are converted as they are read, because a rewrite
would delay the start by the size of the store, and needs free space. Retention removes them over time.
"""

import contextlib
import sqlite3
from typing import Any, Final, NamedTuple

import msgspec

from fdn.consensus.storage.database import transaction
from fdn.errors import Corrupt
from fdn.services.log import checksums
from fdn.services.log.records import LogBatch, LogMetadata

__all__ = ("checked_metadata", "checked_tables", "unchecked_changes")

_HEADER_FIELDS: Final = 7  # the column `logs.base` held only a batch's header
_decode = msgspec.msgpack.Decoder().decode


class _Tables(NamedTuple):
    facts: list[Any]
    streams: list[Any]
    logs: list[Any]


def checked_tables(db: sqlite3.Connection) -> _Tables:
    """Return the rows of the tables `facts`, `streams` and `logs`, all with checksums, and store the new ones."""
    stored = _Tables(*(db.execute(f"SELECT * FROM {table}").fetchall() for table in _Tables._fields))
    checked = _Tables(
        _checked_facts(dict(stored.facts)),
        [(name, checked_metadata(row)) for name, row in stored.streams],
        [_checked_log(db, *row) for row in stored.logs],
    )
    if checked != stored:
        with contextlib.suppress(sqlite3.OperationalError), transaction(db):  # a full disk can still be read
            db.executemany("REPLACE INTO facts VALUES (?, ?)", checked.facts)
            db.executemany("REPLACE INTO streams VALUES (?, ?)", checked.streams)
            db.executemany("REPLACE INTO logs VALUES (?, ?, ?, ?, ?)", checked.logs)
    return checked


def checked_metadata(row: bytes) -> bytes:
    """Return a value of the column `streams.row` with its checksum."""
    fields = _decode(row)
    return row if "crc" in fields else checksums.encode_metadata(msgspec.convert(fields, LogMetadata))


def unchecked_changes(db: sqlite3.Connection, id: int, header: LogBatch) -> bytes:
    """Return the changes of a batch that lacks a header checksum. The column `crc` covers them with the events.

    Raises:
        Corrupt: The batch fails that checksum.
    """
    changes, crc, events = db.execute("SELECT changes, crc, events FROM batches WHERE id = ?", (id,)).fetchone()
    if crc != checksums.batch_crc(msgspec.structs.replace(header, events=events or b""), changes):
        raise Corrupt(f"batch {header.index} fails its checksum")
    return bytes(changes)


def _checked_facts(facts: dict[str, Any]) -> list[tuple[str, Any]]:
    if "checked" not in facts:
        facts["checked"] = checksums.encode_checked(facts["id"], facts["serial"], 0)
    return list(facts.items())


def _checked_log(db: sqlite3.Connection, slot: int, name: str, uid: str, base: bytes, applied: int) -> tuple[Any, ...]:
    if len(_decode(base)) == _HEADER_FIELDS:
        header = msgspec.msgpack.decode(base, type=LogBatch)
        digest = checksums.state_digest(db.execute("SELECT key, value FROM state WHERE slot = ?", (slot,)))
        base = checksums.encode_log(checksums.LogRecord(slot, name, uid, header, applied, digest))
    return slot, name, uid, base, applied
