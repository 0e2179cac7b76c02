"""Backup and restore of streams: the items `streams/NAME`, each with its events, consumer groups and dead letters.

`StreamsBackup` drives a backup or a restore, and `StreamBackupServer` serves its requests on each stream's leader. Most
events are copied before the *cut*, the point in time that the backup represents. The rest, and the replicated state,
are exported as of the cut.

A restored stream keeps the sequence numbers and times of its events. A gap follows, so that no number is used twice.
"""

import asyncio
import contextlib
import dataclasses
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Iterator
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from fdn.errors import Conflict, Error, NoQuorum, NotFound, NotLeader
from fdn.runtime.parts.backup_hooks import VOID, BackupRecord, BackupRow, BackupRun, lost_in_restore, paged
from fdn.services.log.backup import LogBackupRequest, LogBackupServer, LogsBackup, gather_bounded
from fdn.services.log.checksums import state_digest
from fdn.services.log.disk import StreamDisk
from fdn.services.log.placement import REPLICAS_DEFAULT, ranked
from fdn.services.log.records import LogBatch, LogMetadata, StreamPolicy, WithdrawnSubject
from fdn.services.log.replica_driver import ReplicaDriver
from fdn.services.log.replication import LogReplica
from fdn.services.log.settings import StreamingSettings
from fdn.services.streams.requests import AwaitCatalog
from fdn.services.streams.stream_leader import StreamLeader
from fdn.values.entropy import random_bytes

__all__ = ("RestoringStream", "StreamBackupServer", "StreamsBackup")

_PREFIX: Final = "streams/"
_PUBLISHERS: Final = "fdn.p/"  # state keys for publisher processes; not backed up, because those end with their cluster
# state keys for event ids; a restore renames them, because the new log reuses their batch indexes
_IDS: Final = "fdn.i/"
_STATE_KEPT_S: Final = 600.0  # how long a leader keeps the state at a cut after the last request for it
_POLL_S: Final = 0.005
_REQUEST_TIMEOUT_S: Final = 3.0
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.decode
_Events = tuple[int, float, bytes]  # a batch's last sequence number, its time, and its events


class _StreamAtCut(msgspec.Struct):
    """A stream's policy, its range of sequence numbers and its former subjects at the cut."""

    policy: StreamPolicy
    first: int
    last: int
    gaps: tuple[tuple[int, int], ...] = ()
    withdrawn: tuple[WithdrawnSubject, ...] = ()


@dataclasses.dataclass(slots=True)
class _Checksums:
    """The checksums of a stream's batches up to the sequence number `last`, and of its consumer groups."""

    last: int = 0
    events: int = 0
    groups: int = 0

    def add(self, batches: Iterable[_Events]) -> None:
        for last, _, events in batches:
            if last > self.last:
                self.last = last
                self.events = zlib.crc32(events, zlib.crc32(b"%d" % last, self.events))


def _groups_checksum(state: dict[str, bytes]) -> int:
    return state_digest(row for row in state.items() if not row[0].startswith("fdn."))  # remembered ids may expire


class RestoringStream(StreamLeader):
    """The leader of a stream that a restore is filling. Its batches keep their times from the backup."""

    def __init__(
        self,
        copy: LogReplica,
        loaded: Any,
        disk: StreamDisk,
        settings: StreamingSettings,
        touch: Callable[[LogReplica], None],
    ) -> None:
        # With a wall clock of 0, the leader's own batches do not raise the log's time above that of the restored
        # events.
        super().__init__(copy, loaded, disk, settings, lambda: 0.0, touch)
        self._tip = self._sequencer.tip

    async def fill(self, batches: list[_Events], changes: dict[str, bytes]) -> None:
        """Append the batches that the log lacks, and state changes. Return when a majority has them."""
        for last, time, events in batches:
            if last > self._tip.last:
                self._add(last, time, events, b"")
        if changes:
            self._add(self._tip.last, 0.0, b"", _encode(changes))
        while self.replica.durable_commit < self._tip.index and not self.ended:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        if self.ended:
            raise NotLeader(f"this node has stopped leading stream {self.name}")

    def _add(self, last: int, time: float, events: bytes, changes: bytes) -> None:
        tip = self._tip
        header = tip.index + 1, self.epoch, last, max(time, tip.time), tip.total_bytes + len(events)
        self._tip = LogBatch(*header)
        self._touch(self.replica)
        self.replica.append(LogBatch(*header, events, changes), self._loop.time())


class StreamBackupServer(LogBackupServer):
    """Serves the backup requests `events`, `state`, `fill` and `state_sum` on a stream's leader."""

    def __init__(self) -> None:
        super().__init__()
        # pages of the replicated state, by cut and stream uid
        self._states: dict[tuple[str, str], list[list[BackupRow]]] = {}
        # by cut: the timer that drops its pages
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def _position(self, leader: StreamLeader, cut: str) -> _StreamAtCut:
        """Snapshot a stream's replicated state for a cut, and return the stream's position."""
        rows = (row for row in leader.state.items() if not row[0].startswith(_PUBLISHERS))
        self._states[cut, leader.uid] = list(paged(rows))
        self._keep(cut)
        return _StreamAtCut(leader.replica.metadata.policy, leader.first, leader.last, leader.replica.metadata.gaps)

    def _keep(self, cut: str) -> None:
        if cut in self._timers:
            self._timers[cut].cancel()
        self._timers[cut] = asyncio.get_running_loop().call_later(_STATE_KEPT_S, self._forget, cut)

    def _forget(self, cut: str) -> None:
        del self._timers[cut]
        self._states = {key: pages for key, pages in self._states.items() if key[0] != cut}

    async def _handle_operation(
        self, driver: ReplicaDriver[Any], leader: StreamLeader, request: LogBackupRequest
    ) -> Any:
        if request.verb == "events":
            start, last, commit = _decode(request.body, type=int), leader.last, leader.replica.commit
            # From the sequence number `start`, with no limit on the time or on the number of events.
            first, _, batches = await driver.disk.run(driver.disk.store.read, leader.uid, start, 0.0, 2**62, commit)
            return first, last, [(it.last, it.time, it.events) for it in batches if it.events or it is batches[-1]]
        if request.verb == "state":
            if (pages := self._states.get((request.cut, leader.uid))) is None:
                raise Conflict(
                    f"stream {leader.name} has changed its leader after the cut", hint="run the backup again"
                )
            self._keep(request.cut)
            if (page := _decode(request.body, type=int)) < len(pages):
                return pages[page]
            pages.clear()
            return []
        if request.verb == "fill" and isinstance(leader, RestoringStream):
            return await leader.fill(*_decode(request.body, type=tuple[list[_Events], dict[str, bytes]]))
        if request.verb == "state_sum":
            # The third item of `load` is the log's state.
            return await driver.disk.run(lambda: _groups_checksum(driver.disk.store.load(leader.uid)[2]))
        raise NotFound(f"stream {leader.name} takes no backup request {request.verb[:100]!r} now")


class StreamsBackup(LogsBackup):
    """Backs up and restores all streams. A stream's backup records are `policy`, `events`, `state` and `end`.

    A backup calls `copy` while writes go on, makes the cut, which fills `held`, and then calls `export`. A restore
    calls `conflicts`, then `restore` for each record, `verify` and `commit`.

    The `policy` record creates a new log with `restoring` set, which serves nobody. `commit` clears that flag, and
    raises the epoch, so that an ordinary leader replaces the `RestoringStream`.
    """

    def __init__(self, run: BackupRun, part: str) -> None:
        super().__init__(run, part)
        # the uid of each stream whose `policy` record is written, by name
        self._uids: dict[str, str] = {}
        self._copied: dict[str, int] = {}  # the last copied sequence number, by uid
        # the last sequence number that retention removed before it was copied, by uid
        self._removed: dict[str, int] = {}
        # the stores that can take a replica; `conflicts` finds them at the start of a restore
        self._stores: list[str] = []
        self._leftovers: list[str] = []  # the items of an unfinished restore that this one removes
        self._ends: dict[str, _StreamAtCut] = {}
        self._written: dict[str, _Checksums] = {}  # the checksums of the restored data, by stream name

    async def copy(self) -> AsyncIterator[BackupRecord]:
        for row in await self.read_metadata():
            for record in self._begin(row):
                yield record
            try:
                async for record in self._events(row, None):
                    yield record
            except Error:
                if self.logs.catalog.metadata(row.name).uid == row.uid:
                    raise

    async def export(self) -> AsyncIterator[BackupRecord]:
        # These streams were deleted before the cut. `VOID` cancels an item's earlier records.
        for name in sorted(self._uids.keys() - self.held.keys()):
            yield BackupRecord(self.part, _PREFIX + name, VOID)
        for row, position in self.held.values():
            name, end, number = _PREFIX + row.name, msgspec.convert(position, _StreamAtCut), 0
            for record in self._begin(row):
                yield record
            while page := await self.request_log(row, "state", number, list[BackupRow]):
                yield BackupRecord(self.part, name, "state", page)
                number += 1
            async for record in self._events(row, end.last):
                yield record
            end.first = max(end.first, min(end.last, self._removed.get(row.uid, 0)) + 1)
            end.withdrawn = row.withdrawn
            yield BackupRecord(self.part, name, "end", [("", _encode(end))])

    async def keep_alive(self) -> None:
        for row in {row.leader: row for row, _ in self.held.values()}.values():  # a request renews the whole cut
            with contextlib.suppress(Error):
                await self.request_log(row, "state", 0, timeout_s=_REQUEST_TIMEOUT_S)

    def _begin(self, row: LogMetadata) -> Iterator[BackupRecord]:
        """Yield a stream's `policy` record once. If the stream was created anew, first void its earlier records."""
        if row.restoring:
            raise Conflict(f"the restore of stream {row.name} is unfinished", hint="repeat `fdn restore` first")
        if self._uids.get(row.name, row.uid) != row.uid:
            yield BackupRecord(self.part, _PREFIX + row.name, VOID)
        if self._uids.get(row.name) != row.uid:
            self._uids[row.name], self._copied[row.uid] = row.uid, 0
            yield BackupRecord(self.part, _PREFIX + row.name, "policy", [("", _encode(row.policy))])

    async def _events(self, row: LogMetadata, until: int | None) -> AsyncIterator[BackupRecord]:
        """Yield the next events, up to the sequence number `until`, or up to the stream's present end."""
        while until is None or self._copied[row.uid] < until:
            copied = self._copied[row.uid]
            first, last, batches = await self.request_log(row, "events", copied + 1, tuple[int, int, list[_Events]])
            until = last if until is None else until
            # Retention has removed events before they were copied.
            if first > copied + 1:
                self._removed[row.uid] = self._copied[row.uid] = copied = first - 1
            if taken := [it for it in batches if it[0] <= until]:
                self._copied[row.uid] = taken[-1][0]
                rows: list[BackupRow] = [("", _encode(it)) for it in taken if it[2]]
                count = row.count(max(copied, row.purged), taken[-1][0])
                yield BackupRecord(self.part, _PREFIX + row.name, "events", rows, count)
            elif batches:
                return
            elif copied < until:  # only the followers' disks hold the next batch yet
                await asyncio.sleep(_POLL_S)

    # -- a restore

    async def conflicts(self, names: Collection[str]) -> list[str]:
        async def has_events(row: LogMetadata) -> bool:
            with contextlib.suppress(Error):
                return row.restoring or bool((await self.logs.send_to_leader(row.name, "info", None))["events"])
            return True

        rows = [row for row in await self.read_metadata() if _PREFIX + row.name in names]
        replies = await self.logs.ask_all(AwaitCatalog(self.logs.catalog.serial), timeout_s=_REQUEST_TIMEOUT_S)
        self._stores = [copy for copy in replies.answers.values() if copy and isinstance(copy, str)]
        if not self._stores:
            raise NoQuorum(
                "streams need a node with a data_dir and free disk space", hint="start nodes with --data-dir"
            )
        return [
            _PREFIX + row.name for row, used in zip(rows, await gather_bounded(rows, has_events), strict=True) if used
        ]

    async def endangered(self, used: list[str]) -> list[str]:
        return [name for name in used if not self.logs.catalog.metadata(name.removeprefix(_PREFIX)).restoring]

    async def leftovers(self, names: Collection[str]) -> list[str]:
        closed = (_PREFIX + row.name for row in await self.read_metadata() if row.restoring)
        self._leftovers = [name for name in closed if name not in names and self.run.wants(name)]
        return self._leftovers

    async def prepare(self, names: Collection[str]) -> None:
        def deleted(row: LogMetadata) -> LogMetadata:
            return LogMetadata(row.name, version=row.version + 1) if row.restoring else row

        await self.declare([name.removeprefix(_PREFIX) for name in self._leftovers], deleted)

    async def restore(self, record: BackupRecord) -> None:
        name, values = record.name.removeprefix(_PREFIX), [value or b"" for _, value in record.rows]
        row = self.logs.catalog.metadata(name)
        if record.kind == "policy":
            await self._create(name, _decode(values[0], type=StreamPolicy))
            self._written[name] = _Checksums()
        elif record.kind == "events":
            await self.request_log(row, "fill", ([msgspec.Raw(it) for it in values], {}))
            self._written[name].add(_decode(it, type=_Events) for it in values)
        elif record.kind == "state":
            keys = (key.replace(_IDS, f"{_IDS}-", 1) if key.startswith(_IDS) else key for key, _ in record.rows)
            state = dict(zip(keys, values, strict=True))
            await self.request_log(row, "fill", ([], state))
            self._written[name].groups ^= _groups_checksum(state)
        elif record.kind == "end":
            end = self._ends[name] = _decode(values[0], type=_StreamAtCut)
            # A batch without events moves the sequence number to the end of the gap.
            gap = [(self._floor(end), 0.0, b"")]
            await self.request_log(row, "fill", (gap, {}))
            self._written[name].add(gap)

    async def verify(self) -> AsyncGenerator[None]:
        for name in self._ends:
            row = self.logs.catalog.metadata(name)
            written = self._written[name]
            stored = _Checksums()
            while stored.last < written.last:
                start = stored.last + 1
                _, _, batches = await self.request_log(row, "events", start, tuple[int, int, list[_Events]])
                stored.add(batches)
                if stored.last < start:
                    break
                yield
            if stored.events != written.events:
                raise lost_in_restore(f"events of {_PREFIX}{name}")
            if await self.request_log(row, "state_sum") != written.groups:
                raise lost_in_restore(f"consumer groups of {_PREFIX}{name}")

    async def commit(self) -> None:
        def opened(row: LogMetadata) -> LogMetadata:
            end = self._ends[row.name]
            gaps = (*end.gaps, (end.last, self._floor(end)))
            row = replace(row, policy=end.policy, purged=end.first - 1, gaps=gaps, withdrawn=end.withdrawn)
            return row.next_version(restoring=False, epoch=row.epoch + 1, leader="", boot=0)

        await self.declare(list(self._ends), opened)
        await self.logs.ask_all(AwaitCatalog(self.logs.catalog.serial), timeout_s=_REQUEST_TIMEOUT_S)

    def _floor(self, end: _StreamAtCut) -> int:
        """Return the sequence number at which the gap after the restored events ends."""
        # `run.floor` is above every sequence number that the backed-up cluster has issued.
        return max(self.run.floor, end.last + 1)

    async def _create(self, name: str, policy: StreamPolicy) -> None:
        catalog = self.logs.catalog
        replicas = tuple(ranked(name, self._stores)[: policy.copies or REPLICAS_DEFAULT])
        if len(replicas) < policy.copies:
            self.run.notes.append(
                f"stream {name} has {len(replicas)} of its {policy.copies} copies; "
                f"add nodes, or run `fdn stream update {name} --copies {len(replicas)}`"
            )

        def created(row: LogMetadata) -> LogMetadata:
            for other in (it for pattern in policy.subjects for it in catalog.overlapping(pattern)):
                if other != name and catalog.metadata(other).uid:
                    text = f"the subjects of stream {name} overlap those of stream {other}"
                    raise Conflict(text, hint=f"delete or change {other}, and repeat the restore")
            uid = random_bytes(8).hex()
            return LogMetadata(name, uid, row.version + 1, policy, epoch=1, copies=replicas, restoring=True)

        await catalog.declare(name, created)
        # publishers must wait from here on
        await self.logs.ask_all(AwaitCatalog(catalog.serial), timeout_s=_REQUEST_TIMEOUT_S)
