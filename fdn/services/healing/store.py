"""The healer's three metadata records: the operators' policy, the ledger of actions, and the healer's lease.

The lease fences a replaced healer. A write of the ledger also compares the policy's revision, so no action begins under
an outdated policy.
"""

from collections.abc import Callable, Sequence
from typing import Final, TypeVar

import msgspec

from fdn.coordination.key_value.desired import DesiredRows, StoredRow
from fdn.coordination.locks.decider import Decider
from fdn.errors import Conflict, Corrupt
from fdn.services.healing.requests import HealingAction, HealingPolicy
from fdn.services.healing.settings import HealingSettings

__all__ = ("HealingRows", "HealingStore", "kept_actions")

_POLICY: Final = "fdn.healing/policy"
_LEDGER: Final = "fdn.healing/ledger"
_LEASE: Final = "fdn.healing/healer"
_ATTEMPTS: Final = 5
_T = TypeVar("_T")


class HealingRows(msgspec.Struct, frozen=True):
    """The policy and the ledger, as one read found them.

    Attributes:
        policy: None if no policy has been stored yet.
        stored: The raw entries, whose revisions a later write compares.
    """

    policy: HealingPolicy | None = None
    actions: Sequence[HealingAction] = ()
    stored: Sequence[StoredRow] = ()


class HealingStore:
    """Reads and writes the healer's records. Its methods raise `fdn.Error` without a majority."""

    def __init__(self, rows: DesiredRows, me: str, settings: HealingSettings) -> None:
        self._settings = settings
        self._rows = rows
        self._decider = Decider(rows, _LEASE, me)

    async def read(self, consistency: str = "linearizable") -> HealingRows:
        """Return the policy and the ledger."""
        policy, ledger = [await self._rows.read(key, None, consistency) for key in (_POLICY, _LEDGER)]
        return HealingRows(_decode(policy, HealingPolicy), _decode(ledger, list[HealingAction]) or (), (policy, ledger))

    async def write(self, read: HealingRows, actions: Sequence[HealingAction]) -> bool:
        """Take the lease and replace the ledger, unless the policy or the ledger has changed since `read`."""
        if (lease := await self._decider.read()) is not None:
            self._decider.adopt(lease)
        kept = kept_actions(actions, self._settings)
        return bool(await self._decider.write(read.stored, {_LEDGER: msgspec.json.encode(kept)}, take=True))

    async def standing_order(self) -> tuple[HealingAction | None, str]:
        """Return the action that may be carried out or undone now, and the id of the node that holds the lease."""
        policy, ledger, lease = await self._rows.read_each([_POLICY, _LEDGER, _LEASE])
        enabled = (_decode(policy, HealingPolicy) or HealingPolicy()).enabled
        open_actions = (it for it in _decode(ledger, list[HealingAction]) or () if it.enabled and not it.ended_at)
        return next((it for it in open_actions if it.remedy in enabled), None), (lease.value or b"").decode()

    async def change_policy(self, change: Callable[[HealingPolicy | None], HealingPolicy]) -> HealingPolicy:
        """Replace the policy by compare-and-set, and return the new policy."""
        for _ in range(_ATTEMPTS):
            row = await self._rows.read(_POLICY)
            policy = change(former := _readable_policy(row))
            if policy == former or await self._rows.replace([row], {_POLICY: msgspec.json.encode(policy)}):
                return policy
        raise Conflict("other operators are changing the remedies", hint="try again")

    async def follow_policy(self, take: Callable[[HealingPolicy | None], None]) -> None:
        """Call `take` with the current policy and with each later one. Never returns."""
        await self._rows.follow(_POLICY, lambda row: take(_readable_policy(row)))


def kept_actions(actions: Sequence[HealingAction], settings: HealingSettings) -> list[HealingAction]:
    """Return the newest actions, oldest first. Open actions stay, and so do those that count against the budget."""
    real, dry = ([it for it in actions if it.enabled is enabled] for enabled in (True, False))
    newest = {it.number for it in (*real[-settings.history_max :], *dry[-(settings.history_max // 2) :])}
    counted = {it.number for it in real if real[-1].at - it.at < settings.window_s}
    kept = (it for it in actions if it.number in newest or it.number in counted or not it.ended_at)
    return sorted(kept, key=lambda it: it.number)


def _readable_policy(row: StoredRow) -> HealingPolicy | None:
    """Decode the policy. An unreadable policy counts as one that enables nothing."""
    try:
        return _decode(row, HealingPolicy)
    except Corrupt:
        return HealingPolicy()


def _decode(row: StoredRow, kind: type[_T]) -> _T | None:
    try:
        return None if row.value is None else msgspec.json.decode(row.value, type=kind)
    except (ValueError, RecursionError) as error:
        raise Corrupt(f"{row.key} cannot be read: {error}", hint=f"upgrade this node, or delete {row.key}") from None
