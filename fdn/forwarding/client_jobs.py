"""The mailbox of a service that clients serve: it forwards calls and casts to those clients, in arrival order.

A job waits without a task until a client has capacity. It is then *switched*, which means forwarded without a task: see
`fdn.calls.switch`. It is *promoted* to a task if it has a request stream, the client's liveness is in doubt, or the
connection is full. The dispatcher begins and ends every job, so limits, counters and spans work as for any other
service.

A call that this node's own gateway has switched needs no job of the dispatcher, because the gateway holds its deadline
and its reply route. It gets a job when either side promotes it, so the task-based path never sees a call without a job.

While calls wait, the slots that replies free are *refilled* together, in the next loop iteration. A client with many
slots is also refilled as soon as half are free. It then handles one half of its calls while the node forwards the
replies to the other half. With a single batch, each of the two processes would be idle while the other works.

A *run* is consecutive casts in one envelope. While nothing waits here, a run goes on to a name's only client as a run,
and its casts get no jobs. Otherwise each cast becomes a job, so the order and the limits have one implementation.

Casts have no reply, so the client's window counts them: see `client_window`. Behind a closed window they fill
the mailbox and hold their credit, which makes their senders wait. A client with the feature `event_runs` stops reading
while it is behind. For any other client, the node buffers a burst, and sends it in paced *rounds*. Pings follow each
round, because rounds that pile up in the connection would reach the client's queue together.

A large job stays in the mailbox until it is the next to be sent. It holds its credit there, so its sender waits for a
client whose window is closed. A cast with `latest=` also stays in the mailbox, where a newer cast can replace it.

Interceptors and observers need a context for each job. A node that has any uses ordinary worker tasks instead of this
module.
"""

import asyncio
import collections
import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.calls.switch import SwitchedCall
from fdn.errors import BadRequest
from fdn.forwarding.serving_clients import ServingClient, ServingClients, routing_meta
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.jobs import SMALL_JOB_BYTES_MAX, CallJob, Job, scope_of
from fdn.handlers.worker_tasks import GRACE_S, WorkerTasks
from fdn.messages.conflation import LATEST
from fdn.messages.payloads import encode
from fdn.messages.preferred_client import NAMED_CLIENT
from fdn.runtime.data.data_plane import NoTicket, Origin, Ticket
from fdn.runtime.data.outlets import send_to_client
from fdn.scopes.background import start_task
from fdn.scopes.context import Scope, inherited_meta, set_scope
from fdn.transports.parcel import Body
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import CAST_RUNS, EVENT_RUNS
from fdn.values.transit_time import CLOCK, clock_ms

__all__ = ("ClientJobs",)

_CAST_INTERVAL_S: Final = 50e-6  # the time per cast while a burst is paced
_ROUND_CASTS_MAX: Final = 256  # casts per client in one round
_ROUND_CASTS_MIN: Final = 64
_PINGS: Final = 2  # after each round: a client needs two loop iterations to begin and end the handlers
_PING_TIMEOUT_S: Final = 0.5  # for one ping
_BUFFER_FACTOR: Final = 16  # times `concurrency`: the number of jobs of a burst that the node buffers
# The size of one RUN to a client. It is that of a batch of single casts, on which a client's read pauses rely.
_RUN_CASTS_MAX: Final = 128
_RUN_BYTES_MAX: Final = 16 * 1024
# Plain numbers: looking up an enum member costs as much as making an envelope.
_RUN: Final = int(Kind.RUN)
_HEADERS: Final = int(MetaKey.HEADERS)
_ORIGIN: Final = int(MetaKey.ORIGIN)
_WINDOW: Final = int(MetaKey.WINDOW)


class _ForwardedJob(SwitchedCall, eq=False):
    """A job that has left the mailbox. It stays in `ClientJobs._running` until it ends, and is in one of three states.

    - Unsent: it is in `ClientJobs._unsent`, and waits for a client.
    - Switched: a call has been sent to its `provider`, and is in the switch's table. A cast ends when it is sent.
    - Promoted, from either state: its `task` continues it with `ServingClients.relay`.

    While `provider` is set, the job holds the slot that `ServingClients.acquire` has taken. `_send` returns the slot of
    a cast, and `on_reply` that of a switched call. A task passes it to `relay`, or releases it if it never ran.

    Attributes:
        jobs: The mailbox that it belongs to.
        job: The dispatcher's job, and the key in `_running`. None for a call of this node's gateway, which is its own
            key until `ensure_job` creates the job.
        local: The gateway's call, while `job` is None.
    """

    jobs: "ClientJobs"
    origin: Origin
    envelope: Envelope
    scope: Scope
    began: float
    deadline_at: float
    job: Job | None
    local: SwitchedCall | None = None
    provider: ServingClient | None = None
    task: "asyncio.Task[object] | None" = None
    is_expired: bool = False

    def forward_reply(self, body: Body) -> bool:
        self.jobs.on_reply(self, body)
        return True

    def promote(self) -> None:
        self.jobs.promote(self)

    def ensure_job(self) -> Job:
        """Return the dispatcher's job, and create it if there is none yet."""
        return self.job or self.jobs.make_job(self)

    def expire(self) -> None:
        self.is_expired = True
        self.cancel()

    def cancel(self) -> bool:
        # Only a task can be cancelled, so a switched job is promoted first.
        return (self.task or self.jobs.promote(self)).cancel()


class ClientJobs(WorkerTasks):
    """The mailbox of a name that clients serve. `concurrency` bounds the jobs that have begun."""

    def __init__(
        self,
        clients: ServingClients,
        dispatcher: Dispatcher,
        streams: StreamCaller,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        service = clients.service
        super().__init__(
            dispatcher.begin_job, dispatcher.end_job, service.concurrency, service.mailbox_max, loop, service.name
        )
        self._clients = clients
        self._dispatcher = dispatcher
        self._streams = streams
        self._switch = streams.switch
        self._meters = dispatcher.recorder.tables["call.in"] if dispatcher.recorder.is_on else None
        self._now = dispatcher.recorder.now
        # The jobs that have begun and wait for a client. `WorkerTasks` has the rest of the state: `_jobs` is the
        # mailbox, and `_running` holds the jobs that have begun.
        self._unsent: collections.OrderedDict[_ForwardedJob, None] = collections.OrderedDict()
        self._is_deferred = False
        self._is_refill_scheduled = False
        # Set between two rounds, while sending pauses.
        self._pacing_task: asyncio.Task[None] | None = None
        # casts per round; it shrinks to the shortest ping round trip divided by `_CAST_INTERVAL_S`
        self._round_casts: float = _ROUND_CASTS_MAX
        self._round_casts_left: float = _ROUND_CASTS_MAX
        self._round_ends_at = 0.0
        clients.on_capacity = self._wake_one

    async def close(self) -> None:
        """See `WorkerTasks.close`."""
        while self._unsent:
            self.promote(next(iter(self._unsent)))
        self._switch.promote(lambda call: type(call) is _ForwardedJob and call.jobs is self)
        await asyncio.sleep(0)  # lets a job whose clients have left reply with that reason
        await super().close()

    @property
    def unsent(self) -> int:
        """The number of jobs that wait for a client."""
        return len(self._unsent) + self.queued

    def waiting(self) -> Iterable[object]:
        """See `WorkerTasks.waiting`."""
        return [*(it.job for it in self._unsent), *self._jobs]

    def begin_local(
        self, call: SwitchedCall, here: Origin, envelope: Envelope, began: float, deadline_at: float
    ) -> Callable[[], object] | None:
        """Begin a call of this node's gateway, unless it must wait in the mailbox.

        Returns:
            A function that the gateway must call before it promotes the call. None if the call was not accepted.
        """
        if self._jobs or len(self._running) >= self._concurrency or self._closing:
            return None
        if self._unsent and len(envelope.body) > SMALL_JOB_BYTES_MAX:
            return None
        scope, call_id = scope_of(envelope, deadline_at), self._streams.next_id()
        forwarded = _ForwardedJob(self, here, envelope, scope, began, deadline_at, None, call, call_id=call_id)
        self._clients.service.counts.calls += 1
        # `jobless` counts the running calls that have no job of the dispatcher.
        self.jobless += 1
        self._running[forwarded] = forwarded
        is_first = not self._unsent  # otherwise the end of another call sends it
        self._unsent[forwarded] = None
        if is_first:
            self._wake_one()
        return forwarded.ensure_job

    def forward_run(self, peer: str, bodies: Sequence[Body], headers: Mapping[str, str] | None) -> int:
        """Send the first casts of a run to the client at once, and return their number. The others need jobs."""
        clients = self._clients
        # Several clients share the casts one by one, so that a burst is balanced among them.
        if len(clients.providers) != 1 or CAST_RUNS not in clients.providers[0].session.hello.features:
            return 0
        if self._jobs or self._unsent or self._tasks or self._closing:  # a job with a task may still be unsent
            return 0
        provider = clients.providers[0]
        session = provider.session
        meta = {_ORIGIN: peer, _HEADERS: headers} if headers else {_ORIGIN: peer}
        step, sent = min(_RUN_CASTS_MAX, _RUN_BYTES_MAX // max(map(len, bodies))), 0
        with contextlib.suppress(BadRequest):  # the job of the cast that the client cannot read reports it
            while step > 1 and sent < len(bodies) and provider.load() < 1:
                part = bodies[sent : sent + step]
                run = Envelope(_RUN, self._name, 0, 0, meta, encode(part))
                if not send_to_client(session.listener, session.source, session.hello.features, run):
                    break
                provider.window.on_sent(sum(map(len, part)), len(part), is_counted=True)
                sent += len(part)
        clients.service.counts.casts += sent
        self._dispatcher.recorder.tables["cast.in"][self._name].untimed += sent
        return sent

    def on_run_forwarded(self, ticket: Ticket) -> None:
        """See `ClientWindow.pace`."""
        if len(providers := self._clients.providers) == 1:
            providers[0].window.pace(ticket)

    def make_job(self, forwarded: _ForwardedJob) -> Job:
        """Give a call of `begin_local` the job and the deadline that any other call has."""
        method = self._clients.service.methods[forwarded.envelope.to]
        job = CallJob(method, forwarded.origin, forwarded.envelope, NoTicket(), forwarded.deadline_at)
        job.began, job.scope = forwarded.began, forwarded.scope
        forwarded.job, forwarded.local = job, None
        forwarded.bucket = self._switch.deadlines.add(forwarded, job.deadline_at + GRACE_S)
        self.jobless -= 1
        self._running[job] = self._running.pop(forwarded)
        self._dispatcher.adopt(job)
        return job

    def on_reply(self, forwarded: _ForwardedJob, body: Body) -> None:
        """End a switched call with its reply, and free its client's slot for the next job."""
        provider = forwarded.provider
        assert provider is not None
        provider.liveness.last_heard_at = self._now()
        if forwarded.local is not None and forwarded.local.forward_reply(body):
            forwarded.local = None  # break the reference cycle
            del self._switch.calls[forwarded.call_id], self._running[forwarded]
            self.jobless -= 1
            if (meters := self._meters) is not None:
                meter = meters.known.get(self._name) or meters[self._name]
                meter.done(forwarded.began, forwarded.scope, forwarded.origin.peer)
        else:
            self._finish(forwarded, body, None)
        if self._unsent and not self._is_refill_scheduled:
            self._is_refill_scheduled = True
            self._loop.call_soon(self._refill)
        if not self._unsent or self._clients.waiters or provider.queued:
            self._clients.release(provider)
            return
        # Unlike `release`, this sends no single call into the free slot.
        provider.running -= 1
        if provider.running == provider.refill_at:
            self._wake_one()
            provider.session.listener.flush(provider.session.source)

    def promote(self, forwarded: _ForwardedJob) -> "asyncio.Task[object]":
        """Continue a job in a task. The switch keeps watching its deadline."""
        job, provider, call = forwarded.ensure_job(), forwarded.provider, None
        self._unsent.pop(forwarded, None)
        # `callee` is set once the call has been sent, so the task only has to await the reply.
        if provider is not None and forwarded.callee is not None:
            session = provider.session
            call = self._streams.reopen(forwarded, job.envelope.to, session.peer, session.reply)
            provider.calls.add(call)

        def on_done(task: "asyncio.Task[object]") -> None:
            self._tasks.discard(task)
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            self._finish(forwarded, task.result() if error is None else None, error)
            if provider is not None and call is not None:
                call.close()  # a task that is cancelled before its first step has not closed the call
                provider.calls.discard(call)
            if forwarded.provider is not None:
                self._clients.release(forwarded.provider)
            self._wake_one()

        context = self._context.copy()
        forwarded.task = start_task(self._relay(forwarded, call), self._loop, name=f"fdn-{self._name}", context=context)
        forwarded.task.add_done_callback(on_done)
        self._tasks.add(forwarded.task)
        return forwarded.task

    async def _relay(self, forwarded: _ForwardedJob, call: OpenCall | None) -> object:
        job, provider = forwarded.ensure_job(), forwarded.provider
        set_scope(job.scope)
        # `attach_streams` returns an error, or None on success.
        if type(job) is CallJob and job.sender is None and (gone := self._dispatcher.attach_streams(job)):
            raise gone
        forwarded.provider = None  # `relay` releases it
        return await self._clients.relay(job, provider, call)

    def _wake_one(self) -> None:
        """Begin the jobs that `concurrency` allows, and send those for which a client has capacity."""
        jobs, running, unsent = self._jobs, self._running, self._unsent
        while True:
            if (
                jobs
                and (len(running) < self._concurrency or self._may_buffer(jobs[0]))
                and not (unsent and _waits_in_mailbox(jobs[0]))
            ):
                job: Any = jobs.popleft()
                # False means that the dispatcher has dropped the job as cancelled or too late.
                if self._dispatcher.begin_switched(job):
                    forwarded = running[job] = _ForwardedJob(
                        self, job.origin, job.envelope, job.scope, job.began, job.deadline_at, job
                    )
                    forwarded.call_id = self._streams.next_id()
                    unsent[forwarded] = None
                    if job.deadline_at:
                        forwarded.bucket = self._switch.deadlines.add(forwarded, job.deadline_at + GRACE_S)
            # Between two rounds nothing is sent, unless the mailbox is full.
            elif self._pacing_task is not None and len(jobs) < self._queue_max:
                return
            elif unsent and not self._is_deferred and (provider := self._clients.acquire()) is not None:
                forwarded, _ = unsent.popitem(last=False)
                forwarded.provider = provider
                if not self._send(forwarded, provider):
                    self.promote(forwarded)
                    self._defer_sends()  # until the task has had its first step, which no later job may overtake
            else:
                return

    def _refill(self) -> None:
        self._is_refill_scheduled = False
        self._wake_one()

    def _defer_sends(self) -> None:
        """Send nothing until the next loop iteration."""
        self._is_deferred = True
        self._loop.call_soon(self._resume_sends)

    def _resume_sends(self) -> None:
        self._is_deferred = False
        self._wake_one()

    def _send(self, forwarded: _ForwardedJob, provider: ServingClient) -> bool:
        """Send a job at once. Return False if it needs a task."""
        job, envelope, scope, now = forwarded.job, forwarded.envelope, forwarded.scope, self._now()
        is_call = job is None or job.is_call
        # A call without a job has no send options.
        if job is not None and envelope.meta and (selected := self._clients.select(envelope.meta)) is not None:
            if (exchanged := self._clients.exchange(provider, selected)) is None:
                return False
            forwarded.provider = provider = exchanged
        elif len(self._clients.providers) > 1 and self._clients.needs_ping(provider, now):
            return False
        session = provider.session
        if scope.headers and NAMED_CLIENT in scope.headers:
            return False
        # True is `is_call`: it passes the scope's expiry on, here for casts too.
        meta = inherited_meta(scope, True) or {}
        meta[_ORIGIN] = forwarded.origin.peer
        if job is not None and envelope.meta:
            meta |= routing_meta(job)
        # `series` is set for a cast with `latest=`, and ends with that name.
        if job is not None and job.series is not None:
            meta[LATEST] = job.series[-1]
        meta |= session.client.lend_span(scope)
        outgoing = Envelope(envelope.kind, envelope.to, 0, 0, meta, envelope.body)
        if forwarded.deadline_at:
            outgoing.deadline_ms = max(1, int((forwarded.deadline_at - now) * 1000))
            if not is_call:
                meta[CLOCK] = clock_ms(now)
        if is_call:
            if (type(job) is CallJob and job.incoming is not None) or not self._streams.has_capacity():
                return False
            outgoing.id = forwarded.call_id
            meta[_WINDOW] = self._streams.window
        try:
            if not send_to_client(session.listener, session.source, session.hello.features, outgoing):
                return False
        except BadRequest:
            return False  # the task reports that the body is too large
        provider.window.on_sent(len(envelope.body), is_counted=not is_call)
        if is_call:
            forwarded.callee = session
            self._switch.calls[forwarded.call_id] = forwarded
        else:
            # A cast ends when it is sent, so it gives back the slot that `acquire` took.
            provider.running -= 1
            self._finish(forwarded, None, None)
            if self._pacing_task is None and EVENT_RUNS not in session.hello.features:
                self._pace()
        return True

    def _may_buffer(self, job: Any) -> bool:
        """Return whether a small job may be buffered beyond `concurrency`, between two rounds."""
        if self._pacing_task is None or len(self._running) >= _BUFFER_FACTOR * self._concurrency:
            return False
        return len(job.envelope.body) <= SMALL_JOB_BYTES_MAX

    def _pace(self) -> None:
        """Count a sent cast, and stop sending when the round is complete."""
        # The round's size is per client, and the casts spread over all clients.
        self._round_casts_left -= 1 / max(1, len(self._clients.providers))
        if self._round_casts_left <= 0:
            self._pacing_task = start_task(
                self._start_next_round(), self._loop, name="fdn-casts", context=self._context.copy()
            )
            self._pacing_task.add_done_callback(self._tasks.discard)
            self._tasks.add(self._pacing_task)

    async def _start_next_round(self) -> None:
        """Wait until the clients have read the last round and its time has passed. Then start the next round."""
        for _ in range(_PINGS):
            began = self._now()
            clients = [it.liveness for it in self._clients.providers]
            await asyncio.gather(
                *(it.ping(_PING_TIMEOUT_S) for it in clients if it.has_begun_feature and not it.is_blocked)
            )
            self._round_casts = min(self._round_casts, max((self._now() - began) / _CAST_INTERVAL_S, _ROUND_CASTS_MIN))
        await asyncio.sleep(self._round_ends_at - self._now())
        # While no job waits, the burst is over, and the next round has the full size.
        self._round_casts_left = self._round_casts if self._unsent else _ROUND_CASTS_MAX
        self._round_ends_at = self._now() + self._round_casts * _CAST_INTERVAL_S
        self._pacing_task = None
        self._wake_one()

    def _finish(self, forwarded: _ForwardedJob, result: object, error: BaseException | None) -> None:
        job = forwarded.ensure_job()
        self._switch.remove(forwarded)
        del self._running[job]
        self._end(job, result, error, forwarded.is_expired)


def _waits_in_mailbox(job: Any) -> bool:
    """Return whether a job stays in the mailbox while others are unsent: it has `latest=`, or is large."""
    return job.series is not None or len(job.envelope.body) > SMALL_JOB_BYTES_MAX
