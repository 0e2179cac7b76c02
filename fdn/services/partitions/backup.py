"""Backup and restore of the partitions.

An *item* is a named unit of a backup, which can be restored on its own. Each tenant says which item each of its rows
belongs to.

A backup copies a partition's table in pages while writes go on. It then copies the log, from before the first page up
to the cut. Each change sets a whole row, so replaying the log makes the pages consistent. No tenant runs during a
restore.
"""

import asyncio
import collections
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Iterator
from typing import Any, Final, cast

import msgspec

from fdn.errors import Conflict, NotFound, NotLeader
from fdn.runtime.parts.backup_hooks import (
    SHARED,
    BackupRecord,
    BackupRow,
    BackupRun,
    PartBackup,
    lost_in_restore,
    paged,
    row_bytes,
)
from fdn.services.log.backup import LogAsk, LogBackupServer, LogsBackup, each_of
from fdn.services.log.holder import CopyHolder
from fdn.services.log.records import StreamRow
from fdn.services.partitions.led import LedPartition
from fdn.services.partitions.outbox import OUTBOX
from fdn.services.partitions.part import PartitionsPart
from fdn.services.partitions.requests import NAMES, AwaitPartitions, CreatePartitions
from fdn.services.partitions.store import PartitionStore
from fdn.services.partitions.tenant import ORDERS, in_steps
from fdn.values.text import first_names

__all__ = ("PartitionBackupServer", "PartitionsBackup", "TenantBackup")

_OUTBOX: Final = f"{OUTBOX}/"

_LAST_KEY: Final = "\U0010ffff"
_SCAN_ROWS: Final = 256
_SCAN_BYTES: Final = 4 * 1024 * 1024
_WAITING_BYTES_MAX: Final = 1024 * 1024  # of restored rows, so that small records share a commit
_FOLLOW_S: Final = 2.0  # between two reads of a copied partition's log; its leader keeps the log for 15 s
_NAMES_SHOWN: Final = 5
_POLL_S: Final = 0.005
_ASK_S: Final = 3.0
_decode = msgspec.msgpack.decode
_decode_changes = msgspec.msgpack.Decoder(dict[str, bytes | None]).decode
_RowSum = tuple[str, int, bytes]  # a row's key and checksum, and the value of an outbox entry


class TenantBackup(PartBackup):
    """The backup hooks of a tenant. The partitions export and restore its rows. Keys lack the tenant's prefix."""

    def name_of(self, key: str) -> str:
        """Return the item that a row belongs to."""
        return self.part

    def name_of_request(self, request: bytes) -> str:
        """Return the item that an outbox entry for this tenant changes."""
        return self.part

    def is_counted(self, key: str) -> bool:
        """Return whether a row stands for one task, actor or other entry. Only such rows conflict with a restore."""
        return True

    def restored(self, key: str, value: bytes) -> bytes:
        """Return the value that a restore writes."""
        return value

    async def on_restored(self, names: Collection[str]) -> None:
        """Make the members forget what they hold of these items. The partitions open afterwards."""


class PartitionBackupServer(LogBackupServer):
    """The leader's backup operations: `applied`, `page`, `changes`, `keys`, `write`, `sums` and `page_sums`."""

    def _position(self, led: LedPartition, cut: str) -> int:
        return led.copy.last

    async def _answer(self, holder: CopyHolder[Any], led: LedPartition, asked: LogAsk) -> Any:
        store, run, uid = cast("PartitionStore", holder.disk.store), holder.disk.run, asked.uid
        if asked.verb == "applied":
            await run(store.page, uid, _LAST_KEY)  # an empty read, which makes the store keep the log for the backup
            return await run(store.applied, uid)
        if asked.verb == "page":
            applied, start = _decode(asked.body, type=tuple[int, str])
            if await run(store.applied, uid) < applied:
                raise NotLeader("the table of this leader is older than that of the former leader")
            return [(key, value) for key, _, value in await run(store.page, uid, start)]
        if asked.verb == "changes":
            commit = led.copy.commit
            base, batches = await run(store.fetch, uid, _decode(asked.body, type=int))
            if base is not None:
                text = f"partition {led.number} has removed changes that the backup needs"
                raise Conflict(text, hint="write the backup to a faster target, or raise partitions.log_bytes")
            return commit, [(it.index, it.changes) for it in batches if it.index <= commit]
        if asked.verb == "keys":
            rows = _page(led, _decode(asked.body, type=str))
            return [(key, _naming_value(key, value)) for key, value in rows]
        if asked.verb == "page_sums":
            return [_row_sum(*row) for row in _page(led, _decode(asked.body, type=str))]
        if asked.verb == "sums":
            keys = _decode(asked.body, type=list[str])
            return [_row_sum(key, value) for key in keys if (value := led.get(key)) is not None]
        if asked.verb == "write" and led.copy.row.restoring:
            await led.write(dict(_decode(asked.body, type=list[BackupRow])))
            return await holder.sweep([led.copy.row.name])  # the leader holds each row in memory until it is folded
        raise NotFound(f"partition {led.number} takes no backup request {asked.verb[:100]!r} now")


def _page(led: LedPartition, start: str) -> Iterator[tuple[str, bytes]]:
    size = 0
    for key, value in in_steps(led.scan, start, _LAST_KEY, _SCAN_ROWS):
        yield key, value
        if (size := size + len(value)) >= _SCAN_BYTES:
            break


def _naming_value(key: str, value: bytes) -> bytes:
    """Return the value of an outbox entry, which names the entry's item. Other rows need only their key."""
    return value if key.startswith(_OUTBOX) else b""


def _row_sum(key: str, value: bytes) -> _RowSum:
    return key, zlib.crc32(value, zlib.crc32(key.encode())), _naming_value(key, value)


class PartitionsBackup(LogsBackup):
    """The backup hooks of the partitions.

    A record's kind is the number of its partition. The item `outbox` accompanies every other item.
    """

    def __init__(self, run: BackupRun, part: str) -> None:
        super().__init__(run, part)
        self._copied: dict[str, tuple[StreamRow, int]] = {}  # the metadata and the last copied index, by partition
        self._waiting: dict[str, list[BackupRow]] = collections.defaultdict(list)
        self._waiting_bytes = 0
        self._names: Collection[str] = ()
        # By item: the checksums of the written rows, minus those of the rows that were replaced or read back.
        self._unread: collections.Counter[str] | None = collections.Counter()
        self._read_at: dict[str, float] = {}  # the last read of each log that the backup still needs

    def is_data(self, record: BackupRecord) -> bool:
        return any(value is not None and self._is_counted(key) for key, value in record.rows)

    async def keep_alive(self) -> None:
        stale_at = self.kernel.loop.time() - _FOLLOW_S
        rows = [self.logs.catalog.row(name) for name, at in self._read_at.items() if at < stale_at]
        await each_of(rows, lambda row: self.ask_log(row, "applied", timeout_s=_ASK_S))

    async def copy(self) -> AsyncIterator[BackupRecord]:
        loop = self.kernel.loop
        follows_at = loop.time() + _FOLLOW_S
        for row in await self.rows():
            if row.restoring:
                raise Conflict("the restore of tasks and actors is unfinished", hint="repeat `fdn restore` first")
            self._read_at[row.name] = loop.time()
            applied, start = await self.ask_log(row, "applied"), ""
            while page := await self.ask_log(row, "page", (applied, start), list[BackupRow]):
                start = page[-1][0] + "\0"
                for record in self._records(row, page, is_page=True):
                    yield record
                if loop.time() >= follows_at:
                    for former, _ in list(self._copied.values()):
                        async for record in self._changes(former, None):
                            yield record
                    follows_at = loop.time() + _FOLLOW_S
            self._copied[row.name] = row, applied

    async def export(self) -> AsyncIterator[BackupRecord]:
        for row, index in self.held.values():
            if self._copied.setdefault(row.name, (row, 0))[0].uid != row.uid or row.restoring:
                raise Conflict(f"partition {row.name} was replaced during the backup", hint="run the backup again")
            self._read_at.setdefault(row.name, self.kernel.loop.time())
            async for record in self._changes(row, index):
                yield record
            del self._read_at[row.name]

    async def _changes(self, row: StreamRow, until: int | None) -> AsyncIterator[BackupRecord]:
        """Yield the next changes, up to the index `until`, or up to the present commit."""
        while until is None or self._copied[row.name][1] < until:
            after = self._copied[row.name][1]
            self._read_at[row.name] = self.kernel.loop.time()
            commit, batches = await self.ask_log(row, "changes", after, tuple[int, list[tuple[int, bytes]]])
            until, merged = commit if until is None else until, dict[str, bytes | None]()
            for index, changes in batches:
                if index <= until:
                    merged.update(_decode_changes(changes) if changes else {})
                    self._copied[row.name] = row, index
            for record in self._records(row, merged.items(), is_page=False):
                yield record
            if not batches and after < until:  # only the followers' disks hold the next batch yet
                await asyncio.sleep(_POLL_S)

    def _records(self, row: StreamRow, rows: Iterable[BackupRow], *, is_page: bool) -> Iterator[BackupRecord]:
        """Group rows into one backup record per item. Cached replies are left out."""
        items: dict[str, list[BackupRow]] = collections.defaultdict(list)
        for each in rows:
            if each[0].partition("/")[2].startswith(ORDERS):  # no sender retries a request after a restore
                continue
            items[SHARED if each[0].startswith(_OUTBOX) else self._name_of(each[0], b"")].append(each)
        for name, some in items.items():
            count = sum(self._is_counted(key) for key, _ in some) if is_page else 0
            yield BackupRecord(self.part, name, row.name, some, count)

    def _tenant(self, name: str) -> TenantBackup:
        if not isinstance(hook := self.run.hook(name), TenantBackup):
            raise NotFound(f"{name[:100]!r} stores nothing in the partitions", hint="upgrade fdn")
        return hook

    def _name_of(self, key: str, value: bytes) -> str:
        if key.startswith(_OUTBOX):
            return self._tenant(key.split("/")[2]).name_of_request(value)
        tenant, _, rest = key.partition("/")
        return self._tenant(tenant).name_of(rest)

    def _is_counted(self, key: str) -> bool:
        tenant, _, rest = key.partition("/")
        return tenant == OUTBOX or self._tenant(tenant).is_counted(rest)

    # -- a restore

    async def conflicts(self, names: Collection[str]) -> list[str]:
        async def used(row: StreamRow) -> list[str]:
            async for keys in self._present(row, names):
                if found := {name for key, name in keys if self._is_counted(key)}:
                    return list(found)
            return []

        return sorted({name for found in await each_of(await self.rows(), used) for name in found})

    async def prepare(self, names: Collection[str]) -> None:
        async def clear(row: StreamRow) -> None:
            async for keys in self._present(row, names):
                if keys:
                    await self.ask_log(row, "write", [(key, None) for key, _ in keys])

        self._names = names
        await (await self.kernel.load(PartitionsPart)).respond(CreatePartitions(), None)
        await self._reseal(restoring=True)
        await each_of(await self.rows(), clear)

    async def restore(self, record: BackupRecord) -> None:
        if record.kind not in NAMES:
            await super().restore(record)
        for key, value in record.rows:
            tenant, _, rest = key.partition("/")
            if tenant == OUTBOX:
                if value is not None and not self.run.wants(self._name_of(key, value)):
                    continue
                folder, _, place = key.rpartition("/")
                row = f"{folder}/-{place}", value  # sorts before the entries of this cluster's leaders
            else:
                row = key, value if value is None else self._tenant(tenant).restored(rest, value)
            self._waiting[record.kind].append(row)
            self._waiting_bytes += row_bytes(row)
        if self._waiting_bytes >= _WAITING_BYTES_MAX:
            await self._flush()

    async def verify(self) -> AsyncGenerator[None, None]:
        await self._flush()
        for row in await self.rows():
            start = ""
            while page := await self._subtract(row, "page_sums", start):
                start = page[-1][0] + "\0"
                yield
        if self._unread is None:
            self.run.note_unread("tasks, workflows and actors")
        elif lost := sorted(name for name in self._names if self._unread[name]):
            raise lost_in_restore(f"rows of {first_names(lost, _NAMES_SHOWN)}")

    async def _subtract(self, row: StreamRow, verb: str, body: Any) -> list[_RowSum]:
        """Request the checksums of stored rows, subtract them from `_unread`, and return them."""
        try:
            sums: list[_RowSum] = [] if self._unread is None else await self.ask_log(row, verb, body, list[_RowSum])
        except NotFound:  # the leader runs a version before 0.5.0
            self._unread = None
            return []
        self._count(sums, -1)
        return sums

    def _count(self, sums: Iterable[_RowSum], sign: int) -> None:
        if self._unread is not None:
            for key, checksum, value in sums:
                self._unread[self._name_of(key, value)] += sign * checksum

    async def commit(self) -> None:
        await self._flush()
        for tenant in sorted({name.partition("/")[0] for name in self._names} - {SHARED}):
            await self._tenant(tenant).on_restored(self._names)
        await self._reseal(restoring=False)

    async def _flush(self) -> None:
        """Write the waiting rows to their partitions, and update the checksums that `verify` compares."""
        async def write(name: str) -> None:
            for page in paged(dict(self._waiting[name]).items()):
                await self._subtract(self.logs.catalog.row(name), "sums", [key for key, _ in page])
                await self.ask_log(self.logs.catalog.row(name), "write", page)
                self._count((_row_sum(key, value) for key, value in page if value is not None), 1)

        await each_of(list(self._waiting), write)
        self._waiting.clear()
        self._waiting_bytes = 0

    async def _reseal(self, *, restoring: bool) -> None:
        """End every leadership. The next one runs its tenants, unless the partition is being restored."""
        await self.declare(
            list(NAMES), lambda it: it.changed(restoring=restoring, epoch=it.epoch + 1, leader="", boot=0)
        )
        await self.logs.ask_all(AwaitPartitions(self.logs.catalog.serial), timeout_s=_ASK_S)

    async def _present(self, row: StreamRow, names: Collection[str]) -> AsyncIterator[list[tuple[str, str]]]:
        """Yield this cluster's keys that belong to the items `names`, each with its item, in pages."""
        start = ""
        while page := await self.ask_log(row, "keys", start, list[tuple[str, bytes]]):
            start = page[-1][0] + "\0"
            yield [(key, name) for key, value in page if (name := self._name_of(key, value)) in names]
