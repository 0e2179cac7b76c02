"""The storage thread: what must be on the disk is written there, while the loop goes on.

Writes that gather while one is under way make the next one together (group commit). Snapshots are read and written on a
second thread: a large one must not hold up the log.
"""

import asyncio
import collections
import concurrent.futures
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, Protocol, TypeVar

from fdn.consensus.storage import StorageError

__all__ = ("Disk", "StorageThread")

_T = TypeVar("_T")
_Write = TypeVar("_Write")
_Opened = TypeVar("_Opened")
_Write_contra = TypeVar("_Write_contra", contravariant=True)
_Opened_co = TypeVar("_Opened_co", covariant=True)
_KEEP_UP_S: Final = 0.05  # after a write, for what nobody waits for
_TIDY_AFTER_S: Final = 1.0  # without a write: a quiet moment


class Disk(Protocol[_Write_contra, _Opened_co]):
    """What all storages have in common; see `fdn.consensus.storage.Storage`."""

    def open(self) -> _Opened_co: ...

    def write(self, writes: Sequence[_Write_contra], /) -> None: ...

    def keep_up(self) -> None: ...

    def tidy(self) -> None: ...

    def close(self) -> None: ...


class StorageThread(Generic[_Write, _Opened]):
    """One storage, for one loop. How much may wait is bounded by whoever writes: Raft's `uncommitted_bytes_max`.

    Args:
        storage: Used by nobody else.
        name: Of the thread, for whoever looks with a debugger.
        loop: Where everything is called back.
        on_failure: Called once, when a write has failed: nothing is known of the disk any more.
    """

    def __init__(
        self,
        storage: Disk[_Write, _Opened],
        name: str,
        loop: asyncio.AbstractEventLoop,
        on_failure: Callable[[StorageError], None],
    ) -> None:
        self._storage = storage
        self._loop = loop
        self._on_failure = on_failure
        self._log = concurrent.futures.ThreadPoolExecutor(1, thread_name_prefix=name)
        self._files = concurrent.futures.ThreadPoolExecutor(1, thread_name_prefix=f"{name}-files")
        # Writes, each with whom to tell, and chores.
        self._queue: collections.deque[tuple[_Write | None, Callable[[], None]]] = collections.deque()
        self._working: asyncio.Future[list[Callable[[], None]]] | None = None
        self._own_services: asyncio.TimerHandle | None = None
        self._tidying: asyncio.TimerHandle | None = None
        self._failed = False
        self._closed = False

    async def open(self) -> _Opened:
        """See `Storage.open`."""
        return await self._loop.run_in_executor(self._log, self._storage.open)

    def write(self, write: _Write, done: Callable[[], None] = lambda: None) -> None:
        """Write, in the order of these calls; `done` is called when it is on the disk, and never if that fails."""
        if self._failed or self._closed:
            return
        if self._own_services is None:
            self._own_services = self._loop.call_later(_KEEP_UP_S, self._keep_up)
            if self._tidying is not None:
                self._tidying.cancel()
        self._give(write, done)

    def on_files(self, job: Callable[[Any], _T], done: Callable[[_T | StorageError], None]) -> None:
        """Do something with snapshots, beside the log; `done` gets what it returned, or why it failed."""
        if self._closed:
            return

        def ended(future: "asyncio.Future[_T]") -> None:
            if self._closed or future.cancelled():
                return
            error = future.exception()
            if error is not None and not isinstance(error, StorageError):
                raise error
            done(error if error is not None else future.result())

        self._loop.run_in_executor(self._files, job, self._storage).add_done_callback(ended)

    async def close(self) -> None:
        """Return when what was given is on the disk, and the storage closed. Idempotent."""
        if self._closed:
            return
        while self._working is not None:
            await asyncio.wait([self._working])
        self._closed = True
        for timer in (self._own_services, self._tidying):
            if timer is not None:
                timer.cancel()
        await self._loop.run_in_executor(self._files, lambda: None)
        await self._loop.run_in_executor(self._log, self._storage.close)
        self._files.shutdown(wait=False)
        self._log.shutdown(wait=False)

    def _give(self, write: _Write | None, then: Callable[[], None]) -> None:
        self._queue.append((write, then))
        if self._working is None:
            self._work()

    def _work(self) -> None:
        self._working = self._loop.run_in_executor(self._log, self._work_off)
        self._working.add_done_callback(self._on_rest)

    def _work_off(self) -> list[Callable[[], None]]:
        """On the storage thread: go on until nothing is left. Returns whom to tell of the last write: the loop hears of
        both at once, and most writes come one by one.
        """
        queue = self._queue
        done: list[Callable[[], None]] = []
        while queue:
            if done:
                self._loop.call_soon_threadsafe(_call_all, done)
            writes, done = list[_Write](), []
            while queue and (write := queue[0][0]) is not None:
                writes.append(write)
                done.append(queue.popleft()[1])
            if writes:
                self._storage.write(writes)
            else:
                _, chore = queue.popleft()
                chore()
        return done

    def _on_rest(self, working: "asyncio.Future[list[Callable[[], None]]]") -> None:
        self._working = None
        error = None if working.cancelled() else working.exception()
        if error is not None:
            self._fail(error)
            return
        if not working.cancelled():
            _call_all(working.result())  # which may write more
        if self._queue and self._working is None:
            self._work()  # it came just then

    def _keep_up(self) -> None:
        self._own_services = None
        self._give(None, self._storage.keep_up)
        self._tidying = self._loop.call_later(_TIDY_AFTER_S, self._give, None, self._storage.tidy)

    def _fail(self, error: BaseException) -> None:
        if not isinstance(error, StorageError):
            raise error
        if not self._failed:
            self._failed = True
            self._queue.clear()
            self._on_failure(error)


def _call_all(done: Sequence[Callable[[], None]]) -> None:
    for each in done:
        each()
