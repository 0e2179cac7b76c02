"""`node.healing` and `client.healing`: read the healer's plan and history, and enable or disable remedies."""

from typing import Final

from fdn.services.healing.requests import (
    DisableHealing,
    EnableHealing,
    HealingHistory,
    HealingPlan,
    HealingPolicy,
    ReadHealingHistory,
    ReadHealingPlan,
)
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import Port
from fdn.values.durations import Duration

__all__ = ("Healing",)

_PLAN_TIMEOUT_S: Final = 20.0  # without a majority, the plan waits for the store and for unresponsive members


class Healing(Handle):
    """The healer's plan, history and switches. The first `plan` or `history` starts the dry run."""

    def __init__(self, port: Port) -> None:
        self._port = port

    async def plan(self, *, timeout: Duration = _PLAN_TIMEOUT_S) -> HealingPlan:
        """Return what the healer would do now, why, and what should change by when."""
        return await self._port.send_request(ReadHealingPlan(watch=True), timeout)

    async def history(self, *kinds: str, limit: int = 50) -> HealingHistory:
        """Return what the remedies `kinds`, or all remedies, have done or would have done, the newest first."""
        return await self._port.send_request(ReadHealingHistory(kinds, limit, watch=True))

    async def enable(self, *kinds: str, why: str = "") -> HealingPolicy:
        """Turn remedies on: `restart`, `rollback`, `repair`, `replace`, `eject`, `drift` or `all`.

        Without `kinds`, start only the dry run.

        Raises:
            BadRequest: No remedy has one of the names.
            NoQuorum: There is no majority.
        """
        return await self._port.send_request(EnableHealing(kinds, why=why))

    async def disable(self, *kinds: str, why: str = "") -> HealingPolicy:
        """Turn remedies off. Without `kinds`, or with `all`, turn every remedy and the dry run off.

        Raises:
            BadRequest: No remedy has one of the names.
            NoQuorum: There is no majority.
        """
        return await self._port.send_request(DisableHealing(kinds, why=why))
