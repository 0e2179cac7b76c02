"""The state machine of a durable consumer group: the unacknowledged events, and the consumer that holds each. Pure.

The group's position is a cursor, plus the unacknowledged events before it. So an event stays in the state until it is
handled, dead or expired, although the cursor has passed it.

The events with one key form a *chain*, and an event without a key is a chain of its own. A consumer gets the front of a
chain as one *run*. Invariant: a chain is not delivered while any of its events is held, which keeps the key's order
across consumers.

An event whose consumers have vanished `_CRASHES_TO_ISOLATE` times may be a poison message. It is delivered alone, so
that the next crash can be attributed to it.
"""

import bisect
import heapq
import math
import operator
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

import msgspec

__all__ = ("DurableGroup", "GroupPosition", "PassedRange", "UnackedEvent")

_CRASHES_TO_ISOLATE: Final = 2
_SHARD_EVENTS: Final = 64  # consecutive sequence numbers in one stored value, so that a change rewrites little
_sequence_of: Final = operator.attrgetter("sequence")


class UnackedEvent(msgspec.Struct, array_like=True, eq=False, gc=False):
    """An event before the cursor that no handler has finished."""

    sequence: int
    key: bytes  # a digest of the ordering key; empty for an unordered event
    size: int
    is_revived: bool = False  # whether an operator has retried its dead letter, which holds the payload
    # `attempts` counts the deliveries, and `failures` those that have used up a retry.
    attempts: int = 0
    failures: int = 0
    crashes: int = 0  # consumers that vanished while they held it
    # The id of the consumer that holds the event, or empty. `due_at` is the loop time at which its backoff ends.
    holder: str = ""
    pull: int = 0  # the number of the holder's request that took the event
    due_at: float | None = None

    @property
    def chain(self) -> bytes | int:
        """The key of the event's chain: its ordering key, or its sequence number if it has none."""
        return self.key or self.sequence


class PassedRange(msgspec.Struct):
    """The events after `cursor` up to `last`, which a group has passed under the pattern `former`.

    The group must still read those that only the wider `pattern` matches.
    """

    pattern: str
    former: str
    cursor: int
    last: int


class GroupPosition(msgspec.Struct):
    """The stored state of a group, without its unacknowledged events."""

    pattern: str
    ordered_by: str = ""
    id: int = 0  # tells the group from a removed group with the same name
    cursor: int = 0  # the last sequence number that the group has examined
    handled: int = 0
    redelivered: int = 0
    expired: int = 0  # events that retention removed before the group had finished them
    since: float | None = None  # the time from which the group reads its pattern; None if unknown
    wider: tuple[str, float] | None = None  # a wider pattern with which a consumer waits, and since when
    passed: list[PassedRange] = []


# A stored shard: the time of its save, and its events, whose `due_at` counts from that time. The time is the negated
# wall time. 0.6.0 stores its loop time, which is never negative, and reads only the difference.
_SHARD: Final = msgspec.msgpack.Decoder(tuple[float, list[UnackedEvent]])


class DurableGroup:
    """The state machine of one group, restored from `position` and `shards`.

    Attributes:
        unacked: The unacknowledged events by sequence number.
        size: The bytes of the unacknowledged events.
    """

    def __init__(self, position: GroupPosition, shards: Iterable[bytes], now: float, wall: float = 0.0) -> None:
        self.position = position
        self.unacked: dict[int, UnackedEvent] = {}
        self.size = 0
        self._chains: dict[bytes | int, list[UnackedEvent]] = {}
        self._held_counts: dict[bytes | int, int] = {}  # the number of held events in each chain
        # by consumer and sequence number
        self._held: dict[str, dict[int, UnackedEvent]] = {}
        # Heaps of the chains' first events. Their readers skip outdated entries.
        self._ready: list[int] = []
        self._in_backoff: list[tuple[float, int]] = []
        self._changed: set[int] = set()  # the numbers of the shards that must be saved
        for shard in shards:
            saved_at, events = _SHARD.decode(shard)
            passed_s = max(0.0, wall + saved_at) if saved_at < 0 else 0.0
            for event in events:
                if event.due_at is not None:
                    event.due_at += now - saved_at - passed_s  # each leader has its own clock
                self.admit(event)
        self._changed.clear()

    def changed_shards(self, now: float, wall: float = 0.0) -> dict[int, bytes | None]:
        """Encode the shards of `unacked` that have changed since the last call. An empty shard is None."""
        changed, self._changed, shards = self._changed, set(), dict[int, bytes | None]()
        for shard in changed:
            events = [
                it if it.due_at is None else msgspec.structs.replace(it, due_at=it.due_at - now - wall)
                for it in filter(None, map(self.unacked.get, range(shard * _SHARD_EVENTS, (shard + 1) * _SHARD_EVENTS)))
            ]
            shards[shard] = msgspec.msgpack.encode((-wall, events)) if events else None
        return shards

    @property
    def due_at(self) -> float:
        """The time at which the next retry backoff ends; infinity if no event is in backoff."""
        return self._in_backoff[0][0] if self._in_backoff else math.inf

    def shorten_backoffs(self, seconds: float) -> None:
        """Let each backoff end `seconds` earlier."""
        self._in_backoff = [(due_at - seconds, sequence) for due_at, sequence in self._in_backoff]
        for event in self.unacked.values():
            if event.due_at is not None:
                event.due_at -= seconds

    def held_by(self, consumer: str) -> Collection[UnackedEvent]:
        """Return the events that a consumer holds."""
        return list(self._held.get(consumer, {}).values())

    def runs_of(self, consumer: str, pull: int) -> list[list[UnackedEvent]]:
        """Return the runs that a consumer holds from one pull."""
        runs: dict[bytes | int, list[UnackedEvent]] = {}
        for event in sorted((it for it in self.held_by(consumer) if it.pull == pull), key=_sequence_of):
            runs.setdefault(event.chain, []).append(event)
        return list(runs.values())

    def is_isolated(self, consumer: str) -> bool:
        """Return whether the consumer holds an event that may have killed earlier consumers."""
        return any(event.crashes >= _CRASHES_TO_ISOLATE for event in self.held_by(consumer))

    def admit(self, event: UnackedEvent) -> None:
        """Add an event to its chain."""
        self.unacked[event.sequence] = event
        self.size += event.size
        self._changed.add(event.sequence // _SHARD_EVENTS)
        chain = self._chains.setdefault(key := event.chain, [])
        bisect.insort(chain, event, key=_sequence_of)
        if event.holder:
            self._hold(event, event.holder)
        elif chain[0] is event:
            self._schedule_chain(key)

    def rekey(self, keys: Mapping[int, bytes]) -> None:
        """Give events other keys, by sequence number. Holders keep their events."""
        events = list(self.unacked.values())
        self.size, self._chains, self._held_counts, self._held, self._ready, self._in_backoff = 0, {}, {}, {}, [], []
        for event in events:
            event.key = keys.get(event.sequence, event.key)
            self.admit(event)

    def take(self, consumer: str, pull: int, count: int, bytes_max: int, now: float) -> list[list[UnackedEvent]]:
        """Assign up to `count` events to a consumer as runs, oldest first. A suspected poison message goes alone."""
        runs: list[list[UnackedEvent]] = []
        if self.is_isolated(consumer):
            return runs
        for chain in self._free_chains(now):
            run: list[UnackedEvent] = []
            for event in chain:
                is_suspect = event.crashes >= _CRASHES_TO_ISOLATE
                # A suspect or oversized event is delivered only as the first event of a pull.
                is_excess = is_suspect or event.size > bytes_max
                if count <= 0 or (event.due_at is not None and event.due_at > now) or (is_excess and (run or runs)):
                    break
                self._hold(event, consumer)
                event.attempts, event.due_at, event.pull = event.attempts + 1, None, pull
                self.position.redelivered += event.attempts > 1
                # A suspected poison message uses up the whole count, so that no event follows it.
                count, bytes_max = 0 if is_suspect else count - 1, bytes_max - event.size
                run.append(event)
            if not run:
                break
            runs.append(run)
        return runs

    def holding(self, consumer: str, sequence: int, pull: int) -> UnackedEvent | None:
        """Return the event that a consumer holds from this pull, or None if its report is a duplicate or outdated."""
        event = self.unacked.get(sequence)
        return event if event is not None and (event.holder, event.pull) == (consumer, pull) else None

    def remove(self, event: UnackedEvent) -> None:
        """Forget an event that is acknowledged, dead or expired."""
        del self.unacked[event.sequence]
        self.size -= event.size
        chain = self._chains[key := event.chain]
        chain.remove(event)
        if not chain:
            del self._chains[key]
        self.release(event)

    def give_back(self, event: UnackedEvent) -> None:
        """Release an event that no handler has started. The delivery does not count as an attempt."""
        self.position.redelivered -= event.attempts > 1
        event.attempts -= 1
        self.release(event)

    def release(self, event: UnackedEvent, due_at: float | None = None) -> None:
        """Take an event from its consumer, and make it deliverable again, from `due_at` if that is given."""
        key = event.chain
        if event.holder:
            del self._held[event.holder][event.sequence]
            if not self._held[event.holder]:
                del self._held[event.holder]
            if others := self._held_counts.pop(key) - 1:
                self._held_counts[key] = others
        event.holder, event.due_at = "", due_at
        self._changed.add(event.sequence // _SHARD_EVENTS)
        self._schedule_chain(key)

    def _hold(self, event: UnackedEvent, consumer: str) -> None:
        event.holder = consumer
        self._changed.add(event.sequence // _SHARD_EVENTS)
        self._held.setdefault(consumer, {})[event.sequence] = event
        key = event.chain
        self._held_counts[key] = self._held_counts.get(key, 0) + 1

    def _schedule_chain(self, chain: bytes | int) -> None:
        """Put a chain into the ready heap or the backoff heap, unless one of its events is held."""
        if chain in self._chains and chain not in self._held_counts:
            first = self._chains[chain][0]
            if first.due_at is None:
                heapq.heappush(self._ready, first.sequence)
            else:
                heapq.heappush(self._in_backoff, (first.due_at, first.sequence))

    def _free_chains(self, now: float) -> Iterator[list[UnackedEvent]]:
        """Yield the deliverable chains, oldest first. A chain leaves the heap when the next one is requested."""
        while self.due_at <= now:
            heapq.heappush(self._ready, heapq.heappop(self._in_backoff)[1])
        while self._ready:
            event = self.unacked.get(self._ready[0])
            if (
                event is not None
                and (key := event.chain) not in self._held_counts
                and (event.due_at is None or event.due_at <= now)
            ):
                chain = self._chains[key]
                if chain[0] is event:
                    yield chain
            heapq.heappop(self._ready)
