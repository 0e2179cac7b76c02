"""The dashboard's data feed for alerts, and its actions to acknowledge and silence them."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from fdn.errors import Conflict, NoQuorum
from fdn.services.alerts.requests import (
    AckAlerts,
    AlertChange,
    AlertHistory,
    ListAlerts,
    SilenceAlerts,
)
from fdn.services.dashboard.details.queries import (
    Parameters,
    SystemRequester,
    given,
    refuse_changed,
    request_typed,
    selection,
)
from fdn.values.durations import to_seconds

__all__ = ("ACTIONS", "FEEDS")

_ROWS_MAX: Final = 200


async def alerts(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the worst open alerts in order, the silences, and the history of the selected time range."""
    start, end = selection(parameters)
    state, past = await asyncio.gather(
        request_typed(send_request, ListAlerts()), request_typed(send_request, AlertHistory(limit=_ROWS_MAX))
    )
    rows = [row for row in past["history"] if start <= row["at"] <= end]
    return {
        "alerts": {alert["id"]: alert | {"order": index} for index, alert in enumerate(state["alerts"][:_ROWS_MAX])},
        "omitted": len(state["alerts"][_ROWS_MAX:]),
        "truncated": len(past["history"]) == _ROWS_MAX,
        "history": {row["id"]: row | {"alert": row["alert"]["text"] or row["alert"]["id"]} for row in rows},
        **given(state, "silences", "notifier", "outputs"),
    }


async def acknowledge(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Acknowledge the alerts that `match` selects, or `close` them. `seen` is an alert's start and acknowledger."""
    match, listed = fields["match"], (await request_typed(send_request, ListAlerts()))["alerts"]
    refuse_changed("the alert", next(([it["since"], it["acked_by"]] for it in listed if it["id"] == match), []), fields)
    await _change(send_request, AckAlerts(match, fields["actor"], **given(fields, "comment", "close")))


async def silence(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Silence the alerts that `match` selects for `duration`. A duration of 0 ends the silence.

    `seen` is the end of the silence that the operator saw, or 0 for none.
    """
    for_s = to_seconds("duration", fields["duration"], required=True)
    match, silences = fields["match"], (await request_typed(send_request, ListAlerts()))["silences"]
    until = next((it["until"] for it in silences if it["match"] == match), 0)
    if until and fields.get("seen") == 0:
        raise Conflict(f"{match!r} is silenced already", hint="end that silence first")
    refuse_changed("the silence", until, fields)
    await _change(send_request, SilenceAlerts(match, fields["actor"], for_s=for_s, **given(fields, "comment")))


async def _change(send_request: SystemRequester, change: AlertChange) -> None:
    if not (await request_typed(send_request, change))["stored"]:
        hint = "the node that evaluates stores it once consensus has a majority, and loses it if it stops earlier"
        raise NoQuorum("the change applies, but is not stored yet", hint=hint)


FEEDS: Final = {"alerts": alerts}
ACTIONS: Final = {"alerts.ack": acknowledge, "alerts.silence": silence}
