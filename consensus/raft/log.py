"""The Raft log in memory: the entries since the last compaction, and the configurations among them.

A leader serves its followers from here, so the core never waits for a disk. Compaction (`snapshot_after_bytes`,
`trailing_bytes`) and `uncommitted_bytes_max` bound its size. `Durability` knows which part is on disk.

For fork detection, the log also keeps its *lineage*: the list of its tenures. A *tenure* is the run of entries that one
leader wrote. The leader's first entry holds a *stamp*: a random nonce and the time. See `fdn.consensus.raft.lineage`.
"""

import bisect
import math
from collections.abc import Sequence
from typing import Final

from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.raft import configuration
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.lineage import TENURES_MAX, UNKNOWN, Tenure, identity_of, read_stamp
from fdn.consensus.raft.messages import Entry, EntryKind, Snapshot

__all__ = ("ENTRY_OVERHEAD_BYTES", "Log")

ENTRY_OVERHEAD_BYTES: Final = 16  # added to each entry's size, so that byte limits also bound empty entries


class Log:
    """The entries that follow the *base*, which is the last compacted entry.

    Attributes:
        snapshot: The newest snapshot. Entries between the base and the snapshot are kept for slightly lagging
            followers.
        base_index: The index of the last compacted entry.
        base_term: The term of the last compacted entry.
        last_index: The index of the last entry, or of the base.
        configuration: The newest configuration, committed or not. It is the one in force.
        configuration_index: The index of that configuration.
        identity: Identifies the last leadership. Of two logs with the same identity, one is a prefix of the other.
    """

    def __init__(self, snapshot: Snapshot, entries: Sequence[Entry] = ()) -> None:
        self._reset(snapshot)
        self.append([entry for entry in entries if entry.index > snapshot.index])

    def _reset(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self.base_index = snapshot.index
        self.base_term = snapshot.term
        self._entries: list[Entry] = []
        self._cumulative_bytes = [0]  # running total of bytes: at the base, then after each entry
        # Each configuration with the index from which it is in force, oldest first. The list is never empty.
        self._configurations = [(snapshot.index, snapshot.configuration)]
        self.last_index = snapshot.index
        self.configuration_index, self.configuration = self._configurations[-1]
        # A snapshot without a lineage gives only the term at its index. Index 0 is an empty log, without a tenure.
        unknown = [Tenure(snapshot.term, snapshot.index, UNKNOWN)] if snapshot.index else []
        self._set_tenures(list(snapshot.lineage) or unknown)

    def _set_tenures(self, tenures: list[Tenure]) -> None:
        self._tenures = tenures
        self.identity = identity_of(tenures)

    def lineage(self, last: LogIndex) -> tuple[Tenure, ...]:
        """Return the newest leaderships up to an index."""
        return tuple(it for it in self._tenures if it.index <= last)[-TENURES_MAX:]

    def nonce_at(self, index: int) -> int:
        """Return the nonce of an entry's leader; 0 if unknown.

        A leader without one, as at bootstrap, gives its term.
        """
        tenure = next((it for it in reversed(self._tenures) if it.index <= index), None)
        return 0 if tenure is None or tenure.nonce == UNKNOWN else tenure.nonce or tenure.term

    def snapshot_at(self, index: LogIndex, size: int, digest: bytes) -> Snapshot:
        """Describe a snapshot at an index that is not compacted away."""
        term, lineage = self.term_at(index), self.lineage(index)
        assert term is not None, (index, self.base_index)
        # A lineage in which no leader left a stamp is omitted.
        is_stamped = any(it.nonce > 0 for it in lineage)
        return Snapshot(index, term, self.configuration_at(index), size, digest, lineage if is_stamped else ())

    def holds(self, term: int, index: int) -> bool:
        """Whether the log or its snapshot includes this committed entry."""
        # `term_at` is None for a compacted entry, whose term cannot be compared.
        return index <= self.last_index and term <= self.last_term and self.term_at(LogIndex(index)) in (None, term)

    @property
    def last_term(self) -> Term:
        return self._entries[-1].term if self._entries else self.base_term

    def configuration_at(self, index: LogIndex) -> Configuration:
        """Return the configuration in force at an index that is not compacted away."""
        return next(it for at, it in reversed(self._configurations) if at <= index)

    def term_at(self, index: LogIndex) -> Term | None:
        """Return the term of an entry or of the base; None if the entry is compacted or does not exist yet."""
        position = index - self.base_index
        if position == 0:
            return self.base_term
        return self._entries[position - 1].term if 0 < position <= len(self._entries) else None

    def is_up_to_date(self, last_index: LogIndex, last_term: Term) -> bool:
        """Return whether a log with this last entry is at least as up to date as ours. Dissertation section 3.6.1."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def entries(self, first: LogIndex, last: LogIndex) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last` inclusive. Both must be in the log."""
        return tuple(self._entries[first - self.base_index - 1 : last - self.base_index])

    def batch(self, first: LogIndex, last: LogIndex, bytes_max: int, entries_max: int) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last` that fit both limits; at least one, unless the range is empty."""
        position = first - self.base_index - 1
        end = last - self.base_index
        # `position` and `end` are slice bounds in `_entries`. `fitting` is the last bound within `bytes_max`.
        if end > position + 1:
            fitting = (
                bisect.bisect_right(
                    self._cumulative_bytes, self._cumulative_bytes[position] + bytes_max, position + 1, end + 1
                )
                - 1
            )
            end = min(max(fitting, position + 1), position + entries_max)
        return tuple(self._entries[position:end])

    def bytes_between(self, first: LogIndex, last: LogIndex) -> int:
        """Return the size of the entries from `first` to `last`, including `ENTRY_OVERHEAD_BYTES` for each."""
        base = self.base_index
        low, high = first - base - 1 if first > base else 0, last - base
        return self._cumulative_bytes[high] - self._cumulative_bytes[low] if high > low else 0

    def hint(self, index: LogIndex, term: Term) -> tuple[LogIndex, Term]:
        """Return the index and term of the last entry at or before `index` whose term is at most `term`.

        This speeds up the search for the point where two logs match. A follower replies to a mismatch at (index, term)
        with its hint, because no later entry can match. The leader then looks that hint up in its own log in the same
        way. Each exchange skips at least a whole term.
        """
        high = max(0, min(index, self.last_index) - self.base_index)
        position = bisect.bisect_right(self._entries, term, 0, high, key=_term_of)
        return LogIndex(self.base_index + position), self._entries[position - 1].term if position else self.base_term

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries that follow the last one."""
        if not entries:
            return
        assert entries[0].index == self.last_index + 1, (entries[0].index, self.last_index)
        end = self._cumulative_bytes[-1]
        term = self.last_term
        for entry in entries:
            if entry.term != term:
                term = entry.term
                self._set_tenures([*self._tenures, self._tenure_from(entry)])
            end += len(entry.data) + ENTRY_OVERHEAD_BYTES
            self._cumulative_bytes.append(end)
            if entry.kind is EntryKind.CONFIGURATION:
                self._configurations.append((entry.index, configuration.decode(entry.data)))
                self.configuration_index, self.configuration = self._configurations[-1]
        self._entries.extend(entries)
        self.last_index = entries[-1].index

    def _tenure_from(self, first: Entry) -> Tenure:
        nonce, began_ms = read_stamp(first.data if first.kind is EntryKind.EMPTY else b"")
        is_alone = len(self.configuration.voters) == 1
        return Tenure(term=first.term, index=first.index, nonce=nonce, began_ms=began_ms, is_alone=is_alone)

    def truncate(self, first: LogIndex) -> None:
        """Remove all entries from `first` on. If that removes a configuration, the previous one is in force again."""
        position = first - self.base_index - 1
        assert position >= 0, (first, self.base_index)
        del self._entries[position:], self._cumulative_bytes[position + 1 :]
        self.last_index = LogIndex(self.base_index + len(self._entries))
        self._set_tenures([it for it in self._tenures if it.index < first])
        while self._configurations[-1][0] >= first:
            self._configurations.pop()
        self.configuration_index, self.configuration = self._configurations[-1]

    def compact(self, snapshot: Snapshot, trailing_count: int, trailing_bytes: float = math.inf) -> None:
        """Note a newer snapshot, and forget the entries that it replaces, except for a tail within both limits."""
        self.snapshot = snapshot
        end = self._cumulative_bytes[max(0, snapshot.index - self.base_index)]
        fitting = self.base_index + bisect.bisect_left(self._cumulative_bytes, end - trailing_bytes)
        # The new base. Each limit gives a lowest base, and the higher one satisfies both.
        upto = LogIndex(max(fitting, snapshot.index - trailing_count))
        term = self.term_at(upto)
        assert term is not None, (upto, self.base_index, self.last_index)
        position = upto - self.base_index
        del self._entries[:position], self._cumulative_bytes[:position]
        in_force = self.configuration_at(upto)
        self._configurations = [(upto, in_force), *((at, it) for at, it in self._configurations if at > upto)]
        self.configuration_index, self.configuration = self._configurations[-1]
        self.base_index, self.base_term = upto, term
        self._set_tenures([*self.lineage(upto), *(it for it in self._tenures if it.index > upto)])

    def restore(self, snapshot: Snapshot) -> None:
        """Discard all entries, and restart the log at a snapshot from the leader."""
        self._reset(snapshot)


def _term_of(entry: Entry) -> Term:
    return entry.term
