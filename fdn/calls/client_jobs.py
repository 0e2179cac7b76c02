"""The mailbox of a service that clients serve: it forwards calls and casts to those clients, in arrival order.

A job waits without a task until a client has capacity. It is then *switched*, which means forwarded without a task: see
`fdn.calls.switch`. It is *promoted* to a task if it has a request stream, the client's liveness is in doubt, or the
connection is full. The dispatcher begins and ends every job, so limits, counters and spans work as for any other
service.

A call that this node's own gateway has switched needs no job of the dispatcher, because the gateway holds its deadline
and its reply route. It gets a job when either side promotes it, so the task-based path never sees a call without a job.

Casts have no reply, so nothing slows them to a client's pace, and a client's queue holds 1,024. A client with the
feature `event_runs` stops reading while it is behind. For any other client, the node buffers a burst, and sends it in
paced *rounds*. Pings follow each round, because rounds that pile up in the connection would reach the client's queue
together. Buffered jobs hold no credit, so a slow client blocks no sender. Casts that the node cannot buffer are sent at
once.

A large job stays in the mailbox until it is the next to be sent. It holds its credit there, so its sender waits for a
client whose window is closed. A cast with `latest=` also stays in the mailbox, where a newer cast can replace it.

Interceptors and observers need a context for each job. A node that has any uses ordinary worker tasks instead of this
module.
"""

import asyncio
import collections
from collections.abc import Callable
from typing import Any, Final

from fdn.background import start_task
from fdn.calls.serving_clients import Provider, ServingClients
from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.calls.switch import SwitchedCall
from fdn.errors import BadRequest
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.handler_tasks import GRACE_S, Workers
from fdn.handlers.jobs import KEPT_BYTES_MAX, CallJob, Job, scope_of
from fdn.messages.latest import LATEST
from fdn.runtime.data.data_plane import NoTicket, Origin
from fdn.runtime.data.outlets import send_to_client
from fdn.scopes.context import Scope, inherited_meta, set_scope
from fdn.transports.parcel import Body
from fdn.transports.wire.envelope import Envelope, MetaKey
from fdn.transports.wire.runs import EVENT_RUNS

__all__ = ("ClientJobs",)

_CAST_S: Final = 50e-6  # the time per cast while a burst is paced
_SHARE_MAX: Final = 256  # casts per client in one round
_SHARE_MIN: Final = 64
_PINGS: Final = 2  # after each round: a client needs two loop iterations to begin and end the handlers
_PATIENCE_S: Final = 0.5  # for one ping
_KEPT_FACTOR: Final = 16  # times `concurrency`: the number of jobs of a burst that the node buffers
# Plain numbers: looking up an enum member costs as much as making an envelope.
_ORIGIN: Final = int(MetaKey.ORIGIN)
_PARENT_SPAN: Final = int(MetaKey.PARENT_SPAN)
_WINDOW: Final = int(MetaKey.WINDOW)


class _Passage(SwitchedCall, eq=False):
    """A job that has left the mailbox. It waits for a client, has been sent to its `provider`, or has a `task`.

    Attributes:
        jobs: The mailbox that it belongs to.
        job: The dispatcher's job. None for a call of this node's gateway, until `need_job` creates it.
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
    provider: Provider | None = None
    task: "asyncio.Task[object] | None" = None
    is_expired: bool = False

    def pass_reply(self, body: Body) -> bool:
        self.jobs.on_reply(self, body)
        return True

    def promote(self) -> None:
        self.jobs.promote(self)

    def need_job(self) -> Job:
        """Return the dispatcher's job, and create it if there is none yet."""
        return self.job or self.jobs.make_job(self)

    def expire(self) -> None:
        self.is_expired = True
        self.cancel()

    def cancel(self) -> bool:
        return (self.task or self.jobs.promote(self)).cancel()


class ClientJobs(Workers):
    """The mailbox of a name that clients serve. `concurrency` bounds the jobs that have begun."""

    def __init__(
        self,
        clients: ServingClients,
        dispatcher: Dispatcher,
        streams: StreamCaller,
        loop: asyncio.AbstractEventLoop,
        large_casts_max: int,
    ) -> None:
        service = clients.service
        super().__init__(
            dispatcher.begin_job, dispatcher.end_job, service.concurrency, service.mailbox_max, loop, service.name
        )
        self._clients = clients
        self._large_casts_max = large_casts_max
        self._dispatcher = dispatcher
        self._streams = streams
        self._switch = streams.switch
        self._meters = dispatcher.recorder.tables["call.in"] if dispatcher.recorder.is_on else None
        self._now = dispatcher.recorder.now
        self._unsent: collections.OrderedDict[_Passage, None] = collections.OrderedDict()
        self._is_held = False
        self._pause: asyncio.Task[None] | None = None
        # casts per round; it shrinks to the shortest ping round trip divided by `_CAST_S`
        self._share: float = _SHARE_MAX
        self._share_left: float = _SHARE_MAX
        self._share_ends_at = 0.0
        clients.on_room = self._wake_one

    async def close(self) -> None:
        """See `Workers.close`."""
        while self._unsent:
            self.promote(next(iter(self._unsent)))
        self._switch.promote(lambda call: type(call) is _Passage and call.jobs is self)
        await asyncio.sleep(0)  # lets a job whose clients have left reply with that reason
        await super().close()

    @property
    def unsent(self) -> int:
        """The number of jobs that wait for a client."""
        return len(self._unsent) + self.queued

    def take_local(
        self, call: SwitchedCall, here: Origin, envelope: Envelope, began: float, deadline_at: float
    ) -> Callable[[], object] | None:
        """Begin a call of this node's gateway, unless it must wait in the mailbox.

        Returns:
            A function that the gateway must call before it promotes the call. None if the call was not accepted.
        """
        if self._jobs or len(self._running) >= self._concurrency or self._closing:
            return None
        if self._unsent and len(envelope.body) > KEPT_BYTES_MAX:
            return None
        scope, call_id = scope_of(envelope, deadline_at), self._streams.next_id()
        passage = _Passage(self, here, envelope, scope, began, deadline_at, None, call, call_id=call_id)
        self._clients.service.counts.calls += 1
        self.jobless += 1
        self._running[passage] = passage
        is_first = not self._unsent  # otherwise the end of another call sends it
        self._unsent[passage] = None
        if is_first:
            self._wake_one()
        return passage.need_job

    def make_job(self, passage: _Passage) -> Job:
        """Give a call of `take_local` the job and the deadline that any other call has."""
        method = self._clients.service.methods[passage.envelope.to]
        job = CallJob(method, passage.origin, passage.envelope, NoTicket(), passage.deadline_at)
        job.began, job.scope = passage.began, passage.scope
        passage.job, passage.local = job, None
        passage.bucket = self._switch.deadlines.add(passage, job.deadline_at + GRACE_S)
        self.jobless -= 1
        self._running[job] = self._running.pop(passage)
        self._dispatcher.adopt(job)
        return job

    def on_reply(self, passage: _Passage, body: Body) -> None:
        """End a switched call with its reply, and free its client's slot for the next job."""
        provider = passage.provider
        assert provider is not None
        provider.liveness.heard_at = self._now()
        if passage.local is not None and passage.local.pass_reply(body):
            passage.local = None  # break the reference cycle
            del self._switch.calls[passage.call_id], self._running[passage]
            self.jobless -= 1
            if (meters := self._meters) is not None:
                meter = meters.known.get(self._name) or meters[self._name]
                meter.done(passage.began, passage.scope, passage.origin.peer)
        else:
            self._finish(passage, body, None)
        if self._unsent and not self._is_held:
            self._hold()  # so that all slots that a batch of replies frees are refilled together
        self._clients.release(provider)

    def promote(self, passage: _Passage) -> "asyncio.Task[object]":
        """Continue a job in a task. The switch keeps watching its deadline."""
        job, provider, call = passage.need_job(), passage.provider, None
        self._unsent.pop(passage, None)
        if provider is not None and passage.callee is not None:
            session = provider.session
            call = self._streams.reopen(passage, job.envelope.to, session.peer, session.answer)
            provider.calls.add(call)

        def on_done(task: "asyncio.Task[object]") -> None:
            self._tasks.discard(task)
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            self._finish(passage, task.result() if error is None else None, error)
            if provider is not None and call is not None:
                call.close()  # a task that is cancelled before its first step has not closed the call
                provider.calls.discard(call)
            if passage.provider is not None:
                self._clients.release(passage.provider)
            self._wake_one()

        context = self._context.copy()
        passage.task = start_task(self._relay(passage, call), self._loop, name=f"fdn-{self._name}", context=context)
        passage.task.add_done_callback(on_done)
        self._tasks.add(passage.task)
        return passage.task

    async def _relay(self, passage: _Passage, call: OpenCall | None) -> object:
        job, provider = passage.need_job(), passage.provider
        set_scope(job.scope)
        if type(job) is CallJob and job.sender is None and (gone := self._dispatcher.give_streams(job)):
            raise gone
        passage.provider = None  # `relay` releases it
        return await self._clients.relay(job, provider, call)

    def _wake_one(self) -> None:
        """Begin the jobs that `concurrency` allows, and send those for which a client has capacity."""
        jobs, running, unsent = self._jobs, self._running, self._unsent
        while True:
            if (
                jobs
                and (len(running) < self._concurrency or self._may_keep(jobs[0]))
                and not (unsent and _waits_in_mailbox(jobs[0]))
            ):
                job: Any = jobs.popleft()
                if self._dispatcher.begin_switched(job):
                    passage = running[job] = _Passage(
                        self, job.origin, job.envelope, job.scope, job.began, job.deadline_at, job
                    )
                    passage.call_id = self._streams.next_id()
                    unsent[passage] = None
                    if job.deadline_at:
                        passage.bucket = self._switch.deadlines.add(passage, job.deadline_at + GRACE_S)
            elif self._pause is not None and len(jobs) < self._queue_max:
                return
            elif unsent and not self._is_held and (provider := self._clients.take_turn()) is not None:
                passage, _ = unsent.popitem(last=False)
                passage.provider = provider
                if not self._send(passage, provider):
                    self.promote(passage)
                    self._hold()  # until the task has had its first step, which no later job may overtake
            else:
                return

    def _may_pass_limit(self, job: Any) -> bool:
        """Let a large cast exceed the mailbox limit, because its sender's credit bounds such casts."""
        is_large_cast = not job.is_call and len(job.envelope.body) > KEPT_BYTES_MAX
        return is_large_cast and not self._closing and len(self._jobs) < self._large_casts_max

    def _hold(self) -> None:
        """Send nothing until the next loop iteration."""
        self._is_held = True
        self._loop.call_soon(self._go_on)

    def _go_on(self) -> None:
        self._is_held = False
        self._wake_one()

    def _send(self, passage: _Passage, provider: Provider) -> bool:
        """Send a job at once. Return False if it needs a task."""
        job, session = passage.job, provider.session
        envelope, scope, now = passage.envelope, passage.scope, self._now()
        is_call = job is None or job.is_call
        if len(self._clients.providers) > 1 and self._clients.doubts(provider, now):
            return False
        meta = inherited_meta(scope, True) or {}
        meta[_ORIGIN] = passage.origin.peer
        if job is not None and job.series is not None:
            meta[LATEST] = job.series[-1]
        if scope.trace_id:
            meta[_PARENT_SPAN] = scope.parent_id
        passed = Envelope(envelope.kind, envelope.to, 0, 0, meta, envelope.body)
        if passage.deadline_at:
            passed.deadline_ms = max(1, int((passage.deadline_at - now) * 1000))
        if is_call:
            if (type(job) is CallJob and job.incoming is not None) or not self._streams.has_room():
                return False
            passed.id = passage.call_id
            meta[_WINDOW] = self._streams.window
        try:
            if not send_to_client(session.listener, session.source, session.hello.features, passed):
                return False
        except BadRequest:
            return False  # the task reports that the body is too large
        provider.window.on_sent(len(envelope.body))
        if is_call:
            passage.callee = session
            self._switch.calls[passage.call_id] = passage
        else:
            provider.running -= 1
            self._finish(passage, None, None)
            if self._pause is None and EVENT_RUNS not in session.hello.features:
                self._pace()
        return True

    def _may_keep(self, job: Any) -> bool:
        """Return whether a small job may be buffered beyond `concurrency`, between two rounds."""
        if self._pause is None or len(self._running) >= _KEPT_FACTOR * self._concurrency:
            return False
        return len(job.envelope.body) <= KEPT_BYTES_MAX

    def _pace(self) -> None:
        """Count a sent cast, and stop sending when the round is complete."""
        self._share_left -= 1 / max(1, len(self._clients.providers))
        if self._share_left <= 0:
            self._pause = start_task(self._send_share(), self._loop, name="fdn-casts", context=self._context.copy())
            self._pause.add_done_callback(self._tasks.discard)
            self._tasks.add(self._pause)

    async def _send_share(self) -> None:
        """Wait until the clients have read the last round and its time has passed. Then start the next round."""
        for _ in range(_PINGS):
            began = self._now()
            clients = [it.liveness for it in self._clients.providers]
            await asyncio.gather(*(it.answers(_PATIENCE_S) for it in clients if it.is_told and not it.is_blocked))
            self._share = min(self._share, max((self._now() - began) / _CAST_S, _SHARE_MIN))
        await asyncio.sleep(self._share_ends_at - self._now())
        self._share_left = self._share if self._unsent else _SHARE_MAX
        self._share_ends_at = self._now() + self._share * _CAST_S
        self._pause = None
        self._wake_one()

    def _finish(self, passage: _Passage, result: object, error: BaseException | None) -> None:
        job = passage.need_job()
        self._switch.remove(passage)
        del self._running[job]
        self._end(job, result, error, passage.is_expired)


def _waits_in_mailbox(job: Any) -> bool:
    return job.series is not None or len(job.envelope.body) > KEPT_BYTES_MAX
