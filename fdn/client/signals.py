"""Signals, which wake a waiting verb so that it checks its condition again."""

from collections.abc import Callable
from typing import NamedTuple

__all__ = ("Signal", "Wait")


class Signal:
    """Wakes each waiter once. A driver waits by adding a callback."""

    __slots__ = ("_wakes",)

    def __init__(self) -> None:
        self._wakes: dict[Callable[[], object], None] = {}

    def __bool__(self) -> bool:
        """Return whether there is a waiter."""
        return bool(self._wakes)

    def add(self, wake: Callable[[], object]) -> None:
        """Call it at the next `fire`. It must not raise."""
        self._wakes[wake] = None

    def discard(self, wake: Callable[[], object]) -> None:
        """Remove a callback."""
        self._wakes.pop(wake, None)

    def fire(self) -> None:
        """Something has changed."""
        if self._wakes:
            wakes, self._wakes = self._wakes, {}
            for wake in wakes:
                wake()


class Wait(NamedTuple):
    """What a verb yields: go on when `signal` fires, or at `until` by the driver's clock."""

    signal: Signal
    until: float
