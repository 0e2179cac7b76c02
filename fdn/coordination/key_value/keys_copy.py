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
from typing import Final

import msgspec

from fdn.background import cancel_all, done_within, settle, start_task
from fdn.consensus.machine import Get, KeyValue, MachineLimits, Store, TxnResult
from fdn.coordination.requests.messages import Answer, Copied, CopyFor, News, Question, QuestionKind
from fdn.coordination.requests.requester import Done
from fdn.errors import Denied, Error

__all__ = ("KeysCopy",)

_log = logging.getLogger("fdn.coordination.keys_copy")
_COMPARE_S: Final = 1.0
_GAP_S: Final = 0.2  # after a missed batch, poll at a random point in this time, to spread the load
_IDLE_S: Final = 60.0  # the replica is dropped after this time without a read
_TIMEOUT_S: Final = 5.0
_encode = msgspec.msgpack.Encoder().encode
_gets = msgspec.msgpack.Decoder(Get)


class KeysCopy:
    """A local, possibly stale replica of the key-value store. It belongs to the control plane's loop.

    Args:
        ask: Sends a request to a log replica, as `Requester.ask` does.
        rng: Spreads the polls over time.
        bytes_max: The limit for keys and values. A larger store is not loaded, and 0 disables the replica.
        on_kept: Called when `is_kept` has changed.
    """

    def __init__(
        self,
        ask: Callable[[QuestionKind, bytes, float, Done, float], None],
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        bytes_max: int,
        on_kept: Callable[[], None],
    ) -> None:
        self._ask = ask
        self._loop = loop
        self._rng = rng
        self._bytes_max = bytes_max
        self._on_kept = on_kept
        self._store: Store | None = None  # None until the first load
        self._revision = 0
        self._as_of = -math.inf  # the replica contains every write acknowledged before this loop time
        self._read_at = -math.inf
        self._not_before = -math.inf
        self._keeping: asyncio.Task[None] | None = None
        self._missed = asyncio.Event()

    @property
    def is_kept(self) -> bool:
        """Whether this node keeps a replica, and so wants the leader's broadcasts."""
        return self._keeping is not None

    def serves(self, max_age_s: float) -> bool:
        """Return whether the replica is loaded and at most `max_age_s` old (0: any age). Start it if necessary."""
        self._read_at = now = self._loop.time()
        if self._keeping is None and self._bytes_max and now >= self._not_before:
            self._keeping = start_task(self._keep(), self._loop)
            self._on_kept()
        return self._as_of > -math.inf and (not max_age_s or now - self._as_of <= max_age_s)

    def answer(self, question: Question) -> Answer:
        """Serve a `LOCAL_READ`. Call this only after `serves` has returned true."""
        assert self._store is not None
        rows = self._store.get(_gets.decode(question.body))
        return Answer(question.id, TxnResult(True, (rows,), self._revision), age_s=self._loop.time() - self._as_of)

    def on_news(self, news: News) -> None:
        """Apply a batch of changes that the leader has broadcast. After a gap, poll soon instead."""
        if self._store is None or news.revision <= self._revision:
            return
        if news.since > self._revision:
            self._missed.set()
            return
        self._store.follow([change for change in news.changes if change.revision > self._revision])
        self._revision = news.revision

    async def close(self) -> None:
        """Drop the replica. Idempotent."""
        await cancel_all(self._keeping)

    async def _keep(self) -> None:
        """Poll until the replica is idle, too large or denied, and then drop it."""
        try:
            while self._loop.time() - self._read_at < _IDLE_S and self._loop.time() >= self._not_before:
                try:
                    await self._compare()
                except Denied:  # this node may not read everything
                    self._not_before = self._loop.time() + _IDLE_S
                except Error as error:  # the replica ages meanwhile, and its replies state their age
                    _log.debug("the copy of the keys cannot be compared: %s", error)
                self._missed.clear()
                if await done_within(_COMPARE_S * self._rng.uniform(0.75, 1.25), self._missed.wait()):
                    await asyncio.sleep(self._rng.uniform(0.0, _GAP_S))
        finally:
            self._store, self._revision, self._as_of, self._keeping = None, 0, -math.inf, None
            self._on_kept()

    async def _compare(self) -> None:
        """Fetch and apply everything that the replica lacks."""
        needed = 0  # the pages of a full load come from several revisions, up to this one
        while True:
            asked_at = self._loop.time()
            age_s, copied = await self._copied(CopyFor(self._revision))
            if copied.rows is not None:
                needed = await self._begin(copied)
                continue
            assert self._store is not None
            self._store.follow(change for change in copied.changes if change.revision > self._revision)
            self._revision = max(self._revision, copied.revision)
            if not copied.has_more and self._revision >= needed:
                self._as_of = max(self._as_of, asked_at - age_s)
                return

    async def _begin(self, page: Copied) -> int:
        """Load all entries, page by page, and return the revision of the last page.

        The replica gets the first page's revision, so the next poll brings the changes made during the load.
        """
        began, rows, size = page.revision, list[KeyValue](), 0
        while page.rows:
            rows += page.rows
            size += sum(len(row.key) + len(row.value) for row in page.rows)
            if size > self._bytes_max:
                self._not_before = self._loop.time() + _IDLE_S
                raise Error(f"the keys take more than consensus.copy_bytes_max={self._bytes_max}")
            _, page = await self._copied(CopyFor(0, page.next))
        store = Store(MachineLimits())
        store.load(rows)
        self._store, self._revision, self._as_of = store, began, -math.inf
        return page.revision

    async def _copied(self, lacks: CopyFor) -> tuple[float, Copied]:
        """Send one catch-up request. Return the maximum staleness of the reply, and its content."""
        answered: asyncio.Future[Answer] = self._loop.create_future()
        self._ask(QuestionKind.COPY, _encode(lacks), _TIMEOUT_S, lambda answer: settle(answered, answer), _COMPARE_S)
        answer = await answered
        assert isinstance(answer.result, Copied)
        return answer.age_s, answer.result
