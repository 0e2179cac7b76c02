"""The healer's ledger from 0.2.0 and early 0.3.0, whose rollback made a stable release instead of a trial."""

from msgspec.structs import replace

from fdn.services.healing.requests import HealingAction

__all__ = ("without_stable_rollback",)


def without_stable_rollback(action: HealingAction) -> HealingAction:
    """End a rollback that was still being undone. It has no trial to end, so its release stays."""
    if action.remedy != "rollback" or action.releases or action.outcome != "undoing":
        return action
    result = "an upgrade has interrupted the undoing; `fdn config history` shows the healer's release"
    return replace(action, outcome="stopped", result=result, ended_at=action.at)
