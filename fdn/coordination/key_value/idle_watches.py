"""One shared long poll for all idle watches of a node, in place of one long poll per watch.

A watch is idle once its own poll has returned no change. The shared poll names the keys of all idle watches, and wakes
a watch when its key changes. It delivers no changes: the woken watch fetches them with a poll of its own.

A watch is in one of three states:

- Uncovered: it was added while a poll without its key was in flight. It must go on polling by itself.
- Covered: a poll has named its key. That poll began at the watch's `since` or earlier, so the watch may just wait.
- Woken, or cancelled: it is removed. The removal of the last watch ends the shared poll.

A covered watch is woken with the revision at which the current poll began, because earlier polls found nothing for it.
An uncovered watch gets its own `since` back.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from fdn.coordination.key_value.watchers import KeyIndex
from fdn.coordination.requests.messages import OTHER_HISTORY, KeyWatchReply, KeyWatchRequest, WatchSet
from fdn.errors import Error
from fdn.scopes.background import settle, start_task

__all__ = ("IdleWatch", "IdleWatchPoller")

_KEY_BYTES_MAX: Final = 16_384  # so that the poll fits into one message


class IdleWatch(msgspec.Struct, eq=False):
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


class IdleWatchPoller:
    """Runs the shared poll while it has watches. Any failure wakes them all, and each then polls by itself.

    Args:
        send_request: Sends one watch request, and returns its reply.
        wait_s: The longest wait of one poll.
    """

    def __init__(self, send_request: Callable[[KeyWatchRequest], Awaitable[KeyWatchReply]], wait_s: float) -> None:
        self._send_request = send_request
        self._wait_s = wait_s
        self._index: KeyIndex[IdleWatch] = KeyIndex()
        self._uncovered: list[IdleWatch] = []
        self._bytes = 0
        self._polling: asyncio.Task[None] | None = None

    @property
    def is_full(self) -> bool:
        """Whether the keys fill one request, so that further watches need another shared poll."""
        return self._bytes > _KEY_BYTES_MAX

    def add(self, key: str, prefix: bool, since: int) -> IdleWatch:
        """Include a watch from the next poll on. Cancel its `woken` to withdraw it."""
        loop = asyncio.get_running_loop()
        watch = IdleWatch(key, prefix, since, loop.create_future())
        watch.woken.add_done_callback(lambda _: self._remove(watch))
        self._index.add(key, not prefix, watch)
        self._uncovered.append(watch)
        # 3 bytes are allowed for the MessagePack header of the key.
        self._bytes += len(key.encode()) + 3
        if self._polling is None:
            self._polling = start_task(self._poll(since), loop, name="fdn-watches", context=contextvars.Context())
        return watch

    def _remove(self, watch: IdleWatch) -> None:
        self._index.remove(watch.key, not watch.prefix, watch)
        self._bytes -= len(watch.key.encode()) + 3
        if not self._bytes and self._polling is not None:
            self._polling.cancel()
            self._polling = None

    async def _poll(self, since: int) -> None:
        def wake(watches: list[IdleWatch]) -> None:
            for watch in watches:
                settle(watch.woken, since if watch.is_covered else watch.since)

        while True:
            for watch in self._uncovered:
                since, watch.is_covered = min(since, watch.since), True
            self._uncovered, found = [], None
            wanted = WatchSet(tuple(self._index.exact), tuple(self._index.prefixes), self._wait_s)
            with contextlib.suppress(Error):
                found = await self._send_request(
                    # `wanted` takes the place of the request's own key.
                    KeyWatchRequest((*wanted.keys, *wanted.prefixes)[0], False, since, 0.0, wanted)
                )
            # The store was restored, so the revisions of the watches belong to a discarded history.
            if found == OTHER_HISTORY:
                for watch in self._index.every():
                    settle(watch.woken, 0)
            elif found is None or not found.is_of_set:  # no reply, or the history is compacted
                wake(self._index.every())
            else:
                wake([watch for change in found.changes for watch in self._index.matching(change.key)])
                since = found.next
            await asyncio.sleep(0)  # let the woken watches remove themselves before the next poll
