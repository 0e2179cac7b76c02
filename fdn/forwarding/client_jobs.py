"""The mailbox of one client's service: it forwards calls and casts to that client, in arrival order.

A job waits without a task until the client has a free slot. It is then *switched*, or forwarded without a task:
see `fdn.calls.switch`. It is *promoted* to a task if it has a stream, if it fails, or if the connection is full.
Interceptors and observers need a context, so on a node that has any, each job gets a task. The dispatcher begins and
ends every job, so limits, admission control, counters and spans work as for any other service.

A call that this node's own gateway has switched needs no job of the dispatcher, because the gateway holds its deadline
and its reply route. It gets a job when either side promotes it, so the task-based path never sees a call without a job.

While calls wait, the slots that replies free are *refilled* together, in the next loop iteration. A client with many
slots is also refilled as soon as half are free. It then handles one half of its calls while the node forwards the
replies to the other half. With a single batch, each of the two processes would be idle while the other works.

A *run* is consecutive casts in one envelope. While nothing waits here, a run goes on to a target's only instance as a
run, and its casts get no jobs. Otherwise each cast becomes a job, so the order and the limits have one implementation.

A plain cast has no reply, so the client's window counts it: see `client_window`. Behind a closed window, casts fill the
mailbox and hold their credit, which makes their senders wait. An at-least-once cast travels as a CALL, whose reply says
that the client has handled it. Wire format: spec 0001, section 4.7.
"""

import asyncio
import collections
import contextlib
import contextvars
import itertools
import math
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.calls.switch import SwitchedCall
from fdn.errors import BadRequest, Error, Unreachable, to_wire
from fdn.forwarding.client_liveness import ClientLiveness
from fdn.forwarding.client_service_options import ClientServiceOptions
from fdn.forwarding.client_window import ClientWindow
from fdn.forwarding.reply_relay import relay
from fdn.handlers.client_instances import INSTANCE, PINNED, NamingOrigin, is_misrouted
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.jobs import SMALL_JOB_BYTES_MAX, CallJob, Job, scope_of
from fdn.handlers.request_stream import RequestItems
from fdn.handlers.services import Service
from fdn.handlers.worker_tasks import GRACE_S, WorkerTasks
from fdn.messages.conflation import LATEST
from fdn.messages.delivery_receipt import attempt_of
from fdn.messages.payloads import encode
from fdn.messages.preferred_client import NAMED_CLIENT
from fdn.runtime.data.data_plane import NoTicket, Origin, Ticket
from fdn.runtime.data.outlets import send_to_client
from fdn.runtime.data.send_options import key_of
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel, start_task
from fdn.scopes.context import Scope, current_scope, inherited_meta
from fdn.transports.parcel import Body
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import CAST_RUNS
from fdn.values.transit_time import CLOCK, clock_ms
from fdn.values.unfit_arguments import REFUSED_BY, is_unfit, refusers_of

if TYPE_CHECKING:
    from fdn.forwarding.client_switch import TargetSwitch

__all__ = ("ClientJobs", "ForwardedJob")

_YEAR_S: Final = 86_400.0 * 365  # stands for "no timeout"
_QUIET_S: Final = 0.1  # after this silence, a client must reply to a ping before it gets a job that another could take
_PING_TIMEOUT_S: Final = 0.25  # for that ping
_PING_GRACE_S: Final = 0.05  # for this long, the shared queue waits for its reply
_REFILL_CALLS_MIN: Final = 32  # a smaller batch costs both processes more than its head start gains
# A client without a window gets this many casts in each such interval, because its queue would drop a faster burst.
_ROUND_CASTS: Final = 256
_ROUND_S: Final = _ROUND_CASTS * 50e-6
_SEARCHED_JOBS_MAX: Final = 256
_UNFIT_CASTS_MAX: Final = 4096
# The size of one RUN to a client. It is that of a batch of single casts, on which a client's read pauses rely.
_RUN_CASTS_MAX: Final = 128
_RUN_BYTES_MAX: Final = 16 * 1024
# Plain numbers: looking up an enum member costs as much as making an envelope.
_CALL: Final = int(Kind.CALL)
_CAST: Final = int(Kind.CAST)
_RUN: Final = int(Kind.RUN)
_DELIVERY: Final = int(MetaKey.DELIVERY)
_HEADERS: Final = int(MetaKey.HEADERS)
_ORIGIN: Final = int(MetaKey.ORIGIN)
_WINDOW: Final = int(MetaKey.WINDOW)
# The meta that a client gets. By that of a plain cast, the cast finds another instance if the client returns it.
_AWAITED_META: Final[tuple[int, ...]] = (int(MetaKey.PARTITION_KEY), int(MetaKey.ATTEMPT))
_CAST_META: Final = (*map(int, (MetaKey.PARTITION_KEY, MetaKey.MATCH, MetaKey.PRIORITY, MetaKey.CLUSTERS)), REFUSED_BY)
_PINNED_CAST_META: Final = (*_CAST_META, INSTANCE, PINNED)
_waiting_of: Final = operator.attrgetter("waiting")
_raw = msgspec.msgpack.Decoder(msgspec.Raw)


class ForwardedJob(SwitchedCall, eq=False):
    """A job for a client. `call_id` orders the jobs by their arrival. A job is in one of three states.

    - Waiting: it is in its client's mailbox, or in its target's shared queue. It has no `scope`.
    - Switched: it has been sent as a CALL, and is in the switch's table. A plain cast ends when it is sent.
    - Promoted: its `task` sends it, or awaits the reply to its `call`.

    Attributes:
        jobs: The mailbox of its client.
        job: The dispatcher's job. None for a call of this node's gateway, until `ensure_job` creates it.
        local: The gateway's call, while `job` is None.
        may_move: Whether another instance could take it.
        is_sent: Whether it has left for the client.
        is_declined: Whether the client will not handle it, so that another instance may.
        retry: The job that replaces this one, a keyed at-least-once cast whose client has gone.
        is_retry: Whether it replaces such a job. It keeps that job's place in the order of its key.
        is_held: Whether it waits for the task of the job that it replaces.
    """

    jobs: "ClientJobs"
    origin: Origin
    envelope: Envelope
    began: float
    deadline_at: float
    job: Job | None
    local: SwitchedCall | None = None
    scope: Scope | None = None
    task: "asyncio.Task[object] | None" = None
    call: OpenCall | None = None
    may_move: bool = False
    is_sent: bool = False
    is_declined: bool = False
    is_expired: bool = False
    retry: "ForwardedJob | None" = None
    is_retry: bool = False
    is_held: bool = False

    @property
    def message(self) -> Envelope:
        """Its envelope, which a newer cast with `latest=` may have replaced."""
        return self.envelope if self.job is None else self.job.envelope

    def forward_reply(self, body: Body) -> bool:
        self.jobs.on_reply(self, body)
        return True

    def promote(self) -> None:
        self.jobs.promote(self)

    def ensure_job(self) -> Job:
        """Return the dispatcher's job, and create it if there is none yet."""
        return self.job or self.jobs.make_job(self)

    def assign(self, jobs: "ClientJobs") -> None:
        """Give a waiting job to a client."""
        if jobs is self.jobs:
            return
        for mailbox, change in ((self.jobs, -1), (jobs, 1)):
            mailbox.jobless += change * (self.job is None)
            if self.envelope.kind == _CALL:
                mailbox.service.counts.calls += change
            else:
                mailbox.service.counts.casts += change
        self.jobs = jobs
        if self.job is not None:
            self.job.method = jobs.service.methods[self.envelope.to]

    def expire(self) -> None:
        self.is_expired = True
        self.cancel()

    def cancel(self) -> bool:
        # Only a task can be cancelled, so a switched job is promoted first.
        return (self.task or self.jobs.promote(self)).cancel()


class ClientJobs(WorkerTasks):
    """One instance: a client's registration of one service. Each job in `_running` takes one of the client's slots.

    Attributes:
        number: The id of the client's SUBSCRIBE.
        switches: The switch of each of its targets.
        shared: The number of jobs in shared queues for which this client was chosen.
        is_draining: Whether it gets only the jobs that no other instance here may take.
        is_drained: Whether it gets no further job. It may still reply.
        loses_keys: Whether it has been blocked for so long that other instances take its keys.
        on_full: Called when a call has taken its last slot.
        filled_at: When a job has last taken its last slot, with no other job waiting.
    """

    def __init__(
        self,
        name: str,
        options: ClientServiceOptions,
        session: Session,
        number: int,
        liveness: ClientLiveness,
        window: ClientWindow,
        dispatcher: Dispatcher,
        streams: StreamCaller,
        end_session: Callable[[Session, str], None],
    ) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(dispatcher.begin_job, dispatcher.end_job, 1, 1, loop, name)
        self.service = Service.of_client(name, options.methods, self.relay)
        self.id = session.peer
        self.session = session
        self.number = number
        self.liveness = liveness
        self.window = window
        self.joined_at = loop.time()
        self.switches: dict[str, TargetSwitch] = {}
        self.shared = 0
        self.on_full: Callable[[], None] = lambda: None
        self.filled_at = 0.0
        self.is_draining = self.is_drained = self.loses_keys = False
        self._jobs: collections.deque[ForwardedJob] = collections.deque()  # type: ignore[assignment]
        self._running: dict[object, ForwardedJob] = {}  # type: ignore[assignment]  # by its job, or else by itself
        self._dispatcher = dispatcher
        self._streams = streams
        self._switch = streams.switch
        self._end_session = end_session
        self._meters = dispatcher.recorder.tables["call.in"] if dispatcher.recorder.is_on else None
        self._now = dispatcher.recorder.now
        self._occupied = 0  # the slots of calls that have moved here with the client
        self._ahead: set[ForwardedJob] = set()  # the promoted jobs that no later job may overtake
        self._turn = asyncio.Lock()  # held by the task that sends
        self._is_refill_scheduled = False
        self._round_casts = 0
        self._round_timer: asyncio.TimerHandle | None = None
        self._ping_task: asyncio.Task[None] | None = None
        self._is_ping_awaited = False
        self._unfit_casts: dict[int, None] = {}  # the hashes of the at-least-once casts that the client has refused
        self.configure(options)
        window.on_taken = self._wake_one

    def configure(self, options: ClientServiceOptions) -> None:
        """Apply the options of a SUBSCRIBE."""
        self.options = options
        self._concurrency = self.service.concurrency = options.concurrency
        self._queue_max = self.service.mailbox_max = options.mailbox_max
        self.service.retries = options.retries
        self._refill_at = options.concurrency // 2 if options.concurrency >= 2 * _REFILL_CALLS_MIN else None

    # -- its state

    @property
    def queued(self) -> int:
        """The number of jobs that wait for this client."""
        return len(self._jobs) + self.shared

    @property
    def in_flight(self) -> int:
        """The number of its taken slots."""
        return len(self._running) + self._occupied

    @property
    def is_blocked(self) -> bool:
        """Whether its event loop is blocked, or its handlers hold up their messages."""
        return self.liveness.is_blocked or self.window.is_stuck

    @property
    def is_free(self) -> bool:
        """Whether it has a slot for a further job."""
        return self.in_flight + self.queued < self._concurrency and not self.window.is_closed

    @property
    def can_send(self) -> bool:
        """Whether a job can leave for the client now."""
        has_slot = len(self._running) + self._occupied < self._concurrency and self._round_casts < _ROUND_CASTS
        return has_slot and not (self._ahead or self.window.is_closed or self.is_drained)

    @property
    def is_silent(self) -> bool:
        """Whether it must reply to a ping before it gets a job that another instance could take."""
        liveness = self.liveness
        return self._now() - liveness.last_heard_at >= _QUIET_S and liveness.has_begun_feature and not self.is_blocked

    @property
    def expects_jobs(self) -> bool:
        """Whether a job that this node has accepted may yet leave for the client."""
        is_sending = any(not it.is_sent for it in self._running.values())
        return is_sending or bool(self._jobs) or any(it.may_get_jobs(self) for it in self.switches.values())

    def watch_running(self) -> Callable[[], bool]:
        """Return a function that says whether any of the calls that run now is still running."""
        last_id = self._streams.next_id()
        return lambda: bool(self._occupied) or any(it.call_id < last_id for it in self._running.values())

    def may_take(self, forwarded: ForwardedJob) -> bool:
        """Return whether a job of a shared queue can leave for the client now, and overtakes no job of its mailbox."""
        return self.can_send and not (self._jobs and self._jobs[0] < forwarded)

    def has_refused(self, cast: Envelope) -> bool:
        return bool(self._unfit_casts) and _hash_of(cast) in self._unfit_casts

    def ping(self) -> bool:
        """Ping the client unless a ping is under way. Return whether the shared queues still wait for the reply."""
        if self._ping_task is None:
            self._is_ping_awaited = True
            self._ping_task = start_task(
                self._ping(), self._loop, name="fdn-client-ping", context=contextvars.Context()
            )
        return self._is_ping_awaited

    def occupy(self) -> Callable[[], None]:
        """Take a slot for a call that runs at the client already. Return the function that frees the slot."""

        def free() -> None:
            self._occupied -= 1
            self._wake_one()

        self._occupied += 1
        self.on_full()
        return free

    # -- waiting jobs

    def put(self, job: Any) -> bool:
        if self.queued >= self._queue_max and self.full:
            return False
        self.put_overflow(job)
        return True

    def put_overflow(self, job: Any) -> None:
        forwarded = ForwardedJob(self, job.origin, job.envelope, 0.0, job.deadline_at, job)
        forwarded.call_id = self._streams.next_id()
        self.switches[job.envelope.to].enqueue(forwarded)

    def begin_local(
        self, call: SwitchedCall, here: Origin, envelope: Envelope, began: float, deadline_at: float
    ) -> ForwardedJob | None:
        """Accept a call of this node's gateway, unless it needs the dispatcher's limits or must hold credit.

        Returns:
            The job, which the caller must queue. The gateway must call its `ensure_job` before it promotes the call.
            None if the call was not accepted.
        """
        if len(self._jobs) + self.shared >= self._queue_max or self._dispatcher.wraps_handlers:
            return None
        if len(envelope.body) > SMALL_JOB_BYTES_MAX and not self.is_free:
            return None
        forwarded = ForwardedJob(self, here, envelope, began, deadline_at, None, call, call_id=self._streams.next_id())
        self.service.counts.calls += 1
        self.jobless += 1
        return forwarded

    def queue(self, forwarded: ForwardedJob) -> None:
        """Add a job to this client's own mailbox."""
        self._jobs.append(forwarded)
        if len(self._jobs) == 1:  # otherwise the end of another job sends it
            self._wake_one()

    def take_waiting(self) -> list[ForwardedJob]:
        """Empty the mailbox, and return its jobs."""
        taken = list(self._jobs)
        self._jobs.clear()
        return taken

    def take_oldest(self, is_wanted: Callable[[ForwardedJob], bool]) -> list[ForwardedJob]:
        """Remove the wanted ones of the oldest jobs that wait for this client, and return them."""
        taken: list[ForwardedJob] = []
        for queue in (self._jobs, *(it.waiting for it in self.switches.values())):
            oldest = itertools.islice(queue, _SEARCHED_JOBS_MAX)
            for forwarded in [it for it in oldest if it.jobs is self and is_wanted(it)]:
                queue.remove(forwarded)
                self.shared -= queue is not self._jobs
                taken.append(forwarded)
        return taken

    def waiting(self) -> Iterable[object]:
        return [it.job for it in self._jobs]

    def stop_accepting(self) -> list[Any]:
        """See `WorkerTasks.stop_accepting`."""
        shared = [it for switch in self.switches.values() for it in switch.take_waiting()]
        taken = [it.ensure_job() for it in (*self.take_waiting(), *shared)]
        self.is_drained = True
        super().stop_accepting()
        return taken

    def forward_run(self, target: str, peer: str, bodies: Sequence[Body], headers: Mapping[str, str] | None) -> int:
        """Send the first casts of a run to the client at once, and return their number. The others need jobs."""
        session = self.session
        if CAST_RUNS not in session.hello.features or self.queued or self._dispatcher.wraps_handlers:
            return 0
        meta = {_ORIGIN: peer, _HEADERS: headers} if headers else {_ORIGIN: peer}
        step, sent = min(_RUN_CASTS_MAX, _RUN_BYTES_MAX // max(map(len, bodies))), 0
        with contextlib.suppress(BadRequest):  # the job of the cast that the client cannot read reports it
            while step > 1 and sent < len(bodies) and self.can_send:
                part = bodies[sent : sent + step]
                run = Envelope(_RUN, target, 0, 0, meta, encode(part))
                if not send_to_client(session.listener, session.source, session.hello.features, run):
                    break
                self.window.on_sent(sum(map(len, part)), len(part), is_counted=True)
                sent += len(part)
        self.service.counts.casts += sent
        self._dispatcher.recorder.tables["cast.in"][target].untimed += sent
        return sent

    def on_run_forwarded(self, ticket: Ticket) -> None:
        """See `ClientWindow.pace`."""
        self.window.pace(ticket)

    def _wake_one(self) -> None:
        """Send the client the oldest jobs of its mailbox and of the shared queues, while it can take them."""
        jobs, switches = self._jobs, self.switches.values()
        while self.can_send:
            oldest = None
            for switch in switches:
                if switch.waiting and (oldest is None or switch.waiting[0] < oldest.waiting[0]):
                    oldest = switch
            if oldest is not None and oldest.send_oldest(self):
                continue
            if not jobs or jobs[0].is_held:
                return
            if jobs[0].may_move and self.is_silent:
                self.ping()
                return
            self.begin(jobs.popleft())

    def _wake_all(self) -> None:
        """Also let the other clients take the shared jobs that have waited for this client."""
        self._wake_one()
        for switch in self.switches.values():
            switch.flush()

    async def _ping(self) -> None:
        def end_grace() -> None:
            self._is_ping_awaited = False
            self._wake_all()

        grace = self._loop.call_later(_PING_GRACE_S, end_grace)
        try:
            if await self.liveness.ping(_PING_TIMEOUT_S):
                self.liveness.last_heard_at = self._now()  # on a busy node, the reply would be outdated already
        finally:
            grace.cancel()
            self._ping_task = None
        end_grace()

    # -- running jobs

    def begin(self, forwarded: ForwardedJob) -> None:
        """Send a job that has left its queue, unless the dispatcher drops it as cancelled or too late."""
        job, now = forwarded.job, self._now()
        if job is None:
            envelope = forwarded.envelope
            admission = self.service.methods[envelope.to].admission
            if admission.should_check(forwarded.deadline_at - now, envelope.deadline_ms / 1000, now):
                job = forwarded.ensure_job()
            else:
                forwarded.scope = scope_of(envelope, forwarded.deadline_at)
                self._running[forwarded] = forwarded
        if job is not None:
            if not self._dispatcher.begin_switched(job):
                return
            forwarded.scope = job.scope
            self._running[job] = forwarded
            self._name_instance(job)
            if job.deadline_at:
                forwarded.bucket = self._switch.deadlines.add(forwarded, job.deadline_at + GRACE_S)
        if len(self._running) + self._occupied >= self._concurrency and (job is None or job.is_call or job.receipt):
            if not self.queued:
                self.filled_at = now
            self.on_full()
        if self._dispatcher.wraps_handlers:
            self.promote(forwarded)
        elif not self._send(forwarded, now):
            self._ahead.add(forwarded)
            self.promote(forwarded)

    def make_job(self, forwarded: ForwardedJob) -> Job:
        """Give a call of `begin_local` the job, the window and the deadline that any other call has."""
        forwarded.envelope.meta = {**(forwarded.envelope.meta or {}), _WINDOW: self._streams.window}
        method = self.service.methods[forwarded.envelope.to]
        job = forwarded.job = CallJob(method, forwarded.origin, forwarded.envelope, NoTicket(), forwarded.deadline_at)
        forwarded.local = None
        self.jobless -= 1
        self._dispatcher.adopt(job)
        if self._running.pop(forwarded, None) is not None:
            job.began, job.scope = forwarded.began, forwarded.scope
            forwarded.bucket = self._switch.deadlines.add(forwarded, job.deadline_at + GRACE_S)
            self._running[job] = forwarded
            self._name_instance(job)
        return job

    def on_reply(self, forwarded: ForwardedJob, body: Body) -> None:
        """End a switched job with its reply, and free its slot for the next job."""
        self.liveness.last_heard_at = self._now()
        if forwarded.local is not None and forwarded.local.forward_reply(body):
            forwarded.local = None  # break the reference cycle
            del self._switch.calls[forwarded.call_id], self._running[forwarded]
            self.jobless -= 1
            if (meters := self._meters) is not None:
                target = forwarded.envelope.to
                meter = meters.known.get(target) or meters[target]
                meter.done(forwarded.began, forwarded.scope, forwarded.origin.peer)
        else:
            self._finish(forwarded, body, None)
        if not self._jobs and not any(map(_waiting_of, self.switches.values())):
            return
        if not self._is_refill_scheduled:
            self._schedule_refill()
        if len(self._running) == self._refill_at:
            self._wake_one()
            self.session.listener.flush(self.session.source)

    def promote(self, forwarded: ForwardedJob) -> "asyncio.Task[object]":
        """Continue a running job in a task. The switch keeps watching its deadline."""
        job = forwarded.ensure_job()
        if forwarded.is_sent:  # so the task only has to await the reply
            forwarded.call = self._streams.reopen(forwarded, job.envelope.to, self.id, self.session.reply)

        def on_done(task: "asyncio.Task[object]") -> None:
            self._tasks.discard(task)
            self._ahead.discard(forwarded)
            if forwarded.call is not None:
                forwarded.call.close()  # a task that is cancelled before its first step has not closed the call
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            if (retry := forwarded.retry) is not None:
                self._switch.remove(forwarded)
                del self._running[job]
                retry.is_held = False
                retry.jobs._wake_all()
            elif not (forwarded.is_declined and self._pass_on(forwarded, job)):
                if job.receipt is not None and not forwarded.is_expired and (task.cancelled() or forwarded.is_declined):
                    job.receipt.give_back()
                self._finish(forwarded, task.result() if error is None else None, error)
            self._wake_one()

        work, context = self._dispatcher.run_relayed(job), self._context.copy()
        forwarded.task = start_task(work, self._loop, name=f"fdn-{self._name}", context=context)
        forwarded.task.add_done_callback(on_done)
        self._tasks.add(forwarded.task)
        return forwarded.task

    async def relay(self, job: Job) -> object:
        """Forward a promoted job, or repeat a failed cast. Return the body of a call's reply, or `STREAMED`."""
        forwarded = self._running[job]
        try:
            if forwarded.call is None:
                await self._send_in_turn(forwarded, job)
            return None if forwarded.call is None else await self._await_reply(job, forwarded.call)
        except Error as error:
            if job.receipt is not None and error.facts.get("unhandled") is True:
                job.receipt.give_back()
                return None
            if not is_unfit(error, job.envelope.to) or (type(job) is CallJob and job.incoming is not None):
                raise
            # The calls of a batch may share their meta.
            job.envelope.meta = {**(job.envelope.meta or {}), REFUSED_BY: (*refusers_of(job.envelope.meta), self.id)}
            forwarded.is_declined = True
            if job.is_call:
                raise
            self._unfit_casts[_hash_of(job.envelope)] = None
            if len(self._unfit_casts) > _UNFIT_CASTS_MAX:
                del self._unfit_casts[next(iter(self._unfit_casts))]
            return None  # an error would be retried
        finally:
            if forwarded.call is not None:
                forwarded.call.close()
                forwarded.call = None

    def on_gone(self, error: Error) -> None:
        """Fail the calls that the client has not replied to. Other instances get its other running jobs."""
        self.is_drained = True
        cancel(self._ping_task, self._round_timer)
        for forwarded in sorted(self._running.values()):
            job, task = forwarded.ensure_job(), forwarded.task or self.promote(forwarded)
            if not forwarded.is_sent or job.receipt is not None:
                forwarded.is_declined |= not forwarded.is_sent
                if task.cancel() and job.receipt is not None and job.receipt.open > 0:
                    self._keep_place(forwarded, job)
            elif forwarded.call is not None:
                self._streams.fail(forwarded.call, error)

    def _keep_place(self, forwarded: ForwardedJob, job: Job) -> None:
        """Return a keyed at-least-once cast to the mailbox, so that it moves ahead of its key's waiting casts."""
        meta = job.envelope.meta or {}
        # The sender limits the receivers of a cast that ends each client, so a second loss goes back to it.
        if key_of(meta) is None or forwarded.is_expired or (forwarded.is_retry and forwarded.is_sent):
            return
        if forwarded.is_sent:
            job.envelope.meta = {**meta, MetaKey.ATTEMPT: attempt_of(meta)}
        job.release_kept()
        job.ticket, job.series = NoTicket(), None
        again = ForwardedJob(self, forwarded.origin, job.envelope, 0.0, job.deadline_at, job, call_id=forwarded.call_id)
        again.is_retry = again.is_held = True
        forwarded.retry = again
        self._jobs.append(again)

    async def close(self, *, awaits_tasks: bool = False) -> None:
        """See `WorkerTasks.close`. If it `awaits_tasks`, the tasks first pass on what the client has replied."""
        try:
            if awaits_tasks and self._tasks:
                await asyncio.wait(self._tasks)
        finally:
            cancel(self._ping_task, self._round_timer)
            for forwarded in [it for it in self._running.values() if it.task is None]:
                self.promote(forwarded)
            await super().close()

    def _name_instance(self, job: Job) -> None:
        meta = job.envelope.meta
        if meta and is_misrouted(meta, self.id, is_sole=not self.switches[job.envelope.to].is_shared):
            job.origin = NamingOrigin(job.origin, self.id)

    def _envelope_of(self, forwarded: ForwardedJob, scope: Scope, now: float) -> Envelope:
        """Return the CALL or CAST that takes a job to the client. A CALL still lacks its window."""
        job = forwarded.job
        received = forwarded.envelope if job is None else job.envelope
        # True is `is_call`: it passes the scope's expiry on, here for casts too.
        meta = inherited_meta(scope, True) or {}
        meta[_ORIGIN] = forwarded.origin.peer
        self.session.client.lend_span(scope, meta)
        if scope.headers and NAMED_CLIENT in scope.headers:  # the client may forward its headers to other services
            meta[_HEADERS] = {name: value for name, value in scope.headers.items() if name != NAMED_CLIENT}
        kind, call_id, passed_on = _CALL, forwarded.call_id, _AWAITED_META
        deadline_at = forwarded.deadline_at
        if job is not None:
            deadline_at = job.deadline_at
            if job.receipt is not None:
                meta[_DELIVERY] = [0]
            elif not job.is_call:
                kind, call_id = _CAST, 0
                passed_on = _PINNED_CAST_META if PINNED in (received.meta or ()) else _CAST_META
                if job.series is not None:  # of a cast with `latest=`; it ends with that name
                    meta[LATEST] = job.series[-1]
                if deadline_at:
                    meta[CLOCK] = clock_ms(now)
        if given := received.meta:
            for key in given:
                if key in passed_on:
                    meta[key] = given[key]
        left_ms = max(1, math.floor((deadline_at - now) * 1000)) if deadline_at else 0
        return Envelope(kind, received.to, call_id, left_ms, meta, received.body)

    def _send(self, forwarded: ForwardedJob, now: float) -> bool:
        """Send a job at once. Return False if it needs a task."""
        job, session, scope = forwarded.job, self.session, forwarded.scope
        assert scope is not None
        outgoing = self._envelope_of(forwarded, scope, now)
        if is_awaited := outgoing.kind == _CALL:
            if (type(job) is CallJob and job.incoming is not None) or not self._streams.has_capacity():
                return False
            outgoing.meta[_WINDOW] = self._streams.window  # type: ignore[index]
        try:
            if not send_to_client(session.listener, session.source, session.hello.features, outgoing):
                return False
        except BadRequest:
            return False  # the task reports that the body is too large
        self._on_sent(forwarded, outgoing)
        if is_awaited:
            forwarded.callee = session
            self._switch.calls[forwarded.call_id] = forwarded
        else:
            self._finish(forwarded, None, None)
        return True

    async def _send_in_turn(self, forwarded: ForwardedJob, job: Job) -> None:
        """Send a job behind those of the other tasks, and wait for space on the connection."""
        self._ahead.add(forwarded)
        try:
            async with self._turn:
                await self._send_or_wait(forwarded, job)
        except Unreachable:
            self._end_session(self.session, "it accepts no messages")
            await self._loop.create_future()  # the end of the session cancels this task, and moves its job
        finally:
            self._ahead.discard(forwarded)
            self._schedule_refill()

    async def _send_or_wait(self, forwarded: ForwardedJob, job: Job) -> None:
        if self.is_drained:  # only the repetition of a cast comes so late
            forwarded.is_declined = True
            return
        assert job.scope is not None
        self.session.client.lend_span(job.scope, {})  # an observer may have replaced it as the current scope
        outgoing = self._envelope_of(forwarded, current_scope() or job.scope, self._now())
        if outgoing.kind == _CALL:
            incoming = job.incoming if type(job) is CallJob else None
            items = None if incoming is None else RequestItems(incoming, _raw)
            forwarded.call = await self._streams.open_to_client(
                self.session, outgoing.to, outgoing.body, items, outgoing.meta or {}, job.deadline_at
            )
        else:
            outlet = self.session.outlet()
            while not outlet.try_send(outgoing):
                await self.window.wait_capacity(outlet)
        self._on_sent(forwarded, outgoing)

    def _on_sent(self, forwarded: ForwardedJob, outgoing: Envelope) -> None:
        forwarded.is_sent = True
        is_plain_cast = outgoing.kind == _CAST
        self.window.on_sent(len(outgoing.body), is_counted=is_plain_cast)
        if (job := forwarded.job) is not None:
            job.release_kept()
            if job.receipt is not None:
                self.session.client.figures.counts["cast.in"] += 1
        if is_plain_cast and not self.window.has_marks:
            self._round_casts += 1
            self._round_timer = self._round_timer or self._loop.call_later(_ROUND_S, self._begin_round)

    async def _await_reply(self, job: Job, call: OpenCall) -> object:
        left_s = job.deadline_at - self._now() if job.deadline_at else _YEAR_S
        reply = None
        if type(job) is not CallJob:
            while await call.next_body(left_s) is not None and not call.received.is_single_reply:
                pass
        else:
            self._dispatcher.attach_sender(job)
            assert job.sender is not None
            if job.incoming is not None:
                call.is_withdrawn = lambda: job.is_withdrawn
                job.incoming.open()
            node = self._dispatcher.node
            reply = await relay(call, job.sender, left_s, lambda error: encode(to_wire(error, node=node)))
        self.liveness.last_heard_at = self._now()
        return reply

    def _pass_on(self, forwarded: ForwardedJob, job: Job) -> bool:
        """Let a job that the client has declined wait for another instance here. Return False if it must end."""
        switch = self.switches[job.envelope.to]
        if job.cancelled or forwarded.is_expired or self._closing or (job.receipt and job.receipt.open <= 0):
            return False
        others = switch.candidates(job.envelope.meta)
        if forwarded.is_sent and (not others or self.id in others):
            return False
        self._switch.remove(forwarded)
        del self._running[job]
        job.release_kept()
        job.ticket, job.series = NoTicket(), None
        if type(job) is CallJob:
            job.sender = None
        again = ForwardedJob(self, forwarded.origin, job.envelope, 0.0, job.deadline_at, job)
        again.call_id = self._streams.next_id()
        switch.place(again)
        return True

    def _schedule_refill(self) -> None:
        if not self._is_refill_scheduled:
            self._is_refill_scheduled = True
            self._loop.call_soon(self._refill)

    def _refill(self) -> None:
        self._is_refill_scheduled = False
        self._wake_one()

    def _begin_round(self) -> None:
        self._round_casts, self._round_timer = 0, None
        self._wake_one()

    def _finish(self, forwarded: ForwardedJob, result: object, error: BaseException | None) -> None:
        job = forwarded.ensure_job()
        self._switch.remove(forwarded)
        del self._running[job]
        job.release_kept()
        self._end(job, result, error, forwarded.is_expired)


def _hash_of(cast: Envelope) -> int:
    body = cast.body
    return hash((cast.to, bytes(body if isinstance(body, msgspec.Raw) else body.body)))
