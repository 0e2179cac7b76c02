"""One shared long poll for all idle watches of a node, in place of one long poll per watch.

A watch is idle once its own poll has returned no change. The shared poll names the keys of all idle watches, and wakes
a watch when its key changes. It delivers no changes: the woken watch fetches them with a poll of its own.
"""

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
    """One idle watch. It keeps sending its own polls until `is_covered`.

    Attributes:
        since: The first revision that the watch has not seen.
        woken: Resolves to a revision before which the watch has missed nothing, or to 0 if its history was discarded.
        is_covered: Whether a shared poll has named its key.
    """

    key: str
    prefix: bool
    since: int
    woken: "asyncio.Future[int]"
    is_covered: bool = False


class RestingWatches:
    """Runs the shared poll while it has watches. Any failure wakes them all, and each then polls by itself.

    Args:
        ask: Sends one watch request, and returns its reply.
        wait_s: The longest wait of one poll.
    """

    def __init__(self, ask: Callable[[WatchFor], Awaitable[Changes]], wait_s: float) -> None:
        self._ask = ask
        self._wait_s = wait_s
        self._index: KeyIndex[Rest] = KeyIndex()
        self._fresh: list[Rest] = []
        self._bytes = 0
        self._polling: asyncio.Task[None] | None = None

    @property
    def is_full(self) -> bool:
        """Whether the keys fill one request, so that further watches need another shared poll."""
        return self._bytes > _KEY_BYTES_MAX

    def add(self, key: str, prefix: bool, since: int) -> Rest:
        """Include a watch from the next poll on. Cancel its `woken` to withdraw it."""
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
            await asyncio.sleep(0)  # let the woken watches remove themselves before the next poll
