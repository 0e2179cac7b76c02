"""`subscribe(latest=True)` on a node: the at-most-once events of each subject form one conflation series.

`SubjectSeries` gives each such event a conflation name, so every later queue replaces it as it replaces an event with
`latest=`: see `fdn.messages.conflation`. `LatestQueue` keeps those events from making a publisher wait.

Each member of a consumer group conflates its own share, so two members may handle one subject at once.
"""

import collections
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.events.queue import EventQueue, OverflowPolicy, QueuedEvent, sum_missed
from fdn.messages.conflation import LATEST, Series
from fdn.runtime.data.data_plane import NoTicket, Ticket

__all__ = ("LatestQueue", "SubjectSeries")

_SUBJECTS_MAX: Final = 8192  # subjects with a series number of their own


class SubjectSeries:
    """Names the series of a subscription's at-most-once events, and passes all events on to `deliver`.

    The name is a number. An acknowledged event begins a new series of its subject, because a newer event that overtook
    it would leave the reader with a stale last value.
    """

    def __init__(self, deliver: Callable[[QueuedEvent, Ticket], None]) -> None:
        self._deliver = deliver
        self._numbers: dict[str, int] = {}
        self._last_number = self._default_number = 1

    def deliver(self, delivery: QueuedEvent, ticket: Ticket) -> None:
        """Pass an event on. An at-most-once event is copied, because other subscriptions share it."""
        envelope = delivery.envelope
        if delivery.is_acknowledged:
            self._begin_series(envelope.to)
            self._deliver(delivery, ticket)
            return
        meta = {**(envelope.meta or {}), LATEST: self._numbers.get(envelope.to, self._default_number)}
        self._deliver(msgspec.structs.replace(delivery, envelope=msgspec.structs.replace(envelope, meta=meta)), ticket)

    def _begin_series(self, subject: str) -> None:
        self._last_number += 1
        self._numbers[subject] = self._last_number
        if len(self._numbers) > _SUBJECTS_MAX:
            self._numbers.clear()
            self._default_number = self._last_number


class LatestQueue(EventQueue):
    """The queue of a subscription with `latest=True` and the policy `wait`, which only acknowledged events can fill.

    The at-most-once events have limits of the same size. Beyond those the oldest is dropped, and the next one counts it
    as missed. The limits of the base class grow by the space that these events take.
    """

    __slots__ = ("_latest_bytes", "_latest_bytes_max", "_latest_max", "_on_dropped")

    def __init__(self, events_max: int, bytes_max: int, on_dropped: Callable[[], None]) -> None:
        super().__init__(OverflowPolicy.WAIT, events_max, bytes_max)
        self.by_series = collections.OrderedDict()  # unlike a dict, it finds its first item at once after deletions
        self._latest_max = events_max
        self._latest_bytes_max = bytes_max
        self._latest_bytes = 0
        self._on_dropped = on_dropped

    @property
    def waits(self) -> bool:
        return True

    def makes_wait(self, *, is_acknowledged: bool) -> bool:
        return is_acknowledged

    def replaces(self, series: Series | None, size: int) -> bool:
        return series in self.by_series

    def put(self, delivery: QueuedEvent, ticket: Ticket) -> None:
        if (series := delivery.series) is None:
            super().put(delivery, ticket)
            return
        size = len(delivery.envelope.body)
        if (older := self.by_series.get(series)) is None:
            self._grow_limits(1, size)
        else:
            self._grow_limits(0, size - len(older.envelope.body))
        super().put(delivery, ticket)
        # As in the base class, the last event may exceed the limit on bytes.
        while (count := len(self.by_series)) > self._latest_max or (
            count > 1 and self._latest_bytes - size >= self._latest_bytes_max
        ):
            self._drop_oldest_series()

    def clear(self) -> None:
        self._grow_limits(-len(self.by_series), -self._latest_bytes)
        super().clear()

    def _grow_limits(self, events: int, size: int) -> None:
        self._events_max += events
        self._bytes_max += size
        self._latest_bytes += size

    def _apply_overflow_policy(self, delivery: QueuedEvent, ticket: Ticket) -> bool:
        return not delivery.is_acknowledged or super()._apply_overflow_policy(delivery, ticket)

    def _unindex_series(self, taken: QueuedEvent) -> None:
        if taken.series is not None:
            self._forget(taken)
            if self._held:  # the event frees no space for an acknowledged one, so `take` must release no credit
                self._held.appendleft(NoTicket())

    def _forget(self, delivery: QueuedEvent) -> None:
        super()._unindex_series(delivery)
        self._grow_limits(-1, -len(delivery.envelope.body))

    def _drop_oldest_series(self) -> None:
        waiting = iter(self.by_series.values())
        oldest = next(waiting)
        next(waiting).add_missed(sum_missed(oldest.missed, 1))
        del self.items[next(place for place, item in enumerate(self.items) if item is oldest)]
        self.count -= 1
        self.size -= len(oldest.envelope.body)
        self._forget(oldest)
        self.dropped += 1
        self._on_dropped()
