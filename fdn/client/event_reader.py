"""The loop that runs a subscription's handler, with retries. Both clients and the blocking node share it.

The loop is a coroutine. An asyncio client runs it in a task. A blocking class runs it on a thread, where it never
suspends. There, the coroutine of an `async def` handler gets an event loop of its own. A failed handler ends neither
the loop nor the subscription.

An event is *reported* when the subscription acknowledges it as handled. The next `_read` reports the previous event,
also if the handler has failed in all its retries. With `concurrency` above 1, each run reports its own event instead,
through `_defer_report`.

Each event begins in a clean context. As on a node, queued events form a *series*, which shares one coroutine and one
copied context until a handler changes that context.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context, copy_context
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from fdn.client.awaitables import resolved
from fdn.client.backlog_reports import locator
from fdn.client.scopes import enter
from fdn.errors import Error
from fdn.events.handler_options import OrderedBy, own_subscription_var
from fdn.messages.conflation import Series
from fdn.messages.drop_log import describe_drop
from fdn.messages.holdups import Holdup
from fdn.messages.retries_argument import retry_delays
from fdn.scopes.stepped_coroutine import SteppedCoroutine

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from logging import Logger

    from fdn.client.concurrent_runs import ConcurrentRuns
    from fdn.warnings.log import WarningLog

__all__ = ("EventReader",)

_Event = TypeVar("_Event")


class EventReader(Generic[_Event]):
    """The base of a subscription. One subclass supplies the events, and another the tasks or threads."""

    # The subscriptions of the blocking classes override it with True.
    _BLOCKS = False
    # Set only if `concurrency` is above 1.
    _runs: "ConcurrentRuns | None" = None
    _superseded = 0  # the events that `ordered_by` has held back, and that a newer event has replaced
    _begun = 0  # the number of events that the handler has begun
    _runner: Any = None  # the task or thread of the handler's loop
    _ended: Any = None  # with a handler, a flag that is set when its loop ends
    _reported: object = None  # identifies the event of the last warning in `_begin_loop`
    _source: object = None  # that of the handler's `Scope`
    _has_looped = False  # whether the program has begun a `for` loop

    if TYPE_CHECKING:
        pattern: str
        queue: str

        # The subclass that supplies the events implements these methods.
        def _defer_report(self) -> Callable[[], None]: ...  # returns a function that reports the last event as handled
        def _unreported(self) -> object: ...  # identifies the last event if it awaits its report; otherwise falsy
        def _warning_log(self) -> WarningLog: ...
        def _is_closed(self) -> bool: ...
        def _meta_of(self, event: _Event) -> Mapping[int, Any]: ...
        # the conflation series of the event that was read last
        def _series_of(self, event: _Event) -> Series | None: ...
        def _size_of(self, event: _Event) -> int: ...  # the wire size of the payload that was read last
        def _retried(self, event: _Event) -> _Event: ...  # returns the event for the handler's next attempt

        # The subclass that supplies the tasks or threads implements these methods.
        async def _read(self) -> _Event | None: ...  # waits for the next event; None when the subscription has ended
        async def _sleep(self, seconds: float) -> None: ...
        def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None: ...
        def _current_runner(self) -> Any: ...  # the running task, or the id of the running thread
        def _new_flag(self) -> Any: ...  # an `Event` of asyncio or threading
        # whether a handler's error must end the loop, as a signal or the cancellation of its task must
        def _ends_task(self, error: BaseException) -> bool: ...

    def mark_handled(self) -> None:
        """Report the last event as handled without requesting the next one."""
        if self._runs is None:  # otherwise, the last event may belong to another run
            self._defer_report()()

    @property
    def _log(self) -> "Logger":
        import logging  # imported late, because it would slow the start of a script

        return logging.getLogger(type(self).__module__)

    def _begin_loop(self) -> None:
        """Warn if the program begins a new `for` loop while an event of an earlier loop is still unreported."""
        self._has_looped = True
        if unhandled := self._unreported():
            from fdn.messages.loop_ack_warning import report_new_loop

            is_repeated = self._reported == unhandled
            self._reported = unhandled
            report_new_loop(self._warning_log(), self.pattern, is_repeated=is_repeated)

    def _mark_handled_at_close(self) -> None:
        """Report the last event as handled. Warn if a loop was left at an event that the group could get back."""
        if self._has_looped and self.queue and self._unreported():
            from fdn.messages.loop_ack_warning import report_close

            report_close(self._warning_log(), self.pattern)
        self.mark_handled()

    def _begin_handling(
        self,
        handler: Callable[[Any], Any] | None,
        retries: int,
        concurrency: int,
        ordered_by: OrderedBy | None,
    ) -> None:
        """Start the handler's loop, if the subscription has a handler."""
        if handler is None:
            return
        if concurrency > 1:
            from fdn.client.concurrent_runs import ConcurrentRuns

            self._runs = ConcurrentRuns(self, concurrency, ordered_by, self._warning_log().warn)
        self._handler = handler
        self._retries = retries
        self._ended = self._new_flag()
        self._start(self._handle_all)

    async def _wait_handled(self) -> None:
        """Wait for the end of the handler's loop, unless the handler itself is the caller."""
        if self._ended is not None and own_subscription_var.get() is not self:
            await resolved(self._ended.wait())

    async def _handle_all(self) -> None:
        own_subscription_var.set(self)
        self._runner = self._current_runner()
        enter({})  # drops the trace and the deadline of the code that has subscribed
        take = self._fast_reader()
        try:
            try:
                while (event := await self._read()) is not None:
                    while event is not None:
                        await (self._handle(event, take) if self._runs is None else self._runs.begin(event))
                        event = take()
            except Error as error:
                self._log.error("the subscription to %s has ended: %s", self.pattern, error)
            if self._runs is not None:
                await self._runs.finish()
        finally:
            if self._runs is not None:
                self._runs.drop_held()
            self._on_loop_ended()

    def _holdup(self, waiting: int) -> Holdup | None:
        """Return the run that the `waiting` events wait for, if the subscription has a handler."""
        if self._runs is not None:
            return self._runs.holdup(waiting)
        if not waiting or self._runner is None:
            return None
        return Holdup(self._begun, waiting, locator(self._runner))

    def _fast_reader(self) -> Callable[[], _Event | None]:
        """Return a fast path for `_read`: a function that takes a queued event without waiting, or returns None."""
        return lambda: None

    def _on_unhandled(self, events: list[_Event]) -> None:
        """Log events that were taken from the queue, and that the handler has not finished."""
        self._log.warning("%s", describe_drop("event", self.pattern, "the subscription has ended", len(events)))

    def _on_loop_ended(self) -> None:
        self._ended.set()

    async def _handle(self, event: _Event, take: Callable[[], _Event | None] | None = None) -> None:
        """Handle an event, and the rest of its series from `take`, in a copy of the loop's context."""
        context = copy_context()
        series = self._run_series(event, take, context)
        try:
            # Run the first step by hand. `SteppedCoroutine` runs the remaining steps in the same context.
            waits_for = context.run(series.send, None)
        except StopIteration:
            return
        await SteppedCoroutine(series, context.run, waits_for)

    async def _run_series(self, event: _Event, take: Callable[[], _Event | None] | None, context: Context) -> None:
        """Run the handler for each event, until it returns or has used up its retries."""
        before, handler, meta_of, may_suspend = context.copy(), self._handler, self._meta_of, not self._BLOCKS
        while True:
            self._begun += 1
            if meta := meta_of(event):
                enter(meta, 0.0, self._source)
            backoffs = None
            while True:
                try:
                    result = handler(event)
                    if may_suspend and (
                        type(result) is CoroutineType or (result is not None and isinstance(result, Awaitable))
                    ):
                        await result
                    elif type(result) is CoroutineType:
                        import asyncio  # imported late, because a blocking client needs it for nothing else

                        asyncio.run(result)
                    break
                except BaseException as error:  # `sys.exit()` would end the loop, and the subscription with it
                    if self._ends_task(error):
                        self._on_unhandled([event])
                        raise
                    # An iterator with one delay for each retry, created at the first failure.
                    backoffs = backoffs or retry_delays(self._retries)
                    if (backoff_s := next(backoffs, None)) is None:
                        self._log_failure(error)
                        break
                await self._sleep(backoff_s)
                event = self._retried(event)
            try:
                if meta or before != context:
                    return
            except Exception:  # an incomparable value, so a variable has changed
                return
            if take is None or (following := take()) is None:
                return
            event = following

    def _log_failure(self, error: BaseException) -> None:
        from fdn.values.exception_reports import log_failure

        log_failure(self._log, error, "the handler of %s failed", self.pattern)
