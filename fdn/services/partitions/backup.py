"""Backup and restore of the partitions.

A *tenant* is a part that stores its rows in the partitions, as tasks and actors do. An *item* is a named unit of a
backup, which can be restored on its own. Each tenant says which item each of its rows belongs to. An *outbox entry* is
a row that holds an undelivered request for a tenant.

A backup copies a partition's table in pages while writes go on. It then copies the log, from before the first page up
to the *cut*, the backup's consistent point. Each change sets a whole row, so replaying the log makes the pages
consistent. No tenant runs during a restore.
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
from fdn.services.log.backup import LogBackupRequest, LogBackupServer, LogsBackup, gather_bounded
from fdn.services.log.records import LogMetadata
from fdn.services.log.replica_driver import ReplicaDriver
from fdn.services.partitions.part import PartitionsPart
from fdn.services.partitions.partition_leader import PartitionLeader
from fdn.services.partitions.partition_outbox import OUTBOX
from fdn.services.partitions.requests import NAMES, AwaitPartitions, CreatePartitions
from fdn.services.partitions.store import PartitionStore
from fdn.services.partitions.tenant import REPLY_CACHE_PREFIX, scan_in_pages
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
_REQUEST_TIMEOUT_S: Final = 3.0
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

    def _position(self, leader: PartitionLeader, cut: str) -> int:
        return leader.replica.last

    async def _handle_operation(
        self, driver: ReplicaDriver[Any], leader: PartitionLeader, request: LogBackupRequest
    ) -> Any:
        store, run, uid = cast("PartitionStore", driver.disk.store), driver.disk.run, request.uid
        if request.verb == "applied":
            await run(store.page, uid, _LAST_KEY)  # an empty read, which makes the store keep the log for the backup
            return await run(store.applied, uid)
        if request.verb == "page":
            applied, start = _decode(request.body, type=tuple[int, str])
            if await run(store.applied, uid) < applied:
                raise NotLeader("the table of this leader is older than that of the former leader")
            return [(key, value) for key, _, value in await run(store.page, uid, start)]
        if request.verb == "changes":
            commit = leader.replica.commit
            base, batches = await run(store.fetch, uid, _decode(request.body, type=int))
            if base is not None:
                text = f"partition {leader.number} has removed changes that the backup needs"
                raise Conflict(text, hint="write the backup to a faster target, or raise partitions.log_bytes")
            return commit, [(it.index, it.changes) for it in batches if it.index <= commit]
        if request.verb == "keys":
            rows = _page(leader, _decode(request.body, type=str))
            return [(key, _naming_value(key, value)) for key, value in rows]
        if request.verb == "page_sums":
            return [_row_sum(*row) for row in _page(leader, _decode(request.body, type=str))]
        if request.verb == "sums":
            keys = _decode(request.body, type=list[str])
            return [_row_sum(key, value) for key in keys if (value := leader.get(key)) is not None]
        if request.verb == "write" and leader.replica.metadata.restoring:
            await leader.write(dict(_decode(request.body, type=list[BackupRow])))
            # the leader holds each row in memory until it is folded
            return await driver.sweep([leader.replica.metadata.name])
        raise NotFound(f"partition {leader.number} takes no backup request {request.verb[:100]!r} now")


def _page(leader: PartitionLeader, start: str) -> Iterator[tuple[str, bytes]]:
    size = 0
    for key, value in scan_in_pages(leader.scan, start, _LAST_KEY, _SCAN_ROWS):
        yield key, value
        if (size := size + len(value)) >= _SCAN_BYTES:
            break


def _naming_value(key: str, value: bytes) -> bytes:
    """Return the value of an outbox entry, which names the entry's item. Other rows need only their key."""
    return value if key.startswith(_OUTBOX) else b""


def _row_sum(key: str, value: bytes) -> _RowSum:
    return key, zlib.crc32(value, zlib.crc32(key.encode())), _naming_value(key, value)


class PartitionsBackup(LogsBackup):
    """The backup hooks of the partitions. `fdn.runtime.parts.backup_hooks` calls them in a fixed order.

    A backup calls `copy` while writes go on, makes the cut, which fills `held`, and then calls `export`. A restore
    calls `conflicts`, `prepare`, `restore` for each record, `verify` and `commit`.

    A restore adds the checksum of each written row to `_unverified_sums`, and subtracts that of the row it replaces.
    `verify` subtracts the rows that it reads back, so each restored item must end at 0.

    A record's kind is the number of its partition. The item `outbox` accompanies every other item.
    """

    def __init__(self, run: BackupRun, part: str) -> None:
        super().__init__(run, part)
        self._copied: dict[str, tuple[LogMetadata, int]] = {}  # the metadata and the last copied index, by partition
        # the restored rows that are not written yet, by partition
        self._waiting: dict[str, list[BackupRow]] = collections.defaultdict(list)
        self._waiting_bytes = 0
        # the items being restored
        self._names: Collection[str] = ()
        # By item: the checksums of the written rows, minus those of the rows that were replaced or read back.
        self._unverified_sums = collections.Counter[str]()
        self._read_at: dict[str, float] = {}  # the last read of each log that the backup still needs

    def is_data(self, record: BackupRecord) -> bool:
        return any(value is not None and self._is_counted(key) for key, value in record.rows)

    async def keep_alive(self) -> None:
        stale_at = self.kernel.loop.time() - _FOLLOW_S
        rows = [self.logs.catalog.metadata(name) for name, at in self._read_at.items() if at < stale_at]
        await gather_bounded(rows, lambda metadata: self.request_log(metadata, "applied", timeout_s=_REQUEST_TIMEOUT_S))

    async def copy(self) -> AsyncIterator[BackupRecord]:
        loop = self.kernel.loop
        follows_at = loop.time() + _FOLLOW_S
        for metadata in await self.read_metadata():
            if metadata.restoring:
                raise Conflict("the restore of tasks and actors is unfinished", hint="repeat `fdn restore` first")
            self._read_at[metadata.name] = loop.time()
            # `applied` is the index up to which the table holds the log. With `"\0"` appended, a key gives the next
            # possible one.
            applied, start = await self.request_log(metadata, "applied"), ""
            while page := await self.request_log(metadata, "page", (applied, start), list[BackupRow]):
                start = page[-1][0] + "\0"
                for record in self._records(metadata, page, is_page=True):
                    yield record
                # Keep reading the logs of the partitions that are already copied, so that their leaders do not trim
                # them.
                if loop.time() >= follows_at:
                    for former, _ in list(self._copied.values()):
                        async for record in self._changes(former, None):
                            yield record
                    follows_at = loop.time() + _FOLLOW_S
            self._copied[metadata.name] = metadata, applied

    async def export(self) -> AsyncIterator[BackupRecord]:
        for metadata, index in self.held.values():
            if self._copied.setdefault(metadata.name, (metadata, 0))[0].uid != metadata.uid or metadata.restoring:
                raise Conflict(f"partition {metadata.name} was replaced during the backup", hint="run the backup again")
            self._read_at.setdefault(metadata.name, self.kernel.loop.time())
            async for record in self._changes(metadata, index):
                yield record
            del self._read_at[metadata.name]

    async def _changes(self, metadata: LogMetadata, until: int | None) -> AsyncIterator[BackupRecord]:
        """Yield the next changes, up to the index `until`, or up to the present commit."""
        while until is None or self._copied[metadata.name][1] < until:
            after = self._copied[metadata.name][1]
            self._read_at[metadata.name] = self.kernel.loop.time()
            commit, batches = await self.request_log(metadata, "changes", after, tuple[int, list[tuple[int, bytes]]])
            until, merged = commit if until is None else until, dict[str, bytes | None]()
            for index, changes in batches:
                if index <= until:
                    merged.update(_decode_changes(changes) if changes else {})
                    self._copied[metadata.name] = metadata, index
            for record in self._records(metadata, merged.items(), is_page=False):
                yield record
            if not batches and after < until:  # only the followers' disks hold the next batch yet
                await asyncio.sleep(_POLL_S)

    def _records(self, metadata: LogMetadata, rows: Iterable[BackupRow], *, is_page: bool) -> Iterator[BackupRecord]:
        """Group rows into one backup record per item. Cached replies are left out."""
        items: dict[str, list[BackupRow]] = collections.defaultdict(list)
        for each in rows:
            if each[0].partition("/")[2].startswith(REPLY_CACHE_PREFIX):  # no sender retries a request after a restore
                continue
            items[SHARED if each[0].startswith(_OUTBOX) else self._name_of(each[0], b"")].append(each)
        for name, some in items.items():
            count = sum(self._is_counted(key) for key, _ in some) if is_page else 0
            yield BackupRecord(self.part, name, metadata.name, some, count)

    def _tenant(self, name: str) -> TenantBackup:
        if not isinstance(hook := self.run.hook(name), TenantBackup):
            raise NotFound(f"{name[:100]!r} stores nothing in the partitions", hint="upgrade fdn")
        return hook

    def _name_of(self, key: str, value: bytes) -> str:
        if key.startswith(_OUTBOX):
            # The third segment of an outbox entry's key is the receiving tenant.
            return self._tenant(key.split("/")[2]).name_of_request(value)
        tenant, _, rest = key.partition("/")
        return self._tenant(tenant).name_of(rest)

    def _is_counted(self, key: str) -> bool:
        tenant, _, rest = key.partition("/")
        return tenant == OUTBOX or self._tenant(tenant).is_counted(rest)

    # -- a restore

    async def conflicts(self, names: Collection[str]) -> list[str]:
        async def used(metadata: LogMetadata) -> list[str]:
            async for keys in self._existing_keys(metadata, names):
                if found := {name for key, name in keys if self._is_counted(key)}:
                    return list(found)
            return []

        return sorted({name for found in await gather_bounded(await self.read_metadata(), used) for name in found})

    async def endangered(self, used: list[str]) -> list[str]:
        return [] if all(it.restoring for it in await self.read_metadata()) else used

    async def leftovers(self, names: Collection[str]) -> list[str]:
        if not any(it.restoring for it in await self.read_metadata()):
            return []
        # `SHARED` reopens the partitions even if the restore's record names no items.
        return sorted({SHARED, *self.run.partition_items}.difference(names))

    async def prepare(self, names: Collection[str]) -> None:
        async def clear(metadata: LogMetadata) -> None:
            async for keys in self._existing_keys(metadata, names):
                if keys:
                    await self.request_log(metadata, "write", [(key, None) for key, _ in keys])

        self._names = names
        await (await self.kernel.load(PartitionsPart)).respond(CreatePartitions(), None)
        await self._reseal(restoring=True)
        await gather_bounded(await self.read_metadata(), clear)

    async def restore(self, record: BackupRecord) -> None:
        # `NAMES` are the partitions' names. The base class raises for any other kind.
        if record.kind not in NAMES:
            await super().restore(record)
        for key, value in record.rows:
            tenant, _, rest = key.partition("/")
            if tenant == OUTBOX:
                if value is not None and not self.run.wants(self._name_of(key, value)):
                    continue
                folder, _, position = key.rpartition("/")
                row = f"{folder}/-{position}", value  # sorts before the entries of this cluster's leaders
            else:
                row = key, value if value is None else self._tenant(tenant).restored(rest, value)
            self._waiting[record.kind].append(row)
            self._waiting_bytes += row_bytes(row)
        if self._waiting_bytes >= _WAITING_BYTES_MAX:
            await self._flush()

    async def verify(self) -> AsyncGenerator[None]:
        await self._flush()
        for metadata in await self.read_metadata():
            start = ""
            while page := await self._subtract(metadata, "page_sums", start):
                start = page[-1][0] + "\0"
                yield
        if lost := sorted(name for name in self._names if self._unverified_sums[name]):
            raise lost_in_restore(f"rows of {first_names(lost, _NAMES_SHOWN)}")

    async def _subtract(self, metadata: LogMetadata, operation: str, body: Any) -> list[_RowSum]:
        """Request the checksums of stored rows, subtract them from `_unverified_sums`, and return them."""
        sums: list[_RowSum] = await self.request_log(metadata, operation, body, list[_RowSum])
        self._count(sums, -1)
        return sums

    def _count(self, sums: Iterable[_RowSum], sign: int) -> None:
        for key, checksum, value in sums:
            self._unverified_sums[self._name_of(key, value)] += sign * checksum

    async def commit(self) -> None:
        await self._flush()
        for tenant in sorted({name.partition("/")[0] for name in self._names} - {SHARED}):
            await self._tenant(tenant).on_restored(self._names)
        await self._reseal(restoring=False)

    async def _flush(self) -> None:
        """Write the waiting rows to their partitions, and update the checksums that `verify` compares."""

        async def write(name: str) -> None:
            for page in paged(dict(self._waiting[name]).items()):
                await self._subtract(self.logs.catalog.metadata(name), "sums", [key for key, _ in page])
                await self.request_log(self.logs.catalog.metadata(name), "write", page)
                self._count((_row_sum(key, value) for key, value in page if value is not None), 1)

        await gather_bounded(list(self._waiting), write)
        self._waiting.clear()
        self._waiting_bytes = 0

    async def _reseal(self, *, restoring: bool) -> None:
        """End every leadership. The next one runs its tenants, unless the partition is being restored."""
        await self.declare(
            list(NAMES), lambda it: it.next_version(restoring=restoring, epoch=it.epoch + 1, leader="", boot=0)
        )
        await self.logs.ask_all(AwaitPartitions(self.logs.catalog.serial), timeout_s=_REQUEST_TIMEOUT_S)

    async def _existing_keys(
        self, metadata: LogMetadata, names: Collection[str]
    ) -> AsyncIterator[list[tuple[str, str]]]:
        """Yield this cluster's keys that belong to the items `names`, each with its item, in pages."""
        start = ""
        while page := await self.request_log(metadata, "keys", start, list[tuple[str, bytes]]):
            start = page[-1][0] + "\0"
            yield [(key, name) for key, value in page if (name := self._name_of(key, value)) in names]
