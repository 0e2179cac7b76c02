"""`EventSource`: the base of every subscription, and the seam between its queue and its readers.

A subclass keeps its own storage, flow control and wire format. This class tracks the open deliveries, and repeats the
events of a source that cannot take one back while it runs. The repeated events precede all others, which keeps their
keys' order, so the whole subscription waits during a retry's pause.

The coroutines wait only through the subclass. So on a blocking class they never suspend.
"""

import heapq
import itertools
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from fdn.errors import Error
from fdn.messages.retries_argument import retries_of, retry_pause_s
from fdn.receiving.delivery import Delivery, DeliveryInterrupted, Outcome

if TYPE_CHECKING:
    from fdn.receiving.consumer import Consumer

__all__ = ("HELD_MAX", "POLL_S", "EventSource", "locator", "own_subscription_var")

E_co = TypeVar("E_co", covariant=True)
HELD_MAX: Final = 10_000  # the events of one batch, and the unsettled events at which `acquire` waits
POLL_S: Final = 0.1  # between two checks in a long wait
_LEFT_S: Final = 1.0  # how long the program may still mark an event after its loop's end, if nothing else reads
# The subscription whose handler runs the current code, or has started the current task. Such code must not wait for
# that subscription's handlers to finish.
own_subscription_var: Final[ContextVar[object]] = ContextVar("fdn_own_subscription", default=None)


class EventSource(Generic[E_co]):
    """The deliveries of one subscription. Any thread may settle them."""

    _BLOCKS = False
    _has_handler = False
    _consumer: "Consumer | None" = None
    _keeps_tokens = False  # whether the consumer needs the token of an at-most-once event too
    _repeats_itself = True  # False if a consumer or a stream's leader repeats the failed events
    _retries: int | None = None
    _is_stopping = False  # whether a close waits for the open deliveries, so that readers get no further event
    _is_shut = False
    _reader: "weakref.ref[Any] | None" = None  # the task or thread that has begun to read last
    _resume_at = 0.0  # the end of the pause before the repeated events
    _is_timer_set = False

    if TYPE_CHECKING:
        pattern: str

        # The subclass that supplies the events implements these methods.
        def _take(self) -> Any: ...  # returns the next event, or None if there is none without waiting
        # Waits until `_take` may succeed, or `_wake` is called. Returns False after the timeout, or at the end.
        async def _wait(self, timeout_s: float, wanted: int) -> bool: ...
        def _wake(self) -> None: ...  # from any thread
        def _report(self, token: Any, outcome: Outcome, error: BaseException | None) -> None: ...  # from any thread
        def _on_failed(self, subject: str, error: BaseException) -> None: ...  # counts and logs, from any thread
        def _decode_again(self, token: Any, repeats: int) -> Any: ...  # None if the event has expired

        # The driver implements these methods.
        def _clock(self) -> float: ...
        async def _sleep(self, seconds: float) -> None: ...
        def _later(self, seconds: float, function: Callable[[], object]) -> None: ...  # also from a finalizer
        def _start_run(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None: ...
        def _new_flag(self) -> Any: ...  # an `Event` of asyncio or threading

    def __init__(self) -> None:
        self._unsettled: dict[int, weakref.ref[Delivery]] = {}  # by `id`
        self._left: list[Delivery] = []  # the deliveries whose reader has gone
        self._again: list[tuple[int, int, int, Any]] = []  # a heap of number, repeats, failures and token
        self._returned_once: set[int] = set()  # the numbers of the events that have gone back once
        self._numbers = itertools.count()

    @property
    def _source(self) -> "EventSource[Any]":
        """The source that has this subscription's deliveries."""
        return self

    def _has_ended(self) -> bool:
        """Return whether the subscription is closed, so that no reader gets an event again."""
        return self._is_shut

    # -- reading

    def _hold(self, event: Any, token: Any, number: int | None = None) -> Delivery:
        """Open the delivery of an at-least-once event."""
        delivery = Delivery(self, token, next(self._numbers) if number is None else number)
        self._unsettled[id(delivery)] = weakref.ref(delivery)
        vars(event)["_deliveries"] = (delivery,)
        return delivery

    def _take_ready(self) -> Any:
        """Return the next event, or None if the reader must wait."""
        if self._is_stopping:
            return None
        if self._left:
            self._return_left()
        while self._again:
            if self._has_ended():
                self._shut()
            if self._clock() < self._resume_at:
                return None
            for number, repeats, failures, token in itertools.islice(_popped(self._again, heapq.heappop), 1):
                if (event := self._decode_again(token, repeats)) is not None:
                    delivery = self._hold(event, token, number)
                    delivery.repeats = repeats
                    delivery.failures = failures
                    return event
                self._report(token, Outcome.HANDLED, None)
        return self._take()

    async def _next(self, timeout_s: float, wanted: int = 1) -> Any:
        """Return the next event, or None after the timeout or at the end. The reader has use for `wanted` events."""
        until = self._clock() + timeout_s
        while (event := self._take_ready()) is None and not self._is_stopping:
            left_s = max(0.0, until - self._clock())
            if self._again and left_s:
                await self._sleep(max(0.0, min(left_s, self._resume_at - self._clock(), POLL_S)))
            elif self._again or not await self._wait(left_s, wanted):
                break
        return event

    async def _fill(self, batch: list[Any], size: int, timeout_s: float) -> bool:
        """Add one or more events to a batch. Return False after the timeout, or at the end."""
        if (event := await self._next(timeout_s, size - len(batch))) is not None:
            batch.append(event)
        return event is not None

    def _is_last_try(self, event: Any) -> bool:
        """Return whether an event has come again so often that a further failure may end it."""
        return bool(event._deliveries) and event.attempt > max(1, retries_of(self._retries, True))

    # -- settling

    def _on_settled(self, delivery: Delivery, token: Any, outcome: Outcome, error: BaseException | None) -> None:
        del self._unsettled[id(delivery)]
        if outcome is Outcome.RETURNED and not (self._is_stopping or self._has_ended()):
            # Without a cost, an event that ends each loop would block its key for ever.
            if delivery.number in self._returned_once:
                hint = "mark the event before `break`, and catch errors around `with event:`"
                outcome, error = Outcome.FAILED, Error("the reader has left this event unfinished again", hint=hint)
            elif len(self._returned_once) >= HELD_MAX:
                self._returned_once.clear()
            self._returned_once.add(delivery.number)
        if outcome is Outcome.RETURNED and delivery.is_left:  # only a stream's leader can count across processes
            error = DeliveryInterrupted(is_crash=True)
        failures = delivery.failures + (outcome is Outcome.FAILED)
        if outcome is Outcome.HANDLED or not self._repeats_itself or failures > retries_of(self._retries, True):
            self._report(token, outcome, error)
            return
        if outcome is Outcome.FAILED and error is not None:
            self._resume_at = max(self._resume_at, self._clock() + retry_pause_s(error, failures))
        repeats = delivery.repeats + (outcome is not Outcome.UNREAD)
        heapq.heappush(self._again, (delivery.number, repeats, failures, token))
        if self._has_ended():
            self._return_waiting()
        else:
            self._wake()

    def _on_left(self, delivery: Delivery) -> None:
        self._left.append(delivery)
        if not self._is_timer_set:
            self._set_timer()

    def _set_timer(self) -> None:
        newest = self._left[-1:]

        def on_due() -> None:
            if self._left[-1:] == newest:  # otherwise the newest event has not had its time yet
                self._return_left()
            self._is_timer_set = False
            if self._left:
                self._set_timer()

        self._is_timer_set = True
        self._later(_LEFT_S, on_due)

    def _return_left(self, error: BaseException | None = None) -> None:
        """Give back the events whose reader has gone, or fail them with `error`."""
        for delivery in _popped(self._left, list.pop):
            if delivery.is_untouched:
                delivery.settle(Outcome.FAILED if isinstance(error, Exception) else Outcome.RETURNED, error)

    def _return_waiting(self) -> None:
        for *_, token in _popped(self._again, heapq.heappop):
            self._report(token, Outcome.RETURNED, None)

    def _held(self) -> list[Delivery]:
        """Return the open deliveries, the oldest first."""
        return [delivery for reference in self._unsettled.copy().values() if (delivery := reference()) is not None]

    def _shut(self) -> None:
        """Give back every unsettled event, because the subscription is closed."""
        self._is_shut = True
        self._resume_at = 0.0
        self._return_waiting()
        for delivery in self._held():
            delivery.confirming = None
            delivery.settle(Outcome.RETURNED)
        self._return_left()


def locator(runner: Any) -> Callable[[], str]:
    """Return a function that finds the source line at which `runner`, a task or a thread, is waiting."""

    def locate() -> str:
        from fdn.runner.wait_location import wait_location  # imported late, because it imports asyncio

        return "" if runner is None else wait_location(getattr(runner, "ident", runner))

    return locate


def _popped(items: list[Any], pop: Callable[[list[Any]], Any]) -> Iterator[Any]:
    """Remove and yield the items of a list that other threads empty too."""
    while True:
        try:
            item = pop(items)
        except IndexError:
            return
        yield item
