"""One subscription at the node for several of a client's subscriptions to the same pattern. No I/O.

The second subscription to a pattern puts a `SharedInbox` in the place of the first one's `Inbox`. Each subscription, a
*reader*, keeps its own `Inbox`, and the shared one passes every event and every change of state to them.

The fastest reader returns the node's marks, so a slow reader delays no other: its full queue drops events instead.
At-least-once events must not be dropped. They get a longer queue, and the marks wait while that is half full.
A reader that then reads nothing for `LASTING_S` is *stuck*: until it reads again, its queue drops any event.

A burst of large events fills a reader's bytes before any handler could take them. So the slowest reader gets a *grace
period*, in which it paces the marks, and the node makes the publishers wait. The period ends before that of the node,
which would drop events for all readers.
"""

import functools
from collections.abc import Callable, Collection
from typing import Any, Final

from fdn.client.backlog_reports import BacklogReports
from fdn.client.codec import ReceivedEnvelope
from fdn.client.inbox import ClientEvent, Inbox, events_of
from fdn.client.signals import Signal
from fdn.errors import Error
from fdn.messages.holdups import LASTING_S

__all__ = ("SharedInbox",)

_BYTES_MAX: Final = 128 * 1024 * 1024  # how far a reader may lag, in the bytes that the marks count
_RELIABLE_MAX: Final = 131_072  # the capacity of a reader's queue with at-least-once events
# Both are shorter than the node's limits in `fdn.forwarding.client_subscriptions`.
_STALL_GRACE_S: Final = 1.5  # how long the marks wait for a reader that passes none
_BURST_GRACE_S: Final = 28.0  # how long the marks wait for a reader that passes some, but does not catch up


class _Grace:
    """The grace period of a shared subscription's slow readers.

    Attributes:
        reader: The slowest reader, or None after the period's end.
    """

    def __init__(self, reader: Inbox, now: float) -> None:
        self.reader: Inbox | None = reader
        self._ends_at = now + _BURST_GRACE_S
        self._returned = -1
        self._stalls_at = 0.0

    def check(self, returned: int, now: float) -> None:
        """End the period if it has run out. `returned` is the last mark that the node has got back."""
        if returned != self._returned:
            self._returned = returned
            self._stalls_at = now + _STALL_GRACE_S
        if now >= min(self._stalls_at, self._ends_at):
            self.reader = None


class SharedInbox(Inbox):
    """The node's subscription behind several readers. Its own queue stays empty.

    Attributes:
        received: The number of events so far.
        marked: The node's last mark.
        has_barrier: Whether a barrier runs. `fdn.client.client_stops` drains single readers with numbered barriers.
    """

    def __init__(self, first: Inbox) -> None:
        super().__init__(first.pattern, "", first.number, first.timeout_ms)
        self.confirmed = first.confirmed
        self._was_confirmed = first._was_confirmed
        self.unaware = first.unaware
        self.arrived = first.arrived
        self.received = 0
        self.has_barrier = False
        self.barriers_begun = self.barriers_passed = 0
        self.barrier_ended = Signal()
        self._stamps = first._stamps
        self._series_stamps = first._series_stamps
        self.has_new_stamps = first.has_new_stamps
        self.marked = first.backlog[-1][1] if first.backlog else 0
        self._passed = self._returned = 0  # the highest marks that a reader has passed, and that the node has got back
        self._reliable_mark = first._reliable_mark
        self._return_mark = first.backlog.return_mark
        self._readers: dict[Inbox, None] = {}
        self._laggards: dict[Inbox, None] = {}  # the readers for which the marks wait
        self._last_reads: dict[Inbox, tuple[int, float]] = {}  # each laggard's `_reads`, and since when it is the same
        self._stuck: dict[Inbox, int] = {}  # each stuck reader's `_reads`
        self._grace: _Grace | None = None  # it stays after its end, until the readers have caught up
        self.add(first)

    @property
    def readers(self) -> Collection[Inbox]:
        return self._readers.keys()

    @property
    def queued(self) -> int:
        return sum(map(len, self._readers))

    @property
    def is_backlogged(self) -> bool:
        return bool(self._laggards) or min((it.is_backlogged for it in self._receiving()), default=False)

    @property
    def needs_pause(self) -> bool:
        return any(it.needs_pause for it in self._receiving())

    @property
    def owes_mark(self) -> bool:
        """Whether the node may keep events back, because it waits for a mark."""
        return self._returned < self.marked

    @property
    def is_behind(self) -> bool:
        is_held = bool(self._laggards) or self.is_in_grace
        return self.owes_mark and (is_held or all(it.is_behind for it in self._readers))

    @property
    def is_in_grace(self) -> bool:
        return self._grace is not None and self._grace.reader is not None

    @property
    def is_in_gap(self) -> bool:
        """Whether the node is lost, and the events in flight with it."""
        return any(it._is_in_gap for it in self._readers)

    @property
    def reporter(self) -> BacklogReports:
        if self.owes_mark and not self._laggards:  # the node waits for the fastest reader
            return min(self._readers, key=len).backlog
        return max(self._laggards or self._readers, key=lambda it: (it.has_handler, len(it))).backlog

    def add(self, reader: Inbox) -> None:
        """Pass all further events to a reader."""
        self._readers[reader] = None
        reader.shared = self
        reader.backlog.return_mark = functools.partial(self._on_passed, reader)
        if self.confirmed and not reader.confirmed:
            reader.on_confirmed(list(self.unaware))
        if not len(reader):
            self._on_passed(reader, self.marked)

    def remove(self, reader: Inbox) -> None:
        """Forget a reader. Idempotent."""
        self._readers.pop(reader, None)
        self._stuck.pop(reader, None)
        self._last_reads.pop(reader, None)
        self.has_handler = reader.has_handler
        reader.backlog.clear()
        self._on_passed(reader, 0 if any(not it.is_drained for it in self._readers) else self.marked)

    # -- events

    def put(self, event: ClientEvent) -> bool:
        self.dropped_last = self._put_all([event])
        return not self.dropped_last

    def put_run(self, received: ReceivedEnvelope) -> int:
        return self._put_all(events_of(received))

    def _put_all(self, events: list[ClientEvent]) -> int:
        self.received += len(events)
        self.signal.fire()
        if len(events) == 1:
            return sum(not reader.put(events[0]) for reader in self._receiving())
        return sum(reader.put_plain(events) for reader in self._receiving())

    def _receiving(self) -> list[Inbox]:
        return [reader for reader in self._readers if not reader.is_drained]

    # -- marks

    def on_mark(self, mark: int, answer: Callable[[int], object], now: float, *, is_reliable: bool) -> int:
        self._return_mark = answer
        self.marked = mark
        if is_reliable:
            self._reliable_mark = mark
        readers, dropped = self._receiving(), 0
        for reader in readers:
            if is_reliable or self._has_reliable(reader):
                reader.capacity = max(reader.capacity, _RELIABLE_MAX)
            if self._must_wait_for(reader):
                self._laggards[reader] = None
        self._update_grace(readers, now)
        for reader in readers:
            reader.backlog.add_mark(mark, len(reader))
            if self.is_in_grace and _is_read(reader):
                continue  # the node's window bounds its lag
            while self._lag(reader) > _BYTES_MAX and len(reader) > 1 and not self._has_reliable(reader):
                reader.drop_oldest()
                dropped += 1
        if not readers or any(it.takes_backlog for it in readers):
            self._on_passed(self, mark)
        return dropped

    def check_grace(self, now: float) -> None:
        if self._grace is not None:
            self._grace.check(self._returned, now)
            self._return_due_mark()

    def _update_grace(self, readers: list[Inbox], now: float) -> None:
        slow = [it for it in readers if 2 * self._lag(it) > _BYTES_MAX and _is_read(it) and not self._has_reliable(it)]
        if not slow or len(readers) == 1:
            self._grace = None
        elif self._grace is None:
            self._grace = _Grace(max(slow, key=self._lag), now)
        elif self.is_in_grace:
            self._grace.reader = max(slow, key=self._lag)

    def release_stuck(self, now: float) -> Collection[Inbox]:
        former, self._last_reads = self._last_reads, {}
        for reader in self._laggards:
            reads, since = former.get(reader, (None, now))
            self._last_reads[reader] = _reads(reader), since if reads == _reads(reader) else now
        stuck = {reader: reads for reader, (reads, since) in self._last_reads.items() if now >= since + LASTING_S}
        if all(it in stuck or self._is_stuck(it) for it in self._receiving()):
            return ()  # they hold back no other reader
        self._stuck.update(stuck)
        for reader in stuck:
            self._on_passed(reader, 0)
        return stuck

    def _is_stuck(self, reader: Inbox) -> bool:
        return self._stuck.get(reader) == _reads(reader)

    def _lag(self, reader: Inbox) -> int:
        return self.marked - reader.backlog[0][1] if reader.backlog else 0

    def _has_reliable(self, reader: Inbox) -> bool:
        return bool(reader.backlog) and reader.backlog[0][1] <= self._reliable_mark and not self._is_stuck(reader)

    def _must_wait_for(self, reader: Inbox) -> bool:
        return self._has_reliable(reader) and (reader.is_backlogged or 2 * self._lag(reader) >= _BYTES_MAX)

    def _on_passed(self, reader: Inbox, mark: int) -> None:
        if reader in self._laggards and not self._must_wait_for(reader):
            del self._laggards[reader]
        self._passed = max(self._passed, mark)
        self._return_due_mark()

    def _return_due_mark(self) -> None:
        due = self._passed
        if self._grace is not None and (slowest := self._grace.reader) is not None and slowest.backlog:
            due = min(due, slowest.backlog[0][1] + _BYTES_MAX // 2)
        if due > self._returned and not self._laggards:
            self._returned = due
            self._return_mark(due)

    def _forget_marks(self) -> None:
        self.marked = self._passed = self._returned = self._reliable_mark = 0
        self._laggards.clear()
        self._grace = None

    # -- changes of state

    def on_confirmed(self, unaware: Any) -> None:
        super().on_confirmed(unaware)
        for reader in self._readers:
            reader.on_confirmed(unaware)

    def begin_drain(self) -> None:
        self.is_draining = True
        for reader in self._receiving():
            reader.begin_drain()

    def on_drained(self) -> None:
        super().on_drained()
        for reader in self._readers:
            reader.on_drained()

    def end(self, error: Error) -> None:
        super().end(error)
        for reader in self._receiving():
            reader.end(
                type(error)(error.message, hint=error.hint)
            )  # each reader's `raise` extends its error's traceback

    def on_left(self) -> None:
        self._forget_marks()
        for reader in self._readers:
            reader.confirmed = self.confirmed
            reader.on_left()
        self.confirmed = False

    def on_leg_ended(self, *, has_gap: bool) -> None:
        self._forget_marks()
        for reader in self._readers:
            reader.confirmed = self.confirmed
            reader.on_leg_ended(has_gap=has_gap)

    def skip(self, missed: Any) -> None:
        for reader in self._receiving():
            reader.skip(missed)


def _reads(reader: Inbox) -> int:
    """Return a number that changes when the program reads an event, while marks wait."""
    return reader.backlog.taken - reader.dropped


def _is_read(reader: Inbox) -> bool:
    return reader.has_handler or _reads(reader) > 0
