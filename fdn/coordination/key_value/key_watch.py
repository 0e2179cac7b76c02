"""The iterator of `kv.watch`, and the revision at which it starts. A client imports it, so it must not load asyncio.

A watch without `since` reads the store's revision at its call. The blocking forms wait for that read. With asyncio it
runs in a task, which the program's next request can overtake. So each such request of the same handle offers its own
revision too, and the lowest one counts. The first poll waits for those offers.

A watch with `since` has no cursor until a poll has returned changes, or has waited in vain. Until then it compares the
nonces itself. Every watch compares the cluster's id. After a difference, it raises `Compacted`.
"""

import contextlib
import math
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fdn.coordination.key_value.kv_validation import is_shown
from fdn.errors import ConfigError, Error
from fdn.system_requests.reason_codes import reason_of
from fdn.system_requests.watch_iterator import WatchIterator
from fdn.values.raw_values import valid_text

if TYPE_CHECKING:
    import asyncio

    from fdn.coordination.key_value.verbs import KvMethods

__all__ = ("KeyChangeIterator", "StartingWatches")

_T = TypeVar("_T")
_FRESH_S: Final = 0.1  # the first read raises an error of the start up to this age, and tries again after an older one


class KeyChangeIterator(WatchIterator[_T]):
    """The result of `kv.watch`."""

    def __init__(self, kv: "KvMethods[Any, Any, _T, Any]", key: str, prefix: bool, since: int) -> None:
        self._position = position = _Position(kv, key, prefix, since)
        super().__init__(position.changes, kv._port.is_closed)
        position.start_in_background()

    async def wait_started(self) -> None:
        await self._position.wait_started()

    async def aclose(self) -> None:
        if self._position.starting is not None:
            self._position.starting.cancel()
        await super().aclose()


class StartingWatches:
    """The watches of one handle that do not know their first revision yet. Any thread may use it."""

    def __init__(self) -> None:
        self._positions: set[weakref.ref[_Position]] = set()

    def add(self, position: "_Position") -> None:
        """Offer the revisions of later requests to a watch."""
        self._positions.add(weakref.ref(position, self._positions.discard))

    def discard(self, position: "_Position") -> None:
        """End the offers to a watch."""
        self._positions.discard(weakref.ref(position))

    def before(self, request: Awaitable[_T], *, is_write: bool) -> Awaitable[_T]:
        """Return `request`, and make these watches start before it. The request must not read a stale copy."""
        return self._offer(request, is_write) if self._positions else request

    async def _offer(self, request: Awaitable[_T], is_write: bool) -> _T:
        positions = [position for it in tuple(self._positions) if (position := it()) is not None]
        with contextlib.ExitStack() as offers:
            for position in positions:
                offers.enter_context(position.offer_due())
            result: Any = await request
            for position in positions:
                position.offer(result["revision"] + (0 if is_write else 1))
        return result  # type: ignore[no-any-return]


class _Position:
    """The progress of one watch, which outlives a cancelled generator.

    Attributes:
        starting: The task that reads the first revision, or None.
    """

    def __init__(self, kv: "KvMethods[Any, Any, Any, Any]", key: str, prefix: bool, since: int) -> None:
        self._kv = kv
        self._port = kv._port
        self._key = key
        self._prefix = prefix
        self._since = since
        self._is_implicit = not since  # until the first reply, if the caller has named no revision
        self._has_polled = False
        self._takes_offers = True
        self._offers_due: set[asyncio.Future[None]] = set()
        self._nonce = 0  # of the revision before `_since`, while that is no cursor; not positive if unknown
        self._cluster_id = ""
        self._error: Error | None = None
        self._failed_at = -math.inf
        self.starting: asyncio.Task[None] | None = None

    def offer(self, revision: int) -> None:
        """Start at `revision` or earlier, unless the watch has begun to read."""
        if self._takes_offers:
            self._since = min(self._since or revision, revision)

    @contextlib.contextmanager
    def offer_due(self) -> Iterator[None]:
        """Delay the first poll during a request that may overtake the start. Its reply may still come later."""
        if self.starting is None:
            yield
            return
        self._offers_due.add(due := self.starting.get_loop().create_future())
        try:
            yield
        finally:
            self._offers_due.discard(due)
            if not due.get_loop().is_closed():
                due.set_result(None)

    def start_in_background(self) -> None:
        """Begin to read the first revision, if the watch needs one and an event loop runs."""
        if not self._is_implicit:
            return
        self._kv._starting_watches.add(self)
        if not self._port.blocks:
            import asyncio

            from fdn.scopes.background import start_task

            async def start() -> None:
                with contextlib.suppress(TimeoutError):  # a node would wait through any outage
                    async with asyncio.timeout(2 * self._port.timeout_s):
                        await self._start()

            if (loop := asyncio._get_running_loop()) is not None and not self._port.is_closed():
                self._port.expect_request()
                self.starting = start_task(start(), loop, name="fdn-watch-start")

    async def wait_started(self) -> None:
        """Wait for the attempt to read the first revision. The first read reports a failure."""
        if self._port.blocks and self._is_implicit:
            await self._start()
        else:
            await self._join_start()

    async def changes(self) -> AsyncGenerator[Any]:
        """Yield the changes from this position on."""
        valid_text("the key", self._key)
        if self._is_implicit:
            was_open = not self._port.is_closed()
            await self._join_start()
            self._kv._starting_watches.discard(self)
            await self._join_offers()
            self._takes_offers = False
            if was_open and self._port.is_closed():
                return
            if not self._since and self._error is not None and self._port.steady() < self._failed_at + _FRESH_S:
                raise self._error
            # A retried poll must start at the same revision.
            self._since = self._since or await self._kv._next_revision(self._key, self._prefix)
        # A long poll that is always cancelled never advances, and would fall out of the store's history.
        next_reply: Callable[[], Awaitable[Any]] = self._reply_now
        is_first = not (self._has_polled or self._is_implicit)
        self._has_polled = True
        while (found := await self._unless_replaced(next_reply())) is not None:
            before, after = _nonces_of(found)
            cluster_id = getattr(found, "cluster_id", "") or self._cluster_id
            if (self._nonce > 0 and before not in (0, self._nonce)) or self._cluster_id not in ("", cluster_id):
                raise self._kv._replaced_error("another store has replaced the store of this watch")
            self._cluster_id = cluster_id
            for change in found.changes:
                if is_shown(change.key, self._key):
                    yield change
            if found.compacted:
                raise self._kv._compacted_error(self._since, found.compacted)
            if is_first and not found.changes:
                self._since, self._nonce = int(found.next), after
            elif after > 0 or found.next != self._since:  # a node without a majority sends no nonces
                self._since, self._nonce = found.next, 0
            self._is_implicit, is_first, next_reply = False, False, self._next_reply
            if self._port.is_closed():  # another poll would reopen the client
                raise Error("this client was closed during a watch", hint="end the watch before closing the client")

    async def _unless_replaced(self, reply: Awaitable[Any]) -> Any:
        """Return a reply, or None once the client is closed. Raise `Compacted` if a new cluster refuses the watch."""
        try:
            return await self._port.unless_closed(reply)
        except ConfigError as error:
            if reason_of(error) != "replaced":
                raise
            raise self._kv._replaced_error(error.message) from error

    def _next_reply(self) -> Awaitable[Any]:
        return self._kv._next_revisions(self._key, self._prefix, self._since)

    async def _reply_now(self) -> Any:
        try:
            return await self._kv._poll(self._key, self._prefix, self._since, None)
        except Error:
            if self._port.is_closed():
                raise
        return await self._next_reply()

    async def _start(self) -> None:
        if self._port.is_closed():  # a request would reopen the client
            return
        try:
            self.offer(await self._kv._next_revision(valid_text("the key", self._key), self._prefix))
        except Error as error:
            self._error, self._failed_at = error, self._port.steady()
        else:
            self._kv._starting_watches.discard(self)

    async def _join_start(self) -> None:
        if self.starting is not None and not self.starting.done():
            import asyncio

            await asyncio.wait([self.starting])

    async def _join_offers(self) -> None:
        if self._offers_due:
            import asyncio

            await asyncio.wait(self._offers_due)


def _nonces_of(reply: Any) -> tuple[int, int]:
    return getattr(reply, "nonces", (0, 0))
