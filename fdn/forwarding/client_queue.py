"""The queue in which a subscription's events wait at the node while its client's window is closed.

A client never makes a publisher fail. What a full queue does depends on the event's class:

- An at-least-once event makes its publisher wait while the client makes progress. Without progress, the queue takes it
  up to `delivery.unhandled_max` and `delivery.unhandled_bytes_max`. Beyond those, its sender gets a refusal.
- An at-most-once event for a queue group, or with the policy `wait`, is *paced* in the same way. Beyond those limits,
  the oldest is dropped.
- Any other at-most-once event makes its publisher wait only in the *grace period* of a burst of large events. After
  that, the queue keeps two further windows of bytes for a client that makes progress, and then drops its oldest events.

A subscription that states a dropping policy makes no publisher wait, as on a node. In any other, no at-least-once
event is dropped for a newer event.
"""

import collections
from collections.abc import Callable
from typing import Final

from fdn.events.queue import Dropped, EventQueue, OverflowPolicy, QueuedEvent
from fdn.forwarding.client_window import ClientWindow
from fdn.runtime.data.data_plane import NoTicket, Ticket
from fdn.settings import Settings
from fdn.values.progress import EXHAUSTED

__all__ = ("ClientEventQueue",)

_BURST_WINDOWS: Final = 2
_LATEST_QUEUES: Final = 16  # with `latest=True`, a drop costs a subject's last value


class ClientEventQueue(EventQueue):
    """The node's queue for one subscription of a client.

    Args:
        on_dropped: Called for each dropped at-most-once event.
        is_latest: Whether the subscription has `latest=True`, and so has a longer queue and no grace period.
        policy: The policy that the client has stated, or None.
        events_max: The `queue_max` that the client has stated, or None. It cannot raise the node's own limit.

    Attributes:
        sheds: Whether the client has stated a dropping policy.
        has_grace: Whether the client gets a grace period whenever it has caught up.
        is_in_grace: Whether at-most-once publishers wait, while only the limit on bytes is reached.
    """

    __slots__ = (
        "_burst_bytes",
        "_delivery",
        "_held_in_grace",
        "_on_dropped",
        "_window",
        "has_grace",
        "is_in_grace",
        "sheds",
    )

    def __init__(
        self,
        window: ClientWindow,
        settings: Settings,
        on_dropped: Callable[[], None],
        *,
        is_latest: bool = False,
        policy: OverflowPolicy | None = None,
        events_max: int | None = None,
    ) -> None:
        limit = settings.events.queue_max * (_LATEST_QUEUES if is_latest else 1)
        self.sheds = policy in (OverflowPolicy.DROP_OLDEST, OverflowPolicy.DROP_NEWEST)
        overflow = policy if policy is not None and self.sheds else OverflowPolicy.DROP_OLDEST
        super().__init__(overflow, min(limit, events_max or limit), settings.events.queue_bytes_max)
        self._window = window
        self._delivery = settings.delivery
        self._burst_bytes = _BURST_WINDOWS * settings.data.client_window_bytes
        self._on_dropped = on_dropped
        self._held_in_grace: collections.deque[Ticket] = collections.deque()
        # Only a client that returns flow-control marks shows its progress, and so gets a grace period.
        self.is_in_grace = self.has_grace = window.has_marks and not is_latest and policy is None

    @property
    def level(self) -> int:
        return EXHAUSTED if not self.sheds and self._is_at_limit() else super().level

    def makes_wait(self, *, is_acknowledged: bool) -> bool:
        if self.sheds:
            return False
        if is_acknowledged or self._window.is_paced:
            return self._window.makes_progress
        return self.is_in_grace and self.size >= self._bytes_max and self.count < self._events_max

    def end_grace(self) -> None:
        """Let at-most-once publishers go on, until `is_in_grace` is set again."""
        self.is_in_grace = False
        self._release_grace()
        self._wake_publishers()

    def check_progress(self) -> None:
        """Let all publishers go on if the client makes no progress."""
        if self.full and not self._window.makes_progress:
            self.release()
            self._wake_publishers()

    def release(self) -> None:
        super().release()
        self._release_grace()

    def _release_grace(self) -> None:
        while self._held_in_grace:
            self._held_in_grace.popleft().release()

    def _is_at_limit(self) -> bool:
        """Return whether the queue takes no further event that holds no credit."""
        events_max = self._events_max
        bytes_max = self._bytes_max + self._burst_bytes * self._window.makes_progress
        if self.has_acknowledged or self._window.is_paced:
            events_max += self._delivery.unhandled_max
            bytes_max += self._delivery.unhandled_bytes_max
        return self.count >= events_max or self.size >= bytes_max

    def _apply_overflow_policy(self, delivery: QueuedEvent, ticket: Ticket) -> bool:
        if self.sheds:
            return super()._apply_overflow_policy(delivery, ticket)
        if self.makes_wait(is_acknowledged=delivery.is_acknowledged):
            if not isinstance(ticket, NoTicket):
                ticket.held += 1
                (self._held if delivery.is_acknowledged or self._window.is_paced else self._held_in_grace).append(
                    ticket
                )
                return True
            if self._admit_one():
                return True
        self._release_grace()
        while self._is_at_limit():
            if not self._drop_first():
                self._reject(delivery)
                return False
        return True

    def _drop_first(self) -> bool:
        """Drop the oldest event, and return True, unless it is an at-least-once event."""
        mark = Dropped()
        while type(oldest := self.items[0]) is Dropped:
            mark.count += oldest.count
            self.items.popleft()
        assert type(oldest) is QueuedEvent
        if not oldest.is_acknowledged:
            self._drop_head(mark)
            self._on_dropped()
        if mark.count:
            self.items.appendleft(mark)
        return not oldest.is_acknowledged

    def _reject(self, delivery: QueuedEvent) -> None:
        """Drop a new event. The sender of an at-least-once event reports it, or gives it to another group member."""
        if delivery.is_acknowledged:
            delivery.is_refused = True
        else:
            self._on_dropped()
        if delivery.receipt is None or not delivery.receipt.group:
            self._drop_newest(delivery)

    def _on_taken_while_full(self) -> None:
        if self._held_in_grace and self.count:
            self._held_in_grace.popleft().release()
        else:
            self._release_grace()
            super()._on_taken_while_full()
