"""Credit-based flow control of one request stream or reply stream: its receiving and its sending window.

Credit is cumulative since the CALL, and counts both items and the bytes of their bodies. A sender may begin an item
while both of its counts are below the granted totals. So it may overshoot by the bytes of one item.

Wire format: `docs/spec/0001-wire.md`, section 4.6.
"""

import collections
from typing import Any

from fdn.client.codec import pair_of
from fdn.errors import Error

__all__ = ("StreamReceiveWindow", "StreamSendWindow")


class StreamReceiveWindow:
    """The receiving end of a stream: its unread items, and the credit that the sender has.

    Args:
        items: The window in items.
        size: The window in bytes.
        granted: Whether the CALL has already given the sender the first window.

    Attributes:
        ended: Whether no further item will arrive.
        error: The error with which the stream has ended, or None.
    """

    def __init__(self, items: int, size: int, *, granted: bool) -> None:
        self._window = (items, size)
        self._granted = self._window if granted else (0, 0)
        self._got_items = self._got_bytes = self._read_items = self._read_bytes = 0
        self._waiting: collections.deque[tuple[Any, int]] = collections.deque()
        self.ended = False
        self.error: Error | None = None

    def __len__(self) -> int:
        """Return the number of unread items."""
        return len(self._waiting)

    @property
    def window(self) -> list[int]:
        """The window as `[items, bytes]`, for the meta of the CALL."""
        return list(self._window)

    def put(self, value: Any, size: int) -> bool:
        """Queue a received item. Return False, and drop the item, if the sender has exceeded its credit."""
        if self._got_items >= self._granted[0] or self._got_bytes >= self._granted[1]:
            return False
        self._got_items += 1
        self._got_bytes += size
        self._waiting.append((value, size))
        return True

    def take(self) -> Any:
        """Take the oldest item. There must be one."""
        value, size = self._waiting.popleft()
        self._read_items += 1
        self._read_bytes += size
        return value

    def end(self, error: Error | None = None) -> None:
        """End the stream, normally or with `error`. The queued items can still be read."""
        if not self.ended:
            self.ended = True
            self.error = error

    def grant(self) -> list[int] | None:
        """Return new totals of credit for the sender once half of the window has been read, or else None."""
        items, size = self._read_items + self._window[0], self._read_bytes + self._window[1]
        gain = max((items - self._granted[0]) / self._window[0], (size - self._granted[1]) / self._window[1])
        if self.ended or gain < 0.5:
            return None
        self._granted = (items, size)
        return [items, size]


class StreamSendWindow:
    """The sending end of a stream: its credit, and how much of it is used.

    Args:
        window: The initial credit as (items, bytes). None sets no limit.
    """

    def __init__(self, window: tuple[int, int] | None) -> None:
        self._granted = window
        self._sent = (0, 0)

    @property
    def may_send(self) -> bool:
        """Whether an item may be sent now."""
        granted = self._granted
        return granted is None or (self._sent[0] < granted[0] and self._sent[1] < granted[1])

    def sent(self, size: int) -> None:
        """Count a sent item whose body has `size` bytes."""
        self._sent = (self._sent[0] + 1, self._sent[1] + size)

    def on_credit(self, body: Any) -> None:
        """Raise the credit to the totals in a received CREDIT."""
        granted = pair_of(body)
        if granted is not None and self._granted is not None:
            self._granted = (max(self._granted[0], granted[0]), max(self._granted[1], granted[1]))
