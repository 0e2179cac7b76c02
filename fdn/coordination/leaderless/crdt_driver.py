"""The driver of this node's CRDT replica: it connects the pure core `CrdtReplica` to the network and the disk.

A local change is broadcast to all members at once. A member that misses it finds the difference by anti-entropy. Each
replica is compared with another every few seconds, and when the two first meet.
"""

import asyncio
import logging
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import msgspec

from fdn.consensus.storage.versioned_values import Copy
from fdn.consensus.storage.versioned_values import Forget as Erase
from fdn.coordination.leaderless.crdt_replica import (
    ApplyUpdate,
    CrdtReplica,
    PurgeTombstones,
    ReplicaEffect,
    RestoreEntry,
    TombstonePurged,
)
from fdn.coordination.leaderless.crdts import CrdtKind, ObjectUpdate
from fdn.errors import Overloaded
from fdn.runtime.clocks.hybrid_clock import wall_ms_of
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.loops.core_pump import CorePump
from fdn.settings import ReplicaSettings
from fdn.topologies.anti_entropy import (
    AntiEntropyReceived,
    AntiEntropySend,
    AntiEntropySettings,
    EntryChanged,
    SetSyncPeers,
    StartSync,
    VersionedEntry,
    decode,
    encode,
)
from fdn.topologies.anti_entropy.messages import Entries
from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.identity import NodeId

__all__ = ("SPACE", "EventualDriver", "PersistWrite")

_log = logging.getLogger(__name__)
# The protocol name of the replicas' messages.
EVENTUAL: Final = "fdn.eventual"
SPACE: Final = "eventual"  # the namespace of CRDT entries on the disk
_PURGE_EVERY_S: Final = 60.0
_FULL_SHARE: Final = 0.75  # of a size limit; a fuller replica keeps no tombstone for an absent one
_WARN_EVERY_S: Final = 600.0
_SYNCS_PER_NEW_PEER: Final = 3  # about this many members compare with a new member, at any cluster size
_CLOCK_SKEW_MAX_S: Final = 86400.0  # the largest accepted clock skew
_BROADCAST_BYTES_MAX: Final = 32 << 10  # per broadcast, unless one value is larger; a broadcast carries 64 KiB

PersistWrite = Callable[[Copy | Erase], "asyncio.Future[None]"]


class EventualDriver:
    """Drives one node's CRDT replica. It belongs to the control plane's loop.

    Args:
        control: Sends messages to the other members.
        settings: The section `replicas`.
        persist: Persists a write. Returns a future of its completion.
        wall: Returns the seconds since 1970.

    Attributes:
        horizon: Takes the present time. Returns the time before which every other replica has received all removals.
    """

    def __init__(
        self,
        control: ControlPlane,
        settings: ReplicaSettings,
        persist: PersistWrite,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        wall: Callable[[], float],
    ) -> None:
        self._control = control
        self._settings = settings
        self._persist = persist
        self._loop = loop
        self._rng = rng
        self._wall = wall
        self.horizon: Callable[[float], float] = lambda now: now
        self._me = NodeId(control.node)
        anti_entropy = AntiEntropySettings(
            interval_s=settings.compare_interval_s,
            entries_max=settings.parts_max,
            entry_bytes_max=settings.value_bytes_max,
            total_bytes_max=settings.effective_bytes_max(),
        )
        self._replica = CrdtReplica(self._me, anti_entropy, rng)
        # The pump runs the pure core: `feed` passes it an input, and `_carry_out` gets each effect.
        self._pump = CorePump(loop, lambda: None)
        self._driven = self._pump.drive(self._replica, self._carry_out)
        self._peers: frozenset[NodeId] = frozenset()
        # The local changes of this pass of the loop, for `_broadcast`.
        self._outgoing: list[VersionedEntry] = []
        self._future_entries = 0  # the number of entries dropped for a timestamp in the future
        self._warns_again_at = 0.0  # about refused entries
        # The disk writes of the current local change. `_carry_out` adds them while `change` feeds the core.
        self._pending_writes: list[asyncio.Future[None]] = []
        self._last_write: asyncio.Future[None] | None = None  # the disk writes in order
        self._purge_timer = loop.call_later(_PURGE_EVERY_S - wall() % _PURGE_EVERY_S, self._purge_tombstones)

    def restore(self, copy: Copy) -> None:
        """Load an entry that was stored on the disk."""
        self._driven.feed(RestoreEntry(VersionedEntry(copy.key, copy.version, copy.value or b"")))

    def write_as(self, suffix: str) -> None:
        """Make further changes under this node's id with a suffix."""
        self._replica.write_as(writer := NodeId(self._control.node + suffix))
        self._me = writer

    def close(self) -> None:
        """Stop exchanging messages with other replicas."""
        self._purge_timer.cancel()
        self._pump.close()

    async def change(self, change: ObjectUpdate) -> Iterator[bytes]:
        """Apply a local change, and return once it is on this node's disk.

        Returns:
            The changed entries, as messages for `store` on another member.

        Raises:
            Overloaded: The replica is full, or the value is too large.
        """
        self._pending_writes = []
        earlier = len(self._outgoing)
        try:
            self._driven.feed(ApplyUpdate(change, int(self._wall() * 1000)))
        except ValueError as error:
            raise Overloaded(f"{change.kind} {change.name!r} cannot be changed: {error}") from None
        writes, self._pending_writes = self._pending_writes, []
        changed = self._outgoing[earlier:]
        for each in writes:
            await each
        return _batches(changed)

    def read(self, kind: CrdtKind, name: str, key: str | None = None) -> Any:
        """Return the local value of an object, or of one of its keys or elements."""
        return self._replica.read(kind, name, key)

    def batches(self) -> Iterator[bytes]:
        """Return every entry, as messages for `store` on another member."""
        return _batches(self._replica.entries())

    def compare_with(self, node: str) -> None:
        """Begin a round of anti-entropy with a member."""
        self._driven.feed(StartSync(NodeId(node)))

    async def store(self, sender: str, body: bytes) -> None:
        """Merge the entries of a retiring member or a backup, and return when they are on the disk.

        Raises:
            Overloaded: This replica has refused an entry.
        """
        # A merge reports no refusal, so compare the counts of refused entries before and after it.
        refused = self._replica.stats().ignored + self._future_entries
        self.on_message(sender, bytearray(body))
        if self._replica.stats().ignored + self._future_entries > refused:
            settings = self._settings
            raise Overloaded(
                f"this replica has refused entries; it has replicas.bytes_max={settings.effective_bytes_max()}, "
                f"replicas.parts_max={settings.parts_max} and replicas.value_bytes_max={settings.value_bytes_max}",
                hint="raise the limit that the data exceeds, or else compare the clocks",
            )
        if self._last_write is not None:
            await asyncio.shield(self._last_write)

    def is_empty(self) -> bool:
        """Return whether this replica has no entries."""
        return not self.entry_count()

    def entry_count(self) -> int:
        """Return the number of entries, with the tombstones."""
        return self._replica.stats().entries

    def root(self) -> bytes:
        """Return the root hash of the entries. Replicas with equal roots have equal content."""
        return self._replica.root()

    def on_members(self, alive: frozenset[str]) -> None:
        """Set the other live members as peers for anti-entropy.

        A random few members compare with a new peer at once.
        """
        peers = frozenset(map(NodeId, alive))
        fresh, self._peers = peers - self._peers, peers
        self._driven.feed(SetSyncPeers(peers))
        for peer in sorted(fresh):
            if self._rng.random() * len(peers) < _SYNCS_PER_NEW_PEER:
                self._driven.feed(StartSync(peer))

    def on_message(self, sender: str, body: msgspec.Raw | bytearray) -> None:
        """Handle an anti-entropy message or a broadcast from another replica."""
        try:
            message = decode(body)
        except RemoteProtocolError as error:
            _log.warning("message from %s dropped: %s", sender, error, extra={"peer": sender})
            return
        if isinstance(message, Entries):
            self._merge(sender, message.entries)
            return
        self._driven.feed(AntiEntropyReceived(NodeId(sender), message))

    def _merge(self, sender: str, entries: Iterable[VersionedEntry]) -> None:
        before = self._replica.stats().ignored
        message = Entries(tuple(self._without_future_entries(sender, entries)))
        self._driven.feed(AntiEntropyReceived(NodeId(sender), message))
        if self._replica.stats().ignored > before and self._loop.time() >= self._warns_again_at:
            self._warns_again_at = self._loop.time() + _WARN_EVERY_S
            _log.warning(
                "CRDT changes from %s are refused, so the replicas differ: raise replicas.parts_max, "
                "replicas.bytes_max or replicas.value_bytes_max on every node",
                sender,
                extra={"peer": sender},
            )

    def _without_future_entries(self, sender: str, entries: Iterable[VersionedEntry]) -> Iterator[VersionedEntry]:
        """Drop entries with timestamps in the future, which no writer could overwrite until then."""
        latest_ms = (self._wall() + _CLOCK_SKEW_MAX_S) * 1000
        for entry in entries:
            # A version begins with the hybrid clock's time of the write.
            if wall_ms_of(entry.version[0]) <= latest_ms:
                yield entry
                continue
            self._future_entries += 1
            if self._future_entries & (self._future_entries - 1) == 0:  # log the first, and each doubling of the count
                _log.warning(
                    "%s sent a change with a future timestamp, which is ignored (%d so far): is its clock wrong?",
                    sender,
                    self._future_entries,
                    extra={"peer": sender},
                )

    def _carry_out(self, effect: ReplicaEffect) -> None:
        match effect:
            case AntiEntropySend(peer, message):
                self._control.send_core(peer, EVENTUAL, encode(message))
            case EntryChanged(entry, source):
                write = self._last_write = self._persist(Copy(SPACE, entry.key, entry.version, entry.value))
                # A local change. Entries from other members are only stored.
                if source == self._me:
                    self._broadcast_soon(entry)
                    self._pending_writes.append(write)
            case TombstonePurged(entry):
                self._persist(Erase(SPACE, entry.key, entry.version))

    def _broadcast_soon(self, entry: VersionedEntry) -> None:
        if not self._outgoing:
            self._loop.call_soon(self._broadcast)
        self._outgoing.append(entry)

    def _broadcast(self) -> None:
        """Broadcast the local changes of one pass of the loop together, in as many messages as they need."""
        outgoing, self._outgoing = self._outgoing, []
        for body in _batches(outgoing):
            self._control.broadcast(EVENTUAL, body)

    def _purge_tombstones(self) -> None:
        """Purge the tombstones that are older than `replicas.removed_s` and the horizon. Schedule the next purge."""
        # All replicas purge on the full minute. Otherwise each would learn its tombstones again from the others.
        now = round(self._wall() / _PURGE_EVERY_S) * _PURGE_EVERY_S
        self._purge_timer = self._loop.call_later(now + _PURGE_EVERY_S - self._wall(), self._purge_tombstones)
        settings, stats = self._settings, self._replica.stats()
        horizon = self.horizon(now)
        if max(stats.entries / settings.parts_max, stats.total_bytes / settings.effective_bytes_max()) > _FULL_SHARE:
            horizon = now  # the absent replica may be gone for good
        self._driven.feed(PurgeTombstones(int(min(now - settings.removed_s, horizon) * 1000)))


def _batches(entries: Iterable[VersionedEntry]) -> Iterator[bytes]:
    batch, size = list[VersionedEntry](), 0
    for entry in entries:
        more = len(entry.key) + len(entry.value)
        if batch and size + more > _BROADCAST_BYTES_MAX:
            yield encode(Entries(tuple(batch)))
            batch, size = [], 0
        batch.append(entry)
        size += more
    if batch:
        yield encode(Entries(tuple(batch)))
