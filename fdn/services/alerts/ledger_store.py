"""Storage of the alert ledger and the notifier's lease in the key-value store.

The lease is a `FencedLease`, so a replaced notifier can write nothing. Each write also compares the ledger's revision.
A history event that is no longer due is archived under a key of its own, so that a write contains only the open alerts
and what has changed.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataStore, StoredEntry
from fdn.coordination.locks.fenced_lease import FencedLease
from fdn.errors import Conflict, Corrupt, Error
from fdn.migrations.alerts import with_builtin
from fdn.services.alerts.alert_ledger import AlertEvent, AlertLedger

__all__ = ("LedgerStore",)

_LEASE: Final = "fdn.alerts/notifier"
_LEDGER: Final = "fdn.alerts/ledger"
_HISTORY: Final = "fdn.alerts/history/"
_TIMEOUT_S: Final = 2.0
_ARCHIVE_BATCH_MAX: Final = 50  # archive entries that one write may add; it may delete as many


class LedgerStore:
    """One node's replica of the ledger. Changes that could not be written are kept, and merged into later reads.

    Args:
        send_request: Sends a system request to this node, with a timeout in seconds.

    Attributes:
        ledger: The replica, which callers change in place.
        written_revision: The revision of this node's last write.
    """

    def __init__(self, me: str, send_request: Callable[[str, Any, float], Awaitable[Any]]) -> None:
        self._archive: dict[str, AlertEvent | None] = {}  # archived events by id; None for an unreadable entry
        self._metadata = MetadataStore(
            lambda request, payload: send_request(request, payload, _TIMEOUT_S), timeout_s=_TIMEOUT_S
        )
        self._lease = FencedLease(self._metadata, _LEASE, me)
        # the ledger as last read or written: the base of the three-way merge
        self._base = AlertLedger()
        self._lock = asyncio.Lock()
        self.ledger = AlertLedger()
        # `_revision` is the stored revision that `_base` belongs to; 0 while no ledger is stored.
        self.written_revision = self._revision = 0

    @property
    def lease_holder(self) -> str:
        """The id of the node that holds the lease, or empty."""
        return self._lease.holder

    @property
    def is_stored(self) -> bool:
        """Whether the store had a ledger at the last read or write."""
        return self._revision > 0

    @property
    def is_dirty(self) -> bool:
        """Whether the replica has changes that are not stored."""
        return self.ledger.differs_from(self._base)

    async def read(self, *, with_ledger: bool) -> None:
        """Read the lease. Read the ledger too if `with_ledger` is true, or if the lease has changed.

        Raises:
            Error: There is no majority, or the stored ledger cannot be read.
        """
        async with self._lock:
            changed = await self._lease.read()
            if with_ledger or changed:
                entry = await self._metadata.read(_LEDGER)
                # a write between these two reads makes this node's next write conflict
                if entry.revision != self._revision:
                    entries, _ = await self._metadata.read_prefix(_HISTORY)
                    self._archive = dict(map(_decode_archived, entries))
                self._adopt(entry)
            if changed:
                self._lease.adopt(changed)

    async def write(self, *, lease: bool) -> None:
        """Store the replica. With `lease`, also take or keep the lease.

        Raises:
            Conflict: Another node has written since the last read. The next read merges its changes.
            Error: There is no majority.
        """
        async with self._lock:
            # `stored` is the write's condition: the ledger's key must still have this revision.
            written, stored = self.ledger.copy(), StoredEntry(_LEDGER, revision=self._revision)
            changes = self._archive_changes(written)
            # None in `changes` deletes an entry. None in `_archive` is an unreadable entry, which stays until it is
            # deleted.
            archive = {key: it for key, it in (self._archive | changes).items() if it or key not in changes}
            unarchived = {key: it for key, it in written.history.items() if archive.get(key) != it}
            values = {_HISTORY + key: msgspec.json.encode(it) if it else None for key, it in changes.items()}
            values[_LEDGER] = msgspec.json.encode(msgspec.structs.replace(written, history=unarchived))
            if not (revision := await self._lease.write([stored], values, take=lease)):
                raise Conflict("another node has changed the alerts", hint="try again")
            self._archive = archive
            self._base = written
            self.written_revision = self._revision = revision

    async def read_local(self) -> None:
        """Read the ledger from this node's Raft state, which needs no majority, and adopt it if it is newer."""
        with contextlib.suppress(Error):
            async with self._lock:
                entry = await self._metadata.read(_LEDGER, consistency="local")
                if entry.revision > self._revision:
                    self._adopt(entry)

    def _archive_changes(self, ledger: AlertLedger) -> dict[str, AlertEvent | None]:
        """Return the archive entries to write, by event id. None means that the entry is to be deleted."""
        history = ledger.history
        added = [key for key, it in history.items() if not it.due and self._archive.get(key) != it]
        dropped = [key for key in self._archive if key not in history]
        return {key: history.get(key) for key in (*added[:_ARCHIVE_BATCH_MAX], *dropped[:_ARCHIVE_BATCH_MAX])}

    def _adopt(self, entry: StoredEntry) -> None:
        """Merge a stored ledger and the archive into the replica, keeping the unstored changes.

        Raises:
            Corrupt: The stored ledger cannot be decoded.
        """
        _, value, revision = entry
        if revision == self._revision:
            return
        try:
            stored = msgspec.json.decode(value or b"{}", type=AlertLedger)
            if any(key != each.id for table in (stored.alerts, stored.history) for key, each in table.items()):
                raise ValueError("an entry is stored under another id")
        except (ValueError, RecursionError) as error:
            hint = f"upgrade this node, or delete the key {_LEDGER}"
            raise Corrupt(f"the stored alerts cannot be read: {error}", hint=hint) from None
        stored.alerts = with_builtin(stored.alerts)
        if self._archive:
            events = {key: it for key, it in self._archive.items() if it} | stored.history
            stored.history = dict(sorted(events.items(), key=lambda it: it[1].at))
        if revision:  # a ledger that was deleted is written again from the replica
            self.ledger = self.ledger.rebased(self._base, stored)
        self._base, self._revision = stored, revision


def _decode_archived(entry: StoredEntry) -> tuple[str, AlertEvent | None]:
    """Return the id and the event of an archive entry. The event is None if it is unreadable."""
    key = entry.key.removeprefix(_HISTORY)
    with contextlib.suppress(ValueError, RecursionError):
        event = msgspec.json.decode(entry.value or b"", type=AlertEvent)
        return key, event if event.id == key else None
    return key, None
