"""The bounded queue of one subscription, and its overflow policies.

- `wait`: an event that finds the queue full is queued anyway, and keeps the credit of its batch until there is space.
  Its publisher gets no further credit, and waits. The excess is therefore at most one credit window for each peer.
- `drop_oldest`, `drop_newest`: events hold no credit. Dropped events are counted, and the reader gets a `Gap` in
  their place.

A `Ticket` is a reference count on that flow-control credit, and `NoTicket` marks an event without credit. A *run* is a
sequence of events in one envelope. A handler's runs wait at its workers, and only count towards this queue's limits.

An event with `latest=` replaces the waiting event of its series, and so needs no space: see `fdn.messages.conflation`.

Pure: the queue has no clock and no task, and notifies its reader through a callback.
"""

import collections
import enum
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, TypeVar

import msgspec

from fdn.messages.conflation import LATEST, Series, series_of
from fdn.messages.delivery_receipt import Receipt
from fdn.receiving.delivery import Marks
from fdn.transports.credit import NoTicket, Ticket
from fdn.transports.wire.envelope import Envelope, MetaKey
from fdn.values.progress import EXHAUSTED, NORMAL, OVERFULL

__all__ = (
    "COPIED_BYTES_MAX",
    "UNKNOWN",
    "Dropped",
    "EventQueue",
    "Gap",
    "OverflowPolicy",
    "QueuedEvent",
    "UnlimitedTicket",
    "missed_of",
    "sum_missed",
)

T = TypeVar("T")

UNKNOWN: Final = -1  # a number of missed events that no node can count
# A body is a view into its received batch. Small bodies are copied, or each could keep 64 KiB alive.
COPIED_BYTES_MAX: Final = 16 * 1024
# The reserve for the handlers of a cycle, beyond the queue's limits. It equals that of a flow.
_RESERVE_EVENTS: Final = 16 * 12_288
_RESERVE_BYTES: Final = 192 * 1024 * 1024
_OVERFULL_SHARE: Final = 3 / 16
_pack: Final = msgspec.msgpack.Encoder().encode
_RUN_EVENTS_MAX: Final = 511  # the most events in a run, after its first event
_MISSED: Final = int(MetaKey.MISSED)


class OverflowPolicy(enum.StrEnum):
    """What a full queue does with the next event."""

    WAIT = "wait"
    DROP_OLDEST = "drop_oldest"
    DROP_NEWEST = "drop_newest"


class Gap(msgspec.Struct, Marks, frozen=True):
    """A marker for events that a subscription dropped because its reader was too slow.

    Attributes:
        count: The number of dropped events.
    """

    count: int


def missed_of(meta: Mapping[int, Any] | None) -> int:
    """Return the number of events that were dropped before the event with this meta, or `UNKNOWN`."""
    count = None if meta is None else meta.get(_MISSED)
    return count if type(count) is int and count >= UNKNOWN else 0


def sum_missed(first: int, second: int) -> int:
    """Add two numbers of missed events. The sum is unknown if either is."""
    return UNKNOWN if UNKNOWN in (first, second) else first + second


class QueuedEvent(msgspec.Struct, gc=False):
    """An event that has reached this node, as its subscriptions queue it.

    Attributes:
        envelope: The received envelope; its body is still encoded.
        origin: Node id of the publisher's node.
        deadline_at: Loop time after which the event expires, or 0.0.
        receipt: The receipt of an at-least-once event; None for other events.
        is_acknowledged: Whether the event is at-least-once. Some such events have no receipt.
        is_refused: Whether a client's queue had no space for the at-least-once event, whose receipt then stays open.
    """

    envelope: Envelope
    origin: str
    deadline_at: float = 0.0
    receipt: Receipt | None = None
    is_acknowledged: bool = False
    is_refused: bool = False

    @property
    def series(self) -> Series | None:
        """The series of an event that a newer event may replace, or None."""
        return None if self.receipt is not None else series_of(self.origin, self.envelope.to, self.envelope.meta)

    @property
    def missed(self) -> int:
        """The number of dropped events that this event reports."""
        return missed_of(self.envelope.meta)

    def add_missed(self, count: int) -> None:
        """Report further dropped events. The envelope is copied, because other subscriptions share it."""
        meta = {**(self.envelope.meta or {}), _MISSED: sum_missed(self.missed, count)}
        self.envelope = msgspec.structs.replace(self.envelope, meta=meta)

    def handled(self) -> None:
        """Report that one subscription has finished the event."""
        if self.receipt is not None:
            self.receipt.handled()

    def give_back(self) -> None:
        """Report that one subscription has ended before it finished the event."""
        if self.receipt is not None:
            self.receipt.give_back()


class UnlimitedTicket:
    """A ticket without credit that lets a message enter a full queue. Its earlier place has bounded it."""

    __slots__ = ("held",)

    def __init__(self) -> None:
        self.held = 0

    def release(self) -> None:
        """Do nothing: a local message holds no credit."""


class Dropped:
    """A mutable count of consecutive dropped events in the queue. The reader gets it as a `Gap`."""

    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0


class EventQueue:
    """A queue of events with limits on count and bytes, and an overflow policy.

    Args:
        events_max: The number of events at which the queue is full.
        bytes_max: The payload bytes at which the queue is full. The last accepted event may exceed the limit.

    Attributes:
        items: The queued events in order, with markers where events were dropped.
        count: The number of queued events, including those that hold their credit, and those of a handler's runs.
        size: The payload bytes of the queued events.
        full: Whether a new event would have to wait or be dropped.
        dropped: Events dropped so far.
        taken_while_full: The number of events that the reader has taken from the full queue.
        by_series: The waiting event of each series.
        has_acknowledged: Whether an at-least-once event has arrived. A forwarding reader resets it at an empty queue.
        admits_one: Whether the full queue takes one event of a publisher on this node.
        on_superseded: Called for each event that a newer one has replaced. Must not raise.
        on_more: Called after an event is queued, if it is set. Must not raise.
        on_overrun: Called for an event that is dropped although the policy is `wait`. Must not raise.
        on_space: Called when the queue stops being full, if it is set. Must not raise.
    """

    __slots__ = (
        "_bytes_max",
        "_events_max",
        "_held",
        "_is_held",
        "_overruns",
        "_policy",
        "admits_one",
        "by_series",
        "count",
        "dropped",
        "full",
        "has_acknowledged",
        "items",
        "on_more",
        "on_overrun",
        "on_space",
        "on_superseded",
        "size",
        "taken_while_full",
    )

    def __init__(self, policy: OverflowPolicy, events_max: int, bytes_max: int) -> None:
        self._policy = policy
        self._events_max = events_max
        self._bytes_max = bytes_max
        self._held: collections.deque[Ticket] = collections.deque()  # credit held by the newest items
        self.items: collections.deque[QueuedEvent | Dropped] = collections.deque()
        self.count = 0
        self.size = 0
        self._overruns = 0  # the missed events that the next queued event will count
        self.dropped = self.taken_while_full = 0
        self.full = False
        self.by_series: dict[Series, QueuedEvent] = {}
        self.has_acknowledged = self.admits_one = self._is_held = False
        self.on_superseded: Callable[[], None] = lambda: None
        self.on_more: Callable[[], None] | None = None
        self.on_overrun: Callable[[], None] = lambda: None
        self.on_space: Callable[[], None] | None = None

    @property
    def used_share(self) -> float:
        """The larger of the used shares of the two limits."""
        return max(self.count / self._events_max, self.size / self._bytes_max)

    @property
    def level(self) -> int:
        """The level of the backlog: see `fdn.values.progress`."""
        used = max((self.count - self._events_max) / _RESERVE_EVENTS, (self.size - self._bytes_max) / _RESERVE_BYTES)
        if used >= 1:
            return EXHAUSTED
        return OVERFULL if used >= _OVERFULL_SHARE else NORMAL

    @property
    def waits(self) -> bool:
        """Whether publishers wait while the queue is full."""
        return self.makes_wait(is_acknowledged=self.has_acknowledged)

    def makes_wait(self, *, is_acknowledged: bool) -> bool:
        """Return whether the publisher of an event of the given class waits while the queue is full."""
        return self._policy is OverflowPolicy.WAIT

    def hold(self, *, is_held: bool) -> None:
        """Begin or cease to keep a full queue `full`, whatever its reader takes."""
        was_held, self._is_held = self._is_held, is_held
        if was_held and not is_held and not self._held:
            self._update_full()

    def replaces(self, series: Series | None, size: int) -> bool:
        """Return whether an event of `size` bytes would replace the waiting event of its series.

        A larger event does so only if the other events leave the queue below its limit on bytes.
        """
        older = None if series is None else self.by_series.get(series)
        if older is None:
            return False
        return size <= len(older.envelope.body) or self.size - len(older.envelope.body) < self._bytes_max

    def takes(self, count: int, size: int) -> bool:
        """Return whether `count` events with `size` bytes in total fit without a wait or a drop."""
        if self._policy is not OverflowPolicy.WAIT and self.count >= _RUN_EVENTS_MAX:
            return False  # the reader lags, and delivering events singly lets it run more often
        return not self.full and self.count + count <= self._events_max and self.size + size <= self._bytes_max

    def put(self, delivery: QueuedEvent, ticket: Ticket) -> None:
        """Queue one event, or apply the overflow policy. Never waits."""
        if delivery.is_acknowledged:
            self.has_acknowledged = True
        meta = delivery.envelope.meta
        if meta is not None and LATEST in meta and (series := delivery.series) is not None:
            if self.replaces(series, len(delivery.envelope.body)):
                self._replace(self.by_series[series], delivery)
                return
            if self.full and not self._apply_overflow_policy(delivery, ticket):
                return
            # a copy, because `_replace` changes it and other subscriptions share the original
            delivery = self.by_series[series] = msgspec.structs.replace(delivery)
        elif self.full and not self._apply_overflow_policy(delivery, ticket):
            if not delivery.is_refused:
                delivery.handled()  # an event that the policy drops counts as handled
            return
        if self._overruns:
            delivery = self._with_overruns(delivery)
        body = delivery.envelope.body
        size = len(body)
        if size <= COPIED_BYTES_MAX:
            delivery.envelope.body = body.copy()
        self.items.append(delivery)
        self.count = count = self.count + 1
        self.size = total = self.size + size
        if count >= self._events_max or total >= self._bytes_max:
            self.full = True
        if (on_more := self.on_more) is not None:
            on_more()

    def put_all(self, deliveries: Sequence[QueuedEvent]) -> None:
        """Do `put` for the events of a run, for which `takes` is true."""
        if self._overruns:
            deliveries = [self._with_overruns(deliveries[0]), *deliveries[1:]]
        size = 0
        for delivery in deliveries:
            envelope = delivery.envelope
            size += (length := len(envelope.body))
            if length <= COPIED_BYTES_MAX:
                envelope.body = envelope.body.copy()
        self.items += deliveries
        self.count += len(deliveries)
        self.size += size
        self.full = self.count >= self._events_max or self.size >= self._bytes_max
        if self.on_more is not None:
            self.on_more()

    def take(self) -> QueuedEvent | Gap | None:
        """Remove and return the next event or gap, or return None if the queue is empty."""
        if not self.items:
            return None
        item = self.items.popleft()
        if type(item) is QueuedEvent:
            self.count -= 1
            self.size -= len(item.envelope.body)
            if self.by_series:
                self._unindex_series(item)
            if self.full:
                self._on_taken_while_full()
            return item
        assert type(item) is Dropped
        return Gap(item.count)

    def add_run(self, count: int, bytes_each: int, ticket: Ticket) -> bool:
        """Count a run as `put` counts its events under the policy `wait`. Return False if `put` might drop one."""
        free = min(self._events_max - self.count, math.ceil((self._bytes_max - self.size) / bytes_each))
        excess = count if self.full else max(0, count - free)
        if excess:
            if isinstance(ticket, NoTicket):
                return False
            ticket.held += excess
            self._held.extend(itertools.repeat(ticket, excess))
        self.count += count
        self.size += count * bytes_each
        self.full = self.full or count >= free
        return True

    def take_each(self, events: Iterable[T], bytes_each: int) -> Iterator[T]:
        """Yield the events of a run that `add_run` has counted, and free the space of each."""
        for event in events:
            self.count -= 1
            self.size -= bytes_each
            if self.full:
                self._on_taken_while_full()
            yield event

    def peek_run(self, origin: str, bytes_max: int, may_join: Callable[[Envelope], bool]) -> list[Envelope]:
        """Return the next events of this origin, as far as `may_join` is true for them. They stay in the queue."""
        events: list[Envelope] = []
        for item in itertools.islice(self.items, _RUN_EVENTS_MAX):
            # A run has no place for an event's own deadline or receipt.
            if type(item) is not QueuedEvent or item.deadline_at or item.is_acknowledged or item.origin != origin:
                break
            event = item.envelope
            if not may_join(event):
                break
            bytes_max -= len(event.body) + len(event.to) + (len(_pack(event.meta)) if event.meta else 0)
            if bytes_max < 0:
                break
            events.append(event)
        return events

    def skip(self, count: int) -> None:
        """Remove the events that `peek_run` has returned."""
        for _ in range(count):
            self.take()

    def release(self) -> None:
        """Release all credit that queued events hold. The events stay queued."""
        held, self._held = self._held, collections.deque()
        for ticket in held:
            ticket.release()

    def clear(self) -> None:
        """Empty the queue, and give its at-least-once events back."""
        for item in self.items:
            if type(item) is QueuedEvent:
                item.give_back()
        self.items.clear()
        self.by_series.clear()
        self.count = self.size = 0
        self.release()
        self.full = False
        self._wake_publishers()

    def _replace(self, place: QueuedEvent, newer: QueuedEvent) -> None:
        """Overwrite the queued event `place` with a newer event of its series, keeping its position in the queue."""
        body = newer.envelope.body
        if len(body) <= COPIED_BYTES_MAX:
            newer.envelope.body = body.copy()
        self.size += len(body) - len(place.envelope.body)
        self.full = self.full or self.size >= self._bytes_max
        missed = place.missed
        place.envelope = newer.envelope
        place.origin = newer.origin
        place.deadline_at = newer.deadline_at
        if missed:
            place.add_missed(missed)
        self.on_superseded()

    def _unindex_series(self, taken: QueuedEvent) -> None:
        if (series := taken.series) is not None and self.by_series.get(series) is taken:
            del self.by_series[series]

    def _apply_overflow_policy(self, delivery: QueuedEvent, ticket: Ticket) -> bool:
        """Apply the overflow policy to a new event. Return whether the event is to be queued."""
        if self._policy is OverflowPolicy.WAIT and not isinstance(ticket, NoTicket):
            ticket.held += 1
            self._held.append(ticket)
        elif self._policy is OverflowPolicy.DROP_OLDEST:
            self._drop_oldest()
        elif not self._admit_one() and self._is_beyond_limits():
            # Drop even under `wait` if the event has no credit to hold. A peer that ignores credit must not fill this
            # node's memory.
            self._drop_newest(delivery)
            return False
        return True

    def _is_beyond_limits(self) -> bool:
        """Return whether the queue is full for another reason than `hold`."""
        return not self._is_held or self.used_share >= 1

    def _admit_one(self) -> bool:
        """Use `admits_one`. Among events that hold credit, the admitted one takes a place, as a bound."""
        is_admitted, self.admits_one = self.admits_one, False
        if is_admitted and self._held:
            self._held.append(NoTicket())
        return is_admitted

    def _with_overruns(self, delivery: QueuedEvent) -> QueuedEvent:
        # Other subscriptions share the event, unless `put` has copied it for its series.
        own = delivery if delivery.series is not None else msgspec.structs.replace(delivery)
        own.add_missed(self._overruns)
        self._overruns = 0
        return own

    def _drop_newest(self, delivery: QueuedEvent) -> None:
        self.dropped += 1
        self._overruns = sum_missed(self._overruns, delivery.missed)
        if self._policy is OverflowPolicy.WAIT:
            # Under `wait`, the reader gets no `Gap`, so the next event counts the drop.
            self._overruns = sum_missed(self._overruns, 1)
            self.on_overrun()
            return
        last = self.items[-1]
        if type(last) is not Dropped:
            last = Dropped()
            self.items.append(last)
        last.count += 1

    def _drop_oldest(self) -> None:
        """Drop the oldest events until the queue is below both limits, and count them in one marker at its head."""
        items = self.items
        first = items.popleft()
        if type(first) is Dropped:
            mark = first  # the marker of earlier drops, which the reader has not seen yet
        else:
            mark = Dropped()
            items.appendleft(first)
        while items and (self.count >= self._events_max or self.size >= self._bytes_max):
            self._drop_head(mark)
        items.appendleft(mark)
        self.full = False

    def _drop_head(self, mark: Dropped) -> None:
        oldest = self.items.popleft()
        assert type(oldest) is QueuedEvent
        self.count -= 1
        self.size -= len(oldest.envelope.body)
        if self.by_series:
            self._unindex_series(oldest)
        oldest.handled()  # an event that the policy drops counts as handled
        if oldest.missed:
            self._pass_on_missed(oldest.missed)
        mark.count += 1
        self.dropped += 1

    def _pass_on_missed(self, missed: int) -> None:
        """Let the next event report what a dropped event would have reported."""
        if self.items and type(following := self.items[0]) is QueuedEvent:
            if following.series is None:
                following = self.items[0] = msgspec.structs.replace(following)
            following.add_missed(missed)
        else:
            self._overruns = sum_missed(self._overruns, missed)

    def _on_taken_while_full(self) -> None:
        """Use the space of a taken event: release one held credit, or else recompute `full`."""
        self.taken_while_full += 1
        if not self._held:
            self._update_full()
            return
        self._held.popleft().release()  # an event that held credit takes the freed slot
        if not self.count:
            self.release()
            self._update_full()
        # Other nodes may keep the queue full for ever, so this node's publishers get a share of the slots.
        elif self.taken_while_full % 2 and not self.admits_one and not self._is_held and self.level < EXHAUSTED:
            self.admits_one = True
            self._wake_publishers()

    def _update_full(self) -> None:
        self.full = self._is_held or self.count >= self._events_max or self.size >= self._bytes_max
        if not self.full:
            self.admits_one = False
            self._wake_publishers()

    def _wake_publishers(self) -> None:
        if self.on_space is not None:
            self.on_space()
