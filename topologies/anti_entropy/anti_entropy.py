"""Anti-entropy: replicas repair missed broadcasts by comparing Merkle trees, at a cost that follows their difference.

The problem: gossip and broadcast trees reach almost every node almost always. A node that was cut off, started later or
lost a message must still get the same data. A full copy would mostly transfer data that is already equal. Instead, two
replicas compare the digests of their Merkle trees (`fdn.topologies.anti_entropy.merkle_tree`), and descend from the
root into the subtrees that differ. They list the few keys there, and exchange the newer versions.

A round is stateless: each reply depends only on the received message and the current entries. The reply to `Compare`
holds the digests one level down, or a `Listing`. The reply to `Listing` holds the entries that the peer lacks, and a
`Want` for the entries that this replica lacks. A lost message therefore only ends its round, and concurrent rounds do
not disturb each other. The next round finds whatever changed meanwhile. The size of a reply is bounded; a round that
hits the bound is followed by another after `pause_s`.

Invariant: an entry is replaced only by one that supersedes it (`messages.supersedes`), and all replicas decide that
alike. Once writes stop, the replicas therefore converge, whatever the order of their rounds.

The driver's duties, in order:

1. Feed `LearnEntry` for each entry that is written locally or arrives by broadcast, and `SetSyncPeers` when membership
   changes.
2. Feed `StartSync` for a newly met peer, and for a peer that is known to have a missing entry (`Missed` of Plumtree).
3. Carry out the effects in their order. `AntiEntropySend` is bulk traffic. `EntryChanged` is for the user of the data.
4. Call `handle(Tick(), now)` when `next_deadline()` has come; query the deadline again after every input.
"""

import math
import random
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, assert_never

from fdn.topologies.anti_entropy.interface import (
    AntiEntropyEffect,
    AntiEntropyInput,
    AntiEntropyReceived,
    AntiEntropySend,
    DropEntry,
    EntryChanged,
    LearnEntry,
    SetSyncPeers,
    StartSync,
)
from fdn.topologies.anti_entropy.merkle_tree import DEPTH, MerkleTree, digest_of
from fdn.topologies.anti_entropy.messages import (
    Compare,
    Entries,
    EntrySummary,
    Listing,
    Message,
    VersionedEntry,
    Want,
    is_valid_version,
    supersedes,
)
from fdn.topologies.anti_entropy.settings import AntiEntropySettings
from fdn.topologies.identity import NodeId
from fdn.topologies.swim.interface import Tick

if TYPE_CHECKING:
    from fdn.topologies.stats import AntiEntropyStats

__all__ = ("AntiEntropy",)


class AntiEntropy:
    """One replica: a map of versioned entries that repairs itself from its peers.

    Args:
        rng: Seeded by the driver; the only source of randomness.

    Attributes:
        interval_factor: Multiplies the interval between two rounds.
        round_gap_s: `StartSync` within this time after a round only brings the next periodic round forward.
    """

    def __init__(self, settings: AntiEntropySettings, rng: random.Random) -> None:
        self._settings = settings
        self._rng = rng
        self._tree = MerkleTree()
        self._entries: dict[bytes, VersionedEntry] = {}
        self._total_bytes = 0
        self._peers: frozenset[NodeId] = frozenset()
        # the next periodic round; None while there are no peers
        self._round_at: float | None = None
        self._follow_up_at: dict[NodeId, float] = {}  # when to follow up each round that hit a size limit
        self.interval_factor = 1.0
        self.round_gap_s = 0.0
        self._started_at = -math.inf  # of the latest round
        self._now = 0.0
        self._out: list[AntiEntropyEffect] = []
        # counters for `stats`; here and in the messages, a *part* is a subtree
        self._rounds = self._parts = self._accepted_count = self._sent_count = self._deferred = self._ignored = 0

    def handle(self, input: AntiEntropyInput, now: float) -> list[AntiEntropyEffect]:
        """Process one input, and return the effects.

        Raises:
            ValueError: The entry of a `LearnEntry` is too large, has an invalid version, or would exceed `entries_max`.
        """
        self._now = now
        match input:
            case AntiEntropyReceived(sender, message):
                self._on_message(sender, message)
            case LearnEntry(entry):
                self._put(entry)
            case DropEntry(key):
                self._drop(key)
            case SetSyncPeers(peers):
                self._peers = peers
                self._follow_up_at = {peer: at for peer, at in self._follow_up_at.items() if peer in peers}
                if self._round_at is None or not peers:
                    self._round_at = self._next_round() if peers else None
            case StartSync() if self._round_at is not None and now < self._started_at + self.round_gap_s:
                self._round_at = min(self._round_at, self._started_at + self.round_gap_s)
            case StartSync(peer):
                self._start_round(peer)
            case Tick():
                self._on_tick()
            case _:
                assert_never(input)
        out, self._out = self._out, []
        return out

    def next_deadline(self) -> float | None:
        if not self._follow_up_at:
            return self._round_at
        return min(
            [*self._follow_up_at.values()] if self._round_at is None else [self._round_at, *self._follow_up_at.values()]
        )

    def get(self, key: bytes) -> VersionedEntry | None:
        return self._entries.get(key)

    def entries(self) -> Mapping[bytes, VersionedEntry]:
        """Return a copy of the map of all entries."""
        return dict(self._entries)

    def root(self) -> bytes:
        """Return the root digest of the Merkle tree. Replicas with equal roots hold equal entries."""
        return self._tree.digest("")

    def stats(self) -> "AntiEntropyStats":
        from fdn.topologies.stats import AntiEntropyStats

        return AntiEntropyStats(
            entries=len(self._tree),
            total_bytes=self._total_bytes,
            rounds=self._rounds,
            parts=self._parts,
            taken=self._accepted_count,
            given=self._sent_count,
            deferred=self._deferred,
            ignored=self._ignored,
        )

    # -- rounds

    def _on_tick(self) -> None:
        for peer in [peer for peer, at in self._follow_up_at.items() if at <= self._now]:
            self._start_round(peer)
        if self._round_at is not None and self._round_at <= self._now:
            self._round_at = self._next_round()
            self._start_round(self._rng.choice(sorted(self._peers)))

    def _start_round(self, peer: NodeId) -> None:
        self._rounds += 1
        self._started_at = self._now
        self._follow_up_at.pop(peer, None)
        # a subtree is named by a hexadecimal prefix; "" is the whole tree
        self._send(peer, Compare((("", self.root()),)))

    def _next_round(self) -> float:
        return self._now + self.interval_factor * self._settings.interval_s * self._rng.uniform(0.75, 1.25)

    # -- messages

    def _on_message(self, sender: NodeId, message: Message) -> None:
        match message:
            case Compare(parts):
                self._on_compare(sender, parts)
            case Listing(parts):
                self._on_listing(sender, parts)
            case Want(keys):
                held = (self._tree.get(key) for key in keys[: self._reply_entries_max])
                self._send_entries(sender, [summary for summary in held if summary is not None])
            case Entries(entries):
                for entry in entries:
                    self._accept_from_peer(sender, entry)
            case _:
                assert_never(message)

    def _on_compare(self, sender: NodeId, parts: tuple[tuple[str, bytes], ...]) -> None:
        tree, settings = self._tree, self._settings
        deeper: list[tuple[str, bytes]] = []
        listed: list[tuple[str, tuple[EntrySummary, ...]]] = []
        for subtree, digest in self._bounded(sender, parts):
            if not tree.is_subtree(subtree):
                self._ignored += 1
            elif tree.digest(subtree) != digest:
                self._parts += 1
                if len(subtree) == DEPTH or tree.count(subtree) <= settings.list_entries_max:
                    listed.append((subtree, tuple(tree.summaries(subtree))))
                else:
                    deeper += ((child, tree.digest(child)) for child in tree.children(subtree))
        for start in range(0, len(deeper), settings.parts_max):
            self._send(sender, Compare(tuple(deeper[start : start + settings.parts_max])))
        if listed:
            self._send(sender, Listing(tuple(listed)))

    def _on_listing(self, sender: NodeId, parts: tuple[tuple[str, tuple[EntrySummary, ...]], ...]) -> None:
        """Send the entries that are newer or only here. Request the entries that are newer or only at the peer."""
        to_send: list[EntrySummary] = []
        want: list[bytes] = []
        for subtree, theirs in self._bounded(sender, parts):
            if not self._tree.is_subtree(subtree):
                self._ignored += 1
                continue
            remote = {summary.key: summary for summary in theirs}
            for mine in self._tree.summaries(subtree):
                other = remote.pop(mine.key, None)
                if other is None or supersedes(mine.version, mine.digest, other.version, other.digest):
                    to_send.append(mine)
                elif other.version != mine.version or other.digest != mine.digest:
                    want.append(mine.key)
            # the keys that remain are only at the peer
            want += remote
        limit = self._reply_entries_max
        if len(to_send) > limit or len(want) > limit:
            self._defer(sender)
        self._send_entries(sender, to_send[:limit])
        if want:
            self._send(sender, Want(tuple(want[:limit])))

    @property
    def _reply_entries_max(self) -> int:
        # as many entries as a full `Listing` names
        return self._settings.parts_max * self._settings.list_entries_max

    def _bounded[PartT](self, sender: NodeId, parts: tuple[PartT, ...]) -> tuple[PartT, ...]:
        """Return the first `parts_max` subtrees of a message, and schedule a follow-up round if there are more."""
        if len(parts) > self._settings.parts_max:
            self._defer(sender)
        return parts[: self._settings.parts_max]

    def _defer(self, peer: NodeId) -> None:
        """Schedule an early follow-up round with a peer, because the current round hit a size limit."""
        self._deferred += 1
        if peer in self._peers:
            self._follow_up_at.setdefault(peer, self._now + self._settings.pause_s)

    # -- entries

    def _put(self, entry: VersionedEntry) -> None:
        error = self._validation_error(entry)
        if error is not None:
            raise ValueError(error)
        self._store_if_newer(entry)

    def _accept_from_peer(self, sender: NodeId, entry: VersionedEntry) -> None:
        """Store an entry from a peer, and emit `EntryChanged`, if the entry is valid, fits and is newer."""
        if self._entries.get(entry.key) == entry:  # a duplicate: each neighbour forwards the same update
            return
        if self._validation_error(entry) is not None or not self.fits(entry):
            self._ignored += 1
        elif self._store_if_newer(entry):
            self._accepted_count += 1
            self._out.append(EntryChanged(entry, sender))

    def _store_if_newer(self, entry: VersionedEntry) -> bool:
        """Store an entry if it is new or supersedes the stored one. Return whether it was stored."""
        digest = digest_of(entry.value)
        held = self._tree.get(entry.key)
        if held is not None and not supersedes(entry.version, digest, held.version, held.digest):
            return False
        self._tree.put(entry.key, entry.version, digest)
        self._total_bytes += self._growth(entry)
        self._entries[entry.key] = entry
        return True

    def _drop(self, key: bytes) -> None:
        held = self._entries.pop(key, None)
        if held is not None:
            self._tree.remove(key)
            self._total_bytes -= len(key) + len(held.value)

    def fits(self, entry: VersionedEntry) -> bool:
        """Return whether an entry fits into `total_bytes_max`. An entry that needs no further bytes always fits."""
        growth = self._growth(entry)
        return growth <= 0 or self._total_bytes + growth <= self._settings.total_bytes_max

    def _growth(self, entry: VersionedEntry) -> int:
        """Return the change of the stored bytes that this entry would cause."""
        held = self._entries.get(entry.key)
        return len(entry.value) - len(held.value) if held is not None else len(entry.key) + len(entry.value)

    def _validation_error(self, entry: VersionedEntry) -> str | None:
        """Return the reason why an entry cannot be stored, or None if it can."""
        settings = self._settings
        size = len(entry.key) + len(entry.value)
        if size > settings.entry_bytes_max:
            return (
                f"an entry of {size} bytes exceeds entry_bytes_max={settings.entry_bytes_max}; store a reference "
                "instead"
            )
        if not is_valid_version(entry.version):
            return f"version {entry.version} is out of range; its parts go from 0 to 2**63 - 1"
        if len(self._entries) >= settings.entries_max and entry.key not in self._entries:
            return f"there are entries_max={settings.entries_max} entries; drop some, or raise it on every node"
        return None

    def _send_entries(self, peer: NodeId, summaries: Iterable[EntrySummary]) -> None:
        """Send entries to a peer in batches. Defer the rest once `answer_bytes_max` is reached."""
        batch: list[VersionedEntry] = []
        # the bytes of the current batch, and of the batches already sent
        size = total = 0
        for summary in summaries:
            if total >= self._settings.answer_bytes_max:
                self._defer(peer)
                break
            entry = self._entries[summary.key]
            self._sent_count += 1
            batch.append(entry)
            size += len(entry.key) + len(entry.value)
            if size >= self._settings.message_bytes_max:
                self._send(peer, Entries(tuple(batch)))
                batch, size, total = [], 0, total + size
        if batch:
            self._send(peer, Entries(tuple(batch)))

    def _send(self, peer: NodeId, message: Message) -> None:
        self._out.append(AntiEntropySend(peer, message))
