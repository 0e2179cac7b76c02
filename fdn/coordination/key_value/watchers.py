"""The watch requests that wait on a log replica. A watch wakes only when one of its keys changes."""

import asyncio
from collections.abc import Callable
from typing import Generic, TypeVar

from fdn.consensus.machine import Compacted
from fdn.consensus.machine.machine import Machine
from fdn.scopes.background import done_within, settle

__all__ = ("KeyIndex", "Watchers")

_T = TypeVar("_T")


class KeyIndex(Generic[_T]):
    """A multimap from exact keys and prefixes to values, which finds all values that match a key."""

    def __init__(self) -> None:
        self.exact: dict[str, dict[_T, None]] = {}
        self.prefixes: dict[str, dict[_T, None]] = {}
        self._lengths: dict[int, int] = {}  # the number of prefixes of each length

    def add(self, key: str, exact: bool, value: _T) -> None:
        """Register a value under an exact key, or under a prefix."""
        if not exact and key not in self.prefixes:
            self._lengths[len(key)] = self._lengths.get(len(key), 0) + 1
        (self.exact if exact else self.prefixes).setdefault(key, {})[value] = None

    def remove(self, key: str, exact: bool, value: _T) -> None:
        """Remove a registered value."""
        table = self.exact if exact else self.prefixes
        del table[key][value]
        if not table[key]:
            del table[key]
            if not exact and (left := self._lengths.pop(len(key)) - 1):
                self._lengths[len(key)] = left

    def matching(self, key: str) -> list[_T]:
        """Return the values that are registered under `key`, or under a prefix of it."""
        below = (self.prefixes.get(key[:length], ()) for length in self._lengths if length <= len(key))
        return [value for values in (self.exact.get(key, ()), *below) for value in values]

    def every(self) -> list[_T]:
        """Return all values."""
        return [value for values in (*self.exact.values(), *self.prefixes.values()) for value in values]


class Watchers:
    """The waiting watches on one state machine. It belongs to the control plane's loop."""

    def __init__(self, machine: Machine, loop: asyncio.AbstractEventLoop) -> None:
        self._machine = machine
        self._loop = loop
        self._index: KeyIndex[asyncio.Future[int]] = KeyIndex()
        self._sets: dict[asyncio.Future[int], Callable[[str], bool]] = {}
        self._seen = int(machine.index)  # the changes up to this revision were processed

    def on_applied(self) -> None:
        """Wake the watches whose keys have changed."""
        first, self._seen = self._seen + 1, int(self._machine.index)
        if not (self._index.exact or self._index.prefixes or self._sets):
            return
        try:
            changed = dict.fromkeys(change.key for change in self._machine.history.since(first))
            woken = [future for key in changed for future in self._index.matching(key)]
            woken += [future for future, wants in self._sets.items() if any(map(wants, changed))]
        except Compacted:
            woken = [*self._index.every(), *self._sets]
        for future in woken:
            settle(future, first)

    async def wait(self, key: str, exact: bool, timeout_s: float) -> int:
        """Wait until `key` has changed, or until the timeout. Unless `exact`, `key` is a prefix.

        Returns:
            The first revision that the caller must check for changes.
        """
        self._index.add(key, exact, future := self._loop.create_future())
        try:
            return await self._wait(future, timeout_s)
        finally:
            self._index.remove(key, exact, future)

    async def wait_any(self, wants: Callable[[str], bool], timeout_s: float) -> int:
        """Wait like `wait`, for any key that `wants` accepts."""
        self._sets[future := self._loop.create_future()] = wants
        try:
            return await self._wait(future, timeout_s)
        finally:
            del self._sets[future]

    async def _wait(self, future: "asyncio.Future[int]", timeout_s: float) -> int:
        await done_within(timeout_s, future)
        # A change may have come in the same pass as the timeout.
        return self._seen + 1 if future.cancelled() else future.result()
