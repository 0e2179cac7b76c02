"""`Consumer`: runs a subscription's handler, with concurrency, the order of keys, and retries.

One reader takes the events in order. With `concurrency` above 1, it starts a *run*, a task or thread, for each. An
event whose key is being handled is held back, and that key's run takes it next. The reader waits while all runs are
busy or too many events are held back. Further events then stay in the subscription's own bounded queue.

A run whose handler has timed out on a thread keeps its key until that thread ends, and frees its slot meanwhile.

Each event begins in a clean context. As on a node, queued events form a *series*, which shares one coroutine and one
copied context until a handler changes that context. On threads, the coroutine of an `async def` gets an event loop of
its own.
"""

import functools
import logging
import sys
import threading
from collections.abc import Awaitable, Callable, Hashable
from contextvars import Context, Token, copy_context
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import Error
from fdn.messages.conflation import Series
from fdn.messages.handler_spans import SDK, begin_span, end_span
from fdn.messages.holdups import Holdup
from fdn.messages.retries_argument import DRAINED_PAUSE_S_MAX, overdue_thread, retries_of, retry_pause_s
from fdn.receiving.delivery import UNHELD, Delivery, Outcome, current_runner, mark
from fdn.receiving.key_order import KeyOrder
from fdn.receiving.source import POLL_S, EventSource, locator, own_subscription_var
from fdn.scopes.stepped_coroutine import SteppedCoroutine
from fdn.scopes.submissions import UNAWAITED, call_confirmed, set_submissions

if TYPE_CHECKING:

    class _Handled(EventSource[Any]):
        """What a consumer needs of its source, beyond the reading."""

        queue: str
        _client_name: str  # empty for a node's subscription

        def _is_leaving(self) -> bool: ...  # whether a drain or a stop has begun, so that the group can take over
        def _enter_scope(self, event: Any) -> Token[Any] | None: ...  # None without a trace and headers
        def _weight(self, token: Any) -> tuple[int, Series | None]: ...  # the payload's size, and the series
        def _publisher_key(self, token: Any) -> Hashable: ...  # None without one
        def _on_unhandled(self, count: int) -> None: ...  # counts at-most-once events that no handler will finish
        def _on_consumer_ended(self) -> None: ...


__all__ = ("Consumer",)

_HELD_MAX: Final = 8192  # events held back; as many as a client's queue holds
_HELD_BYTES_MAX: Final = 64 * 1024 * 1024  # their size on the wire


class Consumer:
    """The handler of one subscription of a client or a blocking node. It starts at once.

    Args:
        key_of: Returns the ordering key of an event.
        may_outlive: Whether the handler's thread goes on after a timeout.

    Attributes:
        running: The number of runs.
        order: The keys that are being handled, and the events that they hold back.
        superseded: The held events that a newer event has replaced.
        ended: A flag that is set when the last run has ended.
        at_risk: By thread, whether its running event is at-most-once. It stays empty on an event loop.
    """

    def __init__(
        self,
        source: Any,
        handler: Callable[[Any], Any],
        retries: int | None,
        concurrency: int,
        key_of: Callable[[Any], Hashable] | None,
        may_outlive: bool,
    ) -> None:
        self._source: _Handled = source
        self._handler = handler
        self._retries = retries
        self._concurrency = concurrency
        self._key_of = key_of
        self._is_serial = concurrency == 1 and not may_outlive  # whether the reader itself runs the handler
        if may_outlive:
            self._handler = functools.partial(_call_in_slot, threading.Semaphore(concurrency), handler)
            if concurrency == 1 and key_of is None:
                self._key_of = lambda event: source._publisher_key(_token_of(event)) or object()
        self.running = self.superseded = self._begun = self._overdue = 0
        self.order: KeyOrder[Any] = KeyOrder(_HELD_MAX, _HELD_BYTES_MAX)
        self.ended = source._new_flag()
        self.at_risk: dict[int, bool] = {}
        self._reader: Any = None
        self._is_draining = False
        self._returned: list[Delivery] = []  # a failing event and all later ones, which the group gets at the end
        self._runners: dict[Hashable, tuple[object, Any]] = {}  # each key's run and its task or thread, oldest first
        self._lock = threading.Lock()  # for the runs and the keys; no user code but a key's hash runs under it
        self._changed = source._new_flag()
        source._consumer = self
        source._has_handler = True
        source._repeats_itself = False
        source._start_run(self._read_all)

    @property
    def is_caller(self) -> bool:
        """Whether the handler itself runs the current code, which then must not wait for it."""
        return own_subscription_var.get() is self._source

    async def wait_ended(self) -> None:
        """Wait for the end of the last run, unless the handler itself is the caller."""
        self._is_draining = True
        if not self.is_caller:
            await self._wait_flag(self.ended)

    def holdup(self, waiting: int) -> Holdup | None:
        """Return the oldest run for which events of its key wait, or else the youngest run if all slots are taken."""
        if self._is_serial:
            return Holdup(self._begun, waiting, locator(self._reader)) if waiting and self._reader else None
        with self._lock:
            runs = [it for key, it in self._runners.items() if self.order.held_by(key)][:1]
            if not runs and waiting and len(self._runners) >= self._concurrency:
                runs = list(self._runners.values())
        return Holdup(runs[-1][0], waiting, locator(runs[-1][1])) if runs else None

    def drop_held(self) -> None:
        """Drop and count the events that still wait for their keys, because the subscription has ended."""
        with self._lock:
            held = self.order.clear()
        for delivery in (*self._returned, *(it for event in held for it in event._deliveries)):
            delivery.settle(Outcome.RETURNED)
        self._source._on_unhandled(sum(not event._deliveries for event in held))

    async def _read_all(self) -> None:
        source = self._source
        own_subscription_var.set(source)
        set_submissions(UNAWAITED)
        self._reader = current_runner()
        source._enter_scope(None)  # drops the trace and the deadline of the code that has subscribed
        try:
            try:
                while (event := await source._next(float("inf"))) is not None:
                    await (self._handle(event, source._take) if self._is_serial else self._begin(event))
            except Error as error:
                logging.getLogger(type(source).__module__).error(
                    "the subscription to %s has ended: %s", source.pattern, error
                )
            await self._wait(lambda: not self.running and not (self._overdue and self.order.held))
        finally:
            self.drop_held()
            source._on_consumer_ended()
            self.ended.set()

    async def _begin(self, event: Any) -> None:
        """Start a run for an event, or hold the event back. Return when the reader may take another event."""
        try:
            hash(key := self._key_of(event) if self._key_of and hasattr(event, "payload") else object())
        except (Exception, SystemExit) as error:  # as on a node, an event fails if its key cannot be computed
            self._fail(event, event._deliveries, error)
            return
        with self._lock:
            if may_begin := self.order.begin(key):
                self.running += 1
            else:
                self.superseded += self.order.hold(key, event, *self._source._weight(_token_of(event)))
        if may_begin:
            self._source._start_run(functools.partial(self._run_key, key, event))
        await self._wait(lambda: self.running < self._concurrency and not self.order.full)

    async def _run_key(self, key: Hashable, event: Any) -> None:
        """Handle an event, and then each event that was held back for its key."""
        own_subscription_var.set(self._source)
        set_submissions(UNAWAITED)
        runner = current_runner()
        try:
            while event is not None:
                with self._lock:
                    self._runners[key] = object(), runner
                await self._handle(event, lambda: None)
                with self._lock:
                    del self._runners[key]
                    event = None if self._source._has_ended() else self.order.done(key)
                self._changed.set()
        finally:
            with self._lock:
                self.running -= 1
            self._changed.set()

    async def _handle(self, event: Any, take: Callable[[], Any]) -> None:
        """Handle an event, and the rest of its series from `take`, in a copy of the reader's context."""
        context = copy_context()
        series = self._run_series(event, take, context)
        try:
            # Run the first step by hand. `SteppedCoroutine` runs the remaining steps in the same context.
            waits_for = context.run(series.send, None)
        except StopIteration:
            return
        await SteppedCoroutine(series, context.run, waits_for)

    async def _run_series(self, event: Any, take: Callable[[], Any], context: Context) -> None:
        """Run the handler for each event, until it returns or has used up its retries."""
        source, before, handler = self._source, context.copy(), self._handler
        enter_scope, thread = source._enter_scope, threading.get_ident() if source._BLOCKS else 0
        while event is not None:
            if self._returned and event._deliveries:
                self._returned += event._deliveries
                event = take()
                continue
            self._begun += 1
            scope_token, deliveries, failures, run = enter_scope(event), event._deliveries, 0, event
            has_span = scope_token is not None and SDK in sys.modules and source._client_name
            span = begin_span("event.in", event.subject) if has_span else None
            if thread:
                self.at_risk[thread] = not deliveries and hasattr(event, "payload")
            while run is not None:
                if deliveries:
                    vars(run)["_deliveries"] = UNHELD
                try:
                    result = call_confirmed(handler, run) if deliveries and not thread else handler(run)
                    if result is not None:
                        await (result if type(result) is CoroutineType and not thread else self._finish(result))
                except BaseException as error:  # `sys.exit()` would end the reader, and the subscription with it
                    failures += 1
                    try:
                        run = None
                        run = await self._retry(event, deliveries, error, failures)
                    finally:
                        if span is not None and run is None:
                            end_span(span, source._client_name, event.origin, error)
                else:
                    if span is not None:
                        end_span(span, source._client_name, event.origin, None)
                    if deliveries:
                        deliveries[0].settle(Outcome.HANDLED)
                    break
            if thread:
                del self.at_risk[thread]
            if scope_token is not None:
                scope_token.var.reset(scope_token)
            try:
                if source._is_stopping or before != context:
                    return
            except Exception:  # an incomparable value, so a variable has changed
                return
            event = take()

    async def _finish(self, result: object) -> None:
        """Await the result of a handler, if it is awaitable."""
        if not self._source._BLOCKS and isinstance(result, Awaitable):
            await result
        elif type(result) is CoroutineType:
            import asyncio  # imported late, because a blocking client needs it for nothing else

            asyncio.run(result)

    async def _retry(self, event: Any, deliveries: Any, error: BaseException, failures: int) -> Any:
        """Return the event for the handler's next run, after the pause. Return None if the event has ended."""
        source, token = self._source, deliveries[0].token if deliveries else _token_of(event)
        if not source._BLOCKS and _ends_task(error):  # no signal and no cancellation reaches a handler's thread
            source._on_unhandled(not deliveries)
            raise error
        retries = retries_of(self._retries, bool(deliveries))
        if is_last := token is None or failures > retries:
            self._fail(event, deliveries, error)
        if not self._is_serial and (thread := overdue_thread(error)):
            self._count_overdue(1)
            while not (thread.done() or source._has_ended()):
                await source._sleep(POLL_S)
            self._count_overdue(-1)
        if is_last:
            return None
        until = source._clock() + retry_pause_s(error, failures)
        while not source._has_ended():
            if (left_s := until - source._clock()) <= 0:
                if (again := source._decode_again(token, failures)) is None:
                    mark(deliveries, None)
                return again
            is_long = left_s > DRAINED_PAUSE_S_MAX
            if deliveries and source.queue:
                # A client's return repeats the later events that other runs have finished, and a stop may leave the
                # group empty. Both therefore use the short pauses first, and leave only the last run to the group.
                is_due = is_long or failures == retries or (self._is_draining and self._concurrency == 1)
                if is_due and (self._is_draining or source._is_leaving()):
                    self._returned += deliveries
                    return None
            elif self._is_draining and is_long:
                self._fail(event, deliveries, error)
                return None
            await source._sleep(min(left_s, POLL_S))
        source._on_unhandled(not deliveries)
        return None

    def _count_overdue(self, change: int) -> None:
        with self._lock:
            self._overdue += change
            self.running -= change
        self._changed.set()

    def _fail(self, event: Any, deliveries: Any, error: BaseException) -> None:
        if not any(it.settle(Outcome.FAILED, error) for it in deliveries):
            self._source._on_failed(getattr(event, "subject", self._source.pattern), error)

    async def _wait(self, is_reached: Callable[[], bool]) -> None:
        while not is_reached():
            await self._wait_flag(self._changed)
            self._changed.clear()  # before the next check, so that no change is missed

    async def _wait_flag(self, flag: Any) -> None:
        if self._source._BLOCKS:
            flag.wait()
        else:
            await flag.wait()


def _call_in_slot(slots: threading.Semaphore, handler: Callable[[Any], Any], event: Any) -> Any:
    with slots:  # a run that has waited for an overdue thread resumes beside the reader's runs
        return handler(event)


def _token_of(event: Any) -> Any:
    """Return the token of an event that no handler has begun, or None for a `Gap` or if its source keeps none."""
    return event._deliveries[0].token if event._deliveries else getattr(event, "_token", None)


def _ends_task(error: BaseException) -> bool:
    from fdn.scopes.process_exits import ends_task  # imports asyncio

    return ends_task(error)
