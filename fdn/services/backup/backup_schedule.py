"""Scheduled backups: when one is due, which node makes it, which files are kept, and the resulting problems.

Every node with `backup.dir` runs the schedule. They coordinate through the metadata record `fdn.backup/last`: a node
claims a due backup by compare-and-set, and then writes heartbeats into the record. Another node takes over when the
heartbeats stop. A node that finds its own claim after a restart records the failure at once.

The record (`LastBackup`) is in the first of these states that applies, which gives the time of the next attempt:

- Not started (`due` is 0): the first node that sees this sets `due` to the current time.
- Running (`is_running`): `_SILENT_S` after the last heartbeat, which is `tried_at`.
- Forced (`is_due`), after a restore or a wrong clock: at once.
- Failed (`error`), or found empty without `cron`: `_RETRY_S` after `tried_at`, or at the next scheduled time if that is
  earlier.
- Otherwise: the next scheduled time after `due`, at which the last attempt began. Without `cron`, the first backup is
  due at once.
"""

import asyncio
import contextlib
import datetime
import logging
import os
import re
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from fdn.coordination.key_value.metadata_store import MetadataRecord
from fdn.errors import Error
from fdn.runtime.clocks.cron import Cron
from fdn.runtime.parts.trends import rough_duration
from fdn.scopes.background import done_within, start_task
from fdn.services.backup.backup_export import BackupExport
from fdn.services.backup.file_format import AtomicFile, BackupWriter, read_passphrase
from fdn.services.backup.requests import BackupTarget, LastBackup, ScheduleInfo
from fdn.services.backup.settings import BackupSettings
from fdn.transports.offload import offload
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("LAST_KEY", "BackupSchedule", "update_last")

_log = logging.getLogger(__name__)
LAST_KEY: Final = "fdn.backup/last"
_DAY_S: Final = 86_400.0
_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 30.0  # the longest sleep, because the wall clock may jump
_HEARTBEAT_S: Final = 10.0  # between two heartbeats of a running backup
_SILENT_S: Final = 60.0  # a running backup without a heartbeat for this time counts as failed
_AHEAD_S: Final = 60.0  # a stored time further in the future comes from a wrong clock
_RETRY_S: Final = 60.0
_YIELD_S: Final = 5.0  # other nodes wait this long, so that the last successful node goes first
_STOPPED: Final = "the node has stopped during the backup"
_STATUS_COMMAND: Final = "fdn backup status"


async def update_last(record: MetadataRecord[LastBackup], change: Callable[[LastBackup], LastBackup]) -> None:
    """Apply `change` to the stored `LastBackup` by compare-and-set, and retry until that succeeds."""
    while True:
        last, revision = await record.read(_TIMEOUT_S)
        last = last or LastBackup()
        changed = change(last)
        changed = replace(changed, latest_at=max(last.latest_at, last.at, changed.at))
        if await record.replace(changed, revision, {}, _TIMEOUT_S):
            return


class BackupSchedule:
    """One node's share of the schedule. The node that first claims a due backup makes it.

    Attributes:
        last: The metadata record, as this node has last seen it; None before the first read.
    """

    def __init__(
        self,
        kernel: "Kernel",
        settings: BackupSettings,
        record: MetadataRecord[LastBackup],
        begin: Callable[[], Awaitable[BackupExport]],
    ) -> None:
        self._kernel, self._settings, self._record, self._begin = kernel, settings, record, begin
        self._cron = Cron(settings.cron, settings.timezone, is_stored=True) if settings.cron else None
        self._name = kernel.identity.name
        self._changed = asyncio.Event()
        # wall time at which the running backup last wrote a block, or began
        self._progress_at = 0.0
        # an earlier backup that has vanished with its directory, until that file returns
        self._vanished: BackupTarget | None = None
        self.last: LastBackup | None = None

    def on_record(self, last: LastBackup | None) -> None:
        """Store the metadata record's new value, and wake `run`."""
        self.last = last or LastBackup()
        self._changed.set()

    def problems(self) -> Iterator[Problem]:
        """Report a vanished directory, a failed attempt, and a last backup that is too old."""
        if self._vanished is not None:
            yield Problem(
                kind="backup_dir_vanished",
                subject=self._name,
                sentence=f"The backup directory of {self._name} has vanished, so new backups may go to another disk",
                reason=f"{self._vanished.file} is gone; mount its disk again, or close this alert if that was intended",
                look=_STATUS_COMMAND,
                node=self._name,
            )
        last, now = self.last, self._kernel.wall()
        # `due` is 0 until a node's `_step` has started the schedule
        if last is None or not last.due:
            return
        is_silent = last.is_running and now > last.tried_at + _SILENT_S
        if last.error or is_silent:
            yield Problem(
                kind="backup_failed",
                sentence=f"The scheduled backup on {last.tried_by} has failed",
                reason=last.error or _STOPPED,
                look=_STATUS_COMMAND,
            )
        # the age counts from the last run that found no data, the last backup, or the schedule's start
        since = last.tried_at if last.was_empty else last.at or last.due
        limit_s = self._settings.age_max_s
        if not limit_s and self._settings.dir:
            # without `age_max_s`, the backup is too old once two scheduled times have passed
            limit_s = self._after(self._after(since)) + _SILENT_S - since
        if limit_s and now - since > limit_s and not (last.was_empty and now < self._next_at(last) + _SILENT_S):
            age = rough_duration(now - since)
            yield Problem(
                kind="backup_old",
                sentence=f"The last backup is {age} old" if last.at else f"There has been no backup for {age}",
                reason=f"the limit is {rough_duration(limit_s)}; run `fdn backup FILE`",
                look=_STATUS_COMMAND,
                numbers={"age_s": round(now - since), "limit_s": round(limit_s)},
                causes=("backup_failed",),
            )

    def info(self) -> ScheduleInfo | None:
        """Describe this node's schedule, if it has one."""
        settings = self._settings
        if not settings.dir:
            return None
        every = f"every {rough_duration(settings.every_s or _DAY_S)}"
        now = self._kernel.wall()
        return ScheduleInfo(
            node=self._name,
            dir=str(_absolute(settings.dir)),
            when=f'cron "{settings.cron}" in {settings.timezone}' if self._cron else every,
            next_at=max(now, self._next_at(self.last if self.last and self.last.due else LastBackup(due=now))),
            is_encrypted=bool(settings.passphrase_file),
        )

    async def run(self) -> None:
        """Run the schedule until cancelled, and make each backup that this node claims."""
        while True:
            self._changed.clear()
            if self._vanished is not None and await offload(os.path.exists, self._vanished.file):
                self._vanished = None
            wait_s = _POLL_S
            try:
                if self.last is not None:
                    wait_s = min(wait_s, await self._step(self.last))
            except Error as error:
                _log.debug("the schedule of backups waits: %s", error)
                wait_s = _YIELD_S
            await done_within(wait_s, self._changed.wait())

    def _after(self, time: float) -> float:
        """Return the next scheduled time after `time`."""
        return self._cron.first(time) if self._cron else time + (self._settings.every_s or _DAY_S)

    def _next_at(self, last: LastBackup) -> float:
        """Return the time at which this node should try the next backup.

        The node that last succeeded goes first. After a failure, the other nodes go first.
        """
        if last.is_running:
            at = last.tried_at + _SILENT_S
        elif last.is_due:
            at = last.due
        elif last.error or (last.was_empty and not self._cron):
            at = min(last.tried_at + _RETRY_S, self._after(last.tried_at))
        else:  # without `cron`, the first backup is due at once
            # With `cron`, also skip the times that have passed during the last attempt.
            at = self._after(max(last.due, last.tried_at * bool(self._cron))) if self._cron or last.tried_by else 0.0
        # first is the last node after its success, any other node after its failure, and every node before any attempt
        is_first = (last.tried_by == self._name) != bool(last.error or last.is_running) or not last.tried_by
        return at if is_first else at + _YIELD_S

    async def _step(self, last: LastBackup) -> float:
        """Claim and make a backup if one is due. Return the seconds until the next check."""
        now = self._kernel.wall()
        if max(last.due, last.at, last.tried_at) > now + _AHEAD_S:
            await update_last(self._record, lambda it: _clamped(it, now))
            self.last = (await self._record.read(_TIMEOUT_S))[0] or LastBackup()
            return 0.0
        # `_attempt` ends within a step, so a claim in this node's name is left from an attempt that was interrupted
        is_interrupted = last.is_running and last.tried_by == self._name
        if last.due and not is_interrupted and (not self._settings.dir or now < self._next_at(last)):
            return self._next_at(last) - now if self._settings.dir else _POLL_S
        stored, revision = await self._record.read(_TIMEOUT_S)
        # act only if the cached record is current; otherwise reload it and check again at once
        if (stored or LastBackup()) == last:
            if not last.due:
                await self._record.replace(replace(last, due=now), revision, {}, _TIMEOUT_S)
            elif is_interrupted:
                failed = replace(last, is_running=False, error=_STOPPED, was_empty=False)
                await self._record.replace(failed, revision, {}, _TIMEOUT_S)
            else:
                has_failed_so_far = last.tried_by and not (last.at or last.was_empty)
                due = last.due if has_failed_so_far else now  # the age counts from `due` until the first success
                claim = replace(last, due=due, tried_at=now, tried_by=self._name, is_running=True, is_due=False)
                if await self._record.replace(claim, revision, {}, _TIMEOUT_S):
                    await self._attempt(now, last)
        self.last = (await self._record.read(_TIMEOUT_S))[0] or LastBackup()
        return 0.0

    async def _attempt(self, due: float, last: LastBackup) -> None:
        """Make a claimed backup, and store its outcome. `last` is the record before the claim."""
        self._progress_at = self._kernel.wall()
        heartbeats = start_task(self._send_heartbeats(), name="fdn-backup")
        outcome: dict[str, Any]
        try:
            outcome = await self._write(last)
        except (Error, OSError) as error:
            reason = error.message if isinstance(error, Error) else f"{self._settings.dir}: {error.strerror or error}"
            _log.error("the scheduled backup has failed: %s", reason)
            outcome = {"error": reason[:500], "was_empty": False}
        else:
            outcome |= {"error": "", "due": due, "tried_at": self._kernel.wall(), "tried_by": self._name}
        finally:
            heartbeats.cancel()
        await update_last(self._record, lambda it: replace(it, is_running=False, **outcome))

    async def _send_heartbeats(self) -> None:
        """Write heartbeats, so that no other node takes over. Stop if the target has stalled for too long."""
        while self._kernel.wall() < self._progress_at + self._settings.stall_max_s:
            await asyncio.sleep(_HEARTBEAT_S)
            with contextlib.suppress(Error):
                await update_last(self._record, lambda it: replace(it, tried_at=self._kernel.wall()))

    async def _write(self, last: LastBackup) -> dict[str, Any]:
        """Write a backup unless the cluster is empty, and return the changed fields of `LastBackup`."""
        kernel, settings = self._kernel, self._settings
        folder, prefix = await offload(_absolute, settings.dir), f"{kernel.settings.cluster}-"
        prefix += f"{kernel.identity.cluster_id}-"  # so that a new cluster does not delete an earlier cluster's backups
        moment = datetime.datetime.fromtimestamp(kernel.wall(), datetime.UTC)
        path = folder / f"{prefix}{moment:%Y%m%dT%H%M%S}Z.fdn"
        passphrase = await offload(read_passphrase, settings.passphrase_file) if settings.passphrase_file else b""
        await self._check_target(last.target, folder)
        # keeps all backups: this call only creates the folder, and deletes partial files
        await offload(_prune, folder, prefix, sys.maxsize)
        async with contextlib.AsyncExitStack() as stack:
            export = await self._begin()
            stack.push_async_callback(export.close)
            block = await export.read()
            if export.is_complete and not export.has_data:  # saves an empty cluster the costly key derivation
                return {"was_empty": True}
            file = await offload(AtomicFile, path)
            stack.callback(file.close)
            writer = await offload(BackupWriter, file.stream, passphrase)
            while block:
                await offload(writer.write, block)
                self._progress_at = kernel.wall()
                block = await export.read()
            if not export.has_data:
                return {"was_empty": True}
            await offload(writer.finish)
            await offload(file.commit)
        await offload(_prune, folder, prefix, settings.keep, path)
        kernel.journal.write("backup", "backup", f"a scheduled backup was written to {path}")
        written = {"at": export.manifest.at, "node": self._name, "file": str(path), "size": writer.size}
        target = BackupTarget(self._name, str(path), await offload(_mount_point, folder))
        return written | {"holds": export.entry_counts(), "was_empty": False, "target": target}

    async def _check_target(self, target: BackupTarget | None, folder: Path) -> None:
        """Note if this node's last backup has vanished with its mount. Any backup is better than none, so go on."""
        if self._vanished or target is None or target.node != self._name or Path(target.file).parent != folder:
            return
        if await offload(_has_vanished, target):
            _log.warning("the backup directory has vanished, so new backups may go to another disk: %s", folder)
            self._vanished = target


def _clamped(last: LastBackup, now: float) -> LastBackup:
    """Return the record with future times clamped to `now`, and with a backup due.

    Future times come from a clock that was wrong, so the age of the last backup is unknown.
    """
    return replace(last, due=min(last.due, now), at=min(last.at, now), tried_at=min(last.tried_at, now), is_due=True)


def _absolute(folder: str) -> Path:
    return Path(folder).expanduser().absolute()


def _mount_point(folder: Path) -> str:
    real = folder.resolve()
    return str(next(filter(os.path.ismount, (real, *real.parents)), real.anchor))


def _has_vanished(target: BackupTarget) -> bool:
    """Return whether a backup is gone with its mount. A script may move the files or their folder."""
    return not os.path.ismount(target.mount) and not os.path.exists(target.file)


def _prune(folder: Path, prefix: str, keep: int, newest: Path | None = None) -> None:
    """Create the folder, and delete this cluster's partial files and all but `keep` of its scheduled backups."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    pattern = re.compile(re.escape(prefix) + r"\d{8}T\d{6}Z\.fdn(\.\w+\.partial)?")
    own = sorted(path for path in folder.iterdir() if pattern.fullmatch(path.name))
    complete = [path for path in own if path.suffix == ".fdn"]
    # A name that sorts after `newest` comes from a clock that was ahead, so it counts as oldest.
    # `complete` is in order of time, which the stable sort keeps within each group.
    kept = sorted(complete, key=lambda path: newest is not None and path <= newest)[-keep:]
    for path in own:
        if path not in kept:
            path.unlink(missing_ok=True)
