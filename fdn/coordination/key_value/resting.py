"""One poll for the idle watches of a node. It names their keys, and wakes a watch when its key changes."""

import asyncio
import contextlib
import contextvars
import dataclasses
from collections.abc import Awaitable, Callable
from typing import Final

from fdn.background import settle, start_task
from fdn.coordination.key_value.watchers import KeyIndex
from fdn.coordination.requests.messages import OTHER_HISTORY, Changes, WatchFor, WatchSet
from fdn.errors import Error

__all__ = ("Rest", "RestingWatches")

_KEY_BYTES_MAX: Final = 16_384  # so that the poll fits into one message


@dataclasses.dataclass(eq=False, slots=True)
class Rest:
    """One idle watch. It asks for itself until `is_covered`.

    Attributes:
        woken: Gets a revision before which the watch has missed nothing, or 0 if its history was discarded.
        is_covered: Whether a poll has named its key.
    """

    key: str
    prefix: bool
    since: int
    woken: "asyncio.Future[int]"
    is_covered: bool = False


class RestingWatches:
    """Polls while it has watches. Any failure wakes them all, and each then asks for itself."""

    def __init__(self, ask: Callable[[WatchFor], Awaitable[Changes]], wait_s: float) -> None:
        self._ask = ask
        self._wait_s = wait_s
        self._index: KeyIndex[Rest] = KeyIndex()
        self._fresh: list[Rest] = []
        self._bytes = 0
        self._polling: asyncio.Task[None] | None = None

    @property
    def is_full(self) -> bool:
        """Whether further watches need another poll."""
        return self._bytes > _KEY_BYTES_MAX

    def add(self, key: str, prefix: bool, since: int) -> Rest:
        """Take a watch from the next poll on. Cancel its `woken` to withdraw it."""
        loop = asyncio.get_running_loop()
        rest = Rest(key, prefix, since, loop.create_future())
        rest.woken.add_done_callback(lambda _: self._remove(rest))
        self._index.add(key, not prefix, rest)
        self._fresh.append(rest)
        self._bytes += len(key.encode()) + 3
        if self._polling is None:
            self._polling = start_task(self._poll(since), loop, name="fdn-watches", context=contextvars.Context())
        return rest

    def _remove(self, rest: Rest) -> None:
        self._index.remove(rest.key, not rest.prefix, rest)
        self._bytes -= len(rest.key.encode()) + 3
        if not self._bytes and self._polling is not None:
            self._polling.cancel()
            self._polling = None

    async def _poll(self, since: int) -> None:
        def wake(rests: list[Rest]) -> None:
            for rest in rests:
                settle(rest.woken, since if rest.is_covered else rest.since)

        while True:
            for rest in self._fresh:
                since, rest.is_covered = min(since, rest.since), True
            self._fresh, found = [], None
            wanted = WatchSet(tuple(self._index.exact), tuple(self._index.prefixes), self._wait_s)
            with contextlib.suppress(Error):
                found = await self._ask(WatchFor((*wanted.keys, *wanted.prefixes)[0], False, since, 0.0, wanted))
            if found == OTHER_HISTORY:
                for rest in self._index.every():
                    settle(rest.woken, 0)
            elif found is None or not found.is_of_set:
                wake(self._index.every())
            else:
                wake([rest for change in found.changes for rest in self._index.matching(change.key)])
                since = found.next
            await asyncio.sleep(0)  # the woken watches leave
