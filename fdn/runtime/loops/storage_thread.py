"""The storage thread: what must be on the disk is written there, while the loop goes on.

Writes that gather while one is under way make the next one together (group commit). Snapshots are read and written on a
second thread: a large one must not hold up the log.

A report through the loop costs more than a fast disk's sync. The loop may therefore block for a lone write, with a time
limit. It never touches the disk itself, so a disk that hangs cannot stop it.
"""

import asyncio
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, Protocol, TypeVar

from fdn.consensus.storage import StorageError
from fdn.transports.offload import DiskThread

__all__ = ("Disk", "StorageThread")

_T = TypeVar("_T")
_Write = TypeVar("_Write")
_Opened = TypeVar("_Opened")
_Write_contra = TypeVar("_Write_contra", contravariant=True)
_Opened_co = TypeVar("_Opened_co", covariant=True)
_KEEP_UP_S: Final = 0.05  # delay after a write, for the deferred work of `keep_up`
_TIDY_AFTER_S: Final = 1.0  # without a write: a quiet moment
_LINGER_S: Final = 0.1  # the thread waits for the next write, which saves an executor job


class Disk(Protocol[_Write_contra, _Opened_co]):
    """What all storages have in common; see `fdn.consensus.storage.Storage`."""

    def open(self) -> _Opened_co: ...

    def write(self, writes: Sequence[_Write_contra], /) -> None: ...

    def keep_up(self) -> None: ...

    def tidy(self) -> None: ...

    def close(self) -> None: ...


class StorageThread(Generic[_Write, _Opened]):
    """One storage, for one loop. How much may wait is bounded by the writer: Raft's `uncommitted_bytes_max`.

    Args:
        storage: Must not be used by other code.
        name: The thread's name, which shows in a debugger.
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
        self._log = DiskThread(name)
        self._files = DiskThread(f"{name}-files")
        # Writes with their callbacks, and chores. None ends the thread's lingering.
        self._queue: queue.SimpleQueue[tuple[_Write | None, Callable[[], None]] | None] = queue.SimpleQueue()
        self._unreported = 0  # writes and chores
        self._linger_s = 0.0
        self._write_s = 0.0  # duration of the latest write
        # Holds a lock while the loop blocks on it. The thread that pops the lock decides how the write is reported.
        self._blocked: list[threading.Lock] = []
        self._working: asyncio.Future[None] | None = None
        self._own_services: asyncio.TimerHandle | None = None
        self._tidying: asyncio.TimerHandle | None = None
        self._closing: asyncio.Future[None] | None = None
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

    def write_within(self, wait_s: float, write: _Write, done: Callable[[], None]) -> bool:
        """Write, and block the loop for up to `wait_s` real seconds if the disk is idle and has been that fast.

        Returns:
            True if the write is on the disk; `done` is not called. Otherwise `done` is called as for `write`.
        """
        self._linger_s = _LINGER_S
        if self._unreported or self._write_s > wait_s or self._failed or self._closed:
            self.write(write, done)
            return False
        written = threading.Lock()
        written.acquire()
        self._blocked.append(written)
        self.write(write, done)
        if not written.acquire(True, wait_s) and self._unblock():
            return False
        self._unreported -= 1
        return True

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
            self._linger_s = 0.0
            self._queue.put(None)
            await asyncio.wait([self._working])
        self._closed = True
        await self._loop.run_in_executor(self._files, lambda: None)
        await asyncio.shield(self.let_go())

    def let_go(self) -> "asyncio.Future[None]":
        """Close the storage behind its queued writes, without waiting. That frees its directory. Idempotent."""
        if self._closing is None:
            self._closed, self._linger_s = True, 0.0
            for timer in filter(None, (self._own_services, self._tidying)):
                timer.cancel()
            self._queue.put(None)
            self._closing = self._loop.run_in_executor(self._log, self._storage.close)
            self._files.shutdown(wait=False)
            self._log.shutdown(wait=False)
        return self._closing

    def _give(self, write: _Write | None, then: Callable[[], None]) -> None:
        if self._failed:
            return
        self._unreported += 1
        self._queue.put((write, then))
        if self._working is None:
            self._work()

    def _work(self) -> None:
        self._working = self._loop.run_in_executor(self._log, self._work_off)
        self._working.add_done_callback(self._on_rest)

    def _work_off(self) -> None:
        """On the storage thread: work until the queue stays empty."""
        writes: list[_Write] = []
        done: list[Callable[[], None]] = []
        while True:
            try:
                write, then = self._queue.get(True, self._linger_s) or (None, None)
            except queue.Empty:
                return
            if write is not None and then is not None:
                writes.append(write)
                done.append(then)
                if not self._queue.empty():
                    continue
            if writes:
                began = time.monotonic()
                self._storage.write(writes)
                self._write_s = time.monotonic() - began
                if not self._unblock():
                    self._loop.call_soon_threadsafe(self._report, len(done), done)
                writes, done = [], []
            if write is None and then is not None:
                then()
                self._loop.call_soon_threadsafe(self._report, 1, ())

    def _unblock(self) -> bool:
        """End the loop's wait. Returns False if there is none, or the other thread has ended it."""
        try:
            self._blocked.pop().release()
        except IndexError:
            return False
        return True

    def _report(self, count: int, done: Sequence[Callable[[], None]]) -> None:
        self._unreported -= count
        for each in done:
            each()

    def _on_rest(self, working: "asyncio.Future[None]") -> None:
        self._working = None
        error = None if working.cancelled() else working.exception()
        if error is not None:
            self._fail(error)
        elif self._unreported and not self._queue.empty() and self._closing is None:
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
            self._queue = queue.SimpleQueue()
            self._on_failure(error)
