"""The part `backup`: coordinates backups and restores for clients, and runs the backup schedule.

A *run* is one backup or restore. It spans many requests, so the part keeps it by id until it ends, or has been unused
for `backup.stall_max_s`. The part also serves the requests of runs that other members coordinate.

An unfinished restore must stay visible as a problem. So each member follows its metadata record, announces it in its
own gossiped record, and keeps a flag file that survives a restart.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
from msgspec.structs import replace

from fdn.consensus.storage.files import replace_file
from fdn.coordination.backup import store_of
from fdn.coordination.key_value.metadata_store import MetadataRecord
from fdn.errors import BadRequest, Conflict, Denied, Error, NotFound, Overloaded
from fdn.parts import PartOf
from fdn.runtime.control.control_requests import requester_var
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.membership.disks import sees_disk
from fdn.runtime.membership.view import View
from fdn.runtime.parts.backup_hooks import BackupRun
from fdn.runtime.parts.part import Part
from fdn.scopes.background import TaskSet, cancel_all
from fdn.services.backup import requests
from fdn.services.backup.backup_export import BackupExport
from fdn.services.backup.backup_restore import RESTORE_KEY, BackupRestore
from fdn.services.backup.backup_schedule import LAST_KEY, BackupSchedule, update_last
from fdn.services.backup.requests import BackupStatus, LastBackup, ScheduleInfo, UnfinishedRestore
from fdn.services.backup.settings import BackupSettings
from fdn.transports.offload import offload
from fdn.values.entropy import random_bytes
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("BackupPart",)

_FLAG_FILE: Final = "backup.restoring"  # a file in the data directory, which makes the part load again after a restart
_TIMEOUT_S: Final = 10.0
_SCHEDULES_S: Final = 2.0
_FENCE_S: Final = 5.0  # how long a restore waits for the last write of the one that it takes over
_POLL_S: Final = 0.01
_SILENT_S: Final = 30.0  # a restore without progress for this time counts as interrupted
_SERVED_MAX: Final = 64  # runs that other members coordinate
_Coordinated = TypeVar("_Coordinated", BackupExport, BackupRestore)


class BackupPart(Part):
    """The backups and restores of one node. It runs on the user's loop."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._settings: BackupSettings = kernel.settings.section(declared.name)
        # a run without an id, used only to reach the metadata store
        store = store_of(BackupRun(kernel, ""))
        self._last_record = MetadataRecord(store, LAST_KEY, LastBackup)
        self._restore_record = MetadataRecord(store, RESTORE_KEY, UnfinishedRestore)
        self._schedule = BackupSchedule(kernel, self._settings, self._last_record, self._new_export)
        # By id, the least recently used first. A bare `BackupRun` is a run that another member coordinates.
        self._runs: dict[str, BackupExport | BackupRestore | BackupRun] = {}
        # each run's expiry timer
        self._timers: dict[str, asyncio.TimerHandle] = {}
        # the ids of the runs that a request is using now
        self._busy: set[str] = set()
        self._tasks = TaskSet("fdn-backup")
        self._watching: asyncio.Task[None] | None = None
        self._unfinished: UnfinishedRestore | None = None

    def on_ready(self) -> None:
        if self._settings.dir or self._settings.age_max_s:
            self._tasks.spawn(self._last_record.follow(self._schedule.on_record))
            self._tasks.spawn(self._schedule.run())
        if (folder := self.kernel.identity.folder) and (folder / _FLAG_FILE).exists():
            self._watch_restore()

    def on_view(self, view: View) -> None:
        # a member gossips a record for this part only while a restore is unfinished
        if self.records(view):
            self._watch_restore()

    async def close(self) -> None:
        for id in list(self._runs):
            self._forget(id)
        await cancel_all(*self._tasks)

    def problems(self) -> Iterator[Problem]:
        yield from self._schedule.problems()
        if (it := self._unfinished) is not None:
            has_stopped = bool(it.error) or self.kernel.wall() > it.at + _SILENT_S
            repeat = f"repeat `fdn restore {it.file}{''.join(f' --only {name}' for name in it.only)}`"
            yield Problem(
                kind="restore_unfinished",
                level="critical" if has_stopped else "notice",
                sentence=f"The restore of {it.file} " + ("was interrupted" if has_stopped else "is running"),
                reason=f"{it.error or 'the data is incomplete'}; {repeat}" if has_stopped else "",
                look="fdn backup status",
            )

    # -- backups

    @responds_to(requests.ReadBackupStatus)
    async def _status(self, request: requests.ReadBackupStatus) -> BackupStatus:
        last, _ = await self._last_record.read(_TIMEOUT_S)
        restore, _ = await self._restore_record.read(_TIMEOUT_S)
        gathered = await self.ask_all(
            requests.BackupMemberRequest(self._new_run().id, verb="schedule"), timeout_s=_SCHEDULES_S
        )
        schedules = [msgspec.convert(it, ScheduleInfo) for _, it in sorted(gathered.answers.items()) if it]
        return BackupStatus(last or LastBackup(), restore, schedules)

    @responds_to(requests.BeginBackup)
    async def _begin_backup(self, request: requests.BeginBackup) -> str:
        return self._add(await self._new_export())

    @responds_to(requests.ReadBackup)
    async def _read(self, request: requests.ReadBackup) -> tuple[bytes, str]:
        async with self._using(request.id, BackupExport) as export:
            if request.offset != export.offset:
                raise BadRequest(f"the backup is at byte {export.offset}, not {request.offset}", hint="run it again")
            return await export.read(), export.item

    @responds_to(requests.EndBackup)
    async def _end(self, request: requests.EndBackup) -> None:
        export, name = self._runs.get(request.id), self.kernel.identity.name
        if not isinstance(export, BackupExport):
            return
        self._forget(request.id)
        if request.file and export.is_complete:
            file, at, holds = request.file[:500], export.manifest.at, export.entry_counts()
            self.kernel.journal.write("backup", "backup", f"a backup was written to {file}", key=request.id)
            await update_last(
                self._last_record,
                lambda it: replace(it, at=at, node=name, file=file, size=request.size, holds=holds),
            )

    async def _new_export(self) -> BackupExport:
        await self._check_no_restore()
        export = BackupExport(self._new_run(), self._check_no_restore)
        last, _ = await self._last_record.read(_TIMEOUT_S)
        last = last or LastBackup()
        export.manifest.origins = last.origins
        if sees_disk(self.kernel.view().members):
            export.manifest.follows_at = max(last.latest_at, last.at)  # 0.6.0 writes only `at`
        return export

    async def _check_no_restore(self) -> None:
        if (unfinished := (await self._restore_record.read(_TIMEOUT_S))[0]) is not None:
            raise Conflict(f"the restore of {unfinished.file} is unfinished", hint="see `fdn backup status`")

    # -- restores

    @responds_to(requests.BeginRestore)
    async def _begin_restore(self, request: requests.BeginRestore) -> str:
        restore = BackupRestore(self._new_run(), request)
        await self._check_members(restore.run.id)
        await restore.check()
        if request.dry_run:
            return "\n".join(restore.forecast())
        # They end only after the takeover, which fails if one of them writes its record first.
        outdated = [run for run in self._runs.values() if isinstance(run, BackupRestore)]
        async with self._using(self._add(restore), BackupRestore):
            await restore.mark()
            self.kernel.journal.write("backup", "restore", f"the restore of {request.file} has begun")
            await self.ask_all(requests.BackupMemberRequest(restore.run.id, verb="watch"), timeout_s=_TIMEOUT_S)
            await restore.begin()
        for id in [id for id, run in self._runs.items() if run in outdated]:
            self._forget(id)
        return restore.run.id

    @responds_to(requests.WriteRestore)
    async def _write(self, request: requests.WriteRestore) -> None:
        async with self._using(request.id, BackupRestore) as restore:
            await restore.write(request.offset, request.data)

    @responds_to(requests.FinishRestore)
    async def _finish(self, request: requests.FinishRestore) -> list[str]:
        async with self._using(request.id, BackupRestore) as restore:
            await restore.finish()
        self._forget(request.id)
        self.kernel.journal.write("backup", "restore", "the restore is complete", key=request.id)
        # Reset the last backup, because it holds the data from before the restore.
        fresh = LastBackup(due=self.kernel.wall(), is_due=True, restored=restore.selection)
        try:
            await update_last(self._last_record, lambda it: replace(fresh, origins=restore.origins or it.origins))
        except Error as error:
            restore.run.notes.append(f"the schedule has not noted the restore, so make a backup: {error.message}")
        return restore.run.notes

    @responds_to(requests.AbortRestore)
    async def _abort(self, request: requests.AbortRestore) -> None:
        if isinstance(restore := self._runs.get(request.id), BackupRestore):
            if restore.is_finishing:  # the reply waits for the outcome, so that the command can report it
                await self._await_idle({request.id}, _TIMEOUT_S)
                return
            self._forget(request.id)
            await restore.stop(request.error)

    async def _check_members(self, id: str) -> None:
        """Raise unless every live member takes part in a restore."""
        gathered = await self.ask_all(requests.BackupMemberRequest(id), timeout_s=_TIMEOUT_S)
        for name, why in gathered.missing.items():
            if why.reason not in ("dead", "left"):
                fault = f"cannot take part in a restore: {why.detail}"
                text = f"node {name} {fault if why.reason in ('failed', 'denied') else 'does not answer'}"
                raise Conflict(text, hint="see `fdn members`, and run the restore again")

    async def _fence_restores(self, id: str) -> None:
        """Stop this node's restores that the run `id` has taken over, and wait until they have stopped writing."""
        others = [it for it in self._runs.values() if isinstance(it, BackupRestore) and it.run.id != id]
        if not others:
            return
        for restore in others:
            restore.fence()
        requester_var.set("")
        record, _ = await self._restore_record.read(_TIMEOUT_S)
        if record is not None and record.id == id:
            await self._await_idle({it.run.id for it in others}, _FENCE_S)

    async def _await_idle(self, ids: set[str], timeout_s: float) -> None:
        """Wait until no request uses these runs, or for `timeout_s`."""
        ends_at = self.kernel.loop.time() + timeout_s
        while ids & self._busy and self.kernel.loop.time() < ends_at:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    def _watch_restore(self) -> None:
        if self._watching is None:
            self._watching = self._tasks.spawn(self._follow_restore())

    async def _follow_restore(self) -> None:
        """Follow the record of the unfinished restore, and mirror it in this node's record and in the flag file."""
        changed = asyncio.Event()

        def on_change(record: UnfinishedRestore | None) -> None:
            # Progress updates wake nobody. None always does, so that a stale flag file is removed.
            if (record is None) != (self._unfinished is None) or record is None:
                changed.set()
            self._unfinished = record

        self._tasks.spawn(self._restore_record.follow(on_change))
        while await changed.wait():
            changed.clear()
            # any non-empty record announces the restore; an empty one withdraws the announcement
            self.publish_record(b"r" * (self._unfinished is not None))
            await self._store_flag(is_set=self._unfinished is not None)

    async def _store_flag(self, *, is_set: bool) -> None:
        if (folder := self.kernel.identity.folder) is not None:
            with contextlib.suppress(OSError):  # without the file, the members' records still load this part
                await (
                    offload(replace_file, folder / _FLAG_FILE, b"")
                    if is_set
                    # True is `missing_ok`
                    else offload((folder / _FLAG_FILE).unlink, True)
                )

    # -- runs

    @responds_to(requests.BackupMemberRequest)
    async def _serve(self, request: requests.BackupMemberRequest) -> Any:
        """Handle a request from the member that coordinates a run, or pass it to a part's hooks."""
        access, key = self.kernel.access, requester_var.get()
        if access is not None and isinstance(key, bytes) and not access.keyring.may_change(key):
            raise Denied(f"only members send {request.NAME}", hint="use `fdn backup`")
        # For this part itself: "watch" announces a restore, "schedule" reads the schedule, and an empty verb only tests
        # that the member replies.
        if not request.part:
            if request.verb == "watch":
                await self._store_flag(is_set=True)
                self._watch_restore()
                await self._fence_restores(request.id)
            return msgspec.to_builtins(self._schedule.info()) if request.verb == "schedule" else None
        id = f"served/{request.id[:100]}"
        if not isinstance(run := self._runs.get(id), BackupRun):
            run = BackupRun(self.kernel, request.id)
            # evict the least recently used served runs, so that there is space for this one
            for old in [id for id, it in self._runs.items() if isinstance(it, BackupRun)][: -_SERVED_MAX + 1]:
                self._forget(old)
        self._touch(id, run)
        return await run.hook(request.part).handle_request(request.verb, request.payload)

    def _new_run(self) -> BackupRun:
        run = BackupRun(self.kernel, random_bytes(8).hex())
        run.requester = key if isinstance(key := requester_var.get(), bytes) else None
        requester_var.set("")  # from here on, this node sends requests with its own permissions
        return run

    def _add(self, active: BackupExport | BackupRestore) -> str:
        """Register a run that this node coordinates, and return its id.

        At `backup.runs_max`, the run displaces one whose client has gone silent, or is refused.
        """
        # A restore takes over from every other restore, so only backups count against it.
        counted = BackupExport if isinstance(active, BackupRestore) else (BackupExport, BackupRestore)
        others = [id for id, it in self._runs.items() if isinstance(it, counted)]
        now = self.kernel.loop.time()
        if len(others) >= self._settings.runs_max:
            # `others[0]` is the least recently used run, and its timer was set at its last use
            used_at = self._timers[others[0]].when() - self._settings.stall_max_s
            if others[0] in self._busy or used_at > now - _SILENT_S:
                raise Overloaded(f"this node leads backup.runs_max={len(others)} backups", hint="try again later")
            self._forget(others[0])
        self._touch(active.run.id, active)
        return active.run.id

    def _touch(self, id: str, run: BackupExport | BackupRestore | BackupRun) -> None:
        """Store a run as the most recently used one, and restart its expiry timer."""
        if self._runs.pop(id, None) is not None:
            self._timers[id].cancel()
        self._runs[id], self._timers[id] = (
            run,
            self.kernel.loop.call_later(self._settings.stall_max_s, self._forget, id),
        )

    def _forget(self, id: str) -> None:
        if (run := self._runs.pop(id, None)) is not None:
            self._timers.pop(id).cancel()
        # an export that a request is reading cannot be closed, because its generator is running
        if isinstance(run, BackupExport) and id not in self._busy:
            self._tasks.spawn(run.close())

    @contextlib.asynccontextmanager
    async def _using(self, id: str, kind: type[_Coordinated]) -> AsyncIterator[_Coordinated]:
        """Give one request exclusive use of a run. An error ends the run."""
        if not isinstance(active := self._runs.get(id), kind) or id in self._busy:
            raise NotFound("this node has ended the run, or has restarted", hint="run the command again")
        self._touch(id, active)
        # Mark the run as in use. The empty requester below makes this node send requests with its own permissions.
        self._busy.add(id)
        requester_var.set("")
        try:
            yield active
        # Clear the busy mark before `_forget`, which does not close a busy export.
        except BaseException as error:
            self._busy.discard(id)
            self._forget(id)
            if isinstance(error, Error) and isinstance(active, BackupRestore):
                with contextlib.suppress(Error):
                    await active.stop(error.message)
            raise
        finally:
            self._busy.discard(id)
