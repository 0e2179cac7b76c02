"""Passes the calls and casts of one name to the clients that serve it, in the order of their arrival.

A job waits without a task until a client has room, and is then switched: see `fdn.calls.switch`. It gets a task for a
request stream, a client whose liveness is in doubt, or a full connection. The dispatcher begins and ends every job,
so limits, counters and spans are those of any other service.

Casts need no answer, so nothing slows them to a client's pace, and a client's queue holds 1,024. A client with the
feature `event_runs` pauses its reading. For any other client, the node spreads a burst out while its mailbox has room.

Interceptors and observers need a context for each job. A node that has any gives the name ordinary workers.
"""

import asyncio
import collections
from typing import Any, Final

from fdn.background import start_task
from fdn.calls.serving_clients import Provider, ServingClients
from fdn.calls.stream_calls import OpenCall, StreamCaller
from fdn.calls.switch import SwitchedCall
from fdn.errors import BadRequest
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.handler_tasks import GRACE_S, Workers
from fdn.handlers.jobs import CallJob, Job
from fdn.runtime.data.outlets import send_to_client
from fdn.scopes.context import inherited_meta, set_scope
from fdn.transports.parcel import Body
from fdn.transports.wire.envelope import Envelope, MetaKey
from fdn.transports.wire.runs import EVENT_RUNS

__all__ = ("ClientJobs",)

_CAST_S: Final = 50e-6  # between two casts of a burst that is spread out
_AHEAD_S: Final = 512 * _CAST_S  # a shorter burst leaves at once
_PAUSE_S: Final = 64 * _CAST_S
# Plain numbers: looking up an enum member costs as much as making an envelope.
_ORIGIN: Final = int(MetaKey.ORIGIN)
_PARENT_SPAN: Final = int(MetaKey.PARENT_SPAN)
_WINDOW: Final = int(MetaKey.WINDOW)


class _Passage(SwitchedCall, eq=False):
    """One job that has begun. It waits for a client, is with its `provider`, or has a `task`."""

    jobs: "ClientJobs"
    job: Job
    provider: Provider | None = None
    task: "asyncio.Task[object] | None" = None
    is_expired: bool = False

    def pass_reply(self, body: Body) -> bool:
        self.jobs.on_reply(self, body)
        return True

    def promote(self) -> None:
        self.jobs.promote(self)

    def expire(self) -> None:
        self.is_expired = True
        self.cancel()

    def cancel(self) -> bool:
        return (self.task or self.jobs.promote(self)).cancel()


class ClientJobs(Workers):
    """The mailbox of a name that clients serve. `concurrency` bounds the jobs that have begun."""

    def __init__(
        self, clients: ServingClients, dispatcher: Dispatcher, streams: StreamCaller, loop: asyncio.AbstractEventLoop
    ) -> None:
        service = clients.service
        super().__init__(
            dispatcher.begin_job, dispatcher.end_job, service.concurrency, service.mailbox_max, loop, service.name
        )
        self._clients = clients
        self._dispatcher = dispatcher
        self._streams = streams
        self._switch = streams.switch
        self._now = dispatcher.recorder.now
        self._unsent: collections.OrderedDict[_Passage, None] = collections.OrderedDict()
        self._is_held = False
        self._casts_end_at = 0.0  # when the sent casts would have left, one in each `_CAST_S`
        self._pause: asyncio.TimerHandle | None = None
        clients.on_room = self._wake_one

    async def close(self) -> None:
        """See `Workers.close`."""
        while self._unsent:
            self.promote(next(iter(self._unsent)))
        self._switch.promote(lambda call: type(call) is _Passage and call.jobs is self)
        await asyncio.sleep(0)  # a job whose clients have left answers with that reason
        await super().close()

    def on_reply(self, passage: _Passage, body: Body) -> None:
        """End a switched call, and give its place to the next job."""
        provider = passage.provider
        assert provider is not None
        provider.liveness.heard_at = self._now()
        self._finish(passage, body, None)
        if self._unsent and not self._is_held:
            self._hold()  # the places that a batch of replies frees are filled together
        self._clients.release(provider)

    def promote(self, passage: _Passage) -> "asyncio.Task[object]":
        """Continue a job in a task. The switch keeps watching its deadline."""
        job, provider, call = passage.job, passage.provider, None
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
                call.close()  # a task that is cancelled before its first step has not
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
        job, provider = passage.job, passage.provider
        set_scope(job.scope)
        if type(job) is CallJob and job.sender is None and (gone := self._dispatcher.give_streams(job)):
            raise gone
        passage.provider = None  # `relay` releases it
        return await self._clients.relay(job, provider, call)

    def _wake_one(self) -> None:
        """Begin the jobs that `concurrency` allows, and send those for which a client has room."""
        jobs, running, unsent = self._jobs, self._running, self._unsent
        while True:
            if jobs and len(running) < self._concurrency:
                job: Any = jobs.popleft()
                if self._dispatcher.begin_switched(job):
                    passage = running[job] = _Passage(self, job, call_id=self._streams.next_id())
                    unsent[passage] = None
                    if job.deadline_at:
                        passage.bucket = self._switch.deadlines.add(passage, job.deadline_at + GRACE_S)
            elif self._pause is not None and self._room() > 1:
                return
            elif unsent and not self._is_held and (provider := self._clients.take_turn()) is not None:
                passage, _ = unsent.popitem(last=False)
                passage.provider = provider
                if not self._send(passage, provider):
                    self.promote(passage)
                    self._hold()  # until the task has had its first step, which no later job may overtake
            else:
                return

    def _hold(self) -> None:
        """Send nothing before the next pass of the loop."""
        self._is_held = True
        self._loop.call_soon(self._go_on)

    def _go_on(self) -> None:
        self._is_held = False
        self._wake_one()

    def _send(self, passage: _Passage, provider: Provider) -> bool:
        """Send a job at once. Return False if it needs a task."""
        job, session = passage.job, provider.session
        envelope, scope, now = job.envelope, job.scope, self._now()
        assert scope is not None
        if len(self._clients.providers) > 1 and self._clients.doubts(provider, now):
            return False
        meta = inherited_meta(scope, True) or {}
        meta[_ORIGIN] = job.origin.peer
        if scope.trace_id:
            meta[_PARENT_SPAN] = scope.parent_id
        passed = Envelope(envelope.kind, envelope.to, 0, 0, meta, envelope.body)
        if job.deadline_at:
            passed.deadline_ms = max(1, int((job.deadline_at - now) * 1000))
        if type(job) is CallJob:
            if job.incoming is not None or not self._streams.has_room():
                return False
            passed.id = passage.call_id
            meta[_WINDOW] = self._streams.window
        try:
            if not send_to_client(session.listener, session.source, session.hello.features, passed):
                return False
        except BadRequest:
            return False  # the task reports that the body is too large
        if job.is_call:
            passage.callee = session
            self._switch.calls[passage.call_id] = passage
        else:
            provider.running -= 1
            self._finish(passage, None, None)
            if self._pause is None and EVENT_RUNS not in session.hello.features:
                self._pace(now)
        return True

    def _pace(self, now: float) -> None:
        def resume() -> None:
            self._pause = None
            self._wake_one()

        self._casts_end_at = max(self._casts_end_at, now) + _CAST_S / max(1, len(self._clients.providers))
        if self._casts_end_at > now + _AHEAD_S:
            self._pause = self._loop.call_later(_PAUSE_S, resume)

    def _finish(self, passage: _Passage, result: object, error: BaseException | None) -> None:
        self._switch.remove(passage)
        del self._running[passage.job]
        self._end(passage.job, result, error, passage.is_expired)
