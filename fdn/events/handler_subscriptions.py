"""Subscriptions that run a handler for each event. The handler's annotations give the payload's type.

A plain `def` runs inline, where the event arrives, unless it has retries, interceptors or `latest`. Every other
handler runs on worker tasks, one event at a time unless `concurrency` is higher. Events with the same key
(`ordered_by`) always run one at a time. A plain `def` that returns a coroutine moves to the workers with that event.
One that fails at an at-least-once event moves there until they are idle, so that no later event overtakes the retry.

Waiting events stay in the subscription's bounded queue, where the overflow policy applies to them. The workers' own
queue gets up to one empty `_EventJob` for each worker, which fills it from the subscription's queue when it starts the
job. A job whose handler returns at once goes on with the next event, whatever its subject, headers or trace.

A run of events gets one entry there instead: see `fdn.events.handler_runs`.

An event that has left the queue is running, is held back behind its key, or waits as a filled job for a worker.
`_unfinished` counts these events, and `busy` and `drain` rely on it. `_take_into`, `_job_of_run` or `_move_to_workers`
adds 1, and exactly one of these subtracts it:

- `_end`, after the handler's run.
- `_begin`, if no handler runs: the event is revoked, expired or invalid.
- `_take_in_order`, if the event has no valid key, or replaces a held event of its series.
- `_drop_waiting`, when the subscription closes.

With `_order`, the first two must call `_free_key`. A thread that has outlived its run keeps the key until it ends.
"""

import asyncio
import contextvars
import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from types import CoroutineType
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from fdn.events.handler_options import OrderedBy, check_concurrency, key_function
from fdn.events.queue import Gap, OverflowPolicy, QueuedEvent, missed_of, sum_missed
from fdn.events.subscriptions import Subscription, event_of
from fdn.handlers.handler_retries import Retrier, raise_again
from fdn.handlers.inline_runs import run_observed
from fdn.handlers.jobs import scope_of
from fdn.handlers.worker_tasks import WorkerTasks, yield_to_loop
from fdn.messages.binding import signature_of
from fdn.messages.delivery_receipt import attempt_of
from fdn.messages.holdups import Holdup
from fdn.messages.interceptors import Dispatch, Incoming
from fdn.messages.observers import Activity, Observer, observe_instant
from fdn.messages.payloads import DECODE_ERRORS, PLAIN, is_async_handler, validation_error
from fdn.messages.retries_argument import overdue_thread, retries_of
from fdn.receiving.delivery import UNHELD
from fdn.receiving.key_order import KeyOrder
from fdn.receiving.source import own_subscription_var
from fdn.runtime.data.data_plane import Ticket
from fdn.runtime.data.send_options import Key, key_of
from fdn.scopes.background import start_task, wait_woken, wake
from fdn.scopes.context import Context, Scope, context_of, scope_var, set_scope
from fdn.scopes.process_exits import ends_task, from_signal
from fdn.scopes.submissions import UNAWAITED, call_confirmed, set_submissions
from fdn.transports.parcel import Parcel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.values.imported_modules import after_autoreload

if TYPE_CHECKING:
    from fdn.events.handler_runs import HandlerRuns
from fdn.values.type_notes import always_note

__all__ = ("HandledSubscription",)

_copy_context = contextvars.copy_context
_MISSED = int(MetaKey.MISSED)
_EVENTS_PER_PASS_MAX = 256  # events that jobs take on beyond their first, before a worker yields to the event loop
_UNLIMITED = 2**62  # no limit for the workers' queue: it has at most one job for each event in the bounded event queue


class _EventJob(msgspec.Struct, eq=False):  # made for every event: a plain class costs three times as much
    """A worker's job. It is queued empty, and gets the next event of the queue when a worker starts it.

    Attributes:
        delivery: The event, or None while the job is empty.
        arguments: The handler's arguments, if they were already decoded to compute `key`.
        key: The ordering key of the event.
        missed: The number of events dropped just before this one.
    """

    deadline_at: float = 0.0
    delivery: QueuedEvent | None = None
    missed: int = 0
    arguments: tuple[Any, ...] | None = None
    key: Hashable = None
    envelope: Envelope | None = None  # with `peer`, set only for an observer
    peer: str = ""
    began: float = 0.0  # loop time at which the handler began
    scope: Scope | None = None  # the scope in which the handler runs
    activity: ClassVar[Activity] = "event.in"

    def copy_for_holding(self) -> "_EventJob":
        """Return a new job with this job's event, to be held back behind its key."""
        return _EventJob(0.0, self.delivery, self.missed, self.arguments, self.key)


class HandledSubscription(Subscription[Any]):
    """A subscription that runs a handler for each event. It cannot be iterated over.

    Args:
        handler: Takes the payload, the event, nothing, or several arguments from a map or list. A parameter that is
            annotated as `Context` gets the context, whose `target` is the subject.
        concurrency: The number of events handled at once. Above 1, events still begin in order.
        ordered_by: Selects an event's ordering key. A name means an attribute or map key of the payload, or a parameter
            if the handler has several. A function gets the handler's arguments, and returns the key.
        retries: How often a handler that raises runs again. None depends on the event's delivery class.
        node_name: This node's name, for `Context.node`.
        intercept: Runs the handler through the interceptors; None if there are none.
        **options: The other arguments of `Subscription`.
    """

    # The hot attributes: CPython reaches all attributes more slowly once an instance's dict has 30.
    __slots__ = (
        "_concurrency",
        "_continued_events",
        "_empty_jobs",
        "_fast_decode",
        "_fresh_context",
        "_function",
        "_idle_waiters",
        "_is_inline",
        "_may_continue",
        "_meters",
        "_missed",
        "_now",
        "_observer",
        "_order",
        "_queue",
        "_retries",
        "_returned",
        "_signature",
        "_stopping_jobs",
        "_unfinished",
        "_workers",
    )

    def __init__(
        self,
        pattern: str,
        handler: Callable[..., Any],
        *,
        events_max: int,
        bytes_max: int,
        concurrency: int,
        ordered_by: OrderedBy | None = None,
        retries: int | None = None,
        node_name: str,
        node_id: str = "",
        intercept: Dispatch | None,
        observer: Observer | None = None,
        may_note: Callable[[], bool] = always_note,
        **options: Any,
    ) -> None:
        super().__init__(pattern, events_max=events_max, bytes_max=bytes_max, decoder=PLAIN, **options)
        self._has_handler = self._warns_of_discards = self._has_long_drain = True
        self._now = self._meters.now
        check_concurrency(handler, concurrency, ordered_by)
        self._signature = signature_of(f"of {pattern}", handler, may_note=may_note, selects=True)
        self._function = self._signature.adapt(handler)
        self._receiver = node_name, node_id
        self._intercept = intercept
        is_coroutine = is_async_handler(handler)
        takes_payload = self._signature.context_name is None and self._signature.event_class is None
        single = self._signature.single if takes_payload else None
        self._fast_decode = single.decode if single is not None and intercept is None and not retries else None
        if self._fast_decode is not None:
            after_autoreload(self, lambda it, _: setattr(it, "_fast_decode", it._signature.single.decode))
        self._is_inline = not is_coroutine and intercept is None and not retries and not self._is_latest
        self._retries = retries
        self._retrier = Retrier()
        self._inline_paths: tuple[Any, Any] | None = None  # `_fast_decode` and `_take_run`, during a move for retries
        if not self._is_inline and not is_coroutine and intercept is None:
            self._intercept = _call  # a plain function runs on a worker, which awaits a coroutine
        self._key_of = None if ordered_by is None else key_function(ordered_by, self._signature, pattern)
        # Holds events back while their key is busy. None without `ordered_by`, or with one worker, which keeps the
        # order anyway.
        self._order: KeyOrder[_EventJob] | None = None
        if self._key_of is not None and concurrency > 1:
            self._order = KeyOrder(events_max, bytes_max)
        inline_context = _copy_context()
        inline_context.run(scope_var.set, None)
        inline_context.run(set_submissions, UNAWAITED)
        self._fresh_context = inline_context.copy
        context = _copy_context()  # the workers keep a copy
        # This lets `drain` notice that the subscription's own handler calls it.
        context.run(own_subscription_var.set, self)
        self._workers = context.run(
            WorkerTasks, self._begin, self._end, concurrency, _UNLIMITED, self._loop, pattern, observer=observer
        )
        self._observer = observer
        # The number of jobs in the workers' queue that have no event yet.
        self._empty_jobs = self._continued_events = 0
        # An observer sees one event for each job, and a key belongs to a job.
        self._may_continue = observer is None and self._order is None
        self._concurrency = concurrency
        self._stopping_jobs: list[_EventJob] = []  # the jobs whose handlers wait for the node's stop
        self._returned: dict[_EventJob, Coroutine[Any, Any, Any]] = {}  # see `_move_to_workers`
        self._withheld: list[QueuedEvent] = []  # after a close, the group's events that wait for their keys
        self._missed = 0  # events dropped since the last event was taken
        self._unfinished = 0  # events taken from the queue and not finished
        # The task that closes the workers, once the subscription is closed and idle.
        self._closing: asyncio.Task[None] | None = None
        self._idle_waiters: list[asyncio.Future[None]] = []
        self._queue.on_more = self._on_more
        if self._is_inline:
            self._may_run_inline = True
            self.deliver = self._usual_deliver = self._run_inline
        self._runs: HandlerRuns | None = None
        # Runs wait outside the queue's items, where no policy could drop them. Calling an `async def` cannot raise.
        may_queue_runs = self.policy is OverflowPolicy.WAIT and inspect.iscoroutinefunction(self._function)
        is_plain = self._fast_decode is not None and observer is None and self._order is None
        if is_plain and (self._is_inline or may_queue_runs):
            from fdn.events import handler_runs  # imported late, because many nodes have no such handler

            self._runs = handler_runs.HandlerRuns(
                self._function, self._signature, self._meters, self._queue, self._workers
            )
            self._runs.fresh_context = self._fresh_context
            self._runs.make_job = self._job_of_run
            self._runs.on_failed = self._fail
            self._runs.on_coroutine = lambda subject, origin, coroutine: self._move_to_workers(
                QueuedEvent(Envelope(Kind.EVENT, subject), origin), coroutine, None
            )
            self._runs.on_exhausted = self._on_progress
            self._take_run = self._runs.run_inline if self._is_inline else self._runs.put

    @property
    def pending(self) -> int:
        """Events that wait for the handler."""
        return self._queue.count + (0 if self._order is None else self._order.held)

    @property
    def busy(self) -> bool:
        """Whether events wait for the handler, or are being handled. A run that awaits the node's stop is exempt."""
        if stopping := len(self._stopping_jobs):
            return self._unfinished > stopping or (stopping < self._concurrency and self._queue.count > 0)
        return bool(self._unfinished or self._queue.count)

    def exempt(self, task: object) -> None:
        """Exempt the handler that is suspended in `task` from the drain, unless its event must be acknowledged."""
        job = self._workers.job_of(task)
        if job is not None and job.delivery.receipt is None and job not in self._stopping_jobs:
            self._stopping_jobs.append(job)
            self._on_idle()

    async def close(self) -> None:
        """End the subscription as `Subscription.close` does, and let running handlers finish. Idempotent."""
        await super().close()
        self._on_progress()

    def end(self) -> None:
        """See `Subscription.end`."""
        super().end()
        self._retrier.drain(is_closed=True)
        if self._runs is not None:
            self._runs.stop_inline()

    async def drain(self) -> None:
        """Unsubscribe, wait until the events that have arrived are handled, and close."""
        await super().drain()
        if own_subscription_var.get() is not self:  # otherwise, the workers close after the last event
            await self.wait_idle()
            await self.close()

    async def wait_idle(self) -> None:
        """Return when no event waits for the handler and none is being handled. Call it only in a drain."""
        self._retrier.drain()
        while self.busy:
            await wait_woken(self._idle_waiters)

    async def _abort(self) -> None:
        """Close, and cancel the running handlers."""
        await self.close()
        await self.cancel()

    async def cancel(self) -> None:
        """Cancel the running handlers and wait for them to end, because the node stops. Queued events are dropped."""
        self._drop_waiting("the node has stopped")
        await self._workers.close()
        self._give_back_withheld()
        if self._closing is not None:
            await self._closing

    @property
    def _is_read(self) -> bool:
        return True

    def _holdup(self) -> Holdup | None:
        """Return the handler run for which other events wait, or None."""
        for job in self._workers.running() if self._order is not None and self._order.held else ():
            if self._order is not None and (held := self._order.held_by(job.key)):
                return Holdup(job, held + self._queue.count, functools.partial(self._workers.locate, job))
        holdup = self._workers.holdup()
        return holdup._replace(waiting=self.pending) if holdup is not None and self.pending else None

    def _on_progress(self) -> None:
        """Note that events have ended. If they were the last, wake the waiters, and close a closed subscription."""
        if self._closed:
            # Deferred, because the calling worker must first see that it has no more work. Also, an event of a run
            # counts as unfinished only once its handler suspends.
            self._loop.call_soon(self._close_when_idle)
        self._on_idle()

    def _on_idle(self) -> None:
        if self._idle_waiters and not self.busy:
            wake(self._idle_waiters)

    def _drop_waiting(self, reason: str) -> None:
        """Drop and count all events that have not begun."""
        in_runs = sum(run.left for run in self._workers.runs())
        dropped: list[object] = []
        for job in (*self._workers.stop_accepting(), *(() if self._order is None else self._order.clear())):
            if job in self._returned:
                self._returned.pop(job).close()
            if job.delivery is not None:
                self._unfinished -= 1
                dropped.append(job.delivery)
        dropped += self._queue.items
        self._queue.items.clear()
        for event in dropped:
            if type(event) is QueuedEvent and _group_key(event):
                self._withheld.append(event)
            elif type(event) is QueuedEvent:
                event.give_back()
        self._discard(dropped, reason, in_runs)
        self._queue.clear()

    def _give_back_withheld(self) -> None:
        """Give back the events that cannot overtake a running event of their key."""
        running = {_group_key(job.delivery) for job in self._workers.running() if job.delivery is not None}
        free = [it for it in self._withheld if _group_key(it) not in running]
        self._withheld = [it for it in self._withheld if _group_key(it) in running]
        for event in free:
            event.give_back()

    def _close_when_idle(self) -> None:
        if self._withheld:
            self._give_back_withheld()
        # Not awaited by `close`: a handler may well close its own subscription.
        if not self.busy and self._closing is None:
            self._closing = start_task(self._workers.close(), self._loop)

    # -- inline handlers

    @property
    def _may_repeat(self) -> bool:
        return bool(self._retries)

    def _run_inline(self, delivery: QueuedEvent, ticket: Ticket) -> None:
        """Run a plain function for an event at once, without queueing it."""
        if not self._is_inline:
            if self._inline_paths is None or self.busy:
                (self._queue.put if self._observer is None else self._put_observed)(delivery, ticket)
                return
            self._is_inline = True
            self._fast_decode, self._take_run = self._inline_paths
        envelope = delivery.envelope
        if delivery.deadline_at and self._loop.time() >= delivery.deadline_at:
            self._report_expired()
            delivery.handled()
            return
        meter, scope = self._meters.known.get(envelope.to) or self._meters[envelope.to], None
        # Runs are timed by sampling; None means that this run is only counted.
        began = None if meter.untimed < meter.untimed_max else self._now()
        fast_decode = self._fast_decode
        try:
            if fast_decode is None or envelope.meta is not None or delivery.deadline_at:
                began, scope = began or self._now(), scope_of(envelope, delivery.deadline_at)
                if delivery.is_acknowledged:
                    result = self._fresh_context().run(call_confirmed, self._run_in_scope, delivery, scope)
                else:
                    result = self._fresh_context().run(self._run_in_scope, delivery, scope)
                if type(result) is CoroutineType:
                    self._move_to_workers(delivery, result, scope)
                    return
                meter.done(began, scope, delivery.origin, 0, envelope.to)
                delivery.handled()
                return
            if self._observer is not None:
                run = self._fresh_context().run
                result = run(
                    run_observed, self._observer, "event.in", envelope, delivery.origin, self._function, fast_decode
                )
            else:
                try:
                    argument = fast_decode(envelope.body)
                except DECODE_ERRORS as invalid:
                    raise validation_error(invalid) from invalid
                result = self._fresh_context().run(self._function, argument)
            if result is not None and type(result) is CoroutineType:
                self._move_to_workers(delivery, result, None)
                return
            if began is None:
                meter.untimed += 1
            else:
                meter.sample(began)
        except BaseException as error:
            is_retried = retries_of(self._retries, delivery.is_acknowledged) and not from_signal(error)
            if is_retried and self._retry_on_workers(delivery, error, scope):
                return
            meter.failed(began or self._now(), scope, delivery.origin, error, 0, envelope.to)
            self._fail(envelope.to, error)
            if from_signal(error):
                raise
            delivery.handled()

    def _run_in_scope(self, delivery: QueuedEvent, scope: Scope) -> Any:
        scope_var.set(scope)
        # An inline handler has no queue, so its policy has dropped 0 events.
        name = self._signature.context_name
        keywords = {} if name is None else {name: self._context(delivery, scope, 0)}
        if self._observer is None:
            return self._function(*self._arguments(delivery, 0), **keywords)

        def decode(body: object) -> tuple[Any, ...]:
            return self._arguments(delivery, 0)

        def handle(arguments: tuple[Any, ...]) -> Any:
            return self._function(*arguments, **keywords)

        return run_observed(self._observer, "event.in", delivery.envelope, delivery.origin, handle, decode)

    def _retry_on_workers(self, delivery: QueuedEvent, error: BaseException, scope: Scope | None) -> bool:
        """Let a worker retry a failed inline run. Return False if the payload is invalid, or has no key."""
        try:
            arguments = self._arguments(delivery, 0)
            hash(self._key_of and self._key_of(*arguments))
        except Exception:
            return False
        paths = self._fast_decode, self._take_run
        self._move_to_workers(delivery, raise_again(error), scope)
        self._inline_paths = paths
        return True

    def _move_to_workers(self, delivery: QueuedEvent, coroutine: Coroutine[Any, Any, Any], scope: Scope | None) -> None:
        """Let a worker await the coroutine that a plain function has returned. Later events queue behind it."""
        self._is_inline = False
        self._fast_decode = self._take_run = self._inline_paths = None
        self._intercept = _call
        job = _EventJob(delivery.deadline_at, delivery, scope=scope)
        if self._order is not None and self._key_of is not None:
            job.key = self._key_of(*self._arguments(delivery, 0))
            self._order.begin(job.key)
        self._unfinished += 1
        self._returned[job] = coroutine
        self._workers.put(job)

    # -- handlers on worker tasks

    def _on_more(self) -> None:
        """Queue one empty job for each waiting event that has none yet, as far as the workers can use them."""
        queue = self._queue
        wanted = len(queue.items)
        # While a run waits, the queue counts more events than it holds. Each event's job then keeps it in its place.
        if wanted > self._concurrency and queue.count <= wanted:
            wanted = self._concurrency
        # The job of a dropped event serves a later event. A full `_order` waits for the next worker to finish.
        while self._empty_jobs < wanted and (self._order is None or not self._order.full):
            self._empty_jobs += 1
            self._workers.put(_EventJob())

    def _begin(self, job: _EventJob) -> Coroutine[Any, Any, Any] | None:
        """Give a job its event, and return the handler's coroutine, or None if there is nothing to run."""
        delivery = job.delivery
        if delivery is None:
            self._empty_jobs -= 1
            if self._order is None:
                self._take_into(job)
            else:
                self._take_in_order(job, self._order)
            delivery = job.delivery
            if len(self._queue.items) > self._empty_jobs:
                self._on_more()  # for the case that the handler suspends
        coroutine: Coroutine[Any, Any, Any] | None = None
        if delivery is not None:
            now = self._now
            envelope, job.began = delivery.envelope, now()
            if self._observer is not None:
                job.envelope, job.peer = envelope, delivery.origin
            try:
                if delivery.receipt is not None and not delivery.receipt.begin():
                    pass  # the event was revoked, and another member handles it
                elif delivery.deadline_at and self._loop.time() >= delivery.deadline_at:
                    self._report_expired()
                elif self._returned and job in self._returned:
                    scope_var.set(job.scope)
                    coroutine = self._returned.pop(job)
                else:
                    coroutine = self._start(job, delivery)
                if coroutine is None:
                    pass
                elif self._retries or delivery.is_acknowledged:
                    coroutine = self._retried(coroutine, job, delivery)
                elif len(self._queue.items) > self._empty_jobs and self._may_continue and not delivery.deadline_at:
                    coroutine = self._continued(coroutine, job, delivery)
            except BaseException as error:
                if from_signal(error):
                    raise
                self._fail_before_start(delivery, error)
            if coroutine is None:
                if job in self._returned:
                    self._returned.pop(job).close()
                delivery.handled()
                self._finish(job)
        if coroutine is None:
            self._on_idle()
        return coroutine

    def _start(self, job: _EventJob, delivery: QueuedEvent) -> Any:
        """Enter the scope of a job's event, and return the handler's coroutine."""
        envelope, signature = delivery.envelope, self._signature
        if self._fast_decode is None or envelope.meta is not None or delivery.deadline_at:
            job.deadline_at = delivery.deadline_at
            job.scope = scope_of(envelope, delivery.deadline_at)
            set_scope(job.scope)
        single, body = signature.single, envelope.body
        is_direct = self._intercept is None and job.arguments is None and signature.event_class is None
        if not is_direct or single is None or type(body) is Parcel:
            return self._coroutine(job, delivery, job.scope)
        try:
            payload = single.decode(body)
        except DECODE_ERRORS as invalid:
            raise signature.refusal(invalid) from invalid
        function, name = self._function, signature.context_name
        if name is None:
            return function(payload)
        return function(payload, **{name: self._context(delivery, job.scope, job.missed)})

    async def _continued(self, coroutine: Coroutine[Any, Any, Any], job: _EventJob, delivery: QueuedEvent) -> None:
        """Await a handler, and go on with the events that have no job. The workers end the job's last event.

        As in the workers' own loop, an event is the last if its handler fails, suspends or changes the context.
        """
        queue, meters, now, suspended = self._queue, self._meters, self._now, self._workers.suspended
        items = queue.items
        while True:
            before = _copy_context()
            await coroutine
            if job in suspended or len(items) <= self._empty_jobs:
                return
            following = items[0]
            if type(following) is not QueuedEvent or following.is_acknowledged or following.deadline_at:
                return
            try:
                if before != _copy_context():
                    return
            except Exception:  # an incomparable value, so a variable has changed
                return
            self._continued_events = count = self._continued_events + 1
            if not count % _EVENTS_PER_PASS_MAX:
                self._end(job, None, None, False)
                job.delivery = None
                await yield_to_loop()
                return
            subject = delivery.envelope.to
            (meters.known.get(subject) or meters[subject]).done(job.began, job.scope, delivery.origin, 0, subject)
            queue.take()
            job.delivery = delivery = following
            job.began, job.missed = now(), 0
            if job.scope is not None:
                job.scope = None
                if delivery.envelope.meta is None:
                    set_scope(None)
            coroutine = self._start(job, delivery)

    def _job_of_run(self, subject: str, origin: str, began: float) -> _EventJob:
        """Return the job for an event of a run, whose handler has suspended or failed."""
        self._unfinished += 1
        return _EventJob(delivery=QueuedEvent(Envelope(Kind.EVENT, subject), origin), began=began)

    def _take_into(self, job: _EventJob) -> bool:
        """Move the next event from the queue into a job. Return False if the queue is empty."""
        item = self._queue.take()
        while type(item) is Gap:
            self._missed += item.count
            item = self._queue.take()
        if type(item) is not QueuedEvent:
            return False
        job.delivery = item
        if self._missed:
            job.missed, self._missed = self._missed, 0
        self._unfinished += 1
        return True

    def _take_in_order(self, job: _EventJob, order: KeyOrder[_EventJob]) -> None:
        """Give a job the next event whose key is free, and hold back the earlier events whose keys are busy."""
        assert self._key_of is not None
        while not order.full and self._take_into(job):
            assert job.delivery is not None
            envelope = job.delivery.envelope
            try:
                job.arguments = self._arguments(job.delivery, job.missed)
                job.key = self._key_of(*job.arguments)
                # `begin` marks the key as busy, and returns False if it already was.
                if order.begin(job.key):
                    return
                # True if the event has replaced a held event of its `latest=` series.
                if order.hold(job.key, job.copy_for_holding(), len(envelope.body), job.delivery.series):
                    self._unfinished -= 1
                    self._count_superseded()
            except BaseException as error:  # the payload is invalid, or has no key
                if from_signal(error):
                    raise
                self._fail_before_start(job.delivery, error)
                self._unfinished -= 1
                job.delivery.handled()
            job.delivery = None

    def _finish(self, job: _EventJob) -> None:
        """Count an event as finished, and queue the next event of its key."""
        self._unfinished -= 1
        if self._order is not None:
            self._free_key(job, self._order)

    def _free_key(self, job: _EventJob, order: KeyOrder[_EventJob], _thread: object = None) -> None:
        following = order.done(job.key)
        if following is not None:
            self._workers.put(following)  # `_drop_waiting` clears `_order`, so no job is put after `stop_accepting`
        self._on_more()

    def _retried(self, first: Awaitable[Any], job: _EventJob, delivery: QueuedEvent) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that awaits the handler's first run, and runs it again after each failure."""

        def again(envelope: Envelope) -> Coroutine[Any, Any, Any]:
            scope = job.scope or scope_of(envelope, 0.0)
            return self._coroutine(job, msgspec.structs.replace(delivery, envelope=envelope), scope)

        job.arguments = None  # each run decodes a fresh payload
        retries = retries_of(self._retries, delivery.is_acknowledged)
        return self._retrier.run(first, again, delivery.envelope, retries, delivery.receipt)

    def _coroutine(self, job: _EventJob, delivery: QueuedEvent, scope: Scope | None) -> Coroutine[Any, Any, Any]:
        arguments = job.arguments if job.arguments is not None else self._arguments(delivery, job.missed)
        name = self._signature.context_name
        keywords = {} if name is None else {name: self._context(delivery, scope, job.missed)}
        if self._intercept is None:
            coroutine: Coroutine[Any, Any, Any] = self._function(*arguments, **keywords)
            return coroutine
        incoming = Incoming(
            delivery.envelope.to,
            arguments,
            is_call=False,
            context=self._context(delivery, scope, job.missed),
            handler=lambda *values: self._function(*values, **keywords),
            is_event=True,
        )
        return _awaited(self._intercept, incoming)

    def _end(self, job: _EventJob, result: Any, error: BaseException | None, expired: bool) -> None:
        """Record the result of a handler run. The workers call this."""
        delivery = job.delivery
        if delivery is None:
            return  # `_continued` has ended the event
        if self._stopping_jobs and job in self._stopping_jobs:
            self._stopping_jobs.remove(job)
            error = None if isinstance(error, asyncio.CancelledError) else error
        if (receipt := delivery.receipt) is not None:
            receipt.end(error)
        subject = delivery.envelope.to
        meter = self._meters.known.get(subject) or self._meters[subject]
        if error is None:
            meter.done(job.began, job.scope, delivery.origin, 0, subject)
        else:
            meter.failed(job.began, job.scope, delivery.origin, error, 0, subject)
        if expired:
            self._report_expired()
        elif error is not None and not _is_interruption(error, delivery):
            self._fail(subject, error)
        elif error is not None and delivery.receipt is None:
            self._drops.report("event", self.pattern, "the handler was cancelled")
        self._unfinished -= 1
        if self._order is not None:
            if error is not None and (thread := overdue_thread(error)):
                thread.add_done_callback(functools.partial(self._free_key, job, self._order))
            else:
                self._free_key(job, self._order)
        if self._closed or self._idle_waiters:
            self._on_progress()

    # -- the handler's arguments

    def _arguments(self, delivery: QueuedEvent, missed: int) -> tuple[Any, ...]:
        arguments = self._signature.arguments(delivery.envelope.body)
        if self._signature.event_class is None:
            return arguments
        event = self._signature.as_annotated(event_of(delivery, arguments[0], missed))
        if delivery.is_acknowledged:
            vars(event)["_deliveries"] = UNHELD
        return (event,)

    def _context(self, delivery: QueuedEvent, scope: Scope | None, missed: int) -> Context:
        subject, meta = delivery.envelope.to, delivery.envelope.meta
        if meta is not None and _MISSED in meta:
            missed = sum_missed(missed, missed_of(meta))
        return context_of(self._receiver, scope, delivery.origin, subject, attempt_of(meta), None, missed)

    def _fail_before_start(self, delivery: QueuedEvent, error: BaseException) -> None:
        envelope = delivery.envelope
        self._fail(envelope.to, error)
        self._meters[envelope.to].failed(self._now(), scope_of(envelope, 0.0), delivery.origin, error, 0, envelope.to)
        if self._observer is not None:
            self._fresh_context().run(
                observe_instant, self._observer, "event.in", envelope.to, envelope, delivery.origin, error
            )

    def _fail(self, subject: str, error: BaseException) -> None:
        self.failed += 1
        self._log.report(subject, error)


def _is_interruption(error: BaseException, event: QueuedEvent) -> bool:
    """Return whether a run was cancelled. An at-least-once event fails if only a future that it awaits was."""
    if not isinstance(error, asyncio.CancelledError):
        return False
    return not event.is_acknowledged or ends_task(error) or (event.receipt is not None and event.receipt.revoked)


def _group_key(event: QueuedEvent) -> Key | None:
    """Return the key of an event that another member of its group may take."""
    return key_of(event.envelope.meta) if event.receipt is not None and event.receipt.group else None


async def _call(incoming: Incoming) -> Any:
    result = incoming.handler(*incoming.arguments)
    return await result if type(result) is CoroutineType else result


async def _awaited(intercept: Dispatch, incoming: Incoming) -> Any:
    return await intercept(incoming)  # a coroutine, whatever an interceptor returns
