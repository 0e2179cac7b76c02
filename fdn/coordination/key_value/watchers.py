"""The waiting watches of keys. A watch wakes only when one of its keys changes, not on every write."""

import asyncio

from fdn.consensus.machine import Compacted, Machine

__all__ = ("Watchers",)


class Watchers:
    """The watches on one copy of the state. It belongs to the control plane's loop.

    Args:
        machine: The copy.
        loop: The loop.
    """

    def __init__(self, machine: Machine, loop: asyncio.AbstractEventLoop) -> None:
        self._machine = machine
        self._loop = loop
        self._waiting: dict[asyncio.Future[int], tuple[str, bool]] = {}  # for which key, or prefix, and whether a key
        self._seen = int(machine.index)  # changes up to here were looked through

    def on_applied(self) -> None:
        """The state has changed."""
        first, self._seen = self._seen + 1, int(self._machine.index)
        if not self._waiting:
            return
        try:
            changed = {change.key for change in self._machine.history.since(first)}
        except Compacted:
            changed = None  # unknown
        for future, (key, exact) in self._waiting.items():
            if future.done():
                continue
            if changed is None or (key in changed if exact else any(each.startswith(key) for each in changed)):
                future.set_result(first)

    async def wait(self, key: str, exact: bool, timeout_s: float) -> int:
        """Wait until that key, or one that begins with it, has changed, or the time is over.

        Returns:
            The first revision that has to be looked at.
        """
        future: asyncio.Future[int] = self._loop.create_future()
        self._waiting[future] = key, exact
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            return self._seen + 1
        finally:
            del self._waiting[future]
