"""Storage of the alert ledger and the notifier's lease in the key-value store.

The lease is a `Decider`, so a replaced notifier can write nothing. Each write also compares the ledger's revision. A
history event that is no longer due is archived under a key of its own, so that a write contains only the open alerts
and what has changed.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from fdn.coordination.key_value.desired import DesiredRows, StoredRow
from fdn.coordination.locks.decider import Decider
from fdn.errors import Conflict, Corrupt, Error
from fdn.services.alerts.ledger import AlertEvent, AlertLedger

__all__ = ("LedgerStore",)

_LEASE: Final = "fdn.alerts/notifier"
_LEDGER: Final = "fdn.alerts/ledger"
_HISTORY: Final = "fdn.alerts/history/"
_TIMEOUT_S: Final = 2.0
_MOVES_MAX: Final = 50  # archive entries that one write may add; it may delete as many


class LedgerStore:
    """One node's replica of the ledger. Changes that could not be written are kept, and merged into later reads.

    Args:
        ask: Sends a system request to this node, with a timeout in seconds.
        may_split: Returns whether every member's release can read archived events. By default, nothing is archived.

    Attributes:
        ledger: The replica, which callers change in place.
        written: The revision of this node's last write.
    """

    def __init__(
        self, me: str, ask: Callable[[str, Any, float], Awaitable[Any]], may_split: Callable[[], bool] = bool
    ) -> None:
        self._may_split = may_split
        self._archive: dict[str, AlertEvent | None] = {}  # archived events by id; None for an unreadable entry
        self._rows = DesiredRows(lambda request, payload: ask(request, payload, _TIMEOUT_S), timeout_s=_TIMEOUT_S)
        self._decider = Decider(self._rows, _LEASE, me)
        self._base = AlertLedger()
        self._lock = asyncio.Lock()
        self.ledger = AlertLedger()
        self.written = self._revision = 0

    @property
    def holder(self) -> str:
        """The id of the node that holds the lease, or empty."""
        return self._decider.holder

    @property
    def is_dirty(self) -> bool:
        """Whether the replica has changes that are not stored."""
        return self.ledger.differs_from(self._base)

    async def read(self, *, whole: bool) -> None:
        """Read the lease. Read the ledger too if `whole` is true, or if the lease has changed.

        Raises:
            Error: There is no majority, or the stored ledger cannot be read.
        """
        async with self._lock:
            changed = await self._decider.read()
            if whole or changed:
                row = await self._rows.read(_LEDGER)
                # a write between these two reads makes this node's next write conflict
                if row.revision != self._revision:
                    rows, _ = await self._rows.read_prefix(_HISTORY)
                    self._archive = dict(map(_archived, rows))
                self._adopt(row)
            if changed:
                self._decider.adopt(changed)

    async def write(self, *, lease: bool) -> None:
        """Store the replica. With `lease`, also take or keep the lease.

        Raises:
            Conflict: Another node has written since the last read. The next read merges its changes.
            Error: There is no majority.
        """
        async with self._lock:
            written, stored = self.ledger.copy(), StoredRow(_LEDGER, revision=self._revision)
            moves = self._moves(written)
            archive = {key: it for key, it in (self._archive | moves).items() if it or key not in moves}
            rest = {key: it for key, it in written.history.items() if archive.get(key) != it}
            values = {_HISTORY + key: msgspec.json.encode(it) if it else None for key, it in moves.items()}
            values[_LEDGER] = msgspec.json.encode(msgspec.structs.replace(written, history=rest))
            if not (revision := await self._decider.write([stored], values, take=lease)):
                raise Conflict("another node has changed the alerts", hint="try again")
            self._archive = archive
            self._base = written
            self.written = self._revision = revision

    async def read_replica(self) -> None:
        """Read the ledger from this node's Raft state, which needs no majority, and adopt it if it is newer."""
        with contextlib.suppress(Error):
            async with self._lock:
                row = await self._rows.read(_LEDGER, consistency="local")
                if row.revision > self._revision:
                    self._adopt(row)

    def _moves(self, ledger: AlertLedger) -> dict[str, AlertEvent | None]:
        """Return the archive entries to write, by event id. None means that the entry is to be deleted."""
        if not self._may_split():
            return {}
        history = ledger.history
        added = [key for key, it in history.items() if not it.due and self._archive.get(key) != it]
        dropped = [key for key in self._archive if key not in history]
        return {key: history.get(key) for key in (*added[:_MOVES_MAX], *dropped[:_MOVES_MAX])}

    def _adopt(self, row: StoredRow) -> None:
        """Merge a stored ledger and the archive into the replica, keeping the unstored changes.

        Raises:
            Corrupt: The stored ledger cannot be decoded.
        """
        _, value, revision = row
        if revision == self._revision:
            return
        try:
            stored = msgspec.json.decode(value or b"{}", type=AlertLedger)
            if any(key != each.id for table in (stored.alerts, stored.history) for key, each in table.items()):
                raise ValueError("an entry is stored under another id")
        except (ValueError, RecursionError) as error:
            hint = f"upgrade this node, or delete the key {_LEDGER}"
            raise Corrupt(f"the stored alerts cannot be read: {error}", hint=hint) from None
        if self._archive:
            events = {key: it for key, it in self._archive.items() if it} | stored.history
            stored.history = dict(sorted(events.items(), key=lambda it: it[1].at))
        if revision:  # a ledger that was deleted is written again from the replica
            self.ledger = self.ledger.rebased(self._base, stored)
        self._base, self._revision = stored, revision


def _archived(row: StoredRow) -> tuple[str, AlertEvent | None]:
    """Return the id and the event of an archive entry. The event is None if it is unreadable."""
    key = row.key.removeprefix(_HISTORY)
    with contextlib.suppress(ValueError, RecursionError):
        event = msgspec.json.decode(row.value or b"", type=AlertEvent)
        return key, event if event.id == key else None
    return key, None
