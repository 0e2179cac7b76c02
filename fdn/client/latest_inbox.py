"""A client's queue for `subscribe(latest=True)`. No I/O.

The node names the series of each at-most-once event (`fdn.events.latest_queue`), and `Inbox` replaces events by series.
This subclass keeps the newest events coming while the program does not read.
"""

from collections.abc import Callable
from typing import Final

from fdn.client.inbox import Inbox

__all__ = ("LatestInbox",)

_BYTES_MAX: Final = 128 * 1024 * 1024  # of the unread events whose marks have been returned


class LatestInbox(Inbox):
    """The inbox of a subscription with `latest=True`. It is never shared, because its node replaces events too."""

    is_latest = True
    _last_mark = 0
    _step_bytes = 0  # the longest distance between two marks, which bounds the size of each unread event

    def on_mark(self, mark: int, answer: Callable[[int], object], now: float, *, is_reliable: bool) -> int:
        """Return a mark at once if the unread events are surely small, so that newer events can replace them."""
        self._step_bytes = max(self._step_bytes, mark - self._last_mark) if len(self) else 0
        self._last_mark = mark
        if is_reliable or self.backlog or len(self) * self._step_bytes > _BYTES_MAX:
            return super().on_mark(mark, answer, now, is_reliable=is_reliable)
        answer(mark)
        return 0

    def on_left(self) -> None:
        self._last_mark = 0
        super().on_left()

    def on_leg_ended(self, *, has_gap: bool) -> None:
        self._last_mark = 0
        super().on_leg_ended(has_gap=has_gap)
