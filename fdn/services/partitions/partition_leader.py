"""The leader of one partition, for one epoch: it applies writes in memory at once, and replicates them in batches.

One batch is in flight at a time, and the writes that arrive meanwhile form the next ones. Reads see uncommitted writes,
through an overlay on the table on disk. The leader is ready once its first, empty batch is committed, which also
commits all earlier epochs.
"""

import asyncio
import collections
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec

from fdn.errors import BadRequest, Error, Overloaded, Unreachable
from fdn.services.log.batch_table import ROW_BYTES
from fdn.services.log.records import LogBatch
from fdn.services.log.replication import LogReplica
from fdn.services.partitions.overlay import RowOverlay, StoredRows

__all__ = ("WRITE_BYTES_MAX", "PartitionLeader")

WRITE_BYTES_MAX: Final = 32 * 1024 * 1024
_BATCH_BYTES: Final = 2 * 1024 * 1024  # a write that would pass this size begins the next batch
_UNFOLDED_FACTOR: Final = 4  # of `streaming.pending_bytes_max`
_encode = msgspec.msgpack.Encoder().encode


class _OpenBatch:
    __slots__ = ("changes", "index", "size", "writers")

    def __init__(self, index: int) -> None:
        self.index = index
        self.changes: dict[str, bytes | None] = {}
        self.size = 0
        # resolved when the batch is committed
        self.writers: list[asyncio.Future[None]] = []


class PartitionLeader:
    """One leadership of one partition, on the user's loop. `Table` describes reads and writes.

    Args:
        loaded: The result of `PartitionStore.load`.
        schedule_tick: Makes the driver include the replica in its next tick.

    Attributes:
        is_ready: Whether all earlier epochs are committed.
        ended: Whether the leadership has ended.
        on_end: Called at the end of the leadership.
    """

    def __init__(
        self,
        replica: LogReplica,
        loaded: tuple[LogBatch, LogBatch, dict[str, bytes | None]],
        stored: StoredRows,
        pending_bytes_max: int,
        wall: Callable[[], float],
        schedule_tick: Callable[[LogReplica], None],
    ) -> None:
        self.replica = replica
        self.number = int(replica.metadata.name)
        self.epoch = replica.metadata.epoch
        self.is_ready = self.ended = self._is_held = False
        self.on_end: Callable[[], None] = lambda: None
        # The headers of the last batch that is *folded* (applied to the table on disk) and of the last batch.
        self._folded, self._tip, changes = loaded
        self._rows = RowOverlay(stored)
        self._rows.apply(changes, self._tip.index)
        self._pending_bytes_max = pending_bytes_max
        self._wall = wall
        self._schedule_tick = schedule_tick
        self._loop = asyncio.get_running_loop()
        # why full disks refuse new work; empty while they do not
        self._disks_full = ""
        # the batches that are not appended yet; it begins with the epoch's first, empty one
        self._waiting = collections.deque([_OpenBatch(self._tip.index + 1)])
        self._waiting_bytes = 0
        self._in_flight: _OpenBatch | None = None
        self._append()

    @property
    def refusal(self) -> Error | None:
        """The error for new work, or None."""
        if self._disks_full:
            hint = "free disk space, or add a node with a data_dir; work that has been accepted goes on"
            return Overloaded(f"the cluster takes no new work: {self._disks_full}", hint=hint, disk_full=True)
        unfolded = self._tip.total_bytes - self._folded.total_bytes
        if max(self._waiting_bytes, unfolded // _UNFOLDED_FACTOR) >= (limit := self._pending_bytes_max):
            text = f"the leader of partition {self.number} holds streaming.pending_bytes_max={limit}"
            return Overloaded(text, hint="submit less at once; `fdn partition ls` shows slow copies")
        return None

    def get(self, key: str) -> bytes | None:
        """Return a row's value."""
        if self.ended:
            raise self._deposed_error()
        return self._rows.get(key)

    def scan(self, start: str, end: str, limit: int, reverse: bool = False) -> list[tuple[str, bytes]]:
        """Return the first or the last `limit` rows with `start <= key < end`."""
        if self.ended:
            raise self._deposed_error()
        return self._rows.scan(start, end, limit, reverse)

    def folders(self, prefix: str) -> Iterator[str]:
        """Yield each distinct key segment between `prefix` and the next slash, like the folders of a directory."""
        start = prefix
        # `\x7f` sorts after every printable ASCII character.
        while rows := self.scan(start, prefix + "\x7f", 1):
            name = rows[0][0][len(prefix) :].partition("/")[0]
            yield name
            start = f"{prefix}{name}0"  # the character after the slash

    def write(self, changes: Mapping[str, bytes | None]) -> asyncio.Future[None]:
        """Change rows atomically. The future ends when a majority has the change on disk."""
        future = self._loop.create_future()
        if self.ended:
            self._abandon(future)
            return future
        size, waiting = _checked_size(changes), self._waiting
        if not waiting:
            waiting.append(_OpenBatch(self._tip.index + 1))
            if self._in_flight is None:
                self._loop.call_soon(self._flush)
        elif waiting[-1].size + size > _BATCH_BYTES:
            waiting.append(_OpenBatch(waiting[-1].index + 1))
        batch = waiting[-1]
        batch.changes.update(changes)
        batch.size += size
        batch.writers.append(future)
        self._waiting_bytes += size
        self._rows.apply(changes, batch.index)
        return future

    async def committed(self) -> None:
        """Wait until a majority has every write so far. Unlike `write({})`, this proves no leadership."""
        if self._waiting or self.ended:
            await self.write({})
        elif self._in_flight is not None:
            self._in_flight.writers.append(future := self._loop.create_future())
            await future

    def hold(self, is_held: bool) -> None:
        """Stop or resume the sending of batches, so that the next leader can catch up."""
        self._is_held = is_held
        self._flush()

    # -- called by the driver: see `LogLeader`

    def refuse(self, reason: str) -> None:
        """Refuse new work because of full disks. An empty reason admits it again."""
        self._disks_full = reason

    def on_progress(self) -> None:
        """Acknowledge the batch in flight if it is committed, and begin the next one."""
        if (sent := self._in_flight) is not None and self.replica.commit >= sent.index:
            self._in_flight, self.is_ready = None, True
            for future in sent.writers:
                if not future.done():
                    future.set_result(None)
        self._flush()

    def on_swept(self, folded: LogBatch) -> None:
        """Drop the changes from memory that are now folded into the table on disk."""
        if folded.index > self._folded.index:
            self._folded = folded
            self._rows.release(folded.index)

    def end(self) -> None:
        """End the leadership. Members retry their requests at the next leader."""
        self.ended = True
        self.on_end()
        for batch in filter(None, (self._in_flight, *self._waiting)):
            for future in batch.writers:
                self._abandon(future)

    def _flush(self) -> None:
        if self._waiting and self._in_flight is None and self.replica.may_append and not (self.ended or self._is_held):
            self._append()

    def _append(self) -> None:
        batch = self._in_flight = self._waiting.popleft()
        self._waiting_bytes -= batch.size
        changes, tip = _encode(batch.changes) if batch.changes else b"", self._tip
        # The fields `index`, `epoch`, `last`, `time` and `total_bytes`. `last` counts events, and a partition has none.
        header = batch.index, self.epoch, 0, max(self._wall(), tip.time), tip.total_bytes + len(changes) + ROW_BYTES
        self._tip = LogBatch(*header)
        self._schedule_tick(self.replica)
        # The batch has no events, only changes.
        self.replica.append(LogBatch(*header, b"", changes), self._loop.time())

    def _deposed_error(self) -> Unreachable:
        return Unreachable(f"this node has stopped leading partition {self.number}", hint="try again")

    def _abandon(self, future: asyncio.Future[None]) -> None:
        if not future.done():
            future.set_exception(self._deposed_error())
            future.exception()  # a writer need not await the future


def _checked_size(changes: Mapping[str, bytes | None]) -> int:
    """Return the size of a write. One that could not be stored must fail now, before it is applied."""
    try:
        size = len("".join(changes).encode()) + len(b"".join(filter(None, changes.values())))
    except UnicodeEncodeError:
        raise BadRequest("a key is not valid Unicode", hint="remove its surrogate characters") from None
    if size > WRITE_BYTES_MAX:
        raise BadRequest(f"a write of {size} bytes exceeds the limit of {WRITE_BYTES_MAX}", hint="store less at once")
    return size
