"""A copy of the cluster's keys on a node that holds no log, for reads that may be a little old.

It begins with the first such read, and ends when there was none for a while. What is committed comes in two ways: the
leader sends it to all nodes that keep a copy, along the broadcast trees where links are few; and every second the copy
is compared with a node that holds the log (anti-entropy; as all copies follow one log, comparing a number is enough).
The first is fast. The second brings what was missed, and alone tells how old the copy may be: a message that comes by
itself does not say how long it took.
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
_GAP_S: Final = 0.2  # after missed news, compare within this time, so that not all nodes ask at once
_IDLE_S: Final = 60.0  # without a read it is given up
_TIMEOUT_S: Final = 5.0
_encode = msgspec.msgpack.Encoder().encode
_gets = msgspec.msgpack.Decoder(Get)


class KeysCopy:
    """A local, possibly stale copy of the keys. It belongs to the control plane's loop.

    Args:
        ask: Asks a node that holds the log: `Asker.ask`.
        rng: Spreads questions over time.
        bytes_max: Of keys and values; what is larger is not copied.
        on_kept: Called when it begins, and when it has ended.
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
        self._store: Store | None = None  # None: there is none yet
        self._revision = 0
        self._as_of = -math.inf  # everything that was answered before is in it
        self._read_at = -math.inf
        self._not_before = -math.inf
        self._keeping: asyncio.Task[None] | None = None
        self._missed = asyncio.Event()

    @property
    def is_kept(self) -> bool:
        """Whether news is wanted."""
        return self._keeping is not None

    def serves(self, max_age_s: float) -> bool:
        """Whether it can answer, being no older than this (0: however old). If there is no copy, one is begun."""
        self._read_at = now = self._loop.time()
        if self._keeping is None and self._bytes_max and now >= self._not_before:
            self._keeping = start_task(self._keep(), self._loop)
            self._on_kept()
        return self._as_of > -math.inf and (not max_age_s or now - self._as_of <= max_age_s)

    def answer(self, question: Question) -> Answer:
        """Answer a LOCAL_READ. Only if this copy serves."""
        assert self._store is not None
        rows = self._store.get(_gets.decode(question.body))
        return Answer(question.id, TxnResult(True, (rows,), self._revision), age_s=self._loop.time() - self._as_of)

    def on_news(self, news: News) -> None:
        """The leader has told what was committed."""
        if self._store is None or news.revision <= self._revision:
            return
        if news.since > self._revision:
            self._missed.set()
            return
        self._store.follow([change for change in news.changes if change.revision > self._revision])
        self._revision = news.revision

    async def close(self) -> None:
        """Give it up. Idempotent."""
        await cancel_all(self._keeping)

    async def _keep(self) -> None:
        try:
            while self._loop.time() - self._read_at < _IDLE_S and self._loop.time() >= self._not_before:
                try:
                    await self._compare()
                except Denied:  # this node may not read everything
                    self._not_before = self._loop.time() + _IDLE_S
                except Error as error:  # it gets older meanwhile, and says so
                    _log.debug("the copy of the keys cannot be compared: %s", error)
                self._missed.clear()
                if await done_within(_COMPARE_S * self._rng.uniform(0.75, 1.25), self._missed.wait()):
                    await asyncio.sleep(self._rng.uniform(0.0, _GAP_S))
        finally:
            self._store, self._revision, self._as_of, self._keeping = None, 0, -math.inf, None
            self._on_kept()

    async def _compare(self) -> None:
        """Take over what is missing."""
        needed = 0  # the rows of a copy that was just made are of several revisions, up to this one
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
        """Fetch all rows, page by page. What changes meanwhile is known from the first page's revision on."""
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
        """How old it may be, and what it is."""
        answered: asyncio.Future[Answer] = self._loop.create_future()
        self._ask(QuestionKind.COPY, _encode(lacks), _TIMEOUT_S, lambda answer: settle(answered, answer), _COMPARE_S)
        answer = await answered
        assert isinstance(answer.result, Copied)
        return answer.age_s, answer.result
