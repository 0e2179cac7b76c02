"""The simulated disk of a node: real files, with latency, I/O errors, and the data loss of a power cut.

The stores reach it in two ways: through `fdn.consensus.storage.device` for syncs and SQLite connections, and through
the jobs of their executors. A job takes effect at the end of its latency, so a crash before then loses it.

A power cut keeps all file names, and loses only content that was not synced. Each file is one of these cases:

- A SQLite database with `synchronous=FULL`, or its write-ahead log, keeps every finished commit. The commit of an
  interrupted job may leave a torn tail in the log.
- A file whose content was synced, under any name, survives whole.
- Any other file reverts to its last synced content, or gets a random mix of old and new sectors. Both are equally
  likely.

A power cut takes two steps, because the crashed node still runs its teardown in this process. `crash` records the
surviving content. `apply_crash` later writes it back, which undoes whatever the teardown wrote.
"""

import asyncio
import collections
import concurrent.futures
import contextlib
import errno
import fcntl
import functools
import os
import random
import shutil
import sqlite3
import sys
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

from fdn.consensus.storage import device
from fdn.transports.offload import DiskExecutor

if TYPE_CHECKING:
    from fdn.testing.machine import SimulatedMachine

__all__ = ("Condition", "Files", "SimulatedDisk", "disk_of")

Condition = Literal["healthy", "full", "failing"]
Files = Mapping[Path, bytes]

_T = TypeVar("_T")
_Job = tuple[Callable[[], Any], "asyncio.Future[Any]"]
_SECTOR_BYTES: Final = 512
_WAL_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24
_FRAME_CHECKSUM_AT: Final = 16
_WRITES: Final = ("INSERT", "UPDATE", "DELETE", "REPLACE", "CREATE", "DROP", "ALTER", "VACUUM")
# by condition: the errno of a sync, and the error code and message of a SQLite commit
_ERRORS: Final = {
    "full": (errno.ENOSPC, sqlite3.SQLITE_FULL, "database or disk is full"),
    "failing": (errno.EIO, sqlite3.SQLITE_IOERR, "disk I/O error"),
}
# by the disk's resolved folder
_mounted: "dict[Path, SimulatedDisk]" = {}
_executors: "weakref.WeakKeyDictionary[concurrent.futures.Executor, SimulatedDisk]" = weakref.WeakKeyDictionary()


class SimulatedDisk:
    """The simulated disk under one `data_dir`.

    Attributes:
        folder: The directory.
        condition: A full or failing disk refuses every commit and every sync.
        synced: The content of each file at its last sync.
        latency_s: The mean duration of a job. Above 0, jobs run on the loop, and no real `fsync` happens.
        torn_writes: The number of writes that a crash has left incomplete.
    """

    def __init__(self, folder: Path, machine: "SimulatedMachine", rng: random.Random) -> None:
        self.folder = folder.resolve()
        self.condition: Condition = "healthy"
        self.latency_s = 0.0
        self.torn_writes = 0
        self._machine = machine
        self._rng = rng
        # each executor's unfinished jobs; the first is in flight, and an empty queue is removed
        self._queues: dict[concurrent.futures.Executor, collections.deque[_Job]] = {}
        self.synced: dict[Path, bytes] = {}
        self._connections: weakref.WeakSet[sqlite3.Connection] = weakref.WeakSet()
        self._watchers: list[asyncio.Future[None]] = []
        self._self_syncing: set[Path] = set()  # databases whose every commit is synced, and their write-ahead logs
        # the content that survives a crash; set only between `crash` and `apply_crash`
        self._survivors: dict[Path, bytes] | None = None
        _mounted[self.folder] = self
        # from here on, all stores of this process sync and connect through `_Mounts`; `unmount` does not undo it
        device.current = _MOUNTS

    def next_job(self) -> "asyncio.Future[None]":
        """Return a future that completes when the next job begins."""
        self._watchers.append(future := asyncio.get_running_loop().create_future())
        return future

    def unmount(self) -> None:
        """End the simulation of this disk."""
        self.apply_crash()
        if _mounted.get(self.folder) is self:
            del _mounted[self.folder]

    # -- jobs

    def run(self, executor: concurrent.futures.Executor, job: Callable[[], _T]) -> "asyncio.Future[_T]":
        """Run a job after the executor's earlier jobs, and after the disk's latency."""
        future: asyncio.Future[_T] = asyncio.get_running_loop().create_future()
        queue = self._queues.setdefault(executor, collections.deque())
        queue.append((job, future))
        if len(queue) == 1:
            self._begin(executor, queue)
        return future

    def _begin(self, executor: concurrent.futures.Executor, queue: collections.deque[_Job]) -> None:
        loop = asyncio.get_running_loop()
        latency_s = 0.0 if self._machine.is_down else self.latency_s * self._rng.uniform(0.5, 1.5)
        if isinstance(executor, DiskExecutor):
            executor.is_busy = True
        while self._watchers:
            self._watchers.pop().set_result(None)
        self._machine.schedule(loop, loop.time() + latency_s, self._finish, executor, queue[0])

    def _finish(self, executor: concurrent.futures.Executor, due: _Job) -> None:
        queue = self._queues.get(executor)
        if not queue or queue[0] is not due:
            return  # `crash` has already finished this job
        job, future = due
        if not future.cancelled():
            try:
                future.set_result(job())
            except Exception as error:
                future.set_exception(error)
        queue.popleft()
        if isinstance(executor, DiskExecutor):
            executor.finished += 1
            executor.is_busy = False
        if queue:
            self._begin(executor, queue)
        else:
            del self._queues[executor]

    # -- a power cut

    def boot(self) -> None:
        """Prepare for a new process: apply the last crash, and count all files as synced."""
        self.apply_crash()
        self.synced = self.read()

    def crash(self) -> None:
        """Decide what survives a power cut now. The files change in `apply_crash`, when the process has closed them."""
        before = self.read()
        survivors = {path: self._after_power_cut(path, content) for path, content in before.items()}
        for executor, queue in list(self._queues.items()):
            # run the job in flight, to learn which write the power cut interrupts
            self._machine.call(self._finish, executor, queue[0])
        after = self.read() if self.latency_s else before
        for path, old in before.items():
            database = path.with_name(path.name.removesuffix("-wal"))
            is_log = database != path and path in self._self_syncing
            # the interrupted job has written to the write-ahead log, and has not changed the database file
            if is_log and after.get(path, old) != old and after.get(database) == before.get(database):
                survivors[path] = self._torn_wal(old, after[path])
        self._survivors = survivors

    def apply_crash(self) -> None:
        """Apply the last crash, if any: replace the files by the content that survived it."""
        if self._survivors is None:
            return
        survivors, self._survivors = self._survivors, None
        while self._connections:
            self._connections.pop().close()
        # Recreating a file drops the locks of the previous process. A `.origin` file is not recreated, or the node
        # would take its directory for a copy.
        kept = {path for path in survivors if path.suffix == ".origin"}
        for path in self._paths():
            if path not in kept:
                path.unlink()
        self._write({path: content for path, content in survivors.items() if path not in kept})

    def _note_renames(self) -> None:
        """Record synced content under its new name after a rename, because the temporary name may be reused."""
        contents = list(self.synced.values())
        for path in {*self._paths()}.difference(self.synced, self._self_syncing):
            with contextlib.suppress(FileNotFoundError):  # another thread has renamed it
                if path.stat().st_size in map(len, contents) and (content := path.read_bytes()) in contents:
                    self.synced[path] = content
        self._forget_deleted()

    def _forget_deleted(self) -> None:
        """Drop the synced content of deleted files, unless a file of the same size exists: it may have been renamed."""
        sizes = set()
        for path in self._paths():
            with contextlib.suppress(FileNotFoundError):
                sizes.add(path.stat().st_size)
        for path, content in list(self.synced.items()):
            if len(content) not in sizes and not path.exists():
                self.synced.pop(path, None)

    def _after_power_cut(self, path: Path, content: bytes) -> bytes:
        """Return a file's content after a power cut. Each sector that was written but not synced is old or new."""
        if path in self._self_syncing or content in self.synced.values():  # a synced file may have been renamed
            return content
        old = self.synced.get(path, b"")
        if self._rng.random() < 0.5:
            return old
        self.torn_writes += 1
        versions = (old.ljust(len(content), b"\0"), content)
        starts = range(0, len(content), _SECTOR_BYTES)
        return b"".join(self._rng.choice(versions)[start : start + _SECTOR_BYTES] for start in starts)

    def _torn_wal(self, old: bytes, new: bytes) -> bytes:
        """Return SQLite's write-ahead log with its next commit torn, so that recovery discards that commit."""
        if len(new) < _WAL_HEADER_BYTES or old[:_WAL_HEADER_BYTES] != new[:_WAL_HEADER_BYTES]:
            return old
        # bytes 8 to 11 of the log's header hold the page size
        size = _FRAME_HEADER_BYTES + int.from_bytes(new[8:12], "big")
        changed = [at for at in range(_WAL_HEADER_BYTES, len(new), size) if old[at : at + size] != new[at : at + size]]
        # bytes 4 to 7 of a frame's header are nonzero only in a commit frame
        commit = next((at for at in changed if any(new[at + 4 : at + 8])), None)
        if commit is None:
            return old
        self.torn_writes += 1
        # tear before the checksum of the commit frame, so that the frame is invalid
        end = self._rng.randint(changed[0], commit + _FRAME_CHECKSUM_AT)
        return new[:end] + old[end:]

    # -- damage

    def read(self) -> dict[Path, bytes]:
        """Return the content of all files."""
        return {path: path.read_bytes() for path in self._paths()}

    def copy(self) -> Files:
        """Return the files that a restart would find, if nothing more were lost."""
        return self.read() if self._survivors is None else dict(self._survivors)

    def replace(self, files: Files) -> None:
        """Replace the directory by new files."""
        self._survivors = None
        shutil.rmtree(self.folder, ignore_errors=True)
        self._write(files)

    def flip_bits(self, count: int) -> list[Path]:
        """Flip bits in bytes that are in use. Returns the damaged files."""
        files = {path: bytearray(content) for path, content in self.copy().items() if any(content)}
        damaged = self._rng.choices([*files], k=count if files else 0)
        for path in damaged:
            content = files[path]
            is_synced = content in self.synced.values()
            at = self._rng.randrange(len(content.rstrip(b"\0")))
            # move on to the next nonzero byte
            at += len(content[at:]) - len(content[at:].lstrip(b"\0"))
            content[at] ^= 1 << self._rng.randrange(8)
            if self._survivors is None:
                path.write_bytes(content)
                if is_synced:  # corruption is not a write: a power cut undoes neither it nor the earlier sync
                    self.synced[path] = bytes(content)
            else:
                self._survivors[path] = bytes(content)
        return damaged

    def _paths(self) -> list[Path]:
        return sorted(Path(folder, name) for folder, _, names in os.walk(self.folder) for name in names)

    def _write(self, files: Files) -> None:
        for path, content in files.items():
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            path.touch(0o600)
            path.write_bytes(content)


class _Connection(sqlite3.Connection):
    """A connection to a database on a simulated disk."""

    def __init__(self, disk: SimulatedDisk, path: Path, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._disk = disk
        self._path = path
        disk._connections.add(self)

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        if self._disk.condition != "healthy":
            self._refuse_commit(sql)
        if sql == "PRAGMA synchronous=FULL":
            self._disk._self_syncing |= {self._path, Path(f"{self._path}-wal")}
            if self._disk.latency_s:
                # the simulated latency replaces the real `fsync`
                sql = "PRAGMA synchronous=OFF"
        return super().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> sqlite3.Cursor:
        if self._disk.condition != "healthy":
            self._refuse_commit(sql)
        return super().executemany(sql, parameters)

    def executescript(self, script: str, /) -> sqlite3.Cursor:
        if self._disk.condition != "healthy":
            self._refuse_commit("COMMIT")
        return super().executescript(script)

    def _refuse_commit(self, sql: str) -> None:
        # outside a transaction, a write commits itself
        if sql.startswith("COMMIT") or (not self.in_transaction and sql.lstrip().startswith(_WRITES)):
            self.rollback()
            _, code, text = _ERRORS[self._disk.condition]
            error = sqlite3.OperationalError(text)
            error.sqlite_errorcode = code
            raise error


class _Mounts(device.Device):
    """The storage device that routes each operation to the simulated disk of its path, or else to the real disk."""

    def sync(self, descriptor: int) -> None:
        # `path` is bound only if a disk is mounted, so use it only where `disk` is not None
        disk = _disk_at(path := _path_of(descriptor)) if _mounted else None
        if disk is not None and disk.condition != "healthy":
            code = _ERRORS[disk.condition][0]
            raise OSError(code, os.strerror(code))
        if disk is None or not disk.latency_s:
            super().sync(descriptor)
        if disk is not None and path.is_dir():
            disk._note_renames()
        elif disk is not None and path not in disk._self_syncing and not path.name.endswith("-wal"):
            with contextlib.suppress(FileNotFoundError):
                disk.synced[path] = path.read_bytes()

    def connection_class(self, database: Path) -> Any:
        disk = _disk_at(path := database.resolve())
        return None if disk is None else functools.partial(_Connection, disk, path)

    def free_bytes(self, folder: Path) -> int:
        disk = _disk_at(folder.resolve())
        return 0 if disk is not None and disk.condition == "full" else super().free_bytes(folder)


_MOUNTS: Final = _Mounts()


def disk_of(executor: concurrent.futures.Executor, machine: "SimulatedMachine | None") -> SimulatedDisk | None:
    """Return the disk that runs an executor's next job, or None if a thread runs it."""
    disk = _executors.get(executor) or (None if machine is None else machine.disk)
    if disk is None:
        return None
    if isinstance(executor, DiskExecutor):
        # pin the executor, so that its jobs stay in order even if the test itself submits one
        _executors[executor] = disk
    # without latency, a job must still wait behind the jobs that the disk has queued
    return disk if disk.latency_s or executor in disk._queues else None


def _disk_at(path: Path) -> SimulatedDisk | None:
    return next((_mounted[it] for it in (path, *path.parents) if it in _mounted), None)


def _path_of(descriptor: int) -> Path:
    if sys.platform == "darwin":
        return Path(os.fsdecode(fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(1024)).rstrip(b"\0")))
    return Path(os.readlink(f"/proc/self/fd/{descriptor}"))
