"""The healer's three metadata records: the operators' policy, the ledger of actions, and the healer's lease.

The lease fences a replaced healer. A write of the ledger also compares the policy's revision, so no action begins under
an outdated policy.
"""

from collections.abc import Callable, Sequence
from typing import Final, TypeVar

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataStore, StoredEntry
from fdn.coordination.locks.fenced_lease import FencedLease
from fdn.errors import Conflict, Corrupt
from fdn.migrations.healing import without_stable_rollback
from fdn.services.healing.requests import HealingAction, HealingPolicy
from fdn.services.healing.settings import HealingSettings

__all__ = ("HealingRecords", "HealingStore", "kept_actions")

_POLICY: Final = "fdn.healing/policy"
_LEDGER: Final = "fdn.healing/ledger"
_LEASE: Final = "fdn.healing/healer"
_ATTEMPTS: Final = 5
_T = TypeVar("_T")


class HealingRecords(msgspec.Struct, frozen=True):
    """The policy and the ledger, as one read found them.

    Attributes:
        policy: None if no policy has been stored yet.
        stored: The raw entries, whose revisions a later write compares.
    """

    policy: HealingPolicy | None = None
    actions: Sequence[HealingAction] = ()
    stored: Sequence[StoredEntry] = ()


class HealingStore:
    """Reads and writes the healer's records. Its methods raise `fdn.Error` without a majority."""

    def __init__(self, metadata: MetadataStore, me: str, settings: HealingSettings) -> None:
        self._settings = settings
        self._metadata = metadata
        self._lease = FencedLease(metadata, _LEASE, me)

    async def read(self, consistency: str = "linearizable") -> HealingRecords:
        """Return the policy and the ledger."""
        policy, ledger = [await self._metadata.read(key, None, consistency) for key in (_POLICY, _LEDGER)]
        return HealingRecords(_decode(policy, HealingPolicy), _actions(ledger), (policy, ledger))

    async def write(self, read: HealingRecords, actions: Sequence[HealingAction]) -> bool:
        """Take the lease and replace the ledger, unless the policy or the ledger has changed since `read`."""
        if (lease := await self._lease.read()) is not None:
            self._lease.adopt(lease)
        kept = kept_actions(actions, self._settings)
        return bool(await self._lease.write(read.stored, {_LEDGER: msgspec.json.encode(kept)}, take=True))

    async def active_action(self) -> tuple[HealingAction | None, str]:
        """Return the action that may be carried out or undone now, and the id of the node that holds the lease."""
        policy, ledger, lease = await self._metadata.read_each([_POLICY, _LEDGER, _LEASE])
        enabled = (_decode(policy, HealingPolicy) or HealingPolicy()).enabled
        open_actions = (it for it in _actions(ledger) if it.enabled and not it.ended_at)
        return next((it for it in open_actions if it.remedy in enabled), None), (lease.value or b"").decode()

    async def change_policy(self, change: Callable[[HealingPolicy | None], HealingPolicy]) -> HealingPolicy:
        """Replace the policy by compare-and-set, and return the new policy."""
        for _ in range(_ATTEMPTS):
            entry = await self._metadata.read(_POLICY)
            policy = change(former := _readable_policy(entry))
            if policy == former or await self._metadata.replace([entry], {_POLICY: msgspec.json.encode(policy)}):
                return policy
        raise Conflict("other operators are changing the remedies", hint="try again")

    async def follow_policy(self, on_change: Callable[[HealingPolicy | None], None]) -> None:
        """Call `on_change` with the current policy and with each later one. Never returns."""
        await self._metadata.follow(_POLICY, lambda entry: on_change(_readable_policy(entry)))


def kept_actions(actions: Sequence[HealingAction], settings: HealingSettings) -> list[HealingAction]:
    """Return the newest actions, oldest first. Open actions stay, and so do those that count against the budget."""
    real, dry = ([it for it in actions if it.enabled is enabled] for enabled in (True, False))
    newest = {it.number for it in (*real[-settings.history_max :], *dry[-(settings.history_max // 2) :])}
    counted = {it.number for it in real if real[-1].at - it.at < settings.window_s}
    kept = (it for it in actions if it.number in newest or it.number in counted or not it.ended_at)
    return sorted(kept, key=lambda it: it.number)


def _actions(ledger: StoredEntry) -> list[HealingAction]:
    return [without_stable_rollback(it) for it in _decode(ledger, list[HealingAction]) or ()]


def _readable_policy(entry: StoredEntry) -> HealingPolicy | None:
    """Decode the policy. An unreadable policy counts as one that enables nothing."""
    try:
        return _decode(entry, HealingPolicy)
    except Corrupt:
        return HealingPolicy()


def _decode(entry: StoredEntry, kind: type[_T]) -> _T | None:
    try:
        return None if entry.value is None else msgspec.json.decode(entry.value, type=kind)
    except (ValueError, RecursionError) as error:
        raise Corrupt(
            f"{entry.key} cannot be read: {error}", hint=f"upgrade this node, or delete {entry.key}"
        ) from None
