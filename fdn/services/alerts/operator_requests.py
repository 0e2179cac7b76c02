"""Handlers of operators' requests to list, acknowledge, silence and test alerts, on the evaluating node.

The *notifier* evaluates the alert rules in rounds, and keeps the alerts, silences and history in its *ledger*. A
handler changes the ledger, and then calls `commit` with the ids that the history had before. `commit` writes only the
newer events to the journal, and stores the ledger.

Replies are plain dicts, which `fdn alerts` prints. `stored` is False if the change exists only in this node's memory.
"""

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from fdn.runtime.control.request_dispatch import responds_to
from fdn.scopes.background import done_within
from fdn.services.alerts.alert_ledger import Alert, AlertLedger, AlertSilence
from fdn.services.alerts.notifier import Notifier
from fdn.services.alerts.outbox_relays import WITHOUT_RELAY, dismiss_outboxes
from fdn.services.alerts.requests import (
    AckAlerts,
    AlertHistory,
    ListAlerts,
    SilenceAlerts,
    TryOutputs,
)
from fdn.services.alerts.roles import NotifierRole

__all__ = ("AlertRequestHandler",)

_FIRST_ROUND_S: Final = 3.0


class AlertRequestHandler:
    """Handles one operator request on the node named `node`, at the wall time `now`."""

    def __init__(self, notifier: Notifier, node: str, now: float) -> None:
        self._notifier, self._now = notifier, now
        self._common_fields: dict[str, Any] = {"notifier": node if notifier.settings.may_notify else ""}

    @responds_to(TryOutputs)
    async def _try_outputs(self, query: TryOutputs) -> dict[str, Any]:
        return self._common_fields | {"outputs": await self._notifier.delivery.test()}

    @responds_to(AlertHistory)
    async def _history(self, query: AlertHistory) -> dict[str, Any]:
        history = (await self._ledger()).history.values()
        events = (each for each in history if each.at >= query.since and each.alert.matches(query.match))
        return self._common_fields | {
            "history": msgspec.to_builtins(sorted(events, key=lambda it: it.at)[-query.limit :])
        }

    @responds_to(ListAlerts)
    async def _list(self, query: ListAlerts) -> dict[str, Any]:
        ledger = await self._ledger()
        services = {"services": dict(ledger.services)} if query.with_services else {}
        return self._listing(ledger, ledger.open_alerts()) | services

    @responds_to(AckAlerts)
    async def _acknowledge(self, change: AckAlerts) -> dict[str, Any]:
        ledger = await self._ledger()
        # This alert names a transactional outbox that no node relays. Closing it means that the outbox is retired, so
        # the outbox leaves the record that raises the alert; see `fdn.services.alerts.outbox_relays`.
        outboxes = [it.subject for it in ledger.open_alerts() if it.name == WITHOUT_RELAY and it.matches(change.match)]
        if change.close and outboxes:
            await dismiss_outboxes(self._notifier.kernel, outboxes)
            ledger = await self._ledger()  # the store may have replaced its ledger meanwhile
        known = set(ledger.history)
        alerts = ledger.acknowledge(
            change.match, change.by or "operator", change.comment, self._now, close=change.close
        )
        is_stored = await self._notifier.commit(known)
        return self._listing(ledger, alerts) | {"stored": is_stored}

    @responds_to(SilenceAlerts)
    async def _silence(self, change: SilenceAlerts) -> dict[str, Any]:
        ledger = await self._ledger()
        known, alerts = set(ledger.history), [each for each in ledger.open_alerts() if each.matches(change.match)]
        silence = AlertSilence(change.match, self._now + change.for_s, change.by or "operator", change.comment)
        ledger.silence(silence, self._now, self._notifier.settings.alerts_max)
        is_stored = await self._notifier.commit(known)
        return self._listing(ledger, alerts) | {"stored": is_stored}

    async def _ledger(self) -> AlertLedger:
        """Return the ledger, after waiting a bounded time for the notifier's first round."""
        await done_within(_FIRST_ROUND_S, self._notifier.first_round_done.wait())
        return self._notifier.store.ledger

    def _listing(self, ledger: AlertLedger, alerts: Iterable[Alert]) -> dict[str, Any]:
        notifier, now = self._notifier, self._now
        return self._common_fields | {
            "alerts": [msgspec.to_builtins(each) | {"silenced": ledger.is_silenced(each, now)} for each in alerts],
            "silences": [msgspec.to_builtins(each) for each in ledger.silences.values() if each.until > now],
            # Without the notifier's lease, another node may send the same notifications.
            "perhaps_twice": notifier.role is NotifierRole.ALONE,
            "outputs": dict(notifier.delivery.errors),
            "problems": dict(notifier.evaluator.problems),
            "evaluated_at": notifier.evaluated_at,
            "missing": notifier.evaluator.collector.missing,
            "closed": [each.id for each in ledger.alerts.values() if each.state == "closed"],
        }
