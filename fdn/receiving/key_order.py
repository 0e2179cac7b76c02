"""Per-key ordering for concurrent handlers: an event begins only after the previous event of its key has ended.

An event whose key is busy is held back, so that events of other keys overtake it. The held events are bounded. At the
bound, one slow key blocks the other keys too. Events with one `latest=` name form a *series*, in which a newer event
replaces the held one.

Pure: it has no clock and no task, and the code that runs the events calls it.
"""

import collections
import math
from collections.abc import Hashable
from typing import Generic, TypeVar

from fdn.messages.conflation import Series

__all__ = ("KeyOrder",)

T = TypeVar("T")


class _Held(Generic[T]):
    __slots__ = ("item", "series", "size")

    def __init__(self, item: T, size: int, series: Series | None) -> None:
        self.item = item
        self.size = size
        self.series = series


class KeyOrder(Generic[T]):
    """Tracks the keys that are being handled, and holds back their later events.

    Args:
        held_max: The number of events that may be held back.
        bytes_max: The size of the events that may be held back; one event may pass it.

    Attributes:
        held: The number of events that are held back now.
    """

    def __init__(self, held_max: int, bytes_max: float = math.inf) -> None:
        self._held_max = held_max
        self._bytes_max = bytes_max
        self._held_by_key: dict[Hashable, collections.deque[_Held[T]]] = {}  # for each busy key, its held events
        self._held_by_series: dict[tuple[Hashable, Series], _Held[T]] = {}
        self._size = 0
        self.held = 0

    @property
    def full(self) -> bool:
        """Whether the held events have reached a limit."""
        return self.held >= self._held_max or self._size >= self._bytes_max

    def held_by(self, key: Hashable) -> int:
        """Return the number of events that wait for the running event of a key."""
        return len(self._held_by_key.get(key, ()))

    def begin(self, key: Hashable) -> bool:
        """Mark a key as busy, and return True. If it is busy already, return False; the caller must `hold` the event.

        Raises:
            TypeError: The key cannot be hashed.
        """
        if key in self._held_by_key:
            return False
        self._held_by_key[key] = collections.deque()
        return True

    def hold(self, key: Hashable, item: T, size: int = 0, series: Series | None = None) -> bool:
        """Keep an event until the earlier events of its key have ended. Return whether it replaces one of them."""
        self._size += size
        if series is not None and (older := self._held_by_series.get((key, series))) is not None:
            self._size -= older.size
            older.item = item
            older.size = size
            return True
        held = _Held(item, size, series)
        if series is not None:
            self._held_by_series[key, series] = held
        self._held_by_key[key].append(held)
        self.held += 1
        return False

    def done(self, key: Hashable) -> T | None:
        """End the running event of a key. Return the key's next event, which may begin now, or None."""
        waiting = self._held_by_key[key]
        if not waiting:
            del self._held_by_key[key]
            return None
        held = waiting.popleft()
        self.held -= 1
        self._size -= held.size
        if held.series is not None:
            del self._held_by_series[key, held.series]
        return held.item

    def clear(self) -> list[T]:
        """Remove and return the items that are held back."""
        dropped = [held.item for waiting in self._held_by_key.values() for held in waiting]
        self.held = self._size = 0
        self._held_by_series.clear()
        for waiting in self._held_by_key.values():
            waiting.clear()
        return dropped
