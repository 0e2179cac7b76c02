"""The values in `copies.sqlite` that 0.1.0 has stored without a checksum."""

import sqlite3
from typing import Final

from fdn.consensus.storage.database import transaction
from fdn.consensus.storage.versioned_values import Copy, copy_crc

__all__ = ("add_checksums",)

_UNCHECKED: Final = "SELECT copies.* FROM copies LEFT JOIN checks USING (space, key) WHERE crc IS NULL"
_ORPHANS: Final = "SELECT 1 FROM checks LEFT JOIN copies USING (space, key) WHERE high IS NULL"


def add_checksums(database: sqlite3.Connection) -> None:
    """Add the missing checksums, unless one has lost its value: an unchecked value may then have a damaged key."""
    rows = database.execute(_UNCHECKED).fetchall()
    if rows and not database.execute(_ORPHANS).fetchall():
        checks = [(space, key, copy_crc(Copy(space, key, (high, low), value))) for space, key, high, low, value in rows]
        with transaction(database):
            database.executemany("REPLACE INTO checks VALUES (?, ?, ?)", checks)
