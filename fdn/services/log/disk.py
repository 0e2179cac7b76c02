"""Runs a stream store on its own thread, with group commit: each sync covers all writes that wait.

A failed write is kept and retried, so to the protocol a full disk is only a slow one. A watchdog reports a disk that
finishes nothing, so that other replicas take over.
"""

import asyncio
import concurrent.futures
import contextlib
import enum
import functools
import logging
import queue
import sqlite3
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NoReturn, TypeVar, TypeVarTuple

from fdn.consensus.storage.database import is_damage
from fdn.errors import Corrupt, Error, Unreachable
from fdn.scopes.background import cancel
from fdn.services.log.incidents import read_incidents
from fdn.services.log.records import Incident, LogMetadata
from fdn.services.log.replication import LogWrite
from fdn.services.log.settings import StreamingSettings
from fdn.services.log.store import StoreWrite, StreamStore
from fdn.services.log.write_latency import StoreWriteLatency
from fdn.transports.offload import DiskExecutor
from fdn.values.monotonic_clock import monotonic
from fdn.values.units import format_size

__all__ = ("StoreFault", "StreamDisk", "damage_for_caller")

_log = logging.getLogger(__name__)
_RETRY_S: Final = 0.5
_WATCH_S: Final = 1.0
_ROW_BYTES: Final = 256  # an estimate of what a batch takes beside its events
_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")


def damage_for_caller(error: Corrupt, metadata: LogMetadata) -> Error:
    """Return the error for a request that met damage on a log's leader. It is final only without other replicas."""
    if len(metadata.copies) == 1:
        return error
    return Unreachable(error.message, hint="try again; another copy leads as soon as a majority runs")


class StoreFault(enum.IntEnum):
    """The worst condition of a store, as its node gossips it."""

    NONE = 0
    FULL = 1  # or failing
    DAMAGED = 2
    HANGING = 3
    ROLLED_BACK = 4
    INCIDENT = 5


class _StoreThread(DiskExecutor):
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
            self.is_busy = True
            job()
            self.finished, self.is_busy = self.finished + 1, False


class StreamDisk:
    """Queues the writes and reads of one store for its thread, and tracks the health of its disk.

    `on_problem` is called when `problem` or `incidents` changes, and when `latency` changes significantly. A loop with
    virtual time (`is_virtual`) must see every job of the thread, so that its clock waits.

    Attributes:
        problem: Why the disk takes no new events, or an empty string.
        fault: The kind of `problem`.
        incidents: The incident files beside the store, at the last measurement.
        used_bytes: The store's size at the last measurement.
        syncs: The number of write transactions.
        latency: The latencies of the recent writes.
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
        self.repair_hint = (
            f"if `fdn {store.NOUN} ls` shows other copies, stop the node, move the files {store.NOUN}s.* away and "
            "start the node; keep the files until the other copies have refilled it; "
            "without other copies, restore a backup"
        )
        self._settings = settings
        self._loop = loop
        self._on_problem = on_problem
        self._thread = _StoreThread()
        self._is_virtual = is_virtual
        self._waiting: list[tuple[StoreWrite, Callable[[], None] | None]] = []
        # set and cleared at once whenever the waiting writes go to the thread, which wakes `run`
        self._submitted = asyncio.Event()
        self._retry: asyncio.TimerHandle | None = None
        # `_is_writing` lasts from the submission of a group of writes until its success, retries included.
        self._is_writing = self._is_closed = False
        self._watchdog: asyncio.TimerHandle | None = None
        # Each is a description, or empty. `problem` is the first that is set of: `_damage` (corruption; permanent),
        # `_hang` (the thread finishes nothing), `_failure` (the last write failed) and `_shortage` (no free space).
        self.problem = self._failure = self._damage = self._shortage = self._hang = ""
        self.fault = StoreFault.NONE
        self.latency = StoreWriteLatency(settings.slow_after_s)
        # the loop time at which the last group of writes was submitted, and the real time that it took
        self._submitted_at = self._write_s = 0.0
        self.incidents: dict[Path, Incident] = {}
        # written on the store's thread; `_report` copies it to `incidents` on the loop
        self._found_incidents: dict[Path, Incident] = {}
        self.used_bytes = self.syncs = self._bytes_until_measure = 0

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
        self._start_watchdog()
        try:
            return await self._loop.run_in_executor(self._thread, job, *arguments)
        except Exception as error:
            self.fail(error)
        finally:
            self._report()

    def fail(self, error: Exception) -> NoReturn:
        """Raise a store's error as `run` does, as `Corrupt` or `Unreachable`, and report any damage."""
        if self._note_damage(error):
            self._report()
            raise Corrupt(self._damage, hint=self.repair_hint) from error
        if isinstance(error, sqlite3.Error | OSError):
            raise Unreachable(f"{self.store.path}: {error}", hint="free or repair the disk") from error
        raise error

    def measure(self) -> None:
        """Compare the free space with the limits, and look for incident files. Pass this method to `run`."""
        self._found_incidents = read_incidents(self.store.path)
        self._measure_free_space()

    def _measure_free_space(self) -> None:
        """Measure the free space. `_write` measures again when half of it is used."""
        settings = self._settings
        self.used_bytes, free = self.store.usage()
        available, limit = (
            free - settings.reserve_bytes,
            f"streaming.reserve_bytes={format_size(settings.reserve_bytes)}",
        )
        if settings.disk_bytes_max and settings.disk_bytes_max - self.used_bytes < available:
            available = settings.disk_bytes_max - self.used_bytes
            limit = f"streaming.disk_bytes_max={format_size(settings.disk_bytes_max)}"
        self._bytes_until_measure = available // 2
        self._shortage = "" if available > 0 else f"the disk of {self.store.path} is full ({limit})"

    async def close(self) -> None:
        """Finish the writes that wait, and close the store. A disk that hangs is left to the daemon thread."""
        self._submit_last()
        closing = self._loop.run_in_executor(self._thread, self.store.close)
        # None ends the thread.
        self._thread.post(None)
        finished = -1
        # Keep waiting only while the thread's count of finished jobs rises.
        while not closing.done() and not self._hang and finished < (finished := self._thread.finished):
            await asyncio.wait([closing], timeout=self._settings.hang_after_s)
        if closing.done():
            self._thread.join()
            closing.result()

    def _submit_last(self) -> None:
        self._is_closed = True
        self._submitted.set()
        cancel(self._retry, self._watchdog)
        writes = [write for write, _ in self._waiting]
        if writes:  # skipped after a failed write, because they would leave a gap
            self._post(lambda: None if self._failure else self._write(writes))

    def _submit(self) -> None:
        if self._is_closed:
            return
        taken, self._waiting, self._is_writing = self._waiting, [], True
        self._submitted_at = self._loop.time()
        self._submitted.set()
        self._submitted.clear()
        self._start_watchdog()
        self._post(functools.partial(self._write_and_notify, taken))

    def _post(self, job: Callable[[], None]) -> None:
        if self._is_virtual:
            self._loop.run_in_executor(self._thread, job)
        else:
            self._thread.post(job)

    def _write_and_notify(self, taken: list[tuple[StoreWrite, Callable[[], None] | None]]) -> None:
        began = monotonic()
        self._write([write for write, _ in taken])
        self._write_s = monotonic() - began
        with contextlib.suppress(RuntimeError):  # the program has closed the loop
            self._loop.call_soon_threadsafe(self._on_written, taken)

    def _write(self, writes: list[StoreWrite]) -> None:
        """Write on the store's thread, and leave the outcome in `_failure`."""
        try:
            self.store.write(writes)
        except Exception as error:
            self._note_damage(error)
            self._failure = f"{self.store.path} cannot be written: {error}"
            with contextlib.suppress(sqlite3.Error):
                self.store.checkpoint()
            return
        self._failure = ""
        for write in writes:
            if isinstance(write, LogWrite):
                self._bytes_until_measure -= sum(
                    [len(it.events) + len(it.changes) + _ROW_BYTES for it in write.batches]
                )
        if self._bytes_until_measure <= 0:
            with contextlib.suppress(sqlite3.Error, OSError):
                self._measure_free_space()

    def _on_written(self, taken: list[tuple[StoreWrite, Callable[[], None] | None]]) -> None:
        if self._is_closed:
            return
        if self._failure:
            # The failed writes go back to the front, which keeps their order.
            self._waiting[:0] = taken
            self._retry = self._loop.call_later(_RETRY_S, self._submit)
        else:
            self.syncs += 1
            now, uids = self._loop.time(), (write.uid for write, _ in taken if isinstance(write, LogWrite))
            # `record` returns whether the latency has changed significantly.
            if self.latency.record(now - self._submitted_at if self._is_virtual else self._write_s, uids, now):
                self._loop.call_soon(self._on_problem)
            try:
                for _, done in taken:
                    if done is not None:
                        done()
            finally:
                self._is_writing = False
                if self._waiting:
                    self._submit()
        self._report()

    def _note_damage(self, error: Exception) -> bool:
        """Return whether an error shows damage, and if so record it in `_damage`."""
        if is_found := isinstance(error, Corrupt) or (not isinstance(error, Error) and is_damage(error)):
            why = error.message if isinstance(error, Corrupt) else error
            self._damage = self._damage or f"{self.store.path} is damaged: {why}"
        return is_found

    def _start_watchdog(self) -> None:
        if self._watchdog is None:
            self._watchdog = self._loop.call_later(_WATCH_S, self._on_watchdog, self._thread.finished, _WATCH_S)

    def _on_watchdog(self, finished: int, silent_s: float) -> None:
        """Check whether the thread hangs. Ticks are counted instead of time, so a pause of the process is no hang."""
        thread, limit_s = self._thread, self._settings.hang_after_s
        silent_s = silent_s if thread.finished == finished and thread.is_busy else 0.0
        hang = f"the disk of {self.store.path} hangs: it has finished nothing for {limit_s:g} s"
        self._hang, self._watchdog = hang if silent_s >= limit_s else "", None
        if thread.is_busy or self._is_writing:
            self._watchdog = self._loop.call_later(_WATCH_S, self._on_watchdog, thread.finished, silent_s + _WATCH_S)
        self._report()

    def _report(self) -> None:
        """Update `problem`, `fault` and `incidents`. If they have changed, log that and call `on_problem`."""
        problem = self._damage or self._hang or self._failure or self._shortage
        if (problem, self._found_incidents) == (self.problem, self.incidents) or self._is_closed:
            return
        if problem and problem != self.problem:
            _log.error("%s; this node takes no new %s for %ss", problem, self.store.WORK, self.store.NOUN)
        elif problem != self.problem:
            _log.info("%s takes %s again", self.store.path, self.store.WORK)
        kinds = ((self._damage, StoreFault.DAMAGED), (self._hang, StoreFault.HANGING), (problem, StoreFault.FULL))
        self.fault = next((kind for holds, kind in kinds if holds), StoreFault.NONE)
        self.problem, self.incidents = problem, self._found_incidents
        self._on_problem()
