"""Keeps the ledger and the notifier's lease in the key-value store.

The notifier is a `Decider`. Each write also compares the ledger's revision.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from fdn.coordination.key_value.desired import DesiredRows, StoredRow
from fdn.coordination.locks.decider import Decider
from fdn.errors import Conflict, Corrupt, Error
from fdn.services.alerts.ledger import AlertLedger

__all__ = ("LedgerStore",)

_LEASE: Final = "fdn.alerts/notifier"
_LEDGER: Final = "fdn.alerts/ledger"
_TIMEOUT_S: Final = 2.0


class LedgerStore:
    """One node's copy of the ledger. Changes that could not be written are kept, and merged into later reads.

    Args:
        ask: Sends a system request to this node, with a timeout in seconds.

    Attributes:
        written: The revision of this node's last write.
    """

    def __init__(self, me: str, ask: Callable[[str, Any, float], Awaitable[Any]]) -> None:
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
                self._adopt(await self._rows.read(_LEDGER))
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
            if not (
                revision := await self._decider.write([stored], {_LEDGER: msgspec.json.encode(written)}, take=lease)
            ):
                raise Conflict("another node has changed the alerts", hint="try again")
            self._base = written
            self.written = self._revision = revision

    async def read_replica(self) -> None:
        """Read the ledger without a majority, if this node holds a replica that is newer than the copy."""
        with contextlib.suppress(Error):
            async with self._lock:
                row = await self._rows.read(_LEDGER, consistency="local")
                if row.revision > self._revision:
                    self._adopt(row)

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
        if revision:  # a row that was deleted is written again from the copy
            self.ledger = self.ledger.rebased(self._base, stored)
        self._base, self._revision = stored, revision
