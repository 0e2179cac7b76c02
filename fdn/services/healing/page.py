"""The dashboard's data feed for healing, and its actions to toggle remedies. `static/healing.js` draws it."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from fdn.port import plain
from fdn.services.dashboard.details.queries import Parameters, SystemAsk, ask_typed, given
from fdn.services.healing.requests import DisableHealing, EnableHealing, ReadHealingHistory, ReadHealingPlan
from fdn.services.healing.settings import REMEDY_KINDS

__all__ = ("ACTIONS", "FEEDS")


async def healing(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """Return each remedy's state and track record, the plan's steps in order, and the history."""
    answers = await asyncio.gather(ask_typed(ask, ReadHealingPlan()), ask_typed(ask, ReadHealingHistory()))
    plan, past = plain(answers)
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
        "budget": answers[0].budget_text,
        **given(plan, "stopped", "budget_left", "healer"),
    }


async def enable(ask: SystemAsk, fields: Mapping[str, Any]) -> None:
    """Enable the remedy `kind`. Without one, start the dry run."""
    await ask_typed(ask, EnableHealing((fields.get("kind", ""),), fields["actor"]))


async def disable(ask: SystemAsk, fields: Mapping[str, Any]) -> None:
    """Disable the remedy `kind`. Without one, turn everything off."""
    await ask_typed(ask, DisableHealing((fields.get("kind", ""),), fields["actor"]))


FEEDS: Final = {"healing": healing}
ACTIONS: Final = {"healing.enable": enable, "healing.disable": disable}
