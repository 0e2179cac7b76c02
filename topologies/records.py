"""Replicated node records: each node owns one versioned, opaque record, which every member holds. The newest wins.

A published record is pushed to all peers, or broadcast under a partial overlay (one that is not a full mesh).
Anti-entropy (`fdn.topologies.anti_entropy`) repairs what that misses. Replicas compare their Merkle trees when a link
opens, and periodically with a random peer. Equal replicas exchange about twenty bytes, however many nodes there are.
Otherwise each sends its newer records, including those of third parties, so a record reaches nodes to which its owner
has no link. Under a partial overlay, every sixth round is *wide*: it picks any live member, because the neighbours may
be a clique that no broadcast enters.

In a large cluster with a partial overlay, a node forwards the records from one neighbour to its other neighbours, in
batches. During a join storm, owners use this forwarding instead of one broadcast each.

The version is (boot generation, counter), so a restarted owner outranks its earlier records. Versions only rise, so a
record needs no clock, and replicas converge whatever the order of messages.

A faulty member can forge another member's record. The owner learns of it, at the latest from a linked member that holds
the forgery, and publishes a higher version. So that a higher version always exists, a large version jump is accepted
only from the owner. The owner's own record also overrides any such jump. Forged records of unknown nodes cannot fill
memory, because records of live members evict them.

A member that is believed dead is often alive. Its record is hidden, and reappears as soon as the member is known to be
alive. Fetching it again would take round trips to a member that was just too busy to reply.

The driver's duties, in order:

1. Feed `PeerUp` whenever a usable link to a live member opens. Feed `PeerGone` when membership reports a member dead,
   left or forgotten. Its messages are then ignored, and its record is hidden.
2. Feed `PeerAlive` when membership reports a new or revived member; then `PeerUp` if there is a link.
3. Under a partial overlay, feed `PeerUp` and `PeerDown` as the neighbours change, and `SetBroadcastMode(True)`. A
   published record then yields `RecordPublished`, for the driver to broadcast, instead of a send to each peer.
4. Carry out the effects; `RecordSend` never waits and may fail.
5. Call `handle(Tick(), now)` when `next_deadline()` has come.
"""

import math
import random
from collections.abc import Callable, Container, Iterable
from typing import TYPE_CHECKING, Final, assert_never

import msgspec

from fdn.topologies.anti_entropy import (
    AntiEntropy,
    AntiEntropyInput,
    AntiEntropyReceived,
    AntiEntropySend,
    AntiEntropySettings,
    DropEntry,
    Entries,
    EntryChanged,
    LearnEntry,
    Message,
    SetSyncPeers,
    StartSync,
    VersionedEntry,
    decode,
    encode,
)
from fdn.topologies.cluster_sizes import HUGE_MEMBERS, LARGE_MEMBERS
from fdn.topologies.identity import NodeId
from fdn.topologies.range_check import check_positive
from fdn.topologies.swim.interface import Tick

if TYPE_CHECKING:
    from fdn.topologies.stats import RecordsStats

__all__ = (
    "PLAIN_BYTES_MAX",
    "ForwardRecord",
    "PeerAlive",
    "PeerDown",
    "PeerGone",
    "PeerUp",
    "PublishRecord",
    "Record",
    "RecordChanged",
    "RecordPublished",
    "RecordReceived",
    "RecordSend",
    "Records",
    "RecordsEffect",
    "RecordsInput",
    "RecordsSettings",
    "SetBroadcastMode",
    "Version",
    "decode",
    "encode",
    "pack_records",
)

Version = tuple[int, int]  # (boot generation, counter), compared as a tuple
PLAIN_BYTES_MAX: Final = 64 * 1024  # the longest record that every release accepts, and the size of a batch of records
_VERSION_PART_MAX: Final = 2**53
_VERSION_JUMP_MAX: Final = 2**24  # largest credible gap between two received versions
_FIRST_COUNTER_MAX: Final = 2**48  # largest credible counter in the first version received of an owner
_ID_BYTES_MAX: Final = 256
_ENTRY_OVERHEAD_BYTES: Final = 32  # encoding overhead of a record, beyond its key and payload
_WIDE_ROUND_EVERY = 6  # one round in this many may pick a non-neighbour, which costs a connection
_BATCH_S: Final = 0.2  # time between two batches of forwarded records
# replaces `_BATCH_S` while the machine is short of processor time
_STARVED_BATCH_S: Final = 1.5
_STARVED_ROUND_GAP_S: Final = 30.0
_LISTED_MAX: Final = 128  # up to this cluster size, one listing finds all differences, at 60 bytes per node


class Record(msgspec.Struct, frozen=True, gc=False):
    """The versioned payload that one node publishes about itself."""

    owner: NodeId
    version: Version
    payload: bytes


# -- inputs


class PublishRecord(msgspec.Struct, frozen=True):
    """Replace this node's own record."""

    payload: bytes


class RecordReceived(msgspec.Struct, frozen=True):
    """A message arrived. `passes_on` is True if its new records may be forwarded to the neighbours.

    It is False if the other members get these records by another route.
    """

    sender: NodeId
    message: Message
    passes_on: bool = False


class ForwardRecord(msgspec.Struct, frozen=True):
    """Forward this owner's record to the neighbours, with the next batch."""

    owner: NodeId


class PeerUp(msgspec.Struct, frozen=True):
    """A link to this peer has opened.

    If `compares`, start an anti-entropy round; otherwise send only the own record.
    """

    peer: NodeId
    compares: bool = True


class PeerAlive(msgspec.Struct, frozen=True):
    """A member is alive and reachable, whether or not it is a neighbour.

    Attributes:
        restarted: The member is a new process, which may offer other services. Its hidden record is discarded.
    """

    peer: NodeId
    restarted: bool = False


class PeerGone(msgspec.Struct, frozen=True):
    """A member is dead, has left, or was forgotten."""

    peer: NodeId


class PeerDown(msgspec.Struct, frozen=True):
    """A live member has stopped being a neighbour."""

    peer: NodeId


class SetBroadcastMode(msgspec.Struct, frozen=True):
    """Choose whether a published record is broadcast, or sent to each peer."""

    on: bool


RecordsInput = (
    PublishRecord | RecordReceived | ForwardRecord | PeerAlive | PeerUp | PeerDown | PeerGone | SetBroadcastMode | Tick
)

# -- effects


class RecordSend(msgspec.Struct, frozen=True):
    """Send a message to `peer` if there is a route to it. The message may be lost."""

    peer: NodeId
    message: Message


class RecordChanged(msgspec.Struct, frozen=True):
    """Another node's record has changed. `payload` is None if the record was removed or hidden."""

    owner: NodeId
    version: Version
    payload: bytes | None


class RecordPublished(msgspec.Struct, frozen=True):
    """This node's record, to be broadcast."""

    message: Message


RecordsEffect = RecordSend | RecordChanged | RecordPublished


class RecordsSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The size limits and the sync interval of the records. `AntiEntropySettings` has the details of comparison.

    Attributes:
        sync_interval_s: Time between anti-entropy rounds with a random peer, jittered by a quarter. The rounds repair
            lost pushes. Each costs about twenty bytes while nothing is missing.
        record_bytes_max: Longest payload of any node's record.
        records_max: Most records held.
        total_bytes_max: Most bytes held in all records together.
    """

    sync_interval_s: float = 5.0
    record_bytes_max: int = 8 * 1024 * 1024
    records_max: int = 16384
    total_bytes_max: int = 64 * 1024 * 1024

    def __post_init__(self) -> None:
        check_positive(self)

    @classmethod
    def local(cls) -> "RecordsSettings":
        """Return the settings for loopback, where bytes cost little, so repairs can be frequent."""
        return cls(sync_interval_s=1.0)


class Records:
    """One node's replica of all records.

    Args:
        generation: This node's boot generation: the first component of its versions.
        rng: For the choice of peers and the jitter.
        is_starved: Returns whether the machine is short of processor time. Records are then forwarded in fewer batches.
    """

    def __init__(
        self,
        me: NodeId,
        generation: int,
        settings: RecordsSettings,
        rng: random.Random,
        is_starved: Callable[[], bool] = bool,
    ) -> None:
        # the default, `bool`, returns False
        self._is_starved = is_starved
        self._me = me
        self._version: Version = (generation, 0)
        self._settings = settings
        self._replica = AntiEntropy(
            AntiEntropySettings(
                interval_s=settings.sync_interval_s,
                entry_bytes_max=settings.record_bytes_max + _ID_BYTES_MAX,
                entries_max=settings.records_max,
                total_bytes_max=settings.total_bytes_max,
                list_entries_max=_LISTED_MAX,
            ),
            rng,
        )
        self._held: dict[NodeId, Record] = {}  # mirrors `_replica`, because views read all records often
        # the linked peers, as an ordered set
        self._peers: dict[NodeId, None] = {}
        self._alive: dict[NodeId, None] = {}  # all live members, including `_peers`
        self._gone: dict[NodeId, Record | None] = {}  # departed members, oldest first, with their hidden records
        self._unsent: dict[NodeId, dict[NodeId, None]] = {}  # neighbour -> owners of the records to forward
        self._batch_at = -math.inf
        # the bytes of the hidden records in `_gone`
        self._hidden_bytes = 0
        # True under a partial overlay; see `SetBroadcastMode`
        self._broadcasts = False
        self._now = 0.0
        self._out: list[RecordsEffect] = []
        self._tick_count = self._pushed_count = self._ignored_count = 0

    def get(self, owner: NodeId) -> Record | None:
        """Return a node's record; None if it is unknown or hidden."""
        return self._held.get(owner)

    def peers(self) -> list[NodeId]:
        """Return the linked peers."""
        return list(self._peers)

    def published(self) -> Message | None:
        """Return this node's record as a message to broadcast; None before the first `PublishRecord`."""
        own = self._replica.get(self._me.encode())
        return None if own is None else Entries((own,))

    def snapshot(self, owners: Iterable[NodeId] | None, bytes_max: int, but: Container[bytes] = ()) -> list[Message]:
        """Return the records of `owners`, or all records, in messages of about `bytes_max` at most."""
        keys = (owner.encode() for owner in (self._held if owners is None else owners))
        return pack_records(filter(None, (self._replica.get(key) for key in keys if key not in but)), bytes_max)

    def stats(self) -> "RecordsStats":
        from fdn.topologies.stats import RecordsStats

        replica = self._replica.stats()
        return RecordsStats(
            records=replica.entries,
            total_bytes=replica.total_bytes,
            pushed=self._pushed_count + replica.given,
            compared=replica.rounds,
            ignored=self._ignored_count + replica.ignored,
            version=self._version,
        )

    def handle(self, input: RecordsInput, now: float) -> list[RecordsEffect]:
        """Process one input, and return the effects in the order in which to carry them out.

        Raises:
            ValueError: This node's own record is longer than `record_bytes_max`.
        """
        self._now = now
        match input:
            case PublishRecord(payload):
                self._on_publish(payload)
            case RecordReceived(sender, message, passes_on):
                self._on_received(sender, message)
                if passes_on and self._broadcasts and sender in self._peers and len(self._alive) >= LARGE_MEMBERS:
                    self._forward_from(sender, message)
            case ForwardRecord(owner):
                self._forward([owner], but=None)
            case PeerAlive(peer, restarted):
                if restarted:
                    self._forget(peer)
                self._on_peer_alive(peer)
            case PeerUp(peer, compares):
                self._peers[peer] = None
                self._on_peer_alive(peer)
                self._choose_partners()
                if compares:
                    # One round fetches what this node lacks. Each further one would list all records again.
                    is_swamped = len(self._alive) > HUGE_MEMBERS and self._is_starved()
                    self._replica.round_gap_s = _STARVED_ROUND_GAP_S if is_swamped else 0.0
                    self._feed(StartSync(peer))
                elif (own := self.published()) is not None:
                    self._out.append(RecordSend(peer, own))
            case PeerDown(peer):
                if peer in self._peers:
                    del self._peers[peer]
                    self._choose_partners()
            case PeerGone(peer):
                self._on_peer_gone(peer)
            case SetBroadcastMode(on):
                self._broadcasts = on
                self._choose_partners()
            case Tick():
                self._on_tick()
            case _:
                assert_never(input)
        # `_unsent` is filled by `_forward`, and leaves in batches
        if self._unsent and now >= self._batch_at:
            self._send_batch()
        out, self._out = self._out, []
        return out

    def next_deadline(self) -> float | None:
        due = self._replica.next_deadline()
        return min(self._batch_at, math.inf if due is None else due) if self._unsent else due

    @property
    def has_batch(self) -> bool:
        """Whether records are waiting to be forwarded, so that the next tick is urgent."""
        return bool(self._unsent)

    # -- inputs

    def _on_tick(self) -> None:
        due = self._replica.next_deadline()
        if due is not None and due <= self._now:
            self._choose_partners()
            # a round costs more in a larger cluster
            self._replica.interval_factor = max(1.0, len(self._alive) / _LISTED_MAX)
            self._feed(Tick())
            self._tick_count += 1

    def _forward_from(self, sender: NodeId, message: Message) -> None:
        """Queue the changed records for the other neighbours, and cancel forwards that the sender already has."""
        if isinstance(message, Entries) and (unsent := self._unsent.get(sender)):
            for entry in message.entries:
                owner = NodeId(entry.key.decode(errors="replace"))
                if owner in unsent and (held := self._held.get(owner)) and held.version <= entry.version:
                    del unsent[owner]
        # `_out` holds only this input's effects, so these are the records that the message has changed
        self._forward([effect.owner for effect in self._out if isinstance(effect, RecordChanged)], but=sender)

    def _forward(self, owners: list[NodeId], but: NodeId | None) -> None:
        for peer in self._peers if owners else ():
            if peer != but:
                self._unsent.setdefault(peer, {}).update(dict.fromkeys(owners))

    def _send_batch(self) -> None:
        self._batch_at = self._now + (_STARVED_BATCH_S if self._is_starved() else _BATCH_S)
        unsent, self._unsent = self._unsent, {}
        for peer, owners in unsent.items():
            if peer in self._peers:
                owners.pop(peer, None)
                self._pushed_count += len(owners)
                self._out += [RecordSend(peer, it) for it in self.snapshot(owners, PLAIN_BYTES_MAX)]

    def _on_publish(self, payload: bytes) -> None:
        if len(payload) > self._settings.record_bytes_max:
            raise ValueError(
                f"own record of {len(payload)} bytes exceeds record_bytes_max={self._settings.record_bytes_max}; "
                "offer fewer names on this node, or raise it on every node"
            )
        own = self.get(self._me)
        if own is None or own.payload != payload:
            self._publish_above(self._version, payload)

    def _publish_above(self, version: Version, payload: bytes) -> None:
        self._version = (version[0], version[1] + 1)
        self._feed(LearnEntry(VersionedEntry(self._me.encode(), self._version, payload)))
        self._held[self._me] = Record(self._me, self._version, payload)
        message = self.published()
        assert message is not None
        if self._broadcasts:
            self._out.append(RecordPublished(message))
            return
        for peer in self._peers:
            self._pushed_count += 1
            self._out.append(RecordSend(peer, message))

    def _on_peer_alive(self, peer: NodeId) -> None:
        record = self._forget(peer)
        self._alive[peer] = None
        if self._replica.next_deadline() is None and (
            self._peers or self._broadcasts
        ):  # otherwise the next round chooses
            self._choose_partners()
        if record is not None:
            self._store(peer, (VersionedEntry(peer.encode(), record.version, record.payload),))

    def _on_peer_gone(self, peer: NodeId) -> None:
        self._peers.pop(peer, None)
        self._alive.pop(peer, None)
        self._choose_partners()
        self._forget(peer)  # a second `PeerGone` (forgotten, or left) discards the hidden record
        if len(self._gone) >= self._settings.records_max:
            self._forget(next(iter(self._gone)))
        self._gone[peer] = record = self._drop(peer)
        self._hidden_bytes += _size(record)
        # discard the oldest hidden records until the rest fit; their owners stay departed
        for departed, hidden in self._gone.items():
            if self._hidden_bytes <= self._settings.total_bytes_max:
                break
            self._hidden_bytes -= _size(hidden)
            self._gone[departed] = None

    def _forget(self, peer: NodeId) -> Record | None:
        """Remove a peer from the departed members, and return its hidden record, if any."""
        record = self._gone.pop(peer, None)
        self._hidden_bytes -= _size(record)
        return record

    def _drop(self, owner: NodeId) -> Record | None:
        """Remove an owner's record from the replica, and return it."""
        record = self._held.pop(owner, None)
        if record is not None:
            self._feed(DropEntry(owner.encode()))
            self._out.append(RecordChanged(owner, record.version, None))
        return record

    def _on_received(self, sender: NodeId, message: Message) -> None:
        if sender in self._gone or sender == self._me:
            self._ignored_count += 1
            return
        if isinstance(message, Entries):
            known = self._replica.get
            # A correct peer sends one entry for each key.
            # Entries that the replica holds already are skipped.
            each = {entry.key: entry for entry in message.entries if known(entry.key) != entry}
            self._store(sender, tuple(entry for entry in each.values() if self._should_accept(sender, entry)))
        else:
            self._feed(AntiEntropyReceived(sender, message))

    def _store(self, sender: NodeId, entries: tuple[VersionedEntry, ...]) -> None:
        """Store records. If a live member's record does not fit, evict the records of non-members and try again."""
        self._feed(AntiEntropyReceived(sender, Entries(entries)))
        refused = tuple(filter(self._is_missing, entries))
        if refused:
            non_members = [owner for owner in self._held if owner not in self._alive and owner != self._me]
            for owner in non_members:
                self._drop(owner)
            if non_members:
                self._feed(AntiEntropyReceived(sender, Entries(refused)))

    def _is_missing(self, entry: VersionedEntry) -> bool:
        """Return whether an entry belongs to a live member, and is newer than the stored record."""
        owner = NodeId(entry.key.decode())
        held = self._held.get(owner)
        return owner in self._alive and (held is None or held.version < entry.version)

    def _should_accept(self, sender: NodeId, entry: VersionedEntry) -> bool:
        """Return whether to store a received record, and defend against forgeries.

        A record that claims to be this node's own is never stored. If its version is credible and outranks or conflicts
        with the true record, this node publishes a higher version.
        """
        owner = self._owner(entry)
        if owner is None or owner in self._gone:
            self._ignored_count += 1
            return False
        held = self._held.get(owner)
        if owner != self._me:
            if sender != owner:
                is_jump = _is_version_jump(entry.version, None if held is None else held.version)
                self._ignored_count += is_jump
                # a record from a third party counts only if its version is credible
                return not is_jump
            if held is not None and _is_version_jump(held.version, entry.version):
                self._feed(DropEntry(entry.key))  # the stored record was forged: the owner's record overrides it
            return True
        if _is_version_jump(entry.version, self._version):
            self._ignored_count += 1
            message = self.published()
            if message is not None:
                # Send the true record to the peer that holds the false one.
                self._out.append(RecordSend(sender, message))
            return False
        own = self.get(owner)
        is_other = own is not None and entry.value != own.payload
        if entry.version > self._version or (entry.version == self._version and is_other):
            self._version = entry.version  # a restored data directory or a forgery: publish a higher version
            if own is not None:
                self._publish_above(entry.version, own.payload)
        return False

    def _owner(self, entry: VersionedEntry) -> NodeId | None:
        """Return the owner of a record; None if the record is invalid."""
        if (
            not 0 < len(entry.key) <= _ID_BYTES_MAX
            or len(entry.value) > self._settings.record_bytes_max
            or not 0 <= min(entry.version) <= max(entry.version) < _VERSION_PART_MAX
        ):
            return None
        try:
            return NodeId(entry.key.decode())
        except UnicodeDecodeError:
            return None

    # -- the replica

    def _choose_partners(self) -> None:
        """Choose the peers for the next anti-entropy round."""
        # The cluster's total of wide rounds stays the same.
        every = _WIDE_ROUND_EVERY * max(1, min(len(self._alive), _LISTED_MAX) // LARGE_MEMBERS)
        # `_tick_count` counts the due ticks of the replica
        is_wide = self._broadcasts and (not self._peers or self._tick_count % every == every - 1)
        self._feed(SetSyncPeers(frozenset(self._alive if is_wide else self._peers)))

    def _feed(self, input: AntiEntropyInput) -> None:
        for effect in self._replica.handle(input, self._now):
            match effect:
                case AntiEntropySend(peer, message):
                    self._out.append(RecordSend(peer, message))
                case EntryChanged(entry, sender):
                    owner = NodeId(entry.key.decode())
                    if owner in self._held and sender != owner and owner in self._peers:
                        # A linked owner should have sent this update itself. Echo it, so that the owner can refute a
                        # forgery. That costs little if its push was merely lost.
                        self._out.append(RecordSend(owner, Entries((entry,))))
                    self._held[owner] = Record(owner, entry.version, entry.value)
                    self._out.append(RecordChanged(owner, entry.version, entry.value))
                case _:
                    assert_never(effect)


def pack_records(entries: Iterable[VersionedEntry], bytes_max: int) -> list[Message]:
    """Pack records into messages of about `bytes_max` at most."""
    parts: list[list[VersionedEntry]] = []
    free_bytes = 0
    for entry in entries:
        size = len(entry.key) + len(entry.value) + _ENTRY_OVERHEAD_BYTES
        if size > free_bytes:
            parts.append([])
            free_bytes = bytes_max
        parts[-1].append(entry)
        free_bytes -= size
    return [Entries(tuple(part)) for part in parts]


def _size(record: Record | None) -> int:
    return 0 if record is None else len(record.owner) + len(record.payload)


def _is_version_jump(version: Version, held: Version | None) -> bool:
    """Return whether `version` is implausibly far above `held`: no owner could have published so often in between."""
    generation, counter = version
    if held is None:
        return counter > _FIRST_COUNTER_MAX
    return (
        generation - held[0] > _VERSION_JUMP_MAX
        or counter - (held[1] if generation == held[0] else 0) > _VERSION_JUMP_MAX
    )
