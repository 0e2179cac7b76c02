"""Durable job queues, which outlive their producers and consumers.

An item is dead-lettered when its last try fails (`_fail`), or when a consumer takes it with no tries left, because
earlier consumers died (`_next_item`). It then moves to the queue `NAME.failed`. What follows depends on `tries`:

- With an explicit number, the item stays there until `retry_failed`.
- With the default, the program has not asked to give up on items. `ClaimService.postpone` therefore also schedules a
  retry, and `fdn.coordination.job_queue.item_retries` moves the item back after a backoff.

`DEFAULT_TRIES` is a 5 of a subclass of `int`, so `is` distinguishes it from an explicit 5.
"""

import asyncio
import contextlib
import functools
import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from fdn.consensus.claims import PushItem
from fdn.coordination.job_queue.dead_letter_queue import (
    dead_letter_queue,
    describe_dead_letter,
    describe_possible_duplicate,
    valid_tries,
)
from fdn.coordination.job_queue.item_batch import ItemBatch
from fdn.coordination.locks.claim_ticket import ClaimSpec, ClaimTicket
from fdn.coordination.locks.claimable import Claimable
from fdn.coordination.locks.claims import ClaimService, Hold
from fdn.coordination.locks.lease import LeaseState
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Denied, Error, NoQuorum, NotFound
from fdn.messages.retries_argument import DEFAULT_TRIES
from fdn.receiving.cursor import untouched_error, valid_batch
from fdn.scopes.submissions import begin_block
from fdn.system_requests.retry import with_retries
from fdn.system_requests.watch_iterator import WatchIterator
from fdn.values.durations import Duration, to_seconds
from fdn.values.exception_reports import printable
from fdn.values.raw_values import bytes_of
from fdn.values.redaction import redacted

__all__ = ("Queue",)

_Taken = TypeVar("_Taken", bound=Hold | ItemBatch)
_log = logging.getLogger(__name__)
_IDLE_S: Final = 3600.0  # after this time, an idle worker leaves the wait queue and joins it again
# The backoff of a worker after an error, and the poll interval of `acquire` on a draining node.
_RETRY_S: Final = 0.2


class _DropGuard:
    """Returns an item that was dropped without a release. Only its `Hold` refers to it, so both are freed together."""

    def __init__(self, ticket: ClaimTicket) -> None:
        self._ticket = ticket

    def __del__(self) -> None:
        if not self._ticket.is_released:
            self._ticket.release_from_finalizer()


class Queue(Claimable):
    """A durable, ordered job queue. Each item goes to one consumer at a time.

    ```python
    queue = node.queue("invoices")
    await queue.put(b"4711")
    async for item in queue:         # waits while the queue is empty, and ends when the node drains
        async with item:
            await send(item.value)   # an exception puts the item back to where it was
    ```

    `async with queue as item` and `acquire` take one item, and wait for it until their timeout. To hold several
    items, call `acquire` repeatedly, or use `batches`.
    An unreleased item returns to the queue when Python frees it, which costs a try. So keep the item, not its `value`.

    A majority has stored an item when `put` returns. The item stays until a consumer finishes it. A dead consumer's
    item is redelivered after `ttl`, so a job can run twice; check `item.attempt`. Every item passes through consensus,
    so use events for high rates.
    """

    _KIND = "queue"

    def __init__(self, claim_service: ClaimService, name: str, *, tries: int = DEFAULT_TRIES, **options: Any) -> None:
        # This function returns why an item must be dead-lettered without a try or a retry; "" accepts the item.
        self._rejection: Callable[[bytes], str] = options.pop("objection", lambda value: "")
        super().__init__(claim_service, name, **options)
        self._tries = valid_tries(tries)  # 0 is no limit

    def __aiter__(self) -> AsyncIterator[Hold]:
        """Yield each item, and wait through idle times and outages. The iteration ends with a drain.

        Only `async with item` or a release finishes an item. The loop's next step raises `BadRequest` if the program
        has begun neither. That error, and any other end of the loop, returns such an item to the queue.
        """
        return WatchIterator(lambda: self._iterate(self._wait_for_item), self._claim_service.port.is_closed)

    def batches(self, size: int, within: Duration = 0.1) -> AsyncIterator[ItemBatch]:
        """Yield lists of items, which `async with batch` settles as one. The rules of `async for item` apply.

        A cancelled read, a drain or a close returns the items of an incomplete batch, and costs them no try.
        An item that comes again for its last try is a batch of its own.

        Args:
            size: The largest number of items in a batch.
            within: The longest wait for further items after the first. Items that are already queued need no wait.
        """
        take = functools.partial(self._wait_for_batch, size, valid_batch(size, within))
        return WatchIterator(lambda: self._iterate(take), self._claim_service.port.is_closed)

    async def _iterate(self, take: Callable[[int], Awaitable[_Taken | None]]) -> AsyncGenerator[_Taken]:
        service = self._claim_service
        closes = service.stops()
        while service.stops() == closes:
            with service.taking():
                if (taken := await take(closes)) is None:
                    return
            holds: Sequence[Any] = taken._holds if isinstance(taken, ItemBatch) else [taken]
            body = begin_block()
            service.on_loop_body(holds)
            for hold in holds:
                hold._submissions = (body,)
            try:
                yield taken
                if not service.port.blocks and not all(hold._ender for hold in holds):
                    await asyncio.sleep(0)  # lets a task that was just created for the item begin its block
            finally:
                body.has_ended = True
                # The program's own holds refuse a release from here on, so the loop releases copies.
                if untouched := [Hold(hold._ticket) for hold in holds if hold._propose_ender("loop")]:
                    await self._end(untouched, GeneratorExit())
            if untouched:
                raise untouched_error(str(self._spec))

    async def _wait_for_batch(self, size: int, within_s: float, closes: int) -> ItemBatch | None:
        """Collect a batch. Return None when the node drains, or the client is closed."""
        port = self._claim_service.port

        async def take_further() -> Hold | None:
            hold = None if self._is_ending(closes) else await Claimable.try_acquire(self)
            if hold is None and not self._is_ending(closes) and (left_s := ends_at - port.steady()) > 0:
                return await self._acquire(self._spec, left_s)
            return hold

        while not self._is_ending(closes) and (hold := await self._wait_for_item(closes)) is not None:
            ends_at = port.steady() + within_s
            holds: list[Hold] = []
            try:
                with contextlib.suppress(Error):  # a timeout completes the batch; a lasting error meets the next read
                    while hold is not None:
                        # A last try is a batch of its own, so that one bad item takes no other with it.
                        is_alone = self._is_last_retry(hold)
                        if is_alone and holds:
                            hold._ticket.release_in_background(is_unseen=True)
                            break
                        holds.append(hold)
                        hold._ticket.keep_back()
                        hold = None if is_alone or len(holds) == size else await self._next_item(take_further)
                is_usable = not self._is_ending(closes) and all(it.state is not LeaseState.EXPIRED for it in holds)
                if is_usable and all(it._ticket.hand_over(it) for it in holds):
                    batch = ItemBatch(holds, self._end)
                    holds = []
                    return batch
            finally:
                for hold in holds:
                    hold._ticket.release_in_background(is_unseen=True)
        return None

    def _is_last_retry(self, hold: Hold) -> bool:
        """Return whether an item has come again, and a further failure sets it aside."""
        return hold.attempt > 1 and 0 < self._tries <= hold.attempt

    def _is_ending(self, closes: int) -> bool:
        """Return whether the node drains, or the client was closed or drained since it counted `closes`."""
        return self._claim_service.is_ending() or self._claim_service.stops() != closes

    def _holds_max(self) -> float:
        return math.inf

    async def put(self, value: bytes | str, *, timeout: Duration | None = None) -> int:
        """Append an item, and return its increasing number.

        Raises:
            BadRequest: The item is too large, or the queue is full.
        """
        data = bytes_of(value)
        number: int = await self._claim_service.execute(PushItem(self._spec.name, data), to_seconds("timeout", timeout))
        return number

    async def size(self) -> int:
        """Return the number of items that wait for a consumer."""
        queue = await self.look()
        return 0 if queue is None else queue.items

    async def acquire(self, timeout: Duration | None = None) -> Hold:
        """Wait for the next item that has tries left; `timeout` starts again after an item is set aside.

        Raises:
            DeadlineExceeded: No item came in time.
            NoQuorum: No majority can be reached.
        """
        service = self._claim_service
        wait = self._timeout if timeout is None else to_seconds("timeout", timeout)
        ends_at = service.ends_at(wait)
        if (hold := await self._next_item(lambda: self._acquire(self._spec, wait))) is not None:
            return hold
        # The queue of a draining node seems empty. `ends_at` raises as soon as the node has stopped.
        while service.ends_at(0.0) < ends_at:
            await service.port.sleep(_RETRY_S)
        raise DeadlineExceeded(f"{self._spec} gave no item, because this node drains", hint="use another node")

    async def try_acquire(self) -> Hold | None:
        """Take the next item that has tries left, or return None if no item waits.

        Raises:
            NoQuorum: No majority can be reached.
        """
        return await self._next_item(super().try_acquire)

    async def _acquire(self, spec: ClaimSpec, timeout: float | None) -> Hold | None:
        if (hold := await super()._acquire(spec, timeout)) is not None:
            hold._drop_guard = _DropGuard(hold._ticket)
        return hold

    async def _end(self, holds: Sequence[Hold], error: BaseException | None) -> None:
        try:
            for hold in holds:
                hold._block.has_ended = True
                if error is None or isinstance(error, Exception):
                    await hold._confirm_submissions()
        except BaseException as failure:
            await self._settle(holds, failure)
            raise
        await self._settle(holds, error)

    async def _settle(self, holds: Sequence[Hold], error: BaseException | None) -> None:
        with holds[0]._ticket.ending():
            try:
                if isinstance(error, Exception) and not isinstance(error, NoQuorum):
                    for hold in holds:
                        await self._fail(hold, f" with {redacted(repr(printable(error)))}")
            except Error as outage:
                text = "queue %r: the next taker sets a failed item aside, perhaps for the second time: %s"
                _log.warning(text, self._spec.name, outage, extra={"queue": self._spec.name})
            finally:
                await super()._end(holds, error)

    def failed(self) -> "Queue":
        """The dead-letter queue `NAME.failed`, which holds the items that were set aside."""
        return Queue(
            self._claim_service, dead_letter_queue(self._spec.name), ttl=self._ttl, timeout=self._timeout, tries=0
        )

    async def retry_failed(self) -> int:
        """Move the items that were set aside to the end of this queue, with fresh tries. Returns their number.

        Raises:
            Conflict: This taker has lost an item during its move. The item may be in both queues.
            NoQuorum: No majority can be reached.
        """
        name = self._spec.name
        failed = self.failed()
        moved, waiting = 0, await failed.size()
        while moved < waiting and (hold := await failed.try_acquire()) is not None:
            async with hold:
                await self.put(hold.value)
            if hold.attempt > 1:
                _log.warning("%s", describe_possible_duplicate(name, hold.value), extra={"queue": name})
            moved += 1
        return moved

    async def _next_item(
        self, take: Callable[[], Awaitable[Hold | None]], is_transient: Callable[[Error], bool] = lambda _: False
    ) -> Hold | None:
        """Take items with `take` until one is usable, and dead-letter those that are rejected or out of tries.

        An error during a move is raised, unless `is_transient` accepts it. The item then returns to the queue.
        """
        exhausted: list[Hold] = []  # an item that cannot be moved stays held until the next one is taken
        try:
            hold = await take()
            while hold is not None and (0 < self._tries < hold.attempt or self._rejection(hold.value)):
                exhausted.append(hold)
                rejection = self._rejection(hold.value)
                is_retried = self._tries is DEFAULT_TRIES and not rejection
                reason = rejection or f"was not finished in {hold.attempt - 1} tries"
                try:
                    if await self._dead_letter(hold, reason, is_retried):
                        exhausted.pop()
                except Error as error:
                    if not is_transient(error):
                        raise
                    exhausted.pop()._ticket.release_in_background()
                # The default promises further tries. An item that `NAME.failed` has refused has no scheduled retry, so
                # it gets them here.
                if unmoved := [
                    it for it in exhausted if self._tries is DEFAULT_TRIES and not self._rejection(it.value)
                ]:
                    # The base class takes an item without checking its tries. If no other item waits, the unmoved one
                    # gets a further try.
                    if (hold := await super().try_acquire()) is None:
                        return exhausted.pop(exhausted.index(unmoved[-1]))
                else:
                    hold = await take()
            return hold
        finally:
            for each in exhausted:
                each._ticket.release_in_background()

    async def _wait_for_item(self, closes: int) -> Hold | None:
        """Wait through idle times and outages. Return None when the node drains, or the client is closed."""
        service = self._claim_service
        last_error_type: type = DeadlineExceeded

        def should_retry(error: Error) -> bool:
            nonlocal last_error_type
            if self._is_ending(closes) or not self._is_retryable(error):
                return False
            # Log only when the type of the error changes. The walrus stores the new type after the old one is read.
            if not isinstance(error, DeadlineExceeded) and last_error_type is not (last_error_type := type(error)):
                _log.warning("the worker of %s waits: %s", self._spec, error)
            return service.ends_at(_IDLE_S) > service.port.steady() + _RETRY_S  # a handler's deadline ends the wait

        async def take() -> Hold | None:
            try:
                return await with_retries(
                    lambda: self._acquire(self._spec, _IDLE_S), _RETRY_S, when=should_retry, clock=service.port
                )
            except Error as error:
                if self._is_ending(closes) or error.facts.get("closed"):
                    return None
                raise

        return await self._next_item(take, self._is_retryable)

    def _is_retryable(self, error: Error) -> bool:
        """Return whether a worker that iterates over this queue retries after `error`."""
        is_transient = isinstance(error, Conflict) or self._claim_service.port.may_recover(error)
        return is_transient and not error.facts.get("closed")

    async def _fail(self, hold: Hold, cause: str = "") -> None:
        """Dead-letter an item if its last try has failed."""
        if 0 < self._tries <= hold.attempt and hold.state is LeaseState.SAFE:
            await self._dead_letter(hold, f"failed in try {hold.attempt}{cause}", self._tries is DEFAULT_TRIES)

    async def _dead_letter(self, hold: Hold, reason: str, is_retried: bool) -> bool:
        """Move an item to the dead-letter queue. Return False if that queue refuses it."""
        name = self._spec.name
        refusal = None
        try:
            await (self._claim_service.postpone(name, hold.value) if is_retried else self.failed().put(hold.value))
        except (BadRequest, Denied, NotFound) as error:
            refusal = error
        text = describe_dead_letter(name, hold.value, reason, refusal, is_retried)
        _log.log(logging.ERROR if refusal else logging.WARNING, "%s", text, extra={"queue": name})
        if refusal is None:
            await hold._release(True)
        return refusal is None
