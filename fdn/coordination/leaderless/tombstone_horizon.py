"""Keeps the tombstones that an absent replica may lack, because that replica would restore the removed entries.

Each node stores, for every other replica, the time before which that replica has received all removals. That time
advances only while the replica is present. A retiring replica is forgotten, and a new node takes over a name's time.
"""

import math
from collections.abc import Iterable
from typing import Final

import msgspec

from fdn.consensus.storage.versioned_values import Copy
from fdn.coordination.leaderless.crdt_driver import PersistWrite
from fdn.coordination.leaderless.replica_holders import SPACE
from fdn.runtime.membership.disks import has_lasting_disk
from fdn.runtime.membership.view import Member
from fdn.runtime.parts.hand_over import is_retiring

__all__ = ("TombstoneHorizon",)

_KEY: Final = b"\1"  # in `SPACE`
_SYNC_S: Final = 600.0  # anti-entropy brings a removal to a present replica within this time
_STORE_EVERY_S: Final = 3600.0  # an outdated time only keeps tombstones for longer
_decode: Final = msgspec.msgpack.Decoder(dict[str, float]).decode


class TombstoneHorizon:
    """The other replicas' progress, as one node knows it. All times are seconds since 1970.

    Args:
        stored: The stored values of this node.
        persist: Persists a write.
        removed_s: The setting `replicas.removed_s`.
    """

    def __init__(self, stored: Iterable[Copy], persist: PersistWrite, removed_s: float) -> None:
        self._persist = persist
        self._sync_s = min(_SYNC_S, removed_s)
        records = (_decode(it.value) for it in stored if (it.space, it.key) == (SPACE, _KEY) and it.value)
        self._synced_at: dict[str, float] = next(records, {})  # by the name of the replica
        self._present_since: dict[str, float] = {}
        self._stored_at = -math.inf

    def on_members(self, members: Iterable[Member], now: float) -> None:
        """Note which replicas are present."""
        names = set(self._synced_at)
        earlier, self._present_since = self._present_since, {}
        for member in members:
            if member.me or not has_lasting_disk(member):
                continue
            if is_retiring(member):
                self._synced_at.pop(member.name, None)
            else:
                self._present_since[member.name] = earlier.get(member.name, now)
                self._synced_at.setdefault(member.name, now - self._sync_s)
        if self._synced_at.keys() != names:
            self._store(now)

    def advance(self, now: float) -> float:
        """Return the time before which every known replica has received all removals."""
        synced_at = now - self._sync_s
        self._synced_at |= {name: synced_at for name, since in self._present_since.items() if since <= synced_at}
        if self._present_since and now >= self._stored_at + _STORE_EVERY_S:
            self._store(now)
        return min(self._synced_at.values(), default=now)

    def _store(self, now: float) -> None:
        self._stored_at = now
        self._persist(Copy(SPACE, _KEY, (0, 0), msgspec.msgpack.encode(self._synced_at)))
