"""The life cycle of a job, which is a call or cast that runs on a worker task: enqueue, begin, end, reply.

`_enqueue` puts a job into its service's mailbox. The worker calls `begin_job`, runs the coroutine, and calls `end_job`,
which sends the reply. A job that has expired or was cancelled in the mailbox is dropped before it begins, and counted.

Invariants:

- A queued job holds its ticket, which is its sender's flow-control credit. So a backlog slows the sender. `begin_job`,
  `begin_switched` or `_close_workers` releases the ticket.
- Each queued or running job counts in `_unfinished` until it ends, because `drain` waits for that number to reach zero.
  `_finish` lowers it; `end_job` inlines that for a successful cast.
- `_refuse` undoes both for a job that the mailbox has not taken.
- A queued cast with `latest=` is in `latest_jobs`, where a newer cast can overwrite it. It must leave that table when
  it begins.

A *relayed* job is forwarded to a client or another cluster. A *switched* job is a relayed job that needs no worker
task: see `fdn.calls.switch`. `begin_switched` repeats the checks of `begin_job` for it: cancelled, revoked or too late.
"""

import asyncio
import functools
import itertools
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from fdn.errors import (
    BadRequest,
    Cancelled,
    DeadlineExceeded,
    Error,
    Overloaded,
    Unreachable,
    may_have_run,
)
from fdn.handlers.handler_retries import raise_again
from fdn.handlers.job_runner import JobRunner
from fdn.handlers.jobs import SMALL_JOB_BYTES_MAX, STREAMED, CallJob, Job, scope_of
from fdn.handlers.request_stream import grant_items, has_request_stream, receive_items
from fdn.handlers.result_encoder import ResultEncoder
from fdn.handlers.services import Method
from fdn.handlers.stream_flow_control import REPLY_STREAM, StreamSender, Window, read_window
from fdn.handlers.worker_tasks import WorkerTasks
from fdn.messages.conflation import series_of
from fdn.messages.drop_log import EXPIRED
from fdn.messages.message_metrics import Recorder
from fdn.messages.observers import Observer, begin, end, observed_items
from fdn.runner.call_admission import WAITED_SHARE, admission_refusal
from fdn.runtime.data.data_plane import NoTicket, Origin, Ticket
from fdn.runtime.data.send_options import key_of, reply_ms_of
from fdn.scopes.background import wait_woken, wake
from fdn.scopes.context import end_deadline, get_scope, set_scope
from fdn.scopes.submissions import Submissions, set_submissions
from fdn.settings import CallSettings
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.values.unfit_arguments import mark_unfit

__all__ = ("QueuedJobs",)

# the metrics target of calls that were forwarded to another node and run there
_FORWARDED_TARGET = "fdn.forwarded.call"
# Plain numbers: looking up an enum member costs as much as making an envelope.
_REPLY = int(Kind.REPLY)
_ERROR = int(Kind.ERROR)
_DEFAULT_MAILBOX_MAX = CallSettings().mailbox_max
_OPEN_ENDED_MS = 86_400_000  # a longer deadline marks the call of a stream
_LONG_QUEUE_JOBS = 32  # with more queued jobs than this, a job with less than `_TIME_LEFT_S_MIN` left is dropped
_TIME_LEFT_S_MIN = 0.02
_BURST_S = 0.05  # for this long, the refusals of one method share one encoded error
# Converts the seconds left into milliseconds, scaled to test whether a call has waited `WAITED_SHARE` of its timeout.
_UNWAITED_MS_PER_S = 1000 / (1 - WAITED_SHARE)


class QueuedJobs:
    """The base class of `Dispatcher`, which documents the arguments.

    It is a base class, and not a separate object, to save an attribute look-up on the hot path.
    """

    # The hot attributes: CPython reaches all attributes more slowly once an instance's dict has 30.
    __slots__ = ("__dict__", "_call_meters", "_cast_meters", "_now", "_runner", "observer")
    node: str

    def __init__(
        self,
        node_name: str,
        default_timeout_s: float,
        stream_window: Window,
        loop: asyncio.AbstractEventLoop,
        recorder: Recorder,
        results: ResultEncoder,
        runner: JobRunner,
        observer: Observer | None,
    ) -> None:
        self.hold_local: Callable[[Envelope], Ticket] | None = None  # see `Loopback.hold`
        self.results = results
        self._runner = runner
        self._node_name = node_name
        self._default_timeout_s = default_timeout_s
        self._stream_window = stream_window
        self._loop = loop
        self._now = recorder.now
        self.recorder = recorder
        # None while metrics are off.
        self._call_meters = recorder.tables["call.in"] if recorder.is_on else None
        self._cast_meters = recorder.tables["cast.in"]
        self.observer = observer
        # `observer` combined with the recorder, for what no meter records directly: jobs that never begin, and stream
        # items.
        self._all_observers = recorder.combined_with(observer)
        self._calls: dict[tuple[str, int], CallJob] = {}  # (caller, id) of calls that are queued or running
        self._unfinished = 0  # queued or running jobs, plus one for each run that is not fully taken
        self._drain_waiters: list[asyncio.Future[None]] = []
        self._refusals: dict[tuple[str, str], Any] = {}  # the encoded error of each target and kind, during one burst
        self._refusals_end_at = 0.0
        self._n_expired = self._n_cancelled = self._n_overloaded = 0

    @property
    def calls(self) -> Mapping[tuple[str, int], CallJob]:
        """The queued and running calls, by their caller and their id."""
        return self._calls

    def redirect(self, job: CallJob, origin: Origin) -> None:
        """Go on with a call whose calling client has moved to another node.

        Raises:
            Unreachable: There is no route to that node.
        """
        call_id = job.envelope.id
        if job.sender is not None:
            job.sender.redirect(observed_items(self._all_observers, origin.outlet(), job.envelope.to, origin.peer))
        if job.incoming is not None:
            job.incoming.redirect(functools.partial(grant_items, origin, call_id))
        self._calls[origin.peer, call_id] = self._calls.pop((job.origin.peer, call_id))
        job.origin = origin

    def on_caller_gone(self, caller: str) -> None:
        """Cancel the calls of a node that is dead or has left."""
        for job in self._calls_of(caller):
            self._cancel(job)

    def fail_streams(self, caller: str, reason: str) -> None:
        """Fail the streaming calls from a node whose link was lost, because items in transit may be missing."""
        for job in self._calls_of(caller):
            if not job.cancelled and (job.sender is not None or job.incoming is not None):
                lost = Unreachable(f"the reply path to node {caller} was lost: {reason}", hint="begin the stream again")
                self._reply_error(job.origin, job.envelope.id, may_have_run(lost))
                self._cancel(job)

    async def drain(self) -> None:
        """Return when no job is queued or running. New work is still accepted, so use a timeout."""
        self._runner.retrier.drain()
        while self._unfinished:
            await wait_woken(self._drain_waiters)

    @property
    def unfinished(self) -> int:
        """The number of queued or running calls and casts. A queued run of casts counts as one."""
        return self._unfinished

    def unanswered_keys(self, calls_max: int) -> list[tuple[str, str]]:
        """Return the service and the `key` of the oldest queued or running calls. Thread-safe."""
        jobs = itertools.islice(self._calls.copy().values(), calls_max)
        keys = ((job.method.service.name, key_of(job.envelope.meta) or "") for job in jobs)
        return [(service, key if isinstance(key, str) else key.hex()) for service, key in keys]

    def mark_forwarded(self, caller: str) -> None:
        """Mark the current handler's call as forwarded: another node has run it, and only that node counts it."""
        if (scope := get_scope()) is not None and (job := self._calls.get((caller, scope.call_id))) is not None:
            job.is_passed_on = True

    def _calls_of(self, caller: str) -> list[CallJob]:
        return [job for (peer, _), job in self._calls.items() if peer == caller]

    async def _close_workers(self, workers: WorkerTasks, why: str) -> None:
        """Refuse or drop the queued jobs of a service, and cancel its workers. `why` completes "the node ..."."""
        for run in workers.runs():
            self.recorder.drops.report("cast", run.target, f"the node {why}", run.left)
        for job in workers.stop_accepting():
            if job.receipt is not None:
                job.receipt.give_back()
            elif not job.is_call:
                self._report_dropped(job, f"the node {why}")
            job.ticket.release()
            self._finish(job)
            if job.is_call and not job.cancelled:
                not_started = Unreachable(f"node {self._node_name!r} {why}", hint="call another node", not_begun=True)
                self._reply_error(job.origin, job.envelope.id, not_started)
        await workers.close()

    def _enqueue(self, method: Method, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Create the job of a call, and queue it. Refuse it if it is invalid or the mailbox is full."""
        now = self._now
        deadline_at = now() + (envelope.deadline_ms / 1000 or self._default_timeout_s)
        job = CallJob(method, origin, envelope, ticket, deadline_at)
        if method.has_streams or method.relay is not None or (envelope.meta and has_request_stream(envelope)):
            misuse = None if method.is_switched and not has_request_stream(envelope) else self.attach_streams(job)
            if misuse is not None:
                self._reply_error(origin, envelope.id, misuse)
                return
        elif envelope.deadline_ms > _OPEN_ENDED_MS and (reply_ms := reply_ms_of(envelope.meta)):
            # The caller allowed for a stream, but this method replies once, so the caller's timeout for a single
            # reply applies.
            job.deadline_at = min(deadline_at, now() + reply_ms / 1000)
        if self._calls.setdefault((origin.peer, envelope.id), job) is not job:
            duplicate = BadRequest(f"call {envelope.id} is under way", hint="give each call an id of its own")
            self._reply_error(origin, envelope.id, duplicate)
            return
        self._put(job)

    def _put(self, job: Job) -> None:
        """Queue a job, or refuse it if the mailbox is full."""
        workers = job.method.workers
        assert workers is not None
        job.ticket.held += 1  # first, because a switched job begins inside `put`
        self._unfinished += 1
        if not workers.put(job) and (job.is_call or not self._queue_overflow(job, workers)):
            self._refuse(job)

    def _takes_excess(self, method: Method, origin: Origin, ticket: Ticket) -> bool:
        """Return whether a cast may be queued although the mailbox is full.

        The cast must hold credit, so that back-pressure bounds the excess. A node's service whose `mailbox_max` is
        below the default takes no excess.
        """
        service = method.service
        is_lowered = service.mailbox_max < _DEFAULT_MAILBOX_MAX and service.clients_make_progress is None
        if is_lowered or method.workers is None or method.workers.is_closing:
            return False
        return not isinstance(ticket, NoTicket) or (self.hold_local is not None and origin.peer == self.node)

    def _queue_overflow(self, job: Job, workers: WorkerTasks) -> bool:
        """Queue a cast although the mailbox is full, and return whether it was queued."""
        if not self._takes_excess(job.method, job.origin, job.ticket):
            return False
        if self.hold_local is not None and isinstance(job.ticket, NoTicket):
            job.ticket = self.hold_local(job.envelope)
        workers.put_overflow(job)
        return True

    def _conflate(self, job: Job) -> bool:
        """Replace the queued cast of the same `latest=` series by this cast. Return False if none is queued."""
        places = job.method.service.latest_jobs
        job.series = series_of(job.origin.peer, job.envelope.to, job.envelope.meta)
        if job.series is None or (older := places.setdefault(job.series, job)) is job:
            return False
        job.ticket.held += 1
        # The older job keeps its place in the mailbox, and takes the newer cast's content and credit.
        older_ticket, older.ticket = older.ticket, job.ticket
        older.envelope = job.envelope
        older.arguments = job.arguments
        older.deadline_at = job.deadline_at
        job.method.counts.superseded += 1
        older_ticket.release()
        return True

    def _refuse(self, job: Job) -> None:
        """Refuse a call, or drop a cast, because the mailbox is full."""
        if job.series is not None:
            del job.method.service.latest_jobs[job.series]
        # Undo what the caller counted before its `put`.
        job.ticket.held -= 1
        self._unfinished -= 1
        self._n_overloaded += 1
        job.method.counts.overloaded += 1
        if type(job) is CallJob:
            del self._calls[job.origin.peer, job.envelope.id]
            self._refuse_call(job, "Overloaded", self._overloaded)
            return
        error = self._overloaded(job.method)
        if self._all_observers is not None:
            job.report_not_started(self._all_observers, error)
        self._report_dropped(job, error)

    def _report_dropped(self, cast: Job, reason: object) -> None:
        self.recorder.drops.report("cast", cast.envelope.to, reason)

    def attach_streams(self, job: CallJob) -> Error | None:
        """Create the streams of a call.

        Returns:
            None, or an error if the caller is unreachable or disagrees with the handler about the request stream.
        """
        method, origin, envelope = job.method, job.origin, job.envelope
        sends, takes = has_request_stream(envelope), method.signature.stream_name is not None
        if sends != takes and method.relay is None:
            misuse = BadRequest(
                f"{method.target} {'takes a' if takes else 'takes no'} request stream",
                hint="give it one: call(..., items=...)" if takes else "call it without items",
            )
            return mark_unfit(misuse, method.target)
        try:
            if method.is_stream or (method.relay is not None and not method.is_switched):
                self.attach_sender(job)
        except Unreachable as gone:
            return gone
        if sends:
            job.incoming = receive_items(origin, envelope.id, self._stream_window, self._loop)
        return None

    def attach_sender(self, job: CallJob) -> None:
        """Create the sender of a call's streamed reply. Raise `Unreachable` if the caller is gone."""
        origin, envelope = job.origin, job.envelope
        window = read_window((envelope.meta or {}).get(MetaKey.WINDOW))
        outlet = observed_items(self._all_observers, origin.outlet(), envelope.to, origin.peer)
        job.sender = StreamSender(REPLY_STREAM, envelope.id, outlet, window, self._loop)

    def begin_switched(self, job: Job) -> bool:
        """Begin a job that a client runs. A large job keeps its credit until `release_kept`.

        Returns:
            False if the job was dropped, because it is cancelled or too late. Otherwise `end_job` must follow.
        """
        job.began = now = self._now()
        if job.series is not None:
            del job.method.service.latest_jobs[job.series]
        left_s = job.deadline_at - now
        is_dropped = job.cancelled or (job.receipt is not None and not job.receipt.begin())
        if is_dropped:
            self._finish(job)
        elif job.deadline_at and (
            left_s < _TIME_LEFT_S_MIN or job.method.admission.should_check(left_s, job.envelope.deadline_ms / 1000, now)
        ):
            is_dropped = self._drop_if_late(job, left_s)
        if not is_dropped:
            job.scope = scope_of(job.envelope, job.deadline_at)
            if len(job.envelope.body) > SMALL_JOB_BYTES_MAX:
                job.keep_ticket()
        job.ticket.release()
        return not is_dropped

    async def run_relayed(self, job: Job) -> object:
        """Run a job of `begin_switched` in the current task: through the observer, the retries and the interceptors."""
        assert job.scope is not None
        set_scope(job.scope)
        if type(job) is CallJob:
            set_submissions(submissions := Submissions())
            job.submissions = submissions
        if (observer := self.observer) is None:
            return await self._runner.run(job, job.scope)
        token = begin(observer, job.activity, job.envelope.to, job.envelope)
        failure = None
        try:
            return await self._runner.run(job, job.scope)
        except BaseException as error:
            failure = error
            raise
        finally:
            end(observer, token, job.origin.peer, failure)

    def adopt(self, job: CallJob) -> None:
        """Register a call that has begun without a job, and has got its job now. `end_job` must follow."""
        self._calls[job.origin.peer, job.envelope.id] = job
        self._unfinished += 1

    def begin_job(self, job: Job) -> Coroutine[Any, Any, Any] | None:
        """Return the coroutine of a dequeued job, or None if the job is cancelled or too late.

        The coroutine must run in the current context, where this method sets the job's scope.
        """
        job.ticket.release()
        method, envelope = job.method, job.envelope
        fast_decode, function, now = method.fast_decode, method.function, self._now
        job.began = now()
        if self.observer is not None:
            job.peer = job.origin.peer
        # the hot path: a cast without deadline or meta needs no scope
        arguments = job.arguments
        if fast_decode is not None and arguments is not None and not job.deadline_at and envelope.meta is None:
            try:
                cast: Coroutine[Any, Any, Any] = function(*arguments)
                return cast
            except BaseException as error:
                return raise_again(error)
        if job.series is not None:
            del method.service.latest_jobs[job.series]
        if job.cancelled or (job.receipt is not None and not job.receipt.begin()):
            self._finish(job)
            return None
        if job.deadline_at:
            left_s = job.deadline_at - job.began
            if (  # `CallAdmission.should_check`, without the cost of a call
                left_s * _UNWAITED_MS_PER_S < envelope.deadline_ms
                or job.began < method.admission.overloaded_until
                or left_s < _TIME_LEFT_S_MIN
            ) and self._drop_if_late(job, left_s):
                return None
        scope = job.scope = scope_of(envelope, job.deadline_at)
        set_scope(scope)
        if type(job) is CallJob:
            set_submissions(submissions := Submissions())
            job.submissions = submissions
        try:
            # A method with streams or a relay has no fast decoder.
            if fast_decode is not None and arguments is None:
                call: Coroutine[Any, Any, Any] = function(method.signature.only_argument(envelope.body))
                return call
            return self._runner.run(job, scope)
        except BaseException as error:
            return raise_again(error)

    def _drop_if_late(self, job: Job, left_s: float) -> bool:
        """Drop a job that has expired, or shed a call that cannot finish in time. Return whether the job ended."""
        method, envelope = job.method, job.envelope
        assert method.workers is not None
        method.workers.request_yield(job.began)
        # The head of a long queue is always close to its deadline. Without a margin, every reply would be late.
        if left_s <= 0.0 or (left_s < _TIME_LEFT_S_MIN and method.workers.queued > _LONG_QUEUE_JOBS):
            method.counts.expired += 1
            method.admission.on_missed(job.began)
            if not job.is_call:
                self._report_dropped(job, EXPIRED)
            if self._all_observers is not None:  # the caller has its own timer
                job.report_not_started(self._all_observers, DeadlineExceeded(f"{envelope.to} expired in the mailbox"))
        elif type(job) is CallJob and method.service.sheds and not job.admits(job.began):
            self._refuse_call(job, "DeadlineExceeded", lambda method: admission_refusal(method.target))
        else:
            return False
        self._n_expired += 1
        if job.receipt is not None:
            job.receipt.handled()
        self._finish(job)
        return True

    def _refuse_call(self, job: CallJob, kind: str, error_for: Callable[[Method], Error]) -> None:
        """Reply with an error to a call that will not begin.

        A burst of refusals shares one encoded error and one span, so that refusing stays cheap under overload.
        """
        key, now = (job.method.target, kind), self._now()
        if now > self._refusals_end_at:
            self._refusals.clear()
            self._refusals_end_at = now + _BURST_S
        if key not in self._refusals or self.observer is not None:
            error = error_for(job.method)
            self._refusals[key] = self.results.error_body(error)
            if self._all_observers is not None:
                job.report_not_started(self._all_observers, error)
        elif self._call_meters is not None:
            self._call_meters[job.method.target].failed_again(kind)
        job.origin.reply(Envelope(_ERROR, "", job.envelope.id, 0, None, self._refusals[key]))

    def end_job(self, job: Job, result: Any, error: BaseException | None, expired: bool) -> None:
        """Record the outcome of a job that has begun, and reply to its caller."""
        if job.receipt is not None and job.receipt.open > 0:
            job.receipt.end(error)
        is_call = type(job) is CallJob
        if type(job) is CallJob and (submissions := job.submissions) is not None:
            submissions.has_ended = True
            if submissions.unstored and not (job.cancelled or expired):
                self._end_when_stored(job, submissions, result, error)
                return
        meters = self._call_meters if is_call else self._cast_meters
        if meters is not None:
            target = _FORWARDED_TARGET if type(job) is CallJob and job.is_passed_on else job.method.target
            meter = meters.known.get(target) or meters[target]
            if error is None:
                meter.done(job.began, job.scope, job.origin.peer)
            else:
                meter.failed(job.began, job.scope, job.origin.peer, error)
        # the common case: a successful cast, not the last job
        if error is None and not is_call and self._unfinished > 1:
            self._unfinished -= 1
            return
        self._finish(job)
        # Admission control learns the method's run times from the calls that it has admitted.
        if type(job) is CallJob and job.admitted_at and result is not STREAMED:
            job.method.admission.on_ended(
                job.admitted_at, job.deadline_at, job.envelope.deadline_ms / 1000, self._now()
            )
        cause = ""
        if (
            error is not None
            and job.method.service.callees
            and job.deadline_at
            and job.deadline_at - self._now() < _TIME_LEFT_S_MIN
        ):
            from fdn.handlers.self_calls import report_self_wait

            cause = report_self_wait(job.method)
        if job.cancelled:  # no caller waits for a reply
            # A stream whose sender has not failed has sent its error in its END.
            if type(job) is CallJob and (job.sender is None or job.sender.failure is not None):
                self.results.report_failed_cleanup(job.method, error)
        elif error is None:
            if is_call and result is not STREAMED:
                try:
                    body = self.results.body_of(result)
                except Exception as unsendable:
                    self.recorder.tables["call.in"][job.method.target].count_exception(unsendable)
                    self._reply_error(job.origin, job.envelope.id, unsendable)
                else:
                    reply = job.origin.reply
                    reply(Envelope(_REPLY, "", job.envelope.id, 0, None, body))
            if is_call:
                end_deadline(job.scope)
        elif expired:
            self.results.report_failed_cleanup(job.method, error)
            self._n_expired += 1
            job.method.counts.expired += 1
            late = DeadlineExceeded(
                f"{job.envelope.to} did not end before the caller's deadline",
                hint=cause or "give it more time",
                expired=True,
            )
            if is_call:
                self._reply_error(job.origin, job.envelope.id, late)
            else:
                self._report_dropped(job, EXPIRED)
        elif isinstance(error, asyncio.CancelledError):
            self._n_cancelled += 1
            job.method.counts.cancelled += 1
            if is_call:
                self._reply_error(
                    job.origin, job.envelope.id, Cancelled(f"{job.envelope.to} was cancelled on {self._node_name}")
                )
            elif job.receipt is None:
                self._report_dropped(job, "the handler was cancelled")
        elif is_call:
            self._reply_error(job.origin, job.envelope.id, job.method.failure(error), job.envelope.to)
            end_deadline(job.scope)
        else:
            self.results.report_failed_cast(job.envelope.to, error)

    def _end_when_stored(
        self, job: CallJob, submissions: Submissions, result: Any, error: BaseException | None
    ) -> None:
        """End a call once the tasks of its handler are stored, or with the error of one that is not."""
        job.submissions = None
        if error is None and result is not STREAMED:
            try:
                result = self.results.body_of(result)  # at once, because the next handler may change the object
            except Exception as unsendable:
                error = unsendable
        submissions.then(lambda failure: self.end_job(job, result, failure or error, False))

    def _finish(self, job: Job) -> None:
        """Unregister a job, and end its request stream."""
        if type(job) is CallJob:
            self._calls.pop((job.origin.peer, job.envelope.id), None)
            if job.incoming is not None:  # a task that the handler has left behind must not wait for ever
                job.incoming.end(Cancelled(f"{job.envelope.to} has been answered"), discard=True)
        if self._unfinished > 1:
            self._unfinished -= 1
        else:
            self._finish_one()

    def _finish_one(self) -> None:
        """Count one job as finished, and wake `drain` if it was the last."""
        self._unfinished -= 1
        if not self._unfinished and self._drain_waiters:
            wake(self._drain_waiters)

    def _cancel(self, job: CallJob) -> None:
        if job.cancelled:
            return  # a second cancellation would interrupt the handler's cleanup
        job.cancelled = True
        if (now := self._now()) >= job.deadline_at - _TIME_LEFT_S_MIN:  # the caller's timer has fired
            job.method.admission.on_missed(now)
        self._n_cancelled += 1
        job.method.counts.cancelled += 1
        if job.sender is not None:  # this also stops a generator that never suspends
            job.sender.fail(Cancelled(f"{job.envelope.to} was given up by its caller"))
        if job.incoming is not None:
            job.incoming.end(Cancelled(f"{job.envelope.to} was given up by its caller"), discard=True)
        if job.method.workers is not None:
            job.method.workers.cancel(job)  # a job that is still queued is dropped when it is dequeued

    def _reply_error(self, origin: Origin, call_id: int, error: BaseException, target: str = "") -> None:
        origin.reply(Envelope(Kind.ERROR, "", call_id, 0, None, self.results.error_body(error, target)))

    def _why_late(self, job: CallJob) -> Error:
        """Return the reply to a caller that has timed out. It names the limit if the call has waited for a slot."""
        target, concurrency = job.envelope.to, job.method.service.concurrency
        if job.scope is not None:
            return Cancelled(f"{target} was given up by its caller")
        return DeadlineExceeded(
            f"{target} timed out while it waited for a slot at node {self._node_name!r} (concurrency={concurrency})",
            hint="its handler has not run; raise the service's concurrency, add instances, or pass first_timeout=",
            concurrency=concurrency,
        )

    def _overloaded(self, method: Method) -> Overloaded:
        service = method.service
        return Overloaded(
            f"service {service.name!r} on node {self._node_name!r} has {service.mailbox_max} calls waiting",
            hint="slow down, add nodes that serve it, or raise its concurrency or calls.mailbox_max",
            mailbox_max=service.mailbox_max,
        )
