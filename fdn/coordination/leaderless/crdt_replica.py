"""One node's replica of all counters, sets and maps: a pure core over `fdn.topologies.anti_entropy`.

Each entry of a CRDT is one entry of the anti-entropy core. A local change is returned as an effect, for an immediate
broadcast. Anti-entropy repairs whatever a member has missed.

The driver has the duties that `fdn.topologies.anti_entropy.anti_entropy` lists, and two more:

- Persist each `EntryChanged` and `TombstonePurged`, if there is a disk. Feed the stored entries in as `RestoreEntry` at
  the next start.
- Feed in `PurgeTombstones` periodically, so that old tombstones free their space.
"""

import heapq
import random
from dataclasses import dataclass
from typing import Final

import msgspec

from fdn.coordination.leaderless.crdts import CrdtEntry, CrdtKind, ObjectUpdate, delta_of, removed_at_ms, value_of
from fdn.runtime.clocks.hybrid_clock import HybridClock
from fdn.topologies.anti_entropy import (
    AntiEntropy,
    AntiEntropyEffect,
    AntiEntropyInput,
    AntiEntropySettings,
    DropEntry,
    EntryChanged,
    LearnEntry,
    VersionedEntry,
)
from fdn.topologies.identity import NodeId
from fdn.topologies.stats import AntiEntropyStats

__all__ = (
    "ApplyUpdate",
    "CrdtReplica",
    "PurgeTombstones",
    "ReplicaEffect",
    "ReplicaInput",
    "RestoreEntry",
    "TombstonePurged",
)

_HEADROOM_DIVISOR: Final = 2  # entries of other members may exceed the size limits by half
_encode: Final = msgspec.msgpack.Encoder().encode
# Decodes the key of an anti-entropy entry: the object's kind and name, the key or element, and the writer.
_decoder: Final = msgspec.msgpack.Decoder(tuple[CrdtKind, str, str, str])


@dataclass(frozen=True, slots=True)
class ApplyUpdate:
    """Input: apply a local change. `wall_ms` is the wall clock, in milliseconds since 1970."""

    change: ObjectUpdate
    wall_ms: int


@dataclass(frozen=True, slots=True)
class RestoreEntry:
    """Input: load an entry from the disk."""

    entry: VersionedEntry


@dataclass(frozen=True, slots=True)
class PurgeTombstones:
    """Input: purge the tombstones from before this time, in milliseconds since 1970."""

    before_ms: int


@dataclass(frozen=True, slots=True)
class TombstonePurged:
    """Effect: a tombstone was purged, and must be deleted from the disk."""

    entry: VersionedEntry


ReplicaInput = ApplyUpdate | RestoreEntry | PurgeTombstones | AntiEntropyInput
ReplicaEffect = TombstonePurged | AntiEntropyEffect


class CrdtReplica:
    """The pure core of one node's CRDT replica.

    Args:
        me: This node's id as a writer. Its earlier entries must be restored before it writes again.
        settings: The settings of anti-entropy. Its size limits apply to local changes. Entries of other members get
            headroom, because all members may reach a limit at once, and must still converge.
        rng: The random source of anti-entropy.
    """

    def __init__(self, me: NodeId, settings: AntiEntropySettings, rng: random.Random) -> None:
        self._me = me
        self._settings = settings
        with_headroom = msgspec.structs.replace(
            settings,
            entries_max=settings.entries_max + settings.entries_max // _HEADROOM_DIVISOR,
            total_bytes_max=settings.total_bytes_max + settings.total_bytes_max // _HEADROOM_DIVISOR,
        )
        self._core = AntiEntropy(with_headroom, rng)
        self._clock = HybridClock()
        # The entries by the object's kind and name, then by key or element, then by writer.
        self._objects: dict[tuple[CrdtKind, str], dict[str, dict[str, CrdtEntry]]] = {}
        self._tombstones: list[tuple[int, bytes]] = []  # a heap of tombstones: removal time and entry key
        self._tombstone_count = 0

    def handle(self, input: ReplicaInput, now: float) -> list[ReplicaEffect]:
        """Handle one input, and return its effects.

        Raises:
            ValueError: A change is too large, or the replica has no capacity for another entry.
        """
        match input:
            case ApplyUpdate(change, wall_ms):
                return self._apply_update(change, self._clock.tick(wall_ms), now)
            case RestoreEntry(entry):
                self._core.handle(LearnEntry(entry), now)
                self._index(entry)
                return []
            case PurgeTombstones(before_ms):
                return self._purge_tombstones(before_ms, now)
        effects = self._core.handle(input, now)
        for effect in effects:
            if isinstance(effect, EntryChanged):
                self._index(effect.entry)
        return [*effects]

    def next_deadline(self) -> float | None:
        return self._core.next_deadline()

    def read(self, kind: CrdtKind, name: str, key: str | None = None) -> int | list[str] | dict[str, bytes]:
        """Return an object's local value, or that of one key. An object that was never changed is empty."""
        entries = self._objects.get((kind, name), {})
        return value_of(kind, entries if key is None else {key: entries.get(key, {})})

    def write_as(self, writer: NodeId) -> None:
        """Make further changes under another id, because entries of the present id may be lost."""
        self._me = writer

    def entries(self) -> list[VersionedEntry]:
        """Return every entry."""
        return [*self._core.entries().values()]

    def root(self) -> bytes:
        """Return the root hash of the entries. Replicas with equal roots have equal content."""
        return self._core.root()

    def stats(self) -> AntiEntropyStats:
        return self._core.stats()

    def _apply_update(self, change: ObjectUpdate, time: int, now: float) -> list[ReplicaEffect]:
        entries = self._objects.get((change.kind, change.name), {})
        effects: list[ReplicaEffect] = []
        for key, writer, stored in [*delta_of(change, entries, self._me, time)]:
            entry = VersionedEntry(_encode((change.kind, change.name, key, writer)), stored.version, stored.value)
            # `gone` marks a removal, which a full replica must still accept.
            if not change.gone:
                self._check_room(entry)
            self._core.handle(LearnEntry(entry), now)
            self._index(entry)
            effects.append(EntryChanged(entry, self._me))
        return effects

    def _check_room(self, entry: VersionedEntry) -> None:
        """Raise `ValueError` if a local change exceeds a size limit."""
        settings, held, stats = self._settings, self._core.get(entry.key), self._core.stats()
        growth = len(entry.key) + len(entry.value) if held is None else len(entry.value) - len(held.value)
        if held is None and stats.entries >= settings.entries_max:
            limit = f"replicas.parts_max={settings.entries_max}"
        elif growth > 0 and stats.total_bytes + growth > settings.total_bytes_max:
            limit = f"replicas.bytes_max={settings.total_bytes_max}"
        else:
            return
        raise ValueError(
            f"the CRDTs of this node fill {limit}; raise it on every node. {self._tombstone_count} of their "
            f"{stats.entries} entries are tombstones of removals, which stay for replicas.removed_s"
        )

    def _index(self, entry: VersionedEntry) -> None:
        """Add an entry to the by-object index that reads use, and advance the hybrid clock past it."""
        try:
            kind, name, key, writer = _decoder.decode(entry.key)
            stored = CrdtEntry(entry.version, entry.value)
            since_ms = removed_at_ms(stored)
            if kind is CrdtKind.COUNTER:
                # Only a check: it raises `ValueError` unless the value is a number.
                int(stored.value)
        except msgspec.MsgspecError, ValueError:
            return  # an entry of a later release: it is replicated, but not interpreted
        self._clock.observe(entry.version[0])
        writers = self._objects.setdefault((kind, name), {}).setdefault(key, {})
        if writer in writers and removed_at_ms(writers[writer]) is not None:
            self._tombstone_count -= 1
        writers[writer] = stored
        if since_ms is not None:
            self._tombstone_count += 1
            heapq.heappush(self._tombstones, (since_ms, entry.key))

    def _purge_tombstones(self, before_ms: int, now: float) -> list[ReplicaEffect]:
        effects: list[ReplicaEffect] = []
        while self._tombstones and self._tombstones[0][0] < before_ms:
            since_ms, packed = heapq.heappop(self._tombstones)
            entry = self._core.get(packed)
            if entry is None or removed_at_ms(CrdtEntry(entry.version, entry.value)) != since_ms:
                continue  # the entry was written or removed again
            self._core.handle(DropEntry(packed), now)
            kind, name, key, writer = _decoder.decode(packed)
            writers = self._objects[kind, name][key]
            del writers[writer]
            self._tombstone_count -= 1
            if not writers:
                del self._objects[kind, name][key]
            if not self._objects[kind, name]:
                del self._objects[kind, name]
            effects.append(TombstonePurged(entry))
        return effects
