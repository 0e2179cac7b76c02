"""The wake-up primitive of a client's operations, independent of asyncio and threads.

An operation yields a `Wait` with a `Signal`. After waking, it checks its condition again, as with a condition variable.
"""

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
        """Call `wake` once, at the next `fire`. It must not raise."""
        self._wakes[wake] = None

    def discard(self, wake: Callable[[], object]) -> None:
        self._wakes.pop(wake, None)

    def fire(self) -> None:
        """Call and remove all callbacks."""
        if self._wakes:
            wakes, self._wakes = self._wakes, {}
            for wake in wakes:
                wake()


class Wait(NamedTuple):
    """An operation's request to its driver: resume when `signal` fires, or at `until` by the driver's clock."""

    signal: Signal
    until: float
