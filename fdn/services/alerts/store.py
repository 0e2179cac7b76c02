"""Keeps the ledger and the notifier's lease in the key-value store.

The notifier is a `Decider`. Each write also compares the ledger's revision. A delivered event of the history moves
into a row of its own, so that a write holds only the open alerts and what has changed.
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
_MOVES_MAX: Final = 50  # rows that one write adds, and rows that it deletes


class LedgerStore:
    """One node's copy of the ledger. Changes that could not be written are kept, and merged into later reads.

    Args:
        ask: Sends a system request to this node, with a timeout in seconds.
        may_split: Returns whether every member reads the rows of the history.

    Attributes:
        written: The revision of this node's last write.
    """

    def __init__(
        self, me: str, ask: Callable[[str, Any, float], Awaitable[Any]], may_split: Callable[[], bool] = bool
    ) -> None:
        self._may_split = may_split
        self._archive: dict[str, AlertEvent | None] = {}  # the rows of the history by id; None for an unreadable row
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
        """Whether the copy has changes that are not stored."""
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
                if row.revision != self._revision:  # a write in between fails this node's next write
                    rows, _ = await self._rows.read_prefix(_HISTORY)
                    self._archive = dict(map(_archived, rows))
                self._adopt(row)
            if changed:
                self._decider.adopt(changed)

    async def write(self, *, lease: bool) -> None:
        """Store the copy. With `lease`, also take or keep the lease.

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
        """Read the ledger without a majority, if this node holds a replica that is newer than the copy."""
        with contextlib.suppress(Error):
            async with self._lock:
                row = await self._rows.read(_LEDGER, consistency="local")
                if row.revision > self._revision:
                    self._adopt(row)

    def _moves(self, ledger: AlertLedger) -> dict[str, AlertEvent | None]:
        """Return the rows of the history to write, and with None those to delete."""
        if not self._may_split():
            return {}
        history = ledger.history
        added = [key for key, it in history.items() if not it.due and self._archive.get(key) != it]
        dropped = [key for key in self._archive if key not in history]
        return {key: history.get(key) for key in (*added[:_MOVES_MAX], *dropped[:_MOVES_MAX])}

    def _adopt(self, row: StoredRow) -> None:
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
        if revision:  # a row that was deleted is written again from the copy
            self.ledger = self.ledger.rebased(self._base, stored)
        self._base, self._revision = stored, revision


def _archived(row: StoredRow) -> tuple[str, AlertEvent | None]:
    key = row.key.removeprefix(_HISTORY)
    with contextlib.suppress(ValueError, RecursionError):
        event = msgspec.json.decode(row.value or b"", type=AlertEvent)
        return key, event if event.id == key else None
    return key, None
