"""The dashboard's data feed for healing, and its actions to toggle remedies. `static/healing.js` draws it."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from fdn.services.dashboard.details.queries import Parameters, SystemRequester, given, request_typed
from fdn.services.healing.requests import DisableHealing, EnableHealing, ReadHealingHistory, ReadHealingPlan
from fdn.services.healing.settings import REMEDY_KINDS
from fdn.system_requests.typed import plain

__all__ = ("ACTIONS", "FEEDS")


async def healing(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return each remedy's state and track record, the plan's steps in order, and the history."""
    replies = await asyncio.gather(
        request_typed(send_request, ReadHealingPlan()), request_typed(send_request, ReadHealingHistory())
    )
    plan, past = plain(replies)
    remedies = {
        kind: {"order": index, "enabled": kind in plan["policy"]["enabled"], "record": past["remedies"].get(kind, "")}
        for index, kind in enumerate(REMEDY_KINDS)
    }
    return {
        "remedies": remedies,
        "steps": {f"{it['remedy']} {it['target']}": it | {"order": index} for index, it in enumerate(plan["steps"])},
        "actions": {str(it["number"]): it for it in past["actions"]},
        "summary": past["summary"],
        "watching": plan["policy"]["watching"],
        "budget": replies[0].budget_text,
        **given(plan, "stopped", "budget_left", "healer"),
    }


async def enable(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Enable the remedy `kind`. Without one, start the dry run."""
    await request_typed(send_request, EnableHealing((fields.get("kind", ""),), fields["actor"]))


async def disable(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Disable the remedy `kind`. Without one, turn everything off."""
    await request_typed(send_request, DisableHealing((fields.get("kind", ""),), fields["actor"]))


FEEDS: Final = {"healing": healing}
ACTIONS: Final = {"healing.enable": enable, "healing.disable": disable}
