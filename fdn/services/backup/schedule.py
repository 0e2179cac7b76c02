"""Scheduled backups: when one is due, which node makes it, which files stay, and which problems follow."""

import asyncio
import contextlib
import datetime
import logging
import re
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from fdn.coordination.key_value.desired import DesiredRow
from fdn.errors import Error
from fdn.problems import Problem
from fdn.runtime.clocks.cron import Cron
from fdn.runtime.parts.trends import rough_duration
from fdn.services.backup.export import BackupExport
from fdn.services.backup.file import BackupWriter, NewFile, read_passphrase
from fdn.services.backup.requests import LastBackup
from fdn.services.backup.settings import BackupSettings
from fdn.transports.offload import offload

if TYPE_CHECKING:
    from fdn.kernel import Kernel

__all__ = ("LAST_KEY", "BackupSchedule", "change_last")

_log = logging.getLogger(__name__)
LAST_KEY: Final = "fdn.backup/last"
_DAY_S: Final = 86_400.0
_TIMEOUT_S: Final = 10.0
_LOOK_S: Final = 30.0  # the wall clock may jump
_ALIVE_S: Final = 10.0  # between two signs of life of a running backup
_SILENT_S: Final = 60.0  # after which a running backup counts as failed
_RETRY_S: Final = 60.0
_YIELD_S: Final = 5.0  # for which other nodes let the last successful node go first
_LOOK: Final = "fdn backup status"


async def change_last(row: DesiredRow[LastBackup], change: Callable[[LastBackup], LastBackup]) -> None:
    """Replace the row of the last backup with `change(row)`."""
    while True:
        last, revision = await row.read(_TIMEOUT_S)
        if await row.replace(change(last or LastBackup()), revision, {}, _TIMEOUT_S):
            return


class BackupSchedule:
    """One node's share of the schedule. The node that claims the row first makes the backup.

    Attributes:
        last: The row, as this node has last seen it; None before the first read.
    """

    def __init__(
        self,
        kernel: "Kernel",
        settings: BackupSettings,
        row: DesiredRow[LastBackup],
        begin: Callable[[], Awaitable[BackupExport]],
    ) -> None:
        self._kernel, self._settings, self._row, self._begin = kernel, settings, row, begin
        self._cron = Cron(settings.cron, settings.timezone) if settings.cron else None
        self._name = kernel.identity.name
        self._changed = asyncio.Event()
        self.last: LastBackup | None = None

    def on_row(self, last: LastBackup | None) -> None:
        """Take the row's new value."""
        self.last = last or LastBackup()
        self._changed.set()

    def problems(self) -> Iterator[Problem]:
        """Report a failed attempt, and a last backup that is too old."""
        last, now = self.last, self._kernel.wall()
        if last is None or not last.due:
            return
        is_silent = last.is_running and now > last.tried_at + _SILENT_S
        if last.error or is_silent:
            yield Problem(
                kind="backup_failed",
                sentence=f"The scheduled backup on {last.tried_by} has failed",
                reason=last.error or "the node has stopped during the backup",
                look=_LOOK,
            )
        since, limit_s = last.at or last.due, self._settings.age_max_s
        if not limit_s and self._settings.dir:
            limit_s = self._after(self._after(since)) + _SILENT_S - since
        if limit_s and now - since > limit_s:
            age = rough_duration(now - since)
            yield Problem(
                kind="backup_old",
                sentence=f"The last backup is {age} old" if last.at else f"There has been no backup for {age}",
                reason=f"the limit is {rough_duration(limit_s)}; run `fdn backup FILE`",
                look=_LOOK,
                numbers={"age_s": round(now - since), "limit_s": round(limit_s)},
                causes=("backup_failed",),
            )

    async def run(self) -> None:
        """Make each backup that falls to this node."""
        while True:
            self._changed.clear()
            wait_s = _LOOK_S
            try:
                if self.last is not None:
                    wait_s = min(wait_s, await self._step(self.last))
            except Error as error:
                _log.debug("the schedule of backups waits: %s", error)
                wait_s = _YIELD_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._changed.wait()

    def _after(self, time: float) -> float:
        return self._cron.first(time) if self._cron else time + (self._settings.every_s or _DAY_S)

    def _next_at(self, last: LastBackup) -> float:
        if last.is_running:
            at = last.tried_at + _SILENT_S
        elif last.error:
            at = min(last.tried_at + _RETRY_S, self._after(last.tried_at))
        else:  # without `cron`, the first backup is due at once
            at = self._after(max(last.due, last.tried_at * bool(self._cron))) if self._cron or last.tried_by else 0.0
        is_first = (last.tried_by == self._name) != bool(last.error) or not last.tried_by
        return at if is_first else at + _YIELD_S

    async def _step(self, last: LastBackup) -> float:
        """Return the seconds until the next look."""
        now = self._kernel.wall()
        if last.due and (not self._settings.dir or now < self._next_at(last)):
            return self._next_at(last) - now if self._settings.dir else _LOOK_S
        stored, revision = await self._row.read(_TIMEOUT_S)
        if (stored or LastBackup()) == last:
            if not last.due:
                await self._row.replace(replace(last, due=now), revision, {}, _TIMEOUT_S)
            else:
                due = now if last.at or not last.tried_by else last.due  # the age counts from `due` until a success
                claim = replace(last, due=due, tried_at=now, tried_by=self._name, is_running=True)
                if await self._row.replace(claim, revision, {}, _TIMEOUT_S):
                    await self._attempt(now)
        self.last = (await self._row.read(_TIMEOUT_S))[0] or LastBackup()
        return 0.0

    async def _attempt(self, due: float) -> None:
        journal = self._kernel.journal
        try:
            at, path, size = await self._write()
        except (Error, OSError) as error:
            why = error.message if isinstance(error, Error) else f"{self._settings.dir}: {error.strerror or error}"
            _log.error("the scheduled backup has failed: %s", why)
            await change_last(self._row, lambda it: replace(it, error=why[:500], is_running=False))
        else:
            journal.write("backup", "backup", f"a scheduled backup was written to {path}")
            done = LastBackup(at, self._name, str(path), size, due, self._kernel.wall(), self._name)
            await change_last(self._row, lambda _: done)

    async def _write(self) -> tuple[float, Path, int]:
        kernel, settings = self._kernel, self._settings
        folder, prefix = await offload(_absolute, settings.dir), f"{kernel.settings.cluster}-"
        prefix += f"{kernel.identity.cluster_id}-"  # a new, empty cluster must not remove the former one's backups
        moment = datetime.datetime.fromtimestamp(kernel.wall(), datetime.UTC)
        path = folder / f"{prefix}{moment:%Y%m%dT%H%M%S}Z.fdn"
        passphrase = await offload(read_passphrase, settings.passphrase_file) if settings.passphrase_file else b""
        await offload(_tidy, folder, prefix, settings.keep)
        async with contextlib.AsyncExitStack() as stack:
            export = await self._begin()
            stack.push_async_callback(export.close)
            file = await offload(NewFile, path)
            stack.callback(file.close)
            writer, alive_at = await offload(BackupWriter, file.stream, passphrase), kernel.wall()
            while block := await export.read():
                await offload(writer.write, block)
                if (now := kernel.wall()) >= alive_at + _ALIVE_S:
                    alive_at = now
                    await change_last(self._row, lambda it: replace(it, tried_at=kernel.wall()))
            await offload(writer.finish)
            await offload(file.keep)
        await offload(_tidy, folder, prefix, settings.keep)
        return export.manifest.at, path, writer.size


def _absolute(folder: str) -> Path:
    return Path(folder).expanduser().absolute()


def _tidy(folder: Path, prefix: str, keep: int) -> None:
    """Create the folder. Remove the cluster's oldest scheduled backups, and the partial files of stopped nodes."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    pattern = re.compile(re.escape(prefix) + r"\d{8}T\d{6}Z\.fdn(\.\w+\.partial)?")
    own = sorted(path for path in folder.iterdir() if pattern.fullmatch(path.name))
    kept = [path for path in own if path.suffix == ".fdn"][-keep:]
    for path in own:
        if path not in kept:
            path.unlink(missing_ok=True)
