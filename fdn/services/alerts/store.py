"""Keeps the ledger and the notifier's lease in the key-value store.

The lease is an ephemeral key. Each write compares the ledger's revision, which fences a notifier that was replaced.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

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
        holder: The id of the node that holds the lease, or empty.
        written: The revision of this node's last write.
    """

    def __init__(self, me: str, ask: Callable[[str, Any, float], Awaitable[Any]]) -> None:
        self._me = me
        self._ask = ask
        self._base = AlertLedger()
        self._lock = asyncio.Lock()
        self._leased = 0
        self.ledger = AlertLedger()
        self.holder = ""
        self.written = self._revision = 0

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
            holder, leased = await self._get(_LEASE)
            if whole or not leased or leased != self._leased:
                self._adopt(*await self._get(_LEDGER))
            self.holder, self._leased = holder.decode(errors="replace"), leased

    async def write(self, *, lease: bool) -> None:
        """Store the copy. With `lease`, also take or keep the lease.

        Raises:
            Conflict: Another node has written since the last read. The next read merges its changes.
            Error: There is no majority.
        """
        async with self._lock:
            written, leased, self._leased = self.ledger.copy(), self._leased, 0
            then: list[dict[str, Any]] = [{"op": "put", "key": _LEDGER, "value": msgspec.json.encode(written)}]
            when = [{"key": _LEDGER, "modified": self._revision}, {"key": _LEASE, "modified": leased}]
            if lease:
                then.append({"op": "put", "key": _LEASE, "value": self._me, "ephemeral": True})
            result = await self._ask("fdn.kv.txn", {"when": when, "then": then, "timeout_s": _TIMEOUT_S}, _TIMEOUT_S)
            if not result["succeeded"]:
                raise Conflict("another node has changed the alerts", hint="try again")
            self._base, self._revision = written, result["revision"]
            self.written = self._revision
            if lease:
                self.holder, self._leased = self._me, self._revision

    async def read_replica(self) -> None:
        """Read the ledger without a majority, if this node holds a replica that is newer than the copy."""
        with contextlib.suppress(Error):
            async with self._lock:
                value, revision = await self._get(_LEDGER, "local")
                if revision > self._revision:
                    self._adopt(value, revision)

    def _adopt(self, value: bytes, revision: int) -> None:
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

    async def _get(self, key: str, consistency: str = "linearizable") -> tuple[bytes, int]:
        query = {"key": key, "consistency": consistency, "timeout_s": _TIMEOUT_S}
        rows = (await self._ask("fdn.kv.get", query, _TIMEOUT_S))["rows"]
        return (bytes(rows[0]["value"]), rows[0]["modified"]) if rows else (b"", 0)
