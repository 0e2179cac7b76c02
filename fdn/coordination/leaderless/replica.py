"""One node's replica of all counters, sets and maps: a pure core over `fdn.topologies.anti_entropy`.

Each part of an object is an entry there. What is changed here is handed out to be broadcast at once; what a member
missed is found when replicas are compared.

The driver's duties are those of `fdn.topologies.anti_entropy.anti_entropy`, and two more: to keep each `EntryChanged`
and `Forgotten` on the disk, if there is one, and to hand all of it in as `RestoreEntry` at the next start; and to say
`ForgetRemoved` now and then, so that what was removed long ago makes room.
"""

import heapq
import random
from typing import Final

import msgspec

from fdn._dataclass import dataclass
from fdn.coordination.leaderless.objects import CrdtKind, ObjectUpdate, StoredPart, changed, gone_since_ms, shown
from fdn.runtime.clocks.hybrid_clock import HybridClock
from fdn.topologies.anti_entropy import (
    AntiEntropy,
    AntiEntropyEffect,
    AntiEntropyInput,
    AntiEntropySettings,
    AntiEntropyStats,
    Drop,
    EntryChanged,
    LearnEntry,
    VersionedEntry,
)
from fdn.topologies.identity import NodeId

__all__ = ("ForgetRemoved", "Forgotten", "Make", "Replica", "ReplicaEffect", "ReplicaInput", "RestoreEntry")

_encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final = msgspec.msgpack.Decoder(tuple[CrdtKind, str, str, str])


@dataclass(frozen=True, slots=True)
class Make:
    """Change something here. `wall_ms` is the time of the machine, since 1970."""

    change: ObjectUpdate
    wall_ms: int


@dataclass(frozen=True, slots=True)
class RestoreEntry:
    """An entry that was on the disk."""

    entry: VersionedEntry


@dataclass(frozen=True, slots=True)
class ForgetRemoved:
    """Forget what was removed before this time, in milliseconds since 1970."""

    before_ms: int


@dataclass(frozen=True, slots=True)
class Forgotten:
    """An entry is gone here."""

    entry: VersionedEntry


ReplicaInput = Make | RestoreEntry | ForgetRemoved | AntiEntropyInput
ReplicaEffect = Forgotten | AntiEntropyEffect


class Replica:
    """The pure core of one node's CRDT replica.

    Args:
        me: Our node id. What it has written before must have been restored before it writes again.
        settings: Of the comparing.
        rng: For that.
    """

    def __init__(self, me: NodeId, settings: AntiEntropySettings, rng: random.Random) -> None:
        self._me = me
        self._core = AntiEntropy(settings, rng)
        self._clock = HybridClock()
        self._objects: dict[tuple[CrdtKind, str], dict[str, dict[str, StoredPart]]] = {}
        self._gone: list[tuple[int, bytes]] = []  # a heap of what was removed, and when
        self._ignored = 0

    def handle(self, input: ReplicaInput, now: float) -> list[ReplicaEffect]:
        """Take in one input.

        Raises:
            ValueError: A change is too large, or there is no room for another part.
        """
        match input:
            case Make(change, wall_ms):
                return self._make(change, self._clock.tick(wall_ms), now)
            case RestoreEntry(entry):
                self._core.handle(LearnEntry(entry), now)
                self._index(entry)
                return []
            case ForgetRemoved(before_ms):
                return self._forget(before_ms, now)
        effects = self._core.handle(input, now)
        for effect in effects:
            if isinstance(effect, EntryChanged):
                self._index(effect.entry)
        return [*effects]

    def next_deadline(self) -> float | None:
        return self._core.next_deadline()

    def read(self, kind: CrdtKind, name: str, key: str | None = None) -> int | list[str] | dict[str, bytes]:
        """Return an object's local value, or that of one key. An object that was never changed is empty."""
        parts = self._objects.get((kind, name), {})
        return shown(kind, parts if key is None else {key: parts.get(key, {})})

    def write_as(self, writer: NodeId) -> None:
        """Make further changes under another id, because parts of the present id may be lost."""
        self._me = writer

    def entries(self) -> list[VersionedEntry]:
        """Return every entry."""
        return [*self._core.entries().values()]

    def root(self) -> bytes:
        """Replicas with equal roots hold the same."""
        return self._core.root()

    def stats(self) -> AntiEntropyStats:
        return self._core.stats()

    def _make(self, change: ObjectUpdate, time: int, now: float) -> list[ReplicaEffect]:
        parts = self._objects.get((change.kind, change.name), {})
        effects: list[ReplicaEffect] = []
        for key, writer, held in [*changed(change, parts, self._me, time)]:
            entry = VersionedEntry(_encode((change.kind, change.name, key, writer)), held.version, held.value)
            if not change.gone and not self._core.has_room(entry):
                raise ValueError("the CRDTs of this node fill replicas.bytes_max; remove some entries, or raise it")
            self._core.handle(LearnEntry(entry), now)
            self._index(entry)
            effects.append(EntryChanged(entry, self._me))
        return effects

    def _index(self, entry: VersionedEntry) -> None:
        try:
            kind, name, key, writer = _decoder.decode(entry.key)
            held = StoredPart(entry.version, entry.value)
            since_ms = gone_since_ms(held)
            if kind is CrdtKind.COUNTER:
                int(held.value)
        except (msgspec.MsgspecError, ValueError):
            self._ignored += 1  # a later version's: it is passed on, and not understood
            return
        self._clock.heard(entry.version[0])
        self._objects.setdefault((kind, name), {}).setdefault(key, {})[writer] = held
        if since_ms is not None:
            heapq.heappush(self._gone, (since_ms, entry.key))

    def _forget(self, before_ms: int, now: float) -> list[ReplicaEffect]:
        effects: list[ReplicaEffect] = []
        while self._gone and self._gone[0][0] < before_ms:
            since_ms, packed = heapq.heappop(self._gone)
            entry = self._core.get(packed)
            if entry is None or gone_since_ms(StoredPart(entry.version, entry.value)) != since_ms:
                continue  # it came back, or was removed again
            self._core.handle(Drop(packed), now)
            kind, name, key, writer = _decoder.decode(packed)
            writers = self._objects[kind, name][key]
            del writers[writer]
            if not writers:
                del self._objects[kind, name][key]
            if not self._objects[kind, name]:
                del self._objects[kind, name]
            effects.append(Forgotten(entry))
        return effects
