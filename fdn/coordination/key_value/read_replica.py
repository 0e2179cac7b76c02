"""A read replica of the key-value store on a node without the Raft log, for reads that may be slightly stale.

The replica starts with the first such read, and is dropped after `_IDLE_S` without one. It learns committed changes in
two ways:

- The leader pushes them to all read replicas, along the broadcast trees where links are few. This is fast.
- About every second, the replica polls a node that holds the log (anti-entropy). All replicas follow one log, so
  comparing revisions is enough. The poll repairs what was missed.

Only the poll bounds the staleness, because the receiver of a pushed message cannot know how long it took.
"""

import asyncio
import logging
import math
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.consensus.machine import Get, KeyValue, MachineLimits, TxnResult
from fdn.coordination.requests.messages import (
    CatchUpReply,
    CatchUpRequest,
    ConsensusReply,
    ConsensusRequest,
    ConsensusRequestKind,
    KeyChangeBatch,
)
from fdn.coordination.requests.requester import OnReply
from fdn.errors import Denied, Error
from fdn.scopes.background import cancel_all, done_within, settle, start_task

if TYPE_CHECKING:
    from fdn.consensus.machine.kv_store import KeyValueStore

__all__ = ("KvReadReplica",)

_log = logging.getLogger(__name__)
_POLL_S: Final = 1.0
_GAP_JITTER_S: Final = 0.2  # after a missed batch, poll at a random point in this time, to spread the load
_IDLE_S: Final = 60.0  # the replica is dropped after this time without a read
_TIMEOUT_S: Final = 5.0
_encode = msgspec.msgpack.Encoder().encode
_gets = msgspec.msgpack.Decoder(Get)


class KvReadReplica:
    """A local, possibly stale replica of the key-value store. It belongs to the control plane's loop.

    Args:
        send_request: Sends a request to a log replica, as `Requester.send_request` does.
        rng: Spreads the polls over time.
        bytes_max: The limit for keys and values. A larger store is not loaded, and 0 disables the replica.
        on_active_changed: Called when `is_active` has changed.
    """

    def __init__(
        self,
        send_request: Callable[[ConsensusRequestKind, bytes, float, OnReply, float], None],
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        bytes_max: int,
        on_active_changed: Callable[[], None],
    ) -> None:
        self._send_request = send_request
        self._loop = loop
        self._rng = rng
        self._bytes_max = bytes_max
        self._on_active_changed = on_active_changed
        self._store: KeyValueStore | None = None  # None until the first load
        self._revision = 0
        self._as_of = -math.inf  # the replica contains every write acknowledged before this loop time
        # The loop time of the last read, for `_IDLE_S`.
        self._read_at = -math.inf
        # The earliest next start, after a denial or a store that was too large.
        self._not_before = -math.inf
        self._task: asyncio.Task[None] | None = None
        # Set when a broadcast has shown a gap, so that the next poll comes early.
        self._missed = asyncio.Event()

    @property
    def is_active(self) -> bool:
        """Whether this node keeps a replica, and so wants the leader's broadcasts."""
        return self._task is not None

    def can_serve(self, max_age_s: float) -> bool:
        """Return whether the replica is loaded and at most `max_age_s` old (0: any age). Start it if necessary."""
        self._read_at = now = self._loop.time()
        if self._task is None and self._bytes_max and now >= self._not_before:
            self._task = start_task(self._run(), self._loop)
            self._on_active_changed()
        return self._as_of > -math.inf and (not max_age_s or now - self._as_of <= max_age_s)

    def serve(self, request: ConsensusRequest) -> ConsensusReply:
        """Serve a `LOCAL_READ`. Call this only after `can_serve` has returned true."""
        assert self._store is not None
        entries = self._store.get(_gets.decode(request.body))
        return ConsensusReply(
            request.id, TxnResult(True, (entries,), self._revision), age_s=self._loop.time() - self._as_of
        )

    def on_changes(self, batch: KeyChangeBatch) -> None:
        """Apply a batch of changes that the leader has broadcast. After a gap, poll soon instead."""
        if self._store is None or batch.revision <= self._revision:
            return
        if batch.since > self._revision:
            self._missed.set()
            return
        self._store.apply_changes([change for change in batch.changes if change.revision > self._revision])
        self._revision = batch.revision

    async def close(self) -> None:
        """Drop the replica. Idempotent."""
        await cancel_all(self._task)

    async def _run(self) -> None:
        """Poll until the replica is idle, too large or denied, and then drop it."""
        try:
            while self._loop.time() - self._read_at < _IDLE_S and self._loop.time() >= self._not_before:
                try:
                    await self._catch_up()
                except Denied:  # this node may not read everything
                    self._not_before = self._loop.time() + _IDLE_S
                except Error as error:  # the replica ages meanwhile, and its replies state their age
                    _log.debug("the copy of the keys cannot be compared: %s", error)
                self._missed.clear()
                if await done_within(_POLL_S * self._rng.uniform(0.75, 1.25), self._missed.wait()):
                    await asyncio.sleep(self._rng.uniform(0.0, _GAP_JITTER_S))
        finally:
            self._store, self._revision, self._as_of, self._task = None, 0, -math.inf, None
            self._on_active_changed()

    async def _catch_up(self) -> None:
        """Fetch and apply everything that the replica lacks."""
        needed = 0  # the pages of a full load come from several revisions, up to this one
        while True:
            sent_at = self._loop.time()
            age_s, page = await self._fetch(CatchUpRequest(self._revision))
            # The reply has entries instead of changes: the replica needs a full load.
            if page.rows is not None:
                needed = await self._load(page)
                continue
            assert self._store is not None
            self._store.apply_changes(change for change in page.changes if change.revision > self._revision)
            self._revision = max(self._revision, page.revision)
            if not page.has_more and self._revision >= needed:
                # The replying node's own state was up to `age_s` old.
                self._as_of = max(self._as_of, sent_at - age_s)
                return

    async def _load(self, page: CatchUpReply) -> int:
        """Load all entries, page by page, and return the revision of the last page.

        The replica gets the first page's revision, so the next poll brings the changes made during the load.
        """
        from fdn.consensus.machine.kv_store import KeyValueStore

        began, entries, size = page.revision, list[KeyValue](), 0
        while page.rows:
            entries += page.rows
            size += sum(len(entry.key) + len(entry.value) for entry in page.rows)
            if size > self._bytes_max:
                self._not_before = self._loop.time() + _IDLE_S
                raise Error(f"the keys take more than consensus.copy_bytes_max={self._bytes_max}")
            # Revision 0 requests entries, from the key `page.next` on.
            _, page = await self._fetch(CatchUpRequest(0, page.next))
        store = KeyValueStore(MachineLimits())
        store.load(entries)
        self._store, self._revision, self._as_of = store, began, -math.inf
        return page.revision

    async def _fetch(self, request: CatchUpRequest) -> tuple[float, CatchUpReply]:
        """Send one catch-up request. Return the maximum staleness of the reply, and its content."""
        future: asyncio.Future[ConsensusReply] = self._loop.create_future()
        self._send_request(
            # `COPY` is a catch-up request. The last argument is the staleness that the replying node may have.
            ConsensusRequestKind.COPY,
            _encode(request),
            _TIMEOUT_S,
            lambda reply: settle(future, reply),
            _POLL_S,
        )
        reply = await future
        assert isinstance(reply.result, CatchUpReply)
        return reply.age_s, reply.result
