"""Stores the operators' work in a cluster that has no notifier, so that it outlasts the node that evaluates.

A *watcher* evaluates alerts on request, without outputs and without rules. It must not take over the stored ledger: it
would resolve the alerts of rules, and use up notifications that wait for an output. So the watcher keeps a ledger of
its own, and shares only the silences, the history and the acknowledged alerts with the stored one.

Reading alerts neither bootstraps consensus nor creates the stored ledger. An operator's first change does both.
"""

import asyncio
import contextlib
from typing import Final

from msgspec.structs import replace

from fdn.errors import Error
from fdn.runtime.membership.view import View
from fdn.services.alerts.alert_ledger import AlertLedger
from fdn.services.alerts.ledger_store import LedgerStore

__all__ = ("WatcherStore",)

_COMMIT_S: Final = 3.0  # below the time for which another node awaits a request that it has forwarded
_RETRY_S: Final = 0.1


class WatcherStore:
    """Merges a watcher's own ledger with the stored ledger."""

    def __init__(self, own: AlertLedger, store: LedgerStore, history_max: int) -> None:
        self._own = own
        self._store = store
        self._history_max = history_max
        # the shared entries after the last merge
        self._base = AlertLedger()
        self._lock = asyncio.Lock()
        self._has_operator = False

    async def commit(self) -> bool:
        """Store an operator's change, and return whether that has succeeded. Otherwise a later `merge` stores it."""
        self._has_operator = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_COMMIT_S):
                while True:
                    if await self._merge():
                        return True
                    await asyncio.sleep(_RETRY_S)
        return False

    async def merge(self, view: View) -> None:
        """Exchange changes with the store. Without a leader, the stored ledger comes from this node's Raft state."""
        if view.has_leader:
            await self._merge()
        elif view.is_bootstrapped:
            await self._store.read_local()
            self._exchange()

    async def _merge(self) -> bool:
        """Exchange changes with the store, and return whether it has replied."""
        store = self._store
        async with self._lock:
            try:
                await store.read(with_ledger=True)
                self._exchange()
                if store.is_dirty and (self._has_operator or store.is_stored):
                    await store.write(lease=False)
            except Error:
                await store.read_local()
                self._exchange()
                return False
        return True

    def _exchange(self) -> None:
        own = self._own
        offered = _shared(own)
        # No output has got these alerts, so a later notifier must not send their resolution.
        offered.alerts = {key: replace(it, told_at=0.0, told_by="") for key, it in offered.alerts.items()}
        stored = self._store.ledger = offered.rebased(self._base, self._store.ledger)
        stored.trim(self._history_max)
        self._base = _shared(stored)
        # An alert that an output has got stays the notifier's.
        self._base.alerts = {key: it for key, it in self._base.alerts.items() if not it.told_at}
        own.silences = dict(stored.silences)
        own.history = self._base.history | {key: it for key, it in own.history.items() if it.due}
        own.alerts |= {key: it for key, it in self._base.alerts.items() if it != offered.alerts.get(key)}


def _shared(ledger: AlertLedger) -> AlertLedger:
    """Return the entries that a watcher shares."""
    return AlertLedger(
        alerts={key: it for key, it in ledger.alerts.items() if it.acked_by and it.builtin},
        silences=dict(ledger.silences),
        history={key: it for key, it in ledger.history.items() if not it.due},
    )
