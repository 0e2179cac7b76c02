"""Automatic retries, with exponential backoff, of the failed items of a job queue without `tries=`.

Such an item lies in the dead-letter queue `NAME.failed` like any other, and a marker key flags it for a retry. A second
key holds the schedule: the time of the queue's next retry. When a worker requests an item, its node runs a retry that
is due.

Every change of the schedule is a compare-and-set. Its states are:

- Absent. A failed item makes it waiting, with the first backoff.
- Waiting (`waits`). The node that finds it due first moves `at` one longer backoff ahead, and then moves the items. If
  that node dies, the retry is thus due again later. A finished retry makes the schedule idle, unless an item has failed
  meanwhile.
- Idle. It only remembers the backoff, with which a failed item makes it waiting again. A check deletes it after
  `_BACKOFF_RESET_S`.

All steps are ordinary operations, so members of every version apply the same log. A node that dies between two steps
leaves a duplicate, and never loses an item.
The worker's node needs `hold` on `queue/NAME.failed`, and `read` and `write` on the keys under `fdn.queues/`.
"""

import asyncio
import contextvars
import functools
import logging
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fdn.consensus.claims import AddClaim, ClaimKind, PushItem, RemoveClaim
from fdn.consensus.machine import ABSENT, Compare, Delete, Get, Operation, Operator, Property, Put, Txn
from fdn.coordination.job_queue.dead_letter_queue import RETRY_CHECK_S, dead_letter_queue, describe_possible_duplicate
from fdn.coordination.requests.awaiting import execute_operation, send_request
from fdn.coordination.requests.messages import ConsensusRequestKind, WaitQueueReply, WaitQueueRequest
from fdn.coordination.requests.requester import Requester
from fdn.errors import Error
from fdn.scopes.background import cancel_all, start_task
from fdn.values.backoff import Backoff

__all__ = ("ItemRetries",)

_log = logging.getLogger(__name__)
_PREFIX: Final = "fdn.queues/"
_BACKOFF: Final = Backoff(10.0, 300.0)
_BACKOFF_RESET_S: Final = 600.0  # the backoff is reset after this time without a failed item
_HELD_ITEM_TIMEOUT_S: Final = 3600.0  # an operation on a held item must not end with an unknown outcome
_QUEUES_MAX: Final = 4096  # the number of queues whose last check is remembered


class _Schedule(msgspec.Struct, frozen=True):
    """The retry schedule of one queue, stored as JSON.

    Attributes:
        pause_s: The current backoff.
        waits: Whether items wait for a retry.
    """

    at: float = 0.0  # seconds since 1970: of the next retry, or of the last one if no item waits
    pause_s: float = _BACKOFF.first_s
    waits: bool = False


class ItemRetries:
    """Schedules and runs the retries on one node, on the control plane's loop."""

    def __init__(self, requester: Requester, loop: asyncio.AbstractEventLoop, wall: Callable[[], float]) -> None:
        self._requester = requester
        self._request = functools.partial(send_request, requester)
        self._loop = loop
        self._wall = wall
        # By queue: the loop time at which its last check began.
        self._checked_at: dict[str, float] = {}
        self._running: dict[str, asyncio.Task[None]] = {}

    async def postpone(self, name: str, value: bytes, timeout_s: float) -> None:
        """Copy an item to the dead-letter queue, and schedule its retry.

        Raises:
            Error: The item may be in the dead-letter queue, so the caller must leave it in its queue.
        """
        await self._schedule(name, value, timeout_s)  # fails early without the permission
        await self._execute(PushItem(dead_letter_queue(name), value), timeout_s)
        await self._schedule(name, value, timeout_s)  # a retry may have ended meanwhile

    async def check(self, name: str, wait_s: float = 0.0) -> None:
        """Start the queue's retry if it is due, and wait up to `wait_s` for it.

        The schedule is read at most twice per `RETRY_CHECK_S`.
        """
        now = self._loop.time()
        if name not in self._running and now >= self._checked_at.get(name, now - RETRY_CHECK_S) + RETRY_CHECK_S / 2:
            if len(self._checked_at) >= _QUEUES_MAX:
                self._checked_at.clear()
            self._checked_at[name] = now
            self._running[name] = start_task(self._check(name), self._loop, context=contextvars.Context())
        if wait_s and name in self._running:
            await asyncio.wait([self._running[name]], timeout=wait_s)

    async def close(self) -> None:
        """End the running retries. Their held items return when the node's session ends."""
        await cancel_all(*self._running.values())

    async def _schedule(self, name: str, value: bytes, timeout_s: float) -> None:
        """Flag an item for a retry, and schedule a retry of its queue unless one is pending."""
        while True:
            schedule, revision = await self._read(name, timeout_s)
            if not schedule.waits:
                backoff_s = schedule.pause_s if self._wall() < schedule.at + _BACKOFF_RESET_S else _BACKOFF.first_s
                schedule = _Schedule(self._wall() + backoff_s, backoff_s, waits=True)
            if await self._replace(name, revision, schedule, Put(_marker_key(name, value), b""), timeout_s=timeout_s):
                return

    async def _check(self, name: str) -> None:
        """Run the queue's retry if it is due. A compare-and-set on the schedule picks one node for it."""
        try:
            schedule, revision = await self._read(name, RETRY_CHECK_S)
            now, backoff_s = self._wall(), _BACKOFF.after(schedule.pause_s)
            if not schedule.waits:
                if revision != ABSENT and now > schedule.at + _BACKOFF_RESET_S:
                    await self._replace(name, revision, None)
                return
            is_due = not now < schedule.at <= now + 2 * _BACKOFF.max_s  # a later time comes from a wrong clock
            following = _Schedule(now + backoff_s, backoff_s, waits=True)
            if is_due and (revision := await self._replace(name, revision, following)):
                await self._retry(name)
                # If an item has failed meanwhile, the schedule has changed, and all marker keys stay.
                # `True` deletes by prefix: all marker keys of the queue.
                await self._replace(name, revision, _Schedule(now, backoff_s), Delete(_schedule_key(name) + "/", True))
        except Error as error:  # the next check tries again
            _log.debug("the failed items of queue %r are not retried now: %s", name, error)
        finally:
            del self._running[name]

    async def _retry(self, name: str) -> None:
        """Move the flagged items back to their queue. The other items rotate once, and so keep their order."""
        failed, moved = dead_letter_queue(name), 0
        found = (
            await self._request(ConsensusRequestKind.LINE, WaitQueueRequest(ClaimKind.QUEUE, failed), RETRY_CHECK_S)
        ).result
        assert isinstance(found, WaitQueueReply)
        # `lines` holds the state of the dead-letter queue, or nothing if that queue is unused.
        for _ in range(sum(queue.items for queue in found.lines)):
            if (
                claim := await self._execute(AddClaim(ClaimKind.QUEUE, failed, waits=False), _HELD_ITEM_TIMEOUT_S)
            ) is None:
                break
            # An earlier move has not finished with this item, and may have copied it already.
            if claim.item.attempt > 1:
                _log.warning("%s", describe_possible_duplicate(name, claim.item.value), extra={"queue": name})
            is_copied = False
            try:
                mark = await self._request(
                    ConsensusRequestKind.READ, Get(_marker_key(name, claim.item.value)), RETRY_CHECK_S
                )
                is_marked = bool(mark.txn_result().rows[0])
                await self._execute(PushItem(name if is_marked else failed, claim.item.value), _HELD_ITEM_TIMEOUT_S)
                is_copied, moved = True, moved + is_marked
            finally:
                self._requester.execute(
                    # `is_copied` is `done`: a copied item is deleted, and any other stays in the dead-letter queue.
                    RemoveClaim(ClaimKind.QUEUE, failed, claim.number, is_copied),
                    _HELD_ITEM_TIMEOUT_S,
                    lambda _: None,
                )
        if moved:
            _log.info("queue %r: %d failed items are tried again", name, moved, extra={"queue": name})

    async def _read(self, name: str, timeout_s: float) -> tuple[_Schedule, int]:
        """Return a queue's schedule and its revision, which is `ABSENT` if none is stored."""
        # The read finds at most one entry. An unreadable schedule is due at once.
        for row in (
            (await self._request(ConsensusRequestKind.READ, Get(_schedule_key(name)), timeout_s)).txn_result().rows[0]
        ):
            try:
                return msgspec.json.decode(row.value, type=_Schedule), row.modified
            except ValueError:
                return _Schedule(waits=True), row.modified
        return _Schedule(), ABSENT

    async def _replace(
        self,
        name: str,
        revision: int,
        schedule: _Schedule | None,
        *more: Put | Delete,
        timeout_s: float = RETRY_CHECK_S,
    ) -> int:
        """Compare and set the schedule. Returns its new revision, or 0 if another node has changed it."""
        key = _schedule_key(name)
        write = Delete(key) if schedule is None else Put(key, msgspec.json.encode(schedule))
        unchanged = Compare(key, Property.MODIFIED, Operator.EQUAL, revision)
        result = await self._execute(Txn((unchanged,), (write, *more)), timeout_s)
        return int(result.revision) if result.succeeded else 0

    async def _execute(self, operation: Operation, timeout_s: float) -> Any:
        return (await execute_operation(self._requester, operation, timeout_s)).result


def _schedule_key(name: str) -> str:
    import urllib.parse

    return _PREFIX + urllib.parse.quote(name, safe="")


def _marker_key(name: str, value: bytes) -> str:
    import hashlib

    return f"{_schedule_key(name)}/{hashlib.blake2b(value, digest_size=12).hexdigest()}"
