"""One restore, on the node that coordinates it: checks the cluster, and passes each record to its part.

The metadata record `fdn.backup/restore` marks the cluster from the first change until the end, so an interrupted
restore is never mistaken for a complete one. Each write of that record is a compare-and-set, which fences a restore
that another has taken over.
"""

import collections
import contextlib
import difflib
from collections.abc import Collection
from typing import Final

import msgspec

from fdn.coordination.backup import store_of
from fdn.coordination.key_value.counter import RESTORED_MIN
from fdn.coordination.key_value.metadata_store import MetadataRecord, StoredEntry
from fdn.errors import BadRequest, Conflict, Corrupt, NotFound
from fdn.runtime.membership.disks import no_disk_error, sees_disk
from fdn.runtime.parts.backup_hooks import KEYS, SHARED, VOID, BackupRun, PartBackup, is_named
from fdn.services.backup.backup_schedule import LAST_KEY
from fdn.services.backup.file_format import RecordParser, manifest_of
from fdn.services.backup.requests import BackupItem, BeginRestore, LastBackup, UnfinishedRestore
from fdn.values.text import first_names

__all__ = ("RESTORE_KEY", "BackupRestore", "selected")

RESTORE_KEY: Final = "fdn.backup/restore"
_TIMEOUT_S: Final = 20.0
_CLOCK_BEHIND_S_MAX: Final = 60.0
_PROGRESS_S: Final = 2.0  # between two writes of the progress
_READ_BACK_S_MAX: Final = 200.0  # the command waits only 300 s for the end of a restore
_NAMES_SHOWN: Final = 5
_ORIGINS_MAX: Final = 16


def selected(items: Collection[BackupItem], only: Collection[str]) -> list[BackupItem]:
    """Return the items that the patterns select, or all items without patterns.

    Raises:
        NotFound: A pattern selects nothing.
    """
    if not only:
        return list(items)
    names: set[str] = set()
    for pattern in only:
        # all key-value entries are one item, so a pattern for single keys selects that item
        wanted = KEYS if pattern.startswith(f"{KEYS}/") else pattern
        if not (found := {it.name for it in items if is_named(it.name, wanted)}):
            known = [it.name for it in items]
            near = [it for it in known if it.endswith(f"/{pattern}")] or difflib.get_close_matches(pattern, known, 1)
            hint = f'did you mean "{near[0]}"?' if near else "`fdn backup verify FILE` lists the names"
            raise NotFound(f"the backup holds nothing named {pattern!r}", hint=hint)
        names |= found
    parts = {it.part for it in items if it.name in names}
    # a part's `SHARED` item is restored with any other item of that part
    return [it for it in items if it.name in names or (it.name == SHARED and it.part in parts)]


class BackupRestore:
    """One restore. Call `check`, `mark`, `begin`, `write` for all bytes, and `finish`, in this order.

    Each method may raise `fdn.Error`. A later restore of the same backup takes over, and this one then fails.
    """

    def __init__(self, run: BackupRun, request: BeginRestore) -> None:
        self.run, self._request, self._kernel = run, request, run.kernel
        run.only = request.only
        self._names: dict[str, set[str]] = collections.defaultdict(set)  # the selected items, by part
        for item in selected(request.manifest.items, request.only):
            self._names[item.part].add(item.name)
        self._store = store_of(run)
        self._record = MetadataRecord(self._store, RESTORE_KEY, UnfinishedRestore)
        self._parser = RecordParser()
        # the metadata record's revision as last read or written, and the bytes received so far
        self._revision = self.offset = 0
        self._written_at = 0.0
        self._is_fenced = False
        self.is_finishing = False
        self.selection = (request.manifest.id, *request.only)  # as in `LastBackup.restored`
        self._began = 0  # as in `UnfinishedRestore`

    @property
    def origins(self) -> dict[str, float]:
        """The cluster's `LastBackup.origins` after this restore; empty if it restores only some items."""
        if self._request.only:
            return {}
        manifest = self._request.manifest
        origins = (manifest.origins or {}) | {manifest.cluster_id: manifest.at}
        return dict(list(origins.items())[-_ORIGINS_MAX:])

    async def check(self) -> None:
        """Raise if the restore must not start. This changes nothing.

        The reasons are a clock behind the backup's time, a cluster without a disk, formats that the cluster has not
        confirmed, another unfinished restore, and existing data without `--replace`.
        """
        request, manifest, now = self._request, self._request.manifest, self._kernel.wall()
        if now < manifest.at - _CLOCK_BEHIND_S_MAX:
            raise Conflict(
                f"the clock of {self._kernel.identity.name} is {manifest.at - now:.0f} s before the backup's time",
                hint="set the clock; fencing tokens and sequences continue from it",
            )
        # Fencing tokens and sequences continue from this floor. The time in microseconds is above any that was issued.
        self.run.floor = max(int(max(now, manifest.at) * 1e6), manifest.revision + 1, RESTORED_MIN)
        former, self._revision = await self._record.read(_TIMEOUT_S)
        if not sees_disk(self._kernel.view().members):  # consensus has replied, so no disk is merely out of reach
            raise no_disk_error("the data of a backup")
        if manifest.has_type_notes is True and not self._kernel.identity.may_note():
            raise Conflict(
                f"the backup has formats of fdn {manifest.version}, and this cluster has not confirmed that version",
                hint="run `fdn upgrade confirm` first, or restore a backup from before the confirmation",
            )
        self.run.is_same_cluster = manifest.cluster_id == self._kernel.identity.cluster_id
        is_repeated = former is not None and (former.backup, former.only) == (manifest.id, request.only)
        # Another unfinished restore may be overridden only by `--replace` of everything (`[]`), or of the same items.
        if former is not None and not is_repeated and not (request.replace and request.only in ([], former.only)):
            options = "".join(f" --only {it}" for it in former.only)
            raise Conflict(
                f"the restore of {former.file} is unfinished",
                hint=f"repeat `fdn restore {former.file}{options}`, or restore another backup wholly with --replace",
            )
        self.run.is_repeated = is_repeated and not request.replace
        self.run.backup_revision = manifest.revision
        if self.run.is_repeated and former is not None and former.began is not None:
            self._began = former.began
        else:
            _, self._began = await self._store.read_prefix(RESTORE_KEY)
        if not request.replace:
            self.run.keeps_after = self._began
        used: list[str] = []
        endangered: list[str] = []
        for part, names in self._names.items():
            used += (found := await self.run.hook(part).conflicts(names))
            endangered += await self.run.hook(part).endangered(found) if self.run.is_repeated else []
        if endangered:
            shown = first_names(sorted(endangered), _NAMES_SHOWN)
            self.run.notes.append(f"the backup replaces data that programs could write since the interruption: {shown}")
        if used and not (request.replace or is_repeated):
            shown = first_names(sorted(used), _NAMES_SHOWN)
            last, _ = await MetadataRecord(self._store, LAST_KEY, LastBackup).read(_TIMEOUT_S)
            if last is not None and last.restored == self.selection:
                raise Conflict(
                    f"this backup is already restored, and this cluster already holds {shown}",
                    hint="the restore needs no repetition; --replace would discard every write since then",
                )
            raise Conflict(
                f"this cluster already holds {shown}",
                hint="restore into a new cluster, select other items with --only, or pass --replace",
            )
        if former is not None:
            await self._adopt_leftovers(former)
        self.run.partition_items = sorted(self._names.get("partitions", ()))

    async def _adopt_leftovers(self, former: UnfinishedRestore) -> None:
        """Select the half-restored items that this backup lacks, so that the restore removes them."""
        self.run.partition_items = former.partition_items
        removed: list[str] = []
        for hook in self.run.hooks():
            if leftovers := await hook.leftovers(self._names.get(hook.part, ())):
                self._names[hook.part].update(leftovers)
                removed += [name for name in leftovers if name != SHARED]
        if removed:
            shown = first_names(sorted(removed), _NAMES_SHOWN)
            self.run.notes.append(f"this restore removes what an unfinished one has left of {shown}")

    def forecast(self) -> list[str]:
        """Return the notes of a dry run, which cannot compare the backup's keys with the cluster's."""
        if self.run.is_repeated and any(KEYS in names for names in self._names.values()):
            return [*self.run.notes, "keys that programs have changed since the interruption get the backup's values"]
        return self.run.notes

    async def mark(self) -> None:
        """Mark the cluster as being restored."""
        await self._write_record("")
        if not self.run.is_same_cluster:
            await self._kernel.host.run(self._note_origin())

    async def _note_origin(self) -> None:
        self._kernel.consensus.note_restore(int(self._kernel.wall()))

    async def begin(self) -> None:
        """Remove the data that the backup replaces."""
        await self._note_progress()
        for hook in self.run.hooks():
            # fencing tokens must skip ahead, whatever is restored
            if hook.part in self._names or hook.part == "consensus":
                await hook.prepare(self._names.get(hook.part, ()))

    async def write(self, offset: int, data: bytes) -> None:
        """Restore the records that these bytes complete."""
        if offset != self.offset:
            raise BadRequest(f"the restore expects byte {self.offset}, not {offset}", hint="run the restore again")
        self.offset += len(data)
        for record in self._parser.feed(data):
            await self._note_progress()
            if manifest_of(record) is None and record.kind != VOID and record.name in self._names.get(record.part, ()):
                try:
                    await self.run.hook(record.part).restore(record)
                except (ValueError, LookupError) as error:
                    raise Corrupt(f"a record of {record.name[:200]} cannot be read: {error}") from error

    async def finish(self) -> None:
        """Read the data back, put it into service, and remove the mark."""
        self.is_finishing = True
        if self._parser.manifest().id != self._request.manifest.id:
            raise Corrupt("the file has changed during the restore", hint="run the restore again")
        await self._write_record("")
        hooks = [hook for hook in self.run.hooks() if hook.part in self._names]
        for hook in hooks:
            await hook.prune()
        await self._verify(hooks)
        for hook in reversed(hooks):  # the permissions come last, because they may restrict this node
            await hook.commit()
        # None deletes the mark
        await self._replace(None)

    def fence(self) -> None:
        """Make the restore check, before its next record, that no other restore has taken over."""
        self._is_fenced = True

    async def stop(self, error: str) -> None:
        """Record why the restore has stopped."""
        await self._write_record(error[:500] or "it has stopped")

    async def _verify(self, hooks: list[PartBackup]) -> None:
        """Read the restored data back through each hook. Stop with a note after `_READ_BACK_S_MAX`."""
        ends_at = self._kernel.loop.time() + _READ_BACK_S_MAX
        for hook in hooks:
            async with contextlib.aclosing(hook.verify()) as chunks:
                async for _ in chunks:
                    if self._kernel.loop.time() >= ends_at:
                        self.run.notes.append(f"only a part of the data was read back within {_READ_BACK_S_MAX:g} s")
                        return
                    await self._note_progress()

    async def _note_progress(self) -> None:
        if self._is_fenced or self._kernel.loop.time() >= self._written_at + _PROGRESS_S:
            self._is_fenced = False
            await self._write_record("")

    async def _write_record(self, error: str) -> None:
        """Write the restore's metadata record with the current time.

        An empty `error` means that the restore is running.
        """
        request = self._request
        record = UnfinishedRestore(
            id=self.run.id,
            backup=request.manifest.id,
            file=request.file,
            only=request.only,
            at=self._kernel.wall(),
            error=error,
            began=self._began,
            partition_items=self.run.partition_items,
        )
        await self._replace(msgspec.json.encode(record))
        self._written_at = self._kernel.loop.time()

    async def _replace(self, value: bytes | None) -> None:
        """Set or delete the metadata record by compare-and-set. Raise `Conflict` if another restore has changed it."""
        revision = await self._store.replace([StoredEntry(RESTORE_KEY, revision=self._revision)], {RESTORE_KEY: value})
        if not revision:
            raise Conflict("another restore has taken over", hint="`fdn backup status` shows it")
        self._revision = revision
