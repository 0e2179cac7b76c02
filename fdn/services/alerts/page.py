"""The dashboard's data feed for alerts, and its actions to acknowledge and silence them."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from fdn.services.alerts.requests import (
    AckAlerts,
    AlertHistory,
    ListAlerts,
    SilenceAlerts,
)
from fdn.services.dashboard.details.queries import Parameters, SystemRequester, given, request_typed, selection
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
    """Acknowledge the alerts that `match` selects, or `close` them."""
    await request_typed(send_request, AckAlerts(fields["match"], fields["actor"], **given(fields, "comment", "close")))


async def silence(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Silence the alerts that `match` selects for `duration`. A duration of 0 ends the silence."""
    for_s = to_seconds("duration", fields["duration"], required=True)
    await request_typed(
        send_request, SilenceAlerts(fields["match"], fields["actor"], for_s=for_s, **given(fields, "comment"))
    )


FEEDS: Final = {"alerts": alerts}
ACTIONS: Final = {"alerts.ack": acknowledge, "alerts.silence": silence}
