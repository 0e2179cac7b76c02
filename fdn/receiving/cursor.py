"""A reader's position in a subscription: that of a loop, of `batches`, or of a task's or thread's `next`.

A *read* is one request for an event or a batch. The reader's context keeps its last read of each subscription. So the
subscription's marks find the caller's event, and a helper that has inherited the context never marks a later one.
"""

import math
import threading
import weakref
from collections.abc import Coroutine
from contextvars import ContextVar
from typing import Any, Final, Generic, Self, TypeVar

from fdn.errors import BadRequest
from fdn.receiving.delivery import UNHELD, Delivery, EventBatch, Outcome, current_runner, mark, outcome_of
from fdn.receiving.source import HELD_MAX, POLL_S, EventSource
from fdn.scopes.submissions import UNAWAITED, Submissions
from fdn.values.durations import Duration, to_seconds

__all__ = (
    "BatchCursor",
    "Cursor",
    "acquire",
    "fail_left",
    "finish_readers",
    "holds_event",
    "mark_last",
    "read_next",
    "reader_submissions",
    "return_own",
    "untouched_error",
    "valid_batch",
)

T = TypeVar("T")
_FINISH_S: Final = 5.0  # how long a close waits for readers that may be idle; half of a node's default drain
_FINISH_POLL_S: Final = 0.005


class _Request:
    """One read. At-most-once events leave it empty, and the next read uses it again."""

    __slots__ = ("deliveries", "is_left", "is_of_loop", "passed_on", "reader", "submissions", "unread")

    def __init__(self, is_of_loop: bool, deliveries: tuple[Delivery, ...]) -> None:
        self.is_of_loop = is_of_loop
        self.is_left = False  # whether its loop has ended
        self.submissions = UNAWAITED  # the tasks that the reader submits with `delay` while it has the deliveries
        self.deliveries = deliveries  # those of the previous read, until the read has dealt with them
        self.reader = weakref.ref(current_runner())
        self.unread: tuple[Delivery, ...] = ()  # those of the incomplete batch of an interrupted read
        self.passed_on: tuple[weakref.ref[Delivery], ...] = ()  # replaces `deliveries` when the reader has returned

    def hold(self, deliveries: tuple[Delivery, ...]) -> None:
        self.deliveries = deliveries
        self.submissions = Submissions()
        for delivery in deliveries:
            delivery.holder = self.reader
            delivery.is_in_work = self.is_of_loop
            delivery.submissions = (self.submissions,)

    def untouched(self) -> list[Delivery]:
        return [it for it in self.deliveries if it.is_untouched]

    def still_open(self) -> tuple[Delivery, ...]:
        return tuple(delivery for reference in self.passed_on if (delivery := reference()) is not None)

    def return_unread(self) -> None:
        for delivery in self.unread:
            if delivery.is_unread:  # another reader may have completed the batch
                delivery.settle(Outcome.UNREAD)


# by subscription; never changed in place
_requests: Final[ContextVar[dict[weakref.ref[Any], _Request]]] = ContextVar("fdn_requests", default={})  # noqa: B039


def _last_request(front: EventSource[Any]) -> _Request | None:
    return _requests.get().get(weakref.ref(front._source))


def _own_request(front: EventSource[Any]) -> _Request | None:
    """Return the caller's last read, unless that is inherited from another task."""
    if front._has_handler:
        raise TypeError(f"the events of {front.pattern!r} go to its handler; subscribe without one to iterate")
    request = _last_request(front)
    return request if request is not None and request.reader() is current_runner() else None


def _begin(front: EventSource[Any], is_of_loop: bool, deliveries: tuple[Delivery, ...]) -> _Request:
    """Begin a read. Call it outside the read's coroutine, which `asyncio.wait_for` may run in another context."""
    request, source = _Request(is_of_loop, deliveries), front._source
    requests, own = _requests.get(), weakref.ref(source)
    if own not in requests and len(requests).bit_count() == 1:  # at each doubling: a task may read thousands
        requests = {key: it for key, it in requests.items() if key()}
    _requests.set(requests | {own: request})
    source._reader = request.reader
    if hasattr(task := request.reader(), "add_done_callback"):
        task.remove_done_callback(_on_task_done)  # type: ignore[union-attr]
        task.add_done_callback(_on_task_done)  # type: ignore[union-attr]  # it runs in a copy of this context
    return request


def _on_task_done(task: Any) -> None:
    """End the events of a task that has failed or was cancelled. A task that has returned may have passed them on."""
    for request in (it for it in _requests.get().values() if it.reader() is task):
        request.return_unread()
        for delivery in request.untouched():
            if task.cancelled():
                delivery.settle(Outcome.RETURNED)
            elif (error := task.exception()) is not None:
                delivery.settle(outcome_of(error), error)
        if not request.is_of_loop:  # the context lasts as long as the task's object, and must not withhold the event
            request.passed_on = tuple(map(weakref.ref, request.deliveries))
            request.deliveries = ()


async def _let_tasks_enter(front: EventSource[Any], request: _Request) -> None:
    """Let a task that the reader has just created for its event enter that event."""
    if not front._BLOCKS and request.untouched():
        await front._sleep(0)


async def _wait_confirmed(front: EventSource[Any], deliveries: tuple[Delivery, ...]) -> None:
    """Wait for settled events whose submissions are not stored yet. No later event may overtake one that fails."""
    for delivery in deliveries:
        while (submissions := delivery.confirming) is not None and not front._BLOCKS:
            await submissions.wait()
            await front._sleep(0)


async def _check_previous(front: EventSource[Any], request: _Request) -> None:
    """Raise `BadRequest` unless the program has entered or marked the previous event."""
    await _let_tasks_enter(front, request)
    _refuse_untouched(front, request)
    await _wait_confirmed(front, request.deliveries)
    request.deliveries = ()


def _refuse_untouched(front: EventSource[Any], request: _Request) -> None:
    if untouched := request.untouched():
        error = untouched_error(f"the subscription to {front.pattern}")
        for delivery in untouched:
            if delivery.was_refused:  # otherwise a program that catches every error would be refused for ever
                delivery.settle(Outcome.FAILED, error)
            delivery.was_refused = True
        raise error


def untouched_error(place: str) -> BadRequest:
    """Return the error of a read that follows a delivery which is neither entered nor marked."""
    return BadRequest(
        f"{place}: the previous delivery is neither entered nor marked, and reading on does not acknowledge it",
        hint="work on each inside its `with` block; to hold several, read with `batches` or `acquire`",
    )


def read_next(front: EventSource[Any], timeout_s: float) -> Coroutine[Any, Any, Any]:
    """Return the coroutine of a bare `next`, whose result is None after the timeout or at the end."""
    last = _own_request(front)
    if last is None or last.is_of_loop or last.deliveries:
        last = _begin(front, False, last.deliveries if last is not None and not last.is_of_loop else ())
    request = last

    async def read() -> Any:
        if request.deliveries:
            await _check_previous(front, request)
        event = await front._next(timeout_s)
        if event is not None and event._deliveries:
            request.hold(event._deliveries)
        return event

    return read()


async def acquire(front: EventSource[Any], timeout: Duration | None) -> Any:
    """Return an event that belongs to no cursor, or None after the timeout or at the end."""
    _own_request(front)
    until = front._clock() + (math.inf if timeout is None else to_seconds("timeout", timeout))
    while len(front._source._unsettled) >= HELD_MAX:
        if front._clock() >= until:
            return None
        await front._sleep(POLL_S)
    event = await front._next(until - front._clock())
    if event is not None and event._deliveries:
        _Request(False, ()).hold(event._deliveries)
    return event


def mark_last(front: EventSource[Any], error: BaseException | None) -> None:
    """Mark the caller's last event. A caller without a read may fail the only open event, which loses nothing."""
    request, held = _last_request(front), front._source._unsettled
    if front._has_handler or request is not None:
        mark(UNHELD if request is None else request.deliveries or request.still_open(), error)
    elif len(held) <= (error is not None):
        mark(tuple(front._source._held()), error)
    else:
        message = f"the subscription to {front.pattern}: this task or thread has read none of its events"
        raise BadRequest(message, hint="pass it the event, and use `with event:` or the event's own marks") from error


def return_own(front: EventSource[Any], error: BaseException | None = None) -> None:
    """Give back the events that a closing caller cannot finish any more, or fail them with `error`."""
    request, runner = _last_request(front), current_runner()
    if request is not None:
        request.return_unread()
        for delivery in request.deliveries:
            delivery.is_in_work = False  # its block may be waiting for this close
    own = [it for it in front._source._held() if it.holder is not None and it.holder() is runner]
    for delivery in own + ([] if request is None else request.untouched()):
        delivery.settle(Outcome.RETURNED if error is None else outcome_of(error), error)
    front._source._return_left(error)


def fail_left(error: object) -> None:
    """Fail the events of the caller's ended loops, if `error` is an exception that leaves a node or a client."""
    if isinstance(error, Exception):
        for request in _requests.get().values():
            if request.is_left and request.reader() is current_runner():
                for delivery in request.untouched():
                    delivery.settle(Outcome.FAILED, error)


def _own_deliveries() -> list[Delivery]:
    return [it for request in _requests.get().values() for it in (*request.deliveries, *request.unread)]


def reader_submissions() -> list[Submissions]:
    """Return the submissions of each read whose events the caller works on. A loop's body counts as a handler."""
    return [
        it.submissions if it.deliveries else UNAWAITED
        for it in _requests.get().values()
        if any(each.token is not None and each.confirming is None for each in reversed(it.deliveries))
        or (it.is_of_loop and not it.is_left and not it.deliveries)
    ]


def holds_event() -> bool:
    """Return whether the caller works on an unsettled event of any subscription."""
    return any(it.token is not None for it in _own_deliveries())


async def finish_readers(*fronts: EventSource[Any], stops: bool = True, work_s: float = 0.0) -> None:
    """Give other tasks and threads time to finish their events, so that no group repeats finished work.

    Args:
        stops: Whether their loops end meanwhile.
        work_s: The time that a handler would get. A running loop body or `with` block gets it too.
    """
    own, runner = set(_own_deliveries()), current_runner()
    starts = [front._clock() for front in fronts]
    for front in fronts if stops else ():
        front._source._is_stopping = True
    for front, began in zip(fronts, starts, strict=True):
        while True:
            others = set(front._source._held()) - own - {it for it in front._source._left[:] if it.is_untouched}
            others = {it for it in others if it.holder is None or it.holder() is not runner}
            is_confirming = any(it.confirming is not None for it in front._source._held())
            limit_s = max(_FINISH_S, work_s if any(map(_is_running, others)) else 0.0)
            if not (others or is_confirming) or front._clock() >= began + limit_s:
                break
            await front._sleep(_FINISH_POLL_S)


def _is_running(delivery: Delivery) -> bool:
    """Return whether a live task or thread works on the event."""
    if not delivery.is_in_work or delivery.holder is None or (holder := delivery.holder()) is None:
        return False
    return bool(holder.is_alive() if isinstance(holder, threading.Thread) else not holder.done())


def valid_batch(size: int, within: Duration) -> float:
    """Return the seconds of `within`, or raise `BadRequest` for invalid arguments of `batches`."""
    if type(size) is not int or not 1 <= size <= HELD_MAX:
        raise BadRequest(f"size={size!r}", hint=f"expected a whole number from 1 to {HELD_MAX}")
    if (within_s := to_seconds("within", within, required=True)) < 0:
        raise BadRequest(f"within={within!r}", hint="expected a duration, 0 or more")
    return within_s


class Cursor(Generic[T]):
    """The iterator of one loop. Its next step acknowledges its event, and its end gives the event back."""

    _request: _Request | None = None

    def __init__(self, front: EventSource[Any]) -> None:
        self._front = front
        self._late_uses: list[None] = []
        self._restart()

    def __del__(self) -> None:
        self._leave(self._request)

    def __aiter__(self) -> "Cursor[T]":
        is_own = self._request is not None and self._request.reader() is current_runner()
        return self._restart() if is_own else self._another()

    def __anext__(self) -> Coroutine[Any, Any, T]:
        request: Any = self._request
        if request.deliveries:
            request = self._request = _begin(self._front, True, request.deliveries)
        return self._step(request)

    def _another(self) -> "Cursor[T]":
        """Return the cursor of another task's or thread's loop over this iterator."""
        return Cursor(self._front)

    def _restart(self) -> Self:
        """Begin a loop, which ends the caller's earlier loop."""
        last = _own_request(self._front)
        self._leave(self._request)
        if last is not None and last.is_of_loop:
            self._leave(last)
            if last is not self._request:
                last.return_unread()
        elif last is not None:
            _refuse_untouched(self._front, last)
        self._request = _begin(self._front, True, ())
        return self

    @staticmethod
    def _leave(request: _Request | None) -> None:
        if request is not None:
            request.is_left = True
            for delivery in request.untouched():
                delivery.leave()

    async def _step(self, request: _Request) -> T:
        front = self._front
        if request.deliveries:
            await self._acknowledge(request)
        event: Any = front._take_ready() or await front._next(math.inf)
        if event is None:
            request.is_left = True
            self._refuse_late_use()
            raise StopAsyncIteration
        if event._deliveries:
            request.hold(event._deliveries)
        return event  # type: ignore[no-any-return]

    def _refuse_late_use(self) -> None:
        if self._late_uses:
            self._late_uses.clear()
            raise BadRequest(
                f"the loop over {self._front.pattern} has acknowledged an event that the program still works on",
                hint="finish each event before the loop's next step; to hold several, read with `batches` or `acquire`",
            )

    async def _acknowledge(self, request: _Request) -> None:
        self._refuse_late_use()
        try:
            await _let_tasks_enter(self._front, request)
        finally:
            for delivery in request.untouched():
                if delivery.settle(Outcome.HANDLED):
                    delivery.late_uses = self._late_uses
                    delivery.looped = weakref.ref(self._front._source)
            settled, request.deliveries = request.deliveries, ()
        if settled[0].confirming is not None:
            await _wait_confirmed(self._front, settled)


class BatchCursor(Cursor[EventBatch[T]]):
    """The iterator of `batches`. It acknowledges nothing."""

    def __init__(self, front: EventSource[Any], size: int, within: Duration) -> None:
        self._within_s = valid_batch(size, within)
        self._size = size
        self._batch = EventBatch[T]()  # it outlives a cancelled read
        self._due_at = 0.0
        super().__init__(front)

    def _another(self) -> "BatchCursor[T]":
        return BatchCursor(self._front, self._size, self._within_s)

    async def _step(self, request: _Request) -> EventBatch[T]:
        front, batch = self._front, self._batch
        if request.deliveries:
            await _check_previous(front, request)
        request.unread = ()
        batch[:] = [event for event in batch if all(it.is_untouched for it in _deliveries_of([event]))]
        try:
            if not batch:
                if not await front._fill(batch, self._size, math.inf):
                    raise StopAsyncIteration
                self._due_at = front._clock() + self._within_s
            while len(batch) < self._size and not front._is_last_try(batch[-1]):
                if not await front._fill(batch, self._size, self._due_at - front._clock()):
                    break
        except BaseException:
            request.unread = _deliveries_of(batch)
            raise
        finally:
            for delivery in _deliveries_of(batch):
                delivery.is_unread = bool(request.unread)
        # An event's last try is a batch of its own, so that one bad event takes no other with it.
        self._batch = EventBatch([batch.pop()] if len(batch) > 1 and front._is_last_try(batch[-1]) else [])
        request.unread = _deliveries_of(self._batch)
        for delivery in request.unread:
            delivery.is_unread = True
        request.hold(_deliveries_of(batch))
        vars(batch)["_deliveries"] = request.deliveries
        return batch


def _deliveries_of(events: list[Any]) -> tuple[Delivery, ...]:
    return tuple(it for event in events for it in event._deliveries)
