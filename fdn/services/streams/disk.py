"""Runs a stream store on its own thread: one sync at a time, which takes all writes that wait.

A failed write is kept and repeated. To the protocol, a full disk is only a slow one.
"""

import asyncio
import concurrent.futures
import contextlib
import functools
import logging
import queue
import sqlite3
import threading
from collections.abc import Callable
from typing import Any, Final, TypeVar, TypeVarTuple

from fdn.errors import Corrupt, Unreachable
from fdn.services.streams.replication import LogWrite
from fdn.services.streams.settings import StreamingSettings
from fdn.services.streams.store import StoreWrite, StreamStore
from fdn.units import format_size

__all__ = ("StreamDisk",)

_log = logging.getLogger(__name__)
_RETRY_S: Final = 0.5
_ROW_BYTES: Final = 256  # an estimate of what a batch takes beside its events
_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")


class _StoreThread(concurrent.futures.Executor):
    """One thread that runs jobs in order. `post` omits the two futures, which cost a lone write as much as SQLite."""

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self.post = self._jobs.put
        self._thread = threading.Thread(target=self._work, name="fdn-streams", daemon=True)
        self._thread.start()

    def submit(self, fn: Callable[..., _T], /, *args: Any, **kwargs: Any) -> concurrent.futures.Future[_T]:
        future: concurrent.futures.Future[_T] = concurrent.futures.Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(fn(*args, **kwargs))
                except Exception as error:
                    future.set_exception(error)

        self.post(run)
        return future

    def join(self) -> None:
        self._thread.join()

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()


class StreamDisk:
    """The thread of one store. `on_problem` is called when `problem` changes.

    A loop with virtual time (`is_virtual`) must see every job of the thread, so that its clock waits.

    Attributes:
        problem: Why the disk takes no new events, or an empty string.
        used_bytes: The store's size at the last measurement.
        syncs: The number of write transactions.
    """

    def __init__(
        self,
        store: StreamStore,
        settings: StreamingSettings,
        loop: asyncio.AbstractEventLoop,
        on_problem: Callable[[], None],
        is_virtual: bool = True,
    ) -> None:
        self.store = store
        self._settings = settings
        self._loop = loop
        self._on_problem = on_problem
        self._thread = _StoreThread()
        self._is_virtual = is_virtual
        self._waiting: list[tuple[StoreWrite, Callable[[], None] | None]] = []
        self._submitted = asyncio.Event()
        self._retry: asyncio.TimerHandle | None = None
        self._is_writing = self._is_closed = False
        self.problem = self._failure = self._damage = self._shortage = ""
        self.used_bytes = self.syncs = self._room_bytes = 0

    def write(self, write: StoreWrite, done: Callable[[], None] | None = None) -> None:
        """Write in the order of these calls, and call `done` after the sync."""
        self._waiting.append((write, done))
        if not self._is_writing:
            self._submit()

    async def run(self, job: Callable[[*_Ts], _T], *arguments: *_Ts) -> _T:
        """Run a method of the store after the writes so far, unless those writes fail.

        Raises:
            Corrupt: The file is damaged.
            Unreachable: The disk fails, or the node stops.
        """
        if self._waiting and not self._failure:
            await self._submitted.wait()
        if self._is_closed:
            raise Unreachable("this node stops", hint="use another node")
        try:
            return await self._loop.run_in_executor(self._thread, job, *arguments)
        except (sqlite3.OperationalError, OSError) as error:
            raise Unreachable(f"{self.store.path}: {error}", hint="free or repair the disk") from error
        except (sqlite3.DatabaseError, Corrupt, ValueError, TypeError) as error:
            self._damage = self._damage or f"{self.store.path} is damaged: {error}"
            hint = "stop the node, move the file away and start the node; the other copies refill it"
            raise Corrupt(self._damage, hint=hint) from error
        finally:
            self._report()

    def measure(self) -> None:
        """Compare the free space with the limits. Pass this method to `run`."""
        settings = self._settings
        self.used_bytes, free = self.store.usage()
        room, limit = free - settings.reserve_bytes, f"streaming.reserve_bytes={format_size(settings.reserve_bytes)}"
        if settings.disk_bytes_max and settings.disk_bytes_max - self.used_bytes < room:
            room = settings.disk_bytes_max - self.used_bytes
            limit = f"streaming.disk_bytes_max={format_size(settings.disk_bytes_max)}"
        self._room_bytes = room // 2
        self._shortage = "" if room > 0 else f"the disk of {self.store.path} is full ({limit})"

    async def close(self) -> None:
        """Finish the writes that wait, and close the store."""
        self._submit_last()
        closing = self._loop.run_in_executor(self._thread, self.store.close)
        self._thread.post(None)
        await asyncio.shield(closing)
        self._thread.join()

    def _submit_last(self) -> None:
        self._is_closed = True
        self._submitted.set()
        if self._retry is not None:
            self._retry.cancel()
        writes = [write for write, _ in self._waiting]
        if writes:  # after a failure, they would leave a gap
            self._thread.post(lambda: None if self._failure else self._write(writes))

    def _submit(self) -> None:
        if self._is_closed:
            return
        taken, self._waiting, self._is_writing = self._waiting, [], True
        self._submitted.set()
        self._submitted.clear()
        if self._is_virtual:
            self._loop.run_in_executor(self._thread, self._write_and_tell, taken)
        else:
            self._thread.post(functools.partial(self._write_and_tell, taken))

    def _write_and_tell(self, taken: list[tuple[StoreWrite, Callable[[], None] | None]]) -> None:
        self._write([write for write, _ in taken])
        with contextlib.suppress(RuntimeError):  # the program has closed the loop
            self._loop.call_soon_threadsafe(self._on_written, taken)

    def _write(self, writes: list[StoreWrite]) -> None:
        """Write on the store's thread, and leave the outcome in `_failure`."""
        try:
            self.store.write(writes)
        except Exception as error:
            self._failure = f"{self.store.path} cannot be written: {error}"
            with contextlib.suppress(sqlite3.Error):
                self.store.checkpoint()
            return
        self._failure = ""
        for write in writes:
            if isinstance(write, LogWrite):
                self._room_bytes -= sum([len(it.events) + len(it.changes) + _ROW_BYTES for it in write.batches])
        if self._room_bytes <= 0:
            with contextlib.suppress(sqlite3.Error, OSError):
                self.measure()

    def _on_written(self, taken: list[tuple[StoreWrite, Callable[[], None] | None]]) -> None:
        if self._is_closed:
            return
        if self._failure:
            self._waiting[:0] = taken
            self._retry = self._loop.call_later(_RETRY_S, self._submit)
        else:
            self.syncs += 1
            try:
                for _, done in taken:
                    if done is not None:
                        done()
            finally:
                self._is_writing = False
                if self._waiting:
                    self._submit()
        self._report()

    def _report(self) -> None:
        problem = self._damage or self._failure or self._shortage
        if problem != self.problem and not self._is_closed:
            self.problem = problem
            if problem:
                _log.error("%s; this node takes no new events for streams", problem)
            else:
                _log.info("%s takes events again", self.store.path)
            self._on_problem()
