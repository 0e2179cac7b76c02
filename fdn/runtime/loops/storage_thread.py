"""The storage thread: performs a store's durable writes, while the event loop keeps running.

Writes that queue up during one write are committed together (group commit). Snapshots are read and written on a second
thread, so that a large one does not delay the log.

A completion callback through the loop costs more than a fast disk's sync. The loop may therefore block for a lone
write, with a time limit; see `write_within`. The loop never touches the disk itself, so a disk that hangs cannot stop
it.

`_enqueue` raises `_unreported` for each item, and the item's completion lowers it exactly once, always on the loop.
Usually `_report` does that. The loop blocks only if `_unreported` was 0, so the next completed write is its own. The
loop and the thread then race to pop the lock from `_blocked`:

- The thread pops first: it releases the lock, and schedules no `_report`. `write_within` lowers the count, and returns
  True.
- The loop pops first, after its timeout: `write_within` returns False. The thread finds no lock, and schedules
  `_report` as usual.

The *worker* is one run of `_drain_queue` on the storage thread. At most one exists, and `_working` is its future.
"""

import asyncio
import queue
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, Protocol, TypeVar

from fdn.consensus.storage.errors import StorageError
from fdn.transports.offload import DiskThread
from fdn.values.monotonic_clock import monotonic

__all__ = ("Disk", "StorageThread")

_T = TypeVar("_T")
_Write = TypeVar("_Write")
_Opened = TypeVar("_Opened")
_Write_contra = TypeVar("_Write_contra", contravariant=True)
_Opened_co = TypeVar("_Opened_co", covariant=True)
_KEEP_UP_S: Final = 0.05  # delay after a write, for the deferred work of `keep_up`
_TIDY_AFTER_S: Final = 1.0  # `tidy` runs after this long without a write
_LINGER_S: Final = 0.1  # the thread waits for the next write, which saves an executor job


class Disk(Protocol[_Write_contra, _Opened_co]):
    """The interface that `StorageThread` needs from a store; see `fdn.consensus.storage.interface.Storage`."""

    def open(self) -> _Opened_co: ...

    def write(self, writes: Sequence[_Write_contra], /) -> None: ...

    # Does the deferred work of recent writes, for which no caller waits.
    def keep_up(self) -> None: ...

    def tidy(self) -> None: ...

    def close(self) -> None: ...


class StorageThread(Generic[_Write, _Opened]):
    """Runs one store on its own threads, for one event loop.

    The queue is unbounded. The writer must limit it, as Raft does with `uncommitted_bytes_max`.

    Args:
        storage: The store. No other code may use it.
        name: The thread's name, which shows in a debugger.
        loop: The loop on which all callbacks run.
        on_failure: Called once, when a write has failed. The state of the disk is unknown from then on.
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
        # the thread that writes the log; `_files` is the thread for snapshots
        self._log = DiskThread(name)
        self._files = DiskThread(f"{name}-files")
        # An item is (write, callback), or (None, maintenance job). None ends the thread's wait for further items.
        self._queue: queue.SimpleQueue[tuple[_Write | None, Callable[[], None]] | None] = queue.SimpleQueue()
        self._unreported = 0  # queued items whose completion the loop has not seen yet
        self._linger_s = 0.0
        self._write_s = 0.0  # duration of the latest write
        # Holds a lock while the loop blocks on it. The thread that pops the lock decides how the write is reported.
        self._blocked: list[threading.Lock] = []
        self._working: asyncio.Future[None] | None = None
        self._keep_up_timer: asyncio.TimerHandle | None = None
        self._tidying: asyncio.TimerHandle | None = None
        self._closing: asyncio.Future[None] | None = None
        self._failed = False
        self._closed = False

    async def open(self) -> _Opened:
        """See `Storage.open`."""
        return await self._loop.run_in_executor(self._log, self._storage.open)

    def write(self, write: _Write, done: Callable[[], None] = lambda: None) -> None:
        """Queue a write, in call order. `done` is called once the write is durable, and never after a failure."""
        if self._failed or self._closed:
            return
        if self._keep_up_timer is None:
            self._keep_up_timer = self._loop.call_later(_KEEP_UP_S, self._keep_up)
            if self._tidying is not None:
                self._tidying.cancel()
        self._enqueue(write, done)

    def write_within(self, wait_s: float, write: _Write, done: Callable[[], None]) -> bool:
        """Write, and block the loop for up to `wait_s` real seconds if the disk is idle and has been that fast.

        Returns:
            True if the write is on the disk; `done` is not called. Otherwise `done` is called as for `write`.
        """
        # The worker waits for further items only once `write_within` has been used. Until then it ends at an empty
        # queue.
        self._linger_s = _LINGER_S
        if self._unreported or self._write_s > wait_s or self._failed or self._closed:
            self.write(write, done)
            return False
        written = threading.Lock()
        written.acquire()
        self._blocked.append(written)
        self.write(write, done)
        # After the timeout, take the lock back. If the thread has popped it first, the write has completed after all.
        if not written.acquire(True, wait_s) and self._unblock():
            return False
        # The thread has woken this wait instead of scheduling `_report`, so the write is accounted for here.
        self._unreported -= 1
        return True

    def run_snapshot_job(self, job: Callable[[Any], _T], done: Callable[[_T | StorageError], None]) -> None:
        """Run a job on the snapshot thread, concurrently with the log. `done` gets its result or `StorageError`."""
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
        """Wait until all queued writes are durable, and close the store. Idempotent."""
        if self._closed:
            return
        while self._working is not None:
            self._linger_s = 0.0
            self._queue.put(None)
            await asyncio.wait([self._working])
        self._closed = True
        # An empty job behind the snapshot jobs: wait until all of them have ended.
        await self._loop.run_in_executor(self._files, lambda: None)
        await asyncio.shield(self.close_nowait())

    def close_nowait(self) -> "asyncio.Future[None]":
        """Close the store after its queued writes, which frees its directory. Return at once. Idempotent."""
        if self._closing is None:
            self._closed, self._linger_s = True, 0.0
            for timer in filter(None, (self._keep_up_timer, self._tidying)):
                timer.cancel()
            self._queue.put(None)
            self._closing = self._loop.run_in_executor(self._log, self._storage.close)
            self._files.shutdown(wait=False)
            self._log.shutdown(wait=False)
        return self._closing

    def _enqueue(self, write: _Write | None, then: Callable[[], None]) -> None:
        """Queue a write with its callback, or a maintenance job if `write` is None. Start the worker if needed."""
        if self._failed:
            return
        self._unreported += 1
        self._queue.put((write, then))
        if self._working is None:
            self._start_worker()

    def _start_worker(self) -> None:
        self._working = self._loop.run_in_executor(self._log, self._drain_queue)
        self._working.add_done_callback(self._on_worker_done)

    def _drain_queue(self) -> None:
        """On the storage thread, commit the queued writes in groups and run the jobs, until the queue stays empty."""
        writes: list[_Write] = []
        done: list[Callable[[], None]] = []
        while True:
            try:
                # The item None commits the collected writes. The next `get` then ends the worker, because closing has
                # set `_linger_s` to 0.
                write, then = self._queue.get(True, self._linger_s) or (None, None)
            except queue.Empty:
                return
            if write is not None and then is not None:
                writes.append(write)
                done.append(then)
                if not self._queue.empty():
                    continue
            if writes:
                began = monotonic()
                self._storage.write(writes)
                self._write_s = monotonic() - began
                if not self._unblock():
                    self._loop.call_soon_threadsafe(self._report, len(done), done)
                writes, done = [], []
            if write is None and then is not None:
                then()
                self._loop.call_soon_threadsafe(self._report, 1, ())

    def _unblock(self) -> bool:
        """End the loop's wait in `write_within`. Return False if there is none, or the other thread has ended it."""
        try:
            self._blocked.pop().release()
        except IndexError:
            return False
        return True

    def _report(self, count: int, done: Sequence[Callable[[], None]]) -> None:
        self._unreported -= count
        for each in done:
            each()

    def _on_worker_done(self, working: "asyncio.Future[None]") -> None:
        """Handle the end of the worker: report its failure, or restart it if items are left."""
        self._working = None
        error = None if working.cancelled() else working.exception()
        if error is not None:
            self._fail(error)
        elif self._unreported and not self._queue.empty() and self._closing is None:
            self._start_worker()  # an item arrived just as the worker ended

    def _keep_up(self) -> None:
        self._keep_up_timer = None
        self._enqueue(None, self._storage.keep_up)
        self._tidying = self._loop.call_later(_TIDY_AFTER_S, self._enqueue, None, self._storage.tidy)

    def _fail(self, error: BaseException) -> None:
        if not isinstance(error, StorageError):
            raise error
        if not self._failed:
            self._failed = True
            # Drop the queued writes. Their callbacks are never called.
            self._queue = queue.SimpleQueue()
            self._on_failure(error)
