"""Worker tasks: the asyncio tasks that run a service's `async def` handlers, and await its threads.

A service has up to `concurrency` long-lived tasks that take jobs from one bounded queue. A job runs inside its worker's
task, but in a copied context. Both are necessary. A coroutine that is stepped outside a task breaks
`asyncio.timeout()`. A coroutine that is awaited in the worker's own context would leak context variables to the next
job.

A job that never suspends costs no task switch: the worker continues with the next job. Most jobs leave their context
unchanged, so the next job can reuse it. A worker therefore runs its jobs as a *series*: one coroutine in one copied
context. A series ends at the first job that suspends or changes the context.

The rest of a suspended job is stepped in that context with `Context.run`, and no other job ever enters it. Only a
suspended job registers its deadline, and wakes other workers for the queued jobs.

Casts that arrive together for one handler, and need neither a deadline nor a scope, may share one queue entry: a
`CastRun`. Only those of its casts that suspend or fail get a job object.
"""

import asyncio
import collections
import contextvars
import logging
import operator
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from fdn.handlers.callees import callees_var
from fdn.messages import observers
from fdn.messages.holdups import Holdup
from fdn.messages.message_metrics import RunTimer
from fdn.messages.observers import Observer, report_fault
from fdn.messages.timing_wheel import TICK_S, TimingWheel
from fdn.scopes.background import start_task
from fdn.scopes.context import get_scope, scope_var, set_scope
from fdn.scopes.process_exits import from_signal
from fdn.scopes.stepped_coroutine import SteppedCoroutine
from fdn.scopes.submissions import UNAWAITED, set_submissions
from fdn.values.exception_reports import release_frames

if TYPE_CHECKING:
    from fdn.runner.function_executor import FunctionExecutor
    from fdn.runtime.data.data_plane import Ticket

__all__ = ("GRACE_S", "CastRun", "WorkItem", "WorkerTasks", "yield_to_loop")

_log = logging.getLogger("fdn.messaging.reporting")
_CLEANUP_S = 10.0  # how long a cancelled handler may clean up before a second cancellation reaches it
_JOBS_PER_PASS_MAX = 256  # jobs that one worker may finish without suspending before it yields to the loop
_SLICE_S = 0.005  # the same limit in seconds, while calls queue: replies leave only when the worker yields
_GROUP_MAX = 64  # workers that are woken for one iteration of the loop
# A handler is cancelled this long after its deadline. The caller's own timer is at most one tick late, so it fires
# first.
GRACE_S = 2 * TICK_S


class WorkItem(Protocol):
    """The part of a job that the workers need: its deadline."""

    deadline_at: float  # loop time, or 0.0 for none


class _Cancellable(Protocol):
    def cancel(self) -> bool: ...


class CastRun:
    """Casts to one handler that share one queue entry, and are taken one by one.

    Args:
        messages: The decoded casts, in order. `coroutines` consumes this iterator.
        coroutines: Takes the next message, and yields its handler's coroutine. Must not raise.
        make_job: Makes a job for the workers' `end` callback. Only a message that suspends or fails gets a job.
        on_exhausted: Called when all messages have been taken, or the run is dropped.
        timer: Times the messages that neither suspend nor fail. `make_job` must stop it.
        target: The method, for the observer.
        peer: The sender, for the observer.

    Attributes:
        size: The initial number of messages.
    """

    __slots__ = ("_messages", "coroutines", "make_job", "on_exhausted", "peer", "size", "target", "timer")

    def __init__(
        self,
        messages: Iterator[Any],
        coroutines: Iterator[Coroutine[Any, Any, Any]],
        make_job: Callable[[], WorkItem],
        on_exhausted: Callable[[], None],
        timer: RunTimer | None = None,
        target: str = "",
        peer: str = "",
    ) -> None:
        self.target = target
        self.peer = peer
        self.timer = timer
        self._messages = messages
        self.coroutines = coroutines
        self.make_job = make_job
        self.on_exhausted = on_exhausted
        self.size = self.left

    @property
    def left(self) -> int:
        """Return the number of messages that have not been taken."""
        return operator.length_hint(self._messages)

    def clear(self) -> None:
        # exhausts the iterator
        collections.deque(self._messages, maxlen=0)


# The callbacks `begin` and `end`, which `WorkerTasks` documents.
Begin = Callable[[Any], Coroutine[Any, Any, Any] | None]
End = Callable[[Any, Any, BaseException | None, bool], None]


class _YieldToLoop(Awaitable[None]):
    def __await__(self) -> Generator[None]:
        yield


def yield_to_loop() -> _YieldToLoop:
    """Return an awaitable that yields to the event loop for one iteration."""
    return _YieldToLoop()


class WorkerTasks:
    """The job queue (mailbox) and the worker tasks of one service.

    Each worker is in one of three states:

    - Awake: it runs jobs, or will check the queue without being woken. `_awake` counts it.
    - Suspended: its job's handler waits, and the job is in `_running`. The worker is awake again when that job ends.
    - Idle: it found the queue empty, and waits for its future in `_idle`. `_wake_one` counts it as awake at once.

    While jobs are queued, at least one worker is awake, unless all workers are suspended and no further one may start.
    One is enough, because it takes job after job. So code that adds a job or lowers `_awake` wakes a worker only if
    jobs are queued and none is awake.

    Args:
        begin: Takes a dequeued job, and returns its coroutine, or None if the job was cancelled or has expired. It is
            called in the job's context, where `scope_var` is None and may be set. Must not raise.
        end: Called with the job, its result, its error or None, and whether its deadline cancelled it. Must not raise.
        concurrency: The maximum number of tasks. They start on demand.
        queue_max: The number of jobs that may wait while every worker is busy.
        callees: The set that records the names that the jobs call, or None.
        observer: Sees each message. With an observer, a job must have `activity`, `envelope` and `peer` after `begin`.
    """

    jobless = 0  # accepted calls that a subclass holds without a job of the dispatcher

    def __init__(
        self,
        begin: Begin,
        end: End,
        concurrency: int,
        queue_max: int,
        loop: asyncio.AbstractEventLoop,
        name: str,
        callees: set[str] | None = None,
        observer: Observer | None = None,
    ) -> None:
        self._observer = observer
        self._begin = begin
        self._end = end
        self._concurrency = concurrency
        self._queue_max = queue_max
        self._loop = loop
        self._name = name
        self._jobs: collections.deque[WorkItem | CastRun] = collections.deque()
        self._extra_messages = 0  # the sum of `size - 1` over the queued runs, each of which is one entry of `_jobs`
        self._tasks: set[asyncio.Task[Any]] = set()
        self._task_count = 0  # all tasks ever started, to number their names
        # One future for each sleeping worker; completing it wakes that worker.
        self._idle: list[asyncio.Future[None]] = []
        self._awake = 0
        self._running: dict[WorkItem, _Cancellable] = {}  # jobs whose handler is suspended
        self.suspended = self._running.keys()
        self._deadlines: TimingWheel[_SuspendedJob] = TimingWheel(_SuspendedJob.expire, loop)
        self._closing = False
        # These two belong to `request_yield`, and the next two to `_wake_group`.
        self._slice_ends_at = 0.0
        self._must_yield = False
        self._group_size = 1
        self._group_woken_at = 0.0
        # A task inherits its creator's context. The creator may be a local caller, whose trace and deadline every later
        # job would then see.
        self._context = contextvars.copy_context()
        self._context.run(scope_var.set, None)
        self._context.run(callees_var.set, callees)
        self._context.run(set_submissions, UNAWAITED)

    @property
    def queued(self) -> int:
        """The number of queued messages. Each remaining cast of a run counts."""
        waiting = len(self._jobs) + self._extra_messages
        first = self._jobs[0] if self._extra_messages else None  # only the first run can be partly taken
        return waiting - first.size + first.left if isinstance(first, CastRun) else waiting

    @property
    def load(self) -> float:
        """The running and queued jobs divided by the concurrency: 1 or more when every worker has a job."""
        return (len(self._running) + self.queued) / self._concurrency

    @property
    def is_exhausted(self) -> bool:
        """Whether jobs are queued, and at least three quarters of the workers are suspended in a handler."""
        return bool(self._jobs) and len(self._running) >= 0.75 * self._concurrency

    @property
    def full(self) -> bool:
        """Whether `put` would not take a job."""
        return self._free_capacity() <= 0

    def _free_capacity(self) -> int:
        """Return the free capacity. Idle workers count, because they take their jobs in the next loop iteration."""
        return 0 if self._closing else self._queue_max + self._concurrency - len(self._running) - self.queued

    @property
    def busy(self) -> bool:
        """Whether any job is queued or running."""
        return bool(self._jobs or self._running or self._awake)

    def put(self, job: WorkItem) -> bool:
        """Queue a job. Never waits.

        Returns:
            False when `queue_max` jobs wait already, or after `stop_accepting`: the job was not taken.
        """
        if len(self._jobs) + self._extra_messages >= self._queue_max and self.full:
            return False
        self._jobs.append(job)
        if not self._awake:
            self._wake_one()
        return True

    def put_overflow(self, job: WorkItem) -> None:
        """Queue a job beyond the limit, after `put` has refused it because the queue is full."""
        self._jobs.append(job)

    @property
    def is_closing(self) -> bool:
        """Whether `stop_accepting` was called."""
        return self._closing

    def put_run(self, run: CastRun) -> bool:
        """Queue a run. Never waits.

        Returns:
            False, without any effect, if the queue cannot take all of its messages.
        """
        if run.size > self._free_capacity():
            return False
        self._jobs.append(run)
        self._extra_messages += run.size - 1
        if not self._awake:
            self._wake_one()
        return True

    def forward_run(self, target: str, peer: str, bodies: Sequence[Any], headers: Mapping[str, str] | None) -> int:
        """Forward the first casts of a run past the queue, and return their number. It is a hook for subclasses."""
        return 0

    def has_refused(self, cast: Any) -> bool:
        """Return whether an earlier delivery of an accepted cast has turned out unfit. It is a hook for subclasses."""
        return False

    def on_run_forwarded(self, ticket: "Ticket") -> None:
        """Called with the credit of a run that has passed the queue. It is a hook for subclasses."""

    def resize(self, concurrency: int) -> None:
        """Change the number of tasks. A surplus task ends after its job."""
        self._concurrency = concurrency
        if self._jobs and not self._awake:
            self._wake_one()

    def request_yield(self, now: float) -> None:
        """Note that a job has queued long. Yield to the loop after it, at most once per `_SLICE_S`."""
        if now > self._slice_ends_at:
            self._slice_ends_at = now + _SLICE_S
            self._must_yield = True

    def cancel(self, job: WorkItem) -> bool:
        """Cancel a job's suspended handler. Return False if the handler is not suspended."""
        waiting = self._running.get(job)
        return waiting is not None and waiting.cancel()

    def is_cancelled(self, job: WorkItem) -> bool:
        """Return whether `cancel`, `close` or the deadline has cancelled a running job's handler."""
        waiting = self._running.get(job)
        return type(waiting) is _SuspendedJob and (waiting.cancels > 0 or self._closing)

    def holdup(self, executor: "FunctionExecutor | None" = None) -> Holdup | None:
        """Return a holdup for the newest running job, if messages queue because no worker or thread is free."""
        if executor is not None and executor.slots is not None and executor.slots.waiting:
            # The first field of a `Holdup` stays equal for as long as there is no progress.
            return Holdup(executor.stats()["runs"], executor.slots.waiting + self.queued, self.locate)
        if not self._jobs or len(self._running) < self._concurrency:
            return None
        return Holdup(next(reversed(self._running.values())), self.queued, self.locate)

    def running(self) -> list[Any]:
        """Return the jobs whose handlers are suspended, the oldest first."""
        return list(self._running)

    def job_of(self, task: object) -> Any:
        """Return the job whose handler is suspended in a worker's task, or None."""
        return next((job for job, it in self._running.items() if type(it) is _SuspendedJob and it._task is task), None)

    def locate(self, job: WorkItem | None = None) -> str:
        """Return the source lines at which a job is suspended.

        The default is the oldest job that is suspended in the application's code.
        """
        from fdn.runner.wait_location import wait_location

        runs = self._running.values() if job is None else [self._running[job]]
        return next(filter(None, (wait_location(it._task) for it in runs if type(it) is _SuspendedJob)), "")

    def waiting(self) -> Iterable[object]:
        return self._jobs

    def runs(self) -> list[CastRun]:
        return [job for job in self._jobs if isinstance(job, CastRun)]

    def stop_accepting(self) -> list[Any]:
        """Stop accepting jobs, and return the queued jobs.

        Queued runs are dropped instead, because no caller waits for a cast.
        """
        self._closing = True
        # This makes the first test in `put` true, so that `put` reaches `full` and refuses.
        self._queue_max = 0
        jobs = list(self._jobs)
        self._jobs.clear()
        self._extra_messages = 0
        for run in jobs:
            if isinstance(run, CastRun):
                run.clear()
                run.on_exhausted()
        return [job for job in jobs if not isinstance(job, CastRun)]

    async def close(self) -> None:
        """Drop the queued jobs, cancel the worker tasks, and wait for their end."""
        self.stop_accepting()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        self._deadlines.close()
        if tasks:
            # not `gather`, whose cancellation would hang on a handler that ignores cancellation
            await asyncio.wait(tasks)

    def _wake_group(self) -> None:
        """Wake a group of workers for the queued jobs, after a job has suspended.

        Waking one worker at a time would begin one job per loop iteration, and each iteration costs a poll and its own
        frames. So the group doubles while it begins its jobs within `_SLICE_S`, and halves otherwise.
        """
        now = self._loop.time()
        size = 2 * self._group_size if now < self._group_woken_at + _SLICE_S else self._group_size // 2
        self._group_size = max(1, min(size, _GROUP_MAX, self.queued))
        self._group_woken_at = now
        for _ in range(self._group_size):
            self._wake_one()

    def _wake_one(self) -> None:
        """Wake an idle worker, or start a new worker if `concurrency` allows it."""
        while self._idle:
            wakeup = self._idle.pop()
            if not wakeup.done():
                self._awake += 1
                wakeup.set_result(None)
                return
        if len(self._tasks) < self._concurrency and not self._closing:
            self._awake += 1
            name = f"fdn-{self._name}-{self._task_count}"
            self._tasks.add(start_task(self._work(), self._loop, name=name, context=self._context.copy()))
            self._task_count += 1

    async def _work(self) -> None:
        """Run one worker: take jobs while there are any, and otherwise sleep until woken."""
        task = asyncio.current_task()
        assert task is not None
        wakeup: asyncio.Future[None] | None = None
        try:
            while not self._closing:
                while self._jobs:
                    await self._run_some(task)
                    if len(self._tasks) > self._concurrency:
                        return
                self._awake -= 1
                wakeup = self._loop.create_future()
                self._idle.append(wakeup)
                await wakeup
        finally:
            # The worker is closed or surplus, or other code cancelled its task, as `asyncio.run` does at its end.
            # Another worker replaces it if there is work.
            if wakeup is not None and wakeup in self._idle:
                self._idle.remove(wakeup)
            else:
                self._awake -= 1
            self._tasks.discard(task)
            if self._jobs and not self._awake and not self._loop.is_closed():
                self._wake_one()

    async def _run_some(self, task: asyncio.Task[None]) -> None:
        """Run jobs until one has suspended and ended, the queue is empty, or the worker must yield to the loop."""
        left = _JOBS_PER_PASS_MAX
        while self._jobs and left > 0:
            context = contextvars.copy_context()
            series = _JobSeries(left, context)
            coroutine = self._run_series(series)
            try:
                # Step the series by hand. `StopIteration` means that no job suspended; otherwise `waits_for` is what
                # the job yielded.
                waits_for = context.run(coroutine.send, None)
            except StopIteration:
                left = series.left
            else:
                await self._finish_suspended(series, task, context, coroutine, waits_for)
                return  # the job suspended, so the loop has run
        if self._jobs:
            await yield_to_loop()

    async def _run_series(self, series: "_JobSeries") -> Any:
        """Run jobs in one context until a job changes that context or suspends, or the queue is empty.

        A job that suspends is the last of the series. Its result is returned, or its error raised, for
        `_finish_suspended` to report. This is the hot path: it creates no object, enters no block and raises no
        exception that a job does not need.
        """
        jobs, begin, end, context, scope = self._jobs, self._begin, self._end, series.context, get_scope
        left, observer = series.left, self._observer
        while jobs and left:
            job: Any = jobs[0]
            if type(job) is CastRun:
                series.left, series.job = left, job
                if job.timer is not None:
                    job.timer.start()
                goes_on = await self._run_casts(job, series)
                if job.timer is not None and not series.has_suspended:
                    job.timer.stop()
                if not goes_on:
                    return None
                left = series.left
                continue
            left -= 1
            series.job = jobs.popleft()
            coroutine = begin(job)
            if coroutine is not None:
                before = context.copy()
                if observer is not None:
                    try:
                        token = observer.begin(job.activity, job.envelope.to, job.envelope)
                    except Exception:
                        token = report_fault(observer)
                try:
                    result = await coroutine
                except BaseException as error:
                    if observer is not None:
                        observers.end(observer, token, job.peer, error)
                    if series.has_suspended:
                        raise
                    end(job, None, error, False)
                    if from_signal(error):
                        raise
                    release_frames(error)
                else:
                    if observer is not None:
                        try:
                            observer.end(token, job.peer, None)
                        except Exception:
                            report_fault(observer)
                    if series.has_suspended:
                        return result
                    end(job, result, None, False)
                try:
                    if before != context:
                        break
                except Exception:  # an incomparable value, so a variable has changed
                    break
            # Clear the variables that `begin` has set, so that the next job can reuse the context.
            if scope() is not None:
                set_scope(None)
                set_submissions(UNAWAITED)
                if self._must_yield:
                    self._must_yield, left = False, 0
        series.left = left
        return None

    async def _run_casts(self, run: CastRun, series: "_JobSeries") -> bool:
        """Like `_run_series`, for the messages of a run. Return whether the series may go on after the run.

        Keep the two loops alike in these points:

        - The observer sees each message begin and end, and its own faults never fail the message.
        - `_finish_suspended` sets `has_suspended` while the handler waits. It then reports the outcome, so the loop
          must not.
        - A handler's error ends the worker only if a signal has caused it.
        - A changed context ends the series.

        The run stays at the head of the queue until it is exhausted, so other workers continue it while one cast is
        suspended.
        """
        context, coroutines, left = series.context, run.coroutines, series.left
        before, observer = context.copy(), self._observer
        while left:
            left -= 1
            coroutine = next(coroutines, None)
            if coroutine is None:
                self._drop(run)
                break
            try:
                if observer is None:
                    await coroutine
                else:
                    token = None
                    try:
                        token = observer.begin("cast.in", run.target, None)
                    except Exception:
                        report_fault(observer)
                    await coroutine
                    try:
                        observer.end(token, run.peer, None)
                    except Exception:
                        report_fault(observer)
            except BaseException as error:
                if observer is not None:
                    observers.end(observer, token, run.peer, error)
                if series.has_suspended:
                    raise
                self._end(run.make_job(), None, error, False)
                if from_signal(error):
                    raise
                release_frames(error)
            if series.has_suspended:
                return False
            try:
                if before == context:
                    continue
            except Exception:  # an incomparable value, so a variable has changed
                pass
            series.left = left
            return False
        series.left = left
        return True

    def _drop(self, run: CastRun) -> None:
        """Remove a run from the queue after its last message was taken."""
        if self._jobs and self._jobs[0] is run:  # otherwise `stop_accepting` has removed it already
            self._jobs.popleft()
            self._extra_messages -= run.size - 1
            run.on_exhausted()

    async def _finish_suspended(
        self,
        series: "_JobSeries",
        task: asyncio.Task[None],
        context: contextvars.Context,
        coroutine: Coroutine[Any, Any, Any],
        waits_for: Any,
    ) -> None:
        """Drive a suspended job to its end in its context, enforce its deadline, and report its outcome."""
        job = series.job
        series.has_suspended = True
        if type(job) is CastRun:
            run, job = job, job.make_job()
            if not run.left:
                self._drop(run)
        # While its job is suspended, this worker does not check the queue, and so does not count in `_awake`.
        waiting = self._running[job] = _SuspendedJob(task, self._name)
        self._awake -= 1
        if self._jobs and not self._awake:
            self._wake_group()
        bucket = self._deadlines.add(waiting, job.deadline_at + GRACE_S) if job.deadline_at else None
        result: Any = None
        failure: BaseException | None = None
        rest = SteppedCoroutine(coroutine, context.run, waits_for)
        try:
            result = await rest
        except BaseException as error:  # a handler may raise anything, and none of it may end the worker
            failure = error
        finally:
            if bucket is not None:
                bucket.discard(waiting)
            if waiting.second_cancel is not None:
                waiting.second_cancel.cancel()
            del self._running[job]
            self._awake += 1
        # Take back the cancellations that were meant for the job, so that only those of the worker remain.
        for _ in range(waiting.cancels):
            task.uncancel()
        self._end(job, result, failure, waiting.expired)
        if failure is not None:
            # Only the closing of the worker's own coroutine, or a signal's exception, ends the worker.
            if rest.closed or from_signal(failure):
                raise failure
            release_frames(failure)
        if task.cancelling():
            raise asyncio.CancelledError  # the cancellation was meant for the worker, not for the job


class _JobSeries:
    """The state of a series: consecutive jobs that share one coroutine and one context.

    Attributes:
        left: The number of jobs that the series may still run.
        has_suspended: Whether `job` has suspended, which makes it the last job of the series.
    """

    __slots__ = ("context", "has_suspended", "job", "left")

    def __init__(self, left: int, context: contextvars.Context) -> None:
        self.context = context
        self.job: Any = None
        self.left = left
        self.has_suspended = False


class _SuspendedJob:
    """A job whose handler is suspended. It counts the cancellations that are meant for the job, not its worker.

    A deadline cancels a call twice: by the caller's CANCEL, and by this node's timer. The second cancellation would
    interrupt the handler's clean-up, so it waits for `_CLEANUP_S`.
    """

    __slots__ = ("_service", "_task", "cancels", "expired", "second_cancel")

    def __init__(self, task: asyncio.Task[None], service: str) -> None:
        self._task = task
        self._service = service
        self.second_cancel: asyncio.TimerHandle | None = None
        self.cancels = 0
        self.expired = False

    def __lt__(self, other: "_SuspendedJob") -> bool:
        return hash(self._task) < hash(other._task)  # in virtual time, the order in which the tasks began

    def cancel(self) -> bool:
        if not self.cancels:
            self.cancels = 1
            return self._task.cancel()
        if self.second_cancel is None:
            self.second_cancel = self._task.get_loop().call_later(_CLEANUP_S, self._cancel_again)
        return True

    def _cancel_again(self) -> None:
        _log.warning(
            "a handler of %s still runs %g s after its cancellation; cancelling it again", self._service, _CLEANUP_S
        )
        self.cancels += 1
        self._task.cancel()

    def expire(self) -> None:
        self.expired = True
        self.cancel()
