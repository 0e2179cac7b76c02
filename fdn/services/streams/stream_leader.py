"""The leader's side of one stream, for one epoch: it appends events and state changes, and serves reads.

Writes use group commit. One batch is in flight to the replicas at a time, and `Sequencer` collects new writes for the
next batch meanwhile. Publishers and writers are acknowledged when their batch is committed.

A new leader first appends an empty batch. Its commit also commits the batches of earlier epochs, and sets `is_ready`.
"""

import asyncio
import contextlib
import functools
import logging
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from fdn.errors import Corrupt, Error, NotLeader, Overloaded, Unreachable, may_have_run
from fdn.services.log.disk import StreamDisk, damage_for_caller
from fdn.services.log.messages import Submission
from fdn.services.log.records import EventPage, LogBatch, events_of
from fdn.services.log.replication import LogReplica
from fdn.services.log.reply_cache import LogReplyCache
from fdn.services.log.settings import StreamingSettings
from fdn.services.streams.sequencer import Sequencer
from fdn.values.wildcards import overlap

__all__ = ("StreamLeader",)

_log = logging.getLogger(__name__)
# the prefix of the state keys that hold `request_replies`
_REQUESTS_PREFIX: Final = "fdn.o/"
_WAIT_S_MAX: Final = 300.0
_DISK_LAG_S: Final = 0.1  # the delay before a reader retries for events that only the followers' disks hold
_FAILOVER_S: Final = 10.0  # how long a reader on a damaged leader waits for the failover
_RECENT_MAX: Final = 32
_RECENT_BYTES_MAX: Final = 512 * 1024
_Done = Callable[[list[int] | Error], None]


class _Waiters:
    """The publishers and the writers of state that wait for one batch."""

    __slots__ = ("publishers", "size", "writers")

    def __init__(self) -> None:
        # each publisher's callback, and the positions of its duplicates
        self.publishers: list[tuple[_Done, list[int]]] = []
        self.writers: list[asyncio.Future[None]] = []
        self.size = 0


class StreamLeader:
    """One leadership of one stream, on the user's loop.

    Args:
        replica: This node's replica of the stream.
        loaded: The result of `StreamStore.load`.
        touch: Marks the replica as active, so that its owner services it.

    Attributes:
        state: The replicated state, which survives retention. Keys that start with `fdn.` are reserved.
        last: The newest committed sequence number.
        base: The header of the newest batch that retention has removed.
        is_ready: Whether all earlier epochs are committed.
        ended: Whether the leadership has ended.
        on_commit: Callbacks for each batch that makes `last` grow.
        on_end: Callbacks for the end of the leadership.
    """

    def __init__(
        self,
        replica: LogReplica,
        loaded: tuple[LogBatch, LogBatch, dict[str, bytes]],
        disk: StreamDisk,
        settings: StreamingSettings,
        wall: Callable[[], float],
        touch: Callable[[LogReplica], None],
    ) -> None:
        self.replica = replica
        self.name, self.uid, self.epoch = replica.metadata.name, replica.metadata.uid, replica.metadata.epoch
        # `tip` is the header of the log's last batch.
        self.base, tip, state = loaded
        # A recovered replica may end before the last purge point. Skip to that point, or the purge would remove new
        # events too.
        tip = msgspec.structs.replace(tip, last=max(tip.last, replica.metadata.purged))
        self.state: Mapping[str, bytes] = state
        self.last, self._total_bytes = tip.last, tip.total_bytes
        self.is_ready = self.ended = False
        self.on_commit: list[Callable[[LogBatch], None]] = []
        self.on_end: dict[Callable[[], None], None] = {}
        self._disk = disk
        self._settings = settings
        self._wall = wall
        self._touch = touch
        self._loop = asyncio.get_running_loop()
        self._sequencer = Sequencer(self.epoch, tip, state, settings.ids_max)
        self._state_bytes = sum(_size(key, value) for key, value in state.items())
        # why full disks refuse new events; empty while they do not
        self._refusal = ""
        self._warns_at = 1  # the number of forgotten ids at which the next warning is logged
        self._readers: set[asyncio.Future[None]] = set()
        self._recent: list[tuple[int, LogBatch]] = []  # committed batches, each with its first sequence
        self._next = _Waiters()
        self._in_flight: tuple[LogBatch, _Waiters] | None = None
        self._append()

    @property
    def first(self) -> int:
        """The oldest retained sequence number; `last + 1` in an empty stream."""
        row = self.replica.metadata
        removed = row.before(self.last, row.policy.events_max) if row.policy.events_max else 0
        return row.outside_gaps(max(self.base.last, row.purged, removed) + 1)

    @property
    def size(self) -> int:
        """The size of the stored events in bytes."""
        return self._total_bytes - self.base.total_bytes

    @functools.cached_property
    def request_replies(self) -> LogReplyCache:
        """The stored replies to the stream's latest idempotent requests."""
        rows = (row for row in self.state.items() if row[0].startswith(_REQUESTS_PREFIX))
        return LogReplyCache(_REQUESTS_PREFIX, rows, self._settings.answer_bytes)

    def write(self, changes: Mapping[str, bytes | None]) -> asyncio.Future[None]:
        """Change the state atomically; None deletes a key. The future ends when a majority has the change on disk.

        Raises:
            Overloaded: The state would grow past `streaming.state_bytes_max`.
        """
        future = self._loop.create_future()
        if self.ended:
            self._abandon(future)
            return future
        growth = sum(_size(key, value) - _size(key, self.state.get(key)) for key, value in changes.items())
        if growth > 0 and self._state_bytes + growth > self._settings.state_bytes_max:
            raise Overloaded(
                f"the state of stream {self.name} exceeds streaming.state_bytes_max={self._settings.state_bytes_max}",
                hint="retry or drop dead letters, or raise the setting",
            )
        self._state_bytes += growth
        self._sequencer.write(changes)
        if not self._next.writers:
            self._loop.call_soon(self._flush)
        self._next.writers.append(future)
        return future

    async def read(
        self, start: int, *, since: float = 0.0, pattern: str = ">", limit: int = 4096, wait_s: float = 0.0
    ) -> EventPage:
        """Return committed events in order. A page may be empty although `next` has advanced.

        Args:
            start: The first sequence number.
            since: The earliest wall time.
            pattern: Selects the subjects.
            limit: The maximum number of events.
            wait_s: The longest wait for an event, at the end of the stream.
        """
        start = self.replica.metadata.outside_gaps(start)
        if wait_s > 0 and max(start, self.first) > self.last and not self.ended:
            await self._wait(min(wait_s, _WAIT_S_MAX))
        first, last, limit = self.first, self.last, max(1, min(limit, 2**31))
        start = max(start, first)
        if start > last:
            return EventPage([], start, first, last)
        if self._recent and start >= self._recent[0][0] and since <= self._recent[0][1].time:
            batches = [it for begins, it in self._recent if it.last >= start and begins < start + limit]
        else:
            # A pattern may drop most events, so read more than `limit`.
            span = limit if pattern == ">" else max(limit, 4096)
            stored, start, batches = await self._read_disk(start, since, span)
            first = max(first, stored)
            if not batches and start <= last:
                await asyncio.sleep(_DISK_LAG_S)
        events = [event for batch in batches for event in events_of(batch)]
        if events:
            events, start = events[max(0, start - events[0].sequence) :], events[-1].sequence + 1
        if pattern != ">":
            wanted = {subject for subject in {event.subject for event in events} if overlap(pattern, subject)}
            events = [event for event in events if event.subject in wanted]
        return EventPage(events[:limit], events[limit].sequence if len(events) > limit else start, first, last)

    # -- for the streams part

    def submit(self, origin: str, submission: Submission, size: int, done: _Done) -> None:
        """Store a publisher's events, and call `done` with the positions of the duplicates or with an error."""
        sequencer, limit = self._sequencer, self._settings.pending_bytes_max
        if self._refusal and sequencer.earlier_result(origin, submission) is None:
            done(self._full())
            return
        if self._next.size >= limit:
            hint = "publish less at once; `fdn stream info` shows slow copies"
            done(Overloaded(f"the leader of stream {self.name} holds streaming.pending_bytes_max={limit}", hint=hint))
            return
        duplicates = sequencer.submit(origin, submission, self._wall(), self.replica.metadata.policy.dedup_window)
        self._next.publishers.append((done, duplicates))
        self._next.size += size
        self._flush()
        if sequencer.forgotten >= self._warns_at:
            self._warns_at = 4 * sequencer.forgotten
            _log.warning(
                "stream %s forgot %d ids within its dedup_window; raise streaming.ids_max",
                self.name,
                sequencer.forgotten,
            )

    async def forget_ids(self) -> int:
        """Begin a purge: forget the events' ids, and return the last sequence number that the purge must remove."""
        last = self._sequencer.forget_ids()
        await self.write({})
        return last

    def refuse(self, reason: str) -> None:
        """Refuse new events because of full disks. An empty reason admits them again."""
        self._refusal = reason
        if reason:
            # These events are already in a batch or in the sequencer, and may still be committed.
            error = Overloaded(
                f"the outcome is unknown, and the event may still be delivered: {self._full().message}",
                hint="free disk space; repeat the publish only if it has an id=, or the event may be stored twice",
                disk_full=True,
            )
            self._fail_publishers(may_have_run(error))

    def on_progress(self) -> None:
        """Acknowledge the batch in flight if it is committed, and begin the next one."""
        if self._in_flight is not None and self.replica.commit >= self._in_flight[0].index:
            (batch, waiters), self._in_flight, self.is_ready = self._in_flight, None, True
            if batch.events:
                self._on_events(batch)
            for done, duplicates in waiters.publishers:
                done(duplicates)
            _wake(waiters.writers)
        self._flush()

    def on_swept(self, base: LogBatch) -> None:
        """Record the new `base` after retention has removed batches, and release the cached batches."""
        self.base, self._recent = base, []

    def end(self) -> None:
        """End the leadership, and fail all waiters. Publishers retry their submissions at the next leader."""
        self.ended = True
        self._fail_publishers(NotLeader(f"this node has stopped leading stream {self.name}"))
        for waiters in self._waiters():
            for future in waiters.writers:
                self._abandon(future)
        _wake(list(self._readers))
        for callback in self.on_end:
            self._loop.call_soon(callback)

    def _on_events(self, batch: LogBatch) -> None:
        recent = self._recent
        recent.append((self.last + 1, batch))
        while len(recent) > _RECENT_MAX or batch.total_bytes - recent[0][1].total_bytes > _RECENT_BYTES_MAX:
            del recent[0]
        self.last, self._total_bytes = batch.last, batch.total_bytes
        _wake(list(self._readers))
        for callback in self.on_commit:
            self._loop.call_soon(callback, batch)

    async def _read_disk(self, start: int, since: float, limit: int) -> tuple[int, int, list[LogBatch]]:
        """Read from the store. Damage ends this leadership, and the reader's node then retries at the next leader."""
        try:
            return await self._disk.run(self._disk.store.read, self.uid, start, since, limit, self.replica.commit)
        except Corrupt as error:
            if len(self.replica.metadata.copies) == 1:
                raise
            ends_at = self._loop.time() + _FAILOVER_S
            while not self.ended and (left_s := ends_at - self._loop.time()) > 0:
                await self._wait(left_s)
            raise damage_for_caller(error, self.replica.metadata) from error

    async def _wait(self, seconds: float) -> None:
        """Wait until new events are committed, the leadership ends, or `seconds` have passed."""
        self._readers.add(grown := self._loop.create_future())
        try:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(grown, seconds)
        finally:
            self._readers.discard(grown)

    def _flush(self) -> None:
        if (self._next.publishers or self._next.writers) and not self.ended and self.replica.may_append:
            self._append()

    def _append(self) -> None:
        batch = self._sequencer.cut(self._wall())
        self._in_flight, self._next = (batch, self._next), _Waiters()
        self._touch(self.replica)
        self.replica.append(batch, self._loop.time())

    def _waiters(self) -> list[_Waiters]:
        return [self._next] if self._in_flight is None else [self._in_flight[1], self._next]

    def _fail_publishers(self, error: Error) -> None:
        for waiters in self._waiters():
            # Placeholders stay in the list, because the events are in the sequencer and still need a batch.
            failed, waiters.publishers = waiters.publishers, [(lambda _: None, []) for _ in waiters.publishers]
            for done, _ in failed:
                done(error)

    def _abandon(self, future: asyncio.Future[None]) -> None:
        if not future.done():
            future.set_exception(Unreachable(f"this node has stopped leading stream {self.name}", hint="try again"))
            future.exception()  # a writer need not await the future

    def _full(self) -> Overloaded:
        return Overloaded(
            f"stream {self.name} takes no new events: {self._refusal}",
            hint="free disk space, add a node, or lower the stream's keep, events_max or bytes_max",
            disk_full=True,
        )


def _size(key: str, value: bytes | None) -> int:
    """Return an entry's size for `streaming.state_bytes_max`. The reserved keys do not count."""
    return 0 if value is None or key.startswith("fdn.") else len(key) + len(value)


def _wake(futures: list[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)
