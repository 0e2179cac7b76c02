"""Dispatch: from an incoming CALL or CAST to the handler, and its answer back.

A plain `def` runs inline. Everything else goes through its service's bounded mailbox to the workers. Work whose
deadline has passed, or that was cancelled while it waited, is dropped before it is dispatched, and counted.
"""

import asyncio
import collections
import dataclasses
import logging
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

from fdn.context import scope_var
from fdn.errors import (
    BadRequest,
    Cancelled,
    ConfigError,
    DeadlineExceeded,
    Error,
    NotFound,
    Overloaded,
    Unreachable,
    may_have_run,
)
from fdn.exits import from_signal
from fdn.handlers.inline_runs import run_inline, run_observed
from fdn.handlers.jobs import STREAMED, CallJob, Job, scope_of
from fdn.handlers.request_items import announces_items, receive_items, take_item
from fdn.handlers.results import Results
from fdn.handlers.runner import Runner
from fdn.handlers.services import Method, Service
from fdn.handlers.stats import DispatchStats
from fdn.handlers.stream_flow import REPLY_STREAM, StreamSender, Window, read_window
from fdn.handlers.workers import Run, Workers
from fdn.messages.interceptors import Interceptor
from fdn.messages.meters import Recorder, RunTimer
from fdn.messages.name_hints import NameHints
from fdn.messages.observers import Observer, instant, observed_handler, observed_items
from fdn.messages.offers import Offers
from fdn.messages.outcome import Outcome
from fdn.messages.payloads import MISFITS, does_not_fit
from fdn.messages.receipt import Receipt
from fdn.runtime.data_plane import Handler, NoTicket, Origin, Ticket
from fdn.runtime.send_options import reply_ms_of
from fdn.transports.parcel import Parcel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import split_run

__all__ = ("PING", "ClientForwarder", "DispatchStats", "Dispatcher")

_log = logging.getLogger("fdn.messaging.dispatch")
# As plain numbers: to look up a member of an enum costs as much as to make an envelope.
_CALL = int(Kind.CALL)
_CAST = int(Kind.CAST)
_REPLY = int(Kind.REPLY)
_OPEN_ENDED_MS = 86_400_000  # a longer deadline marks the call of a stream
_LONG = 32  # jobs that wait, past which one with less left than _BEGIN_S is not begun
_BEGIN_S = 0.02
_NO_TICKET = NoTicket()
PING = "fdn.node.ping"  # answered by the plane itself, on every channel


class ClientForwarder(Protocol):
    """Who takes the messages of clients: they are for the whole cluster, not for this node alone."""

    def forward(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None: ...

    def cancel(self, origin: Origin, call_id: int) -> None: ...

    def on_item(self, origin: Origin, envelope: Envelope) -> None: ...

    def on_credit(self, origin: Origin, envelope: Envelope) -> None: ...


class Dispatcher:
    """All services of one node.

    Args:
        node_name: For contexts and errors.
        node: Node id, for errors.
        default_timeout_s: The deadline of a call or cast that came with none.
        body_bytes_max: A result that is larger cannot be sent.
        stream_window: Items and bytes of a request stream that may wait here.
        interceptors: Around every handler.
        observer: Sees every handler run, refusal and stream item.

    Attributes:
        results: What becomes of what handlers return or raise.
    """

    # The hot attributes: CPython reaches all attributes more slowly once an instance's dict has 30.
    __slots__ = ("__dict__", "_accepting", "_call_meters", "_cast_meters", "_methods", "_now", "_runner", "observer")

    def __init__(
        self,
        node_name: str,
        node: str,
        default_timeout_s: float,
        body_bytes_max: int,
        stream_window: Window,
        loop: asyncio.AbstractEventLoop,
        recorder: Recorder,
        interceptors: Sequence[Interceptor] = (),
        observer: Observer | None = None,
    ) -> None:
        self._node_name = node_name
        self._default_timeout_s = default_timeout_s
        self._stream_window = stream_window
        self._loop = loop
        self._now = recorder.now
        self.recorder = recorder
        self._call_meters = recorder.tables["call.in"] if recorder.is_on else None
        self._cast_meters = recorder.tables["cast.in"]
        self._all_observers = recorder.beside(observer)
        self._services: dict[str, Service] = {}
        self._methods: dict[str, Method] = {}
        self._hints = NameHints()
        self._workers: dict[str, Workers] = {}
        self._yielding: set[asyncio.Task[None]] = set()  # services that end in favour of another
        self._calls: dict[tuple[str, int], CallJob] = {}  # (caller, id) of calls that are queued or running
        self.results = Results(node, body_bytes_max, loop, self._methods)
        self._runner = Runner(node_name, self.results, interceptors, loop, observer, node_id=node)
        self.observer = observer
        self._intercepts = bool(interceptors)
        self._accepting = True
        self.object_to: Callable[[str], Error | None] | None = None  # why this node may not serve a name
        self.for_clients: ClientForwarder | None = None
        self.on_numbered: Handler | None = None  # takes CASTs that want an ACK
        self._unfinished = 0  # jobs queued or running, and runs that have not been taken up
        self._quiet_waiters: list[asyncio.Future[None]] = []
        self._n_calls = self._n_casts = 0  # beside those that the present services count
        self._n_expired = 0
        self._n_cancelled = self._n_overloaded = self._n_not_found = self._n_overruns = 0

    # -- services

    def add(self, service: Service) -> None:
        """Serve it from now on.

        Raises:
            ConfigError: A service of this name, or one of its targets, is served already.
            Denied: This node may not serve it.
        """
        if self.object_to is not None and (denied := self.object_to(service.name)):
            raise denied
        held = self._services.get(service.name)
        if held is not None and held.yields and not service.yields:
            ending = self._loop.create_task(self.remove(service.name), name=f"fdn-yield-{service.name}")
            self._yielding.add(ending)
            ending.add_done_callback(self._yielding.discard)
        taken = [target for target in service.methods if target in self._methods]
        if service.name in self._services or taken:
            raise ConfigError(
                f"service {service.name!r} is served by this node already{f' ({taken[0]})' if taken else ''}",
                hint="give it another name, or remove the first",
            )
        self._services[service.name] = service
        self._methods.update(service.methods)
        workers = Workers(
            self._begin,
            self._end,
            service.concurrency,
            service.mailbox_max,
            self._loop,
            service.name,
            service.callees,
            self.observer,
        )
        self._workers[service.name] = workers
        for method in service.methods.values():
            method.workers = workers
            self._hints.add(method.target)
            if self._intercepts:  # interceptors are coroutines, and need the arguments
                method.inline, method.fast_decode, method.decode_run = False, None, None

    def remove(self, name: str) -> Coroutine[Any, Any, None]:
        """Stop serving, at once. Await what this returns: what runs is cancelled, what waits is refused.

        Raises:
            NotFound: It is not served.
        """
        service = self._services.pop(name, None)
        if service is None:
            raise NotFound(f"this node does not serve {name!r}")
        for target in service.methods:
            del self._methods[target]
            self._hints.remove(target)
        self._n_calls += service.counts.calls
        self._n_casts += service.counts.casts
        return self._close_service(service, self._workers.pop(name))

    def service(self, name: str) -> Service | None:
        """What is served under this name."""
        return self._services.get(name)

    def callees(self) -> dict[str, tuple[str, ...]]:
        """What each service has called since it is served. May be asked from any thread."""
        return {name: tuple(service.callees) for name, service in tuple(self._services.items()) if not service.system}

    def offers(self) -> Offers:
        """What the cluster is told."""
        return Offers(tuple(service.offer for _, service in sorted(self._services.items()) if not service.system))

    def loads(self) -> dict[str, float]:
        """How busy each service is: what it has to do, for each worker that it may have."""
        return {name: workers.load for name, workers in self._workers.items() if not self._services[name].system}

    # -- the data plane calls these

    def on_call(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """A CALL came in."""
        method = self._methods.get(envelope.to)
        if method is None or origin.is_client:  # a client's call is counted by the service that it is forwarded to
            self._n_calls += 1
        else:
            method.counts.calls += 1
        if method is None and envelope.to == PING:
            origin.answer(Envelope(_REPLY, "", envelope.id))
        elif origin.is_client and self.for_clients is not None:
            self.for_clients.forward(origin, envelope, ticket)
        elif method is None or not self._accepting:
            self._answer_error(origin, envelope.id, self._no_method(envelope.to))
        elif method.inline and (envelope.meta is None or not announces_items(envelope)):
            self._call_inline(method, origin, envelope)
        else:
            self._enqueue(method, origin, envelope, ticket)

    def on_cast(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """A CAST came in."""
        if envelope.id and self.on_numbered is not None and not origin.is_client:
            self.on_numbered(origin, envelope, ticket)
            return
        method = self._methods.get(envelope.to)
        if method is None or origin.is_client:
            self._n_casts += 1
        else:
            method.counts.casts += 1
        if origin.is_client and self.for_clients is not None:
            self.for_clients.forward(origin, envelope, ticket)
        elif method is None or not self._accepting:
            self._n_not_found += 1
        elif method.inline:
            if method.fast_decode is None or envelope.meta is not None:
                self._cast_inline(method, origin, envelope)
                return
            meter = self._cast_meters.known.get(method.target) or self._cast_meters[method.target]
            began = None if meter.untimed < meter.untimed_max else self._now()
            try:  # the hot path, in no method of its own
                if self.observer is not None:
                    run = method.fresh_context().run
                    run(
                        run_observed,
                        self.observer,
                        "cast.in",
                        envelope,
                        origin.peer,
                        method.function,
                        method.fast_decode,
                    )
                else:
                    try:
                        argument = method.fast_decode(envelope.body)
                    except MISFITS as misfit:
                        raise does_not_fit(misfit) from misfit
                    method.fresh_context().run(method.function, argument)
                if began is None:
                    meter.untimed += 1
                else:
                    meter.sample(began)
            except BaseException as error:
                meter.failed(began or self._now(), None, origin.peer, error)
                self.results.report_failed_cast(envelope.to, error)
                if from_signal(error):
                    raise
        elif method.has_streams:
            self.results.report_failed_cast(envelope.to, BadRequest("it has streams, and so needs a call"))
        else:
            assert method.workers is not None
            # A cast without a deadline may take its time: nobody waits for it.
            deadline_at = self._now() + envelope.deadline_ms / 1000 if envelope.deadline_ms else 0.0
            job = Job(method, origin, envelope, ticket, deadline_at)
            if method.workers.put(job):
                ticket.held += 1
                self._unfinished += 1
            else:
                self._refuse(job)

    def on_run(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """A RUN came in: CASTs to one method that were sent one behind the other."""
        method = self._methods.get(envelope.to)
        if method is not None and method.decode_run is not None and self._accepting:
            try:
                arguments = method.decode_run(envelope.body)
            except BaseException as error:  # a payload's `__post_init__` may raise anything
                if from_signal(error):
                    raise
                arguments = []  # perhaps it is but one of them
            if arguments and not origin.is_client and self._take_run(method, arguments, origin, ticket):
                return
        for cast in split_run(envelope):
            self.on_cast(origin, cast, ticket)

    def _take_run(self, method: Method, arguments: list[Any], origin: Origin, ticket: Ticket) -> bool:
        """Hand over what is in a run. False: there is no room for all of it, and nothing was done."""
        meter = self._cast_meters[method.target]
        if method.inline:
            method.counts.casts += len(arguments)
            began, failures = self._now(), 0

            def failed(target: str, error: BaseException) -> None:
                nonlocal failures
                failures += 1
                meter.failed(self._now(), None, origin.peer, error)
                self.results.report_failed_cast(target, error)

            begun = run_inline(
                method.function,
                arguments,
                method.target,
                self._methods,
                failed,
                method.fresh_context,
                self.observer,
                origin.peer,
            )
            meter.ran(self._now() - began, begun - failures)
            self._n_not_found += len(arguments) - begun
            return True

        def job() -> Job:
            self._unfinished += 1
            return Job(method, origin, Envelope(_CAST, method.target), _NO_TICKET, 0.0, began=timer.stop(1))

        def spent() -> None:
            self._finish_one()
            ticket.release()

        messages, function = iter(arguments), method.function
        timer = RunTimer(meter, messages, self._now)
        if self.observer is not None:
            function = observed_handler(self.observer, method.target, origin.peer, function)
        assert method.workers is not None
        if not method.workers.put_run(Run(messages, map(function, messages), job, spent, timer)):
            return False
        method.counts.casts += len(arguments)
        ticket.held += 1
        self._unfinished += 1
        return True

    def take(self, origin: Origin, envelope: Envelope, ticket: Ticket, receipt: Receipt | None) -> Outcome:
        """Hand over a cast that came in and wants an ACK."""
        method = self._methods.get(envelope.to)
        if method is None or not self._accepting:
            self._n_not_found += 1
            return Outcome.REFUSED
        inline = method.inline
        if not inline and method.workers is not None and method.workers.full:
            return Outcome.FULL
        method.counts.casts += 1
        if inline:
            self._cast_inline(method, origin, envelope)
        elif method.has_streams:
            self.results.report_failed_cast(envelope.to, BadRequest("it has streams, and so needs a call"))
        else:
            self._enqueue(method, origin, envelope, ticket, receipt)
            return Outcome.ACCEPTED
        if receipt is not None:
            receipt.handled()
        return Outcome.ACCEPTED

    def on_cancel(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """The caller gave up."""
        if origin.is_client and self.for_clients is not None:  # whatever id it claims: it may be that of a node
            self.for_clients.cancel(origin, envelope.id)
            return
        job = self._calls.get((origin.peer, envelope.id))
        if job is not None:
            self._cancel(job)
        origin.withdraw(envelope.id)

    def on_item(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """An ITEM, or the END, of a request stream came in."""
        if origin.is_client and self.for_clients is not None:
            self.for_clients.on_item(origin, envelope)
            return
        job = self._calls.get((origin.peer, envelope.id))
        if job is None or job.incoming is None:
            return  # it has been answered already
        if self._all_observers is not None and envelope.kind == Kind.ITEM:
            instant(self._all_observers, "item.in", job.envelope.to, envelope, origin.peer)
        if not take_item(job.incoming, envelope):
            self._n_overruns += 1
            overrun = BadRequest(f"{envelope.to} was sent more than it granted", hint="keep to CREDIT")
            self._answer_error(origin, envelope.id, overrun)
            self._cancel(job)

    def on_credit(self, origin: Origin, envelope: Envelope) -> None:
        """A CREDIT for a streamed reply came in."""
        if origin.is_client and self.for_clients is not None:
            self.for_clients.on_credit(origin, envelope)
            return
        job = self._calls.get((origin.peer, envelope.id))
        window = read_window(envelope.body)
        if job is not None and job.sender is not None and window is not None:
            job.sender.grant(window)

    def on_caller_gone(self, caller: str) -> None:
        """A caller's node is dead or has left: nobody waits for its answers."""
        for job in self._calls_of(caller):
            self._cancel(job)

    def fail_streams(self, caller: str, reason: str) -> None:
        """What was on its way to a caller's node may be lost: its streams cannot go on."""
        for job in self._calls_of(caller):
            if not job.cancelled and (job.sender is not None or job.incoming is not None):
                lost = Unreachable(f"the way back to node {caller} was lost: {reason}", hint="begin the stream again")
                self._answer_error(job.origin, job.envelope.id, may_have_run(lost))
                self._cancel(job)

    # -- the end

    async def drain(self) -> None:
        """Return when nothing is queued or running. New work is still taken; bound it with a timeout."""
        while self._unfinished:
            quiet = self._loop.create_future()
            self._quiet_waiters.append(quiet)
            await quiet

    async def close(self) -> None:
        """Refuse new work and cancel what runs."""
        self._accepting = False
        await asyncio.gather(*(self._close_workers(workers, "is stopping") for workers in self._workers.values()))
        for service in self._services.values():
            service.close()

    @property
    def unfinished(self) -> int:
        """Calls and casts queued or running; those that wait as a run count as one."""
        return self._unfinished

    def stats(self) -> DispatchStats:
        running = collections.Counter(job.method.service for job in self._calls.values())
        services = self._services.values()
        return DispatchStats(
            services={
                it.name: dataclasses.replace(it.counts, queued=self._workers[it.name].queued, running=running[it])
                for it in services
                if not it.system
            },
            calls=self._n_calls + sum(service.counts.calls for service in services),
            casts=self._n_casts + sum(service.counts.casts for service in services),
            failed=self.results.failed,
            expired=self._n_expired,
            cancelled=self._n_cancelled,
            overloaded=self._n_overloaded,
            not_found=self._n_not_found,
            queued=sum(workers.queued for workers in self._workers.values()),
            running=len(self._calls),
            overruns=self._n_overruns,
        )

    def _calls_of(self, caller: str) -> list[CallJob]:
        return [job for (peer, _), job in self._calls.items() if peer == caller]

    async def _close_service(self, service: Service, workers: Workers) -> None:
        await self._close_workers(workers, f"does not serve {service.name!r} any more")
        service.close()

    async def _close_workers(self, workers: Workers, why: str) -> None:
        for job in workers.refuse():
            if job.receipt is not None:
                job.receipt.give_back()
            job.ticket.release()
            self._finish(job)
            if job.is_call and not job.cancelled:
                unbegun = Unreachable(f"node {self._node_name!r} {why}", hint="call another node", not_begun=True)
                self._answer_error(job.origin, job.envelope.id, unbegun)
        await workers.close()

    # -- running

    def _call_inline(self, method: Method, origin: Origin, envelope: Envelope) -> None:
        meters, began, peer = self._call_meters, self._now(), origin.peer
        scope = scope_of(envelope, began + (envelope.deadline_ms / 1000 or self._default_timeout_s))
        try:
            body = method.fresh_context().run(self._runner.run_inline, method, peer, envelope, scope, "call.in")
        except BaseException as error:
            if meters is not None:
                meters[method.target].failed(began, scope, peer, error)
            self._answer_error(origin, envelope.id, method.failure(error), envelope.to)
            if from_signal(error):
                raise
            return
        if meters is not None:
            (meters.known.get(method.target) or meters[method.target]).done(began, scope, peer)
        origin.answer(Envelope(_REPLY, "", envelope.id, 0, None, body))

    def _cast_inline(self, method: Method, origin: Origin, envelope: Envelope) -> None:
        meter, began = self._cast_meters.known.get(method.target) or self._cast_meters[method.target], self._now()
        scope = scope_of(envelope, began + envelope.deadline_ms / 1000 if envelope.deadline_ms else 0.0)
        try:
            method.fresh_context().run(self._runner.run_inline, method, origin.peer, envelope, scope, "cast.in")
            meter.done(began, scope, origin.peer)
        except BaseException as error:
            meter.failed(began, scope, origin.peer, error)
            self.results.report_failed_cast(envelope.to, error)
            if from_signal(error):
                raise

    def _enqueue(
        self, method: Method, origin: Origin, envelope: Envelope, ticket: Ticket, receipt: Receipt | None = None
    ) -> None:
        assert method.workers is not None
        job: Job
        if envelope.kind == _CALL:
            deadline_at = self._now() + (envelope.deadline_ms / 1000 or self._default_timeout_s)
            job = CallJob(method, origin, envelope, ticket, deadline_at)
            if method.has_streams or method.relay is not None or announces_items(envelope):
                misuse = self._give_streams(job)
                if misuse is not None:
                    self._answer_error(origin, envelope.id, misuse)
                    return
            elif envelope.deadline_ms > _OPEN_ENDED_MS and (reply_ms := reply_ms_of(envelope.meta)):
                job.deadline_at = min(deadline_at, self._now() + reply_ms / 1000)
            if self._calls.setdefault((origin.peer, envelope.id), job) is not job:
                under_way = BadRequest(f"call {envelope.id} is under way", hint="give each call an id of its own")
                self._answer_error(origin, envelope.id, under_way)
                return
        else:
            # A cast without a deadline may take its time: nobody waits for it.
            deadline_at = self._now() + envelope.deadline_ms / 1000 if envelope.deadline_ms else 0.0
            job = Job(method, origin, envelope, ticket, deadline_at, receipt=receipt)
        if method.workers.put(job):
            ticket.held += 1
            self._unfinished += 1
        else:
            self._refuse(job)

    def _refuse(self, job: Job) -> None:
        """The mailbox is full."""
        if self._all_observers is not None:
            job.report_unbegun(self._all_observers, self._overloaded(job.method))
        self._n_overloaded += 1
        job.method.counts.overloaded += 1
        if job.is_call:
            del self._calls[job.origin.peer, job.envelope.id]
            self._answer_error(job.origin, job.envelope.id, self._overloaded(job.method))
        else:
            self.results.report_failed_cast(job.envelope.to, self._overloaded(job.method))

    def _give_streams(self, job: CallJob) -> Error | None:
        """What a call with streams needs beside its job; an error if caller and handler do not agree on them."""
        method, origin, envelope = job.method, job.origin, job.envelope
        sends, takes = announces_items(envelope), method.signature.stream_name is not None
        if sends != takes and method.relay is None:
            return BadRequest(
                f"{method.target} {'takes a' if takes else 'takes no'} request stream",
                hint="give it one: call(..., items=...)" if takes else "call it without items",
            )
        try:
            if method.is_stream or method.relay is not None:
                window = read_window((envelope.meta or {}).get(MetaKey.WINDOW))
                outlet = observed_items(self._all_observers, origin.outlet(), envelope.to, origin.peer)
                job.sender = StreamSender(REPLY_STREAM, envelope.id, outlet, window, self._loop)
        except Unreachable as gone:
            return gone
        if sends:
            job.incoming = receive_items(origin, envelope.id, self._stream_window, self._loop)
        return None

    def _begin(self, job: Job) -> Coroutine[Any, Any, Any] | None:
        """The coroutine that does the job, to be run in the context that this is called in; None if the job is void."""
        job.ticket.release()
        method, envelope = job.method, job.envelope
        fast_decode = method.fast_decode
        job.began = self._now()
        if self.observer is not None:
            job.peer = job.origin.peer
        if fast_decode is not None and not job.deadline_at and envelope.meta is None:
            try:
                cast: Coroutine[Any, Any, Any] = method.function(fast_decode(envelope.body))
                return cast
            except BaseException as error:
                return _raise(does_not_fit(error) if isinstance(error, MISFITS) else error)
        if job.cancelled or (job.receipt is not None and not job.receipt.begin()):
            self._finish(job)
            return None
        if job.deadline_at:
            left_s = job.deadline_at - job.began
            # Of those that wait in a long queue the first is always nearly too late: what is begun must come in time.
            if left_s <= 0 or (left_s < _BEGIN_S and method.workers is not None and method.workers.queued > _LONG):
                self._n_expired += 1
                job.method.counts.expired += 1
                if job.receipt is not None:
                    job.receipt.handled()
                if self._all_observers is not None:
                    job.report_unbegun(self._all_observers, DeadlineExceeded(f"{envelope.to} expired in the mailbox"))
                self._finish(job)  # the caller's own timer has told it already, or will
                return None
        scope = job.scope = scope_of(envelope, job.deadline_at)
        scope_var.set(scope)
        # What takes streams or a relay has no fast decoder.
        if fast_decode is not None and type(envelope.body) is not Parcel:
            try:
                call: Coroutine[Any, Any, Any] = method.function(fast_decode(envelope.body))
                return call
            except BaseException as error:
                return _raise(does_not_fit(error) if isinstance(error, MISFITS) else error)
        try:
            return self._runner.run(job, scope)
        except BaseException as error:
            return _raise(error)

    def _end(self, job: Job, result: Any, error: BaseException | None, expired: bool) -> None:
        if job.receipt is not None:
            job.receipt.end(error)
        is_call = job.is_call
        meters = self._call_meters if is_call else self._cast_meters
        if meters is not None:
            meter = meters.known.get(job.method.target) or meters[job.method.target]
            if error is None:
                meter.done(job.began, job.scope, job.origin.peer)
            else:
                meter.failed(job.began, job.scope, job.origin.peer, error)
        if error is None and not is_call and self._unfinished > 1:  # the most frequent end
            self._unfinished -= 1
            return
        self._finish(job)
        if job.cancelled:
            pass  # nobody waits for an answer
        elif error is None:
            if is_call and result is not STREAMED:
                try:
                    body = self.results.body_of(result)
                except Exception as unsendable:
                    self.recorder.tables["call.in"][job.method.target].count_error(type(unsendable).__name__)
                    self._answer_error(job.origin, job.envelope.id, unsendable)
                else:
                    job.origin.answer(Envelope(_REPLY, "", job.envelope.id, 0, None, body))
        elif expired:
            self._n_expired += 1
            job.method.counts.expired += 1
            late = DeadlineExceeded(
                f"{job.envelope.to} did not end before the caller's deadline", hint="give it more time"
            )
            if is_call:
                self._answer_error(job.origin, job.envelope.id, late)
        elif isinstance(error, asyncio.CancelledError):
            self._n_cancelled += 1
            job.method.counts.cancelled += 1
            if is_call:
                self._answer_error(
                    job.origin, job.envelope.id, Cancelled(f"{job.envelope.to} was cancelled on {self._node_name}")
                )
        elif is_call:
            self._answer_error(job.origin, job.envelope.id, job.method.failure(error), job.envelope.to)
        else:
            self.results.report_failed_cast(job.envelope.to, error)

    def _finish(self, job: Job) -> None:
        if type(job) is CallJob:
            self._calls.pop((job.origin.peer, job.envelope.id), None)
            if job.incoming is not None:  # a task that the handler has left behind must not wait for ever
                job.incoming.end(Cancelled(f"{job.envelope.to} has been answered"), at_once=True)
        self._finish_one()

    def _finish_one(self) -> None:
        self._unfinished -= 1
        if not self._unfinished and self._quiet_waiters:
            waiters, self._quiet_waiters = self._quiet_waiters, []
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    def _cancel(self, job: CallJob) -> None:
        if job.cancelled:
            return  # once is enough: a second time would hit the handler in its cleanup
        job.cancelled = True
        self._n_cancelled += 1
        job.method.counts.cancelled += 1
        if job.sender is not None:  # which finds a generator that does not wait, too
            job.sender.fail(Cancelled(f"{job.envelope.to} was given up by its caller"))
        if job.incoming is not None:
            job.incoming.end(Cancelled(f"{job.envelope.to} was given up by its caller"), at_once=True)
        if job.method.workers is not None:
            job.method.workers.cancel(job)  # where it waits; in the mailbox it will be dropped

    # -- answers

    def _answer_error(self, origin: Origin, call_id: int, error: BaseException, target: str = "") -> None:
        origin.answer(Envelope(Kind.ERROR, "", call_id, 0, None, self.results.error_body(error, target)))

    def _no_method(self, target: str) -> Error:
        self._n_not_found += 1
        if not self._accepting:
            return Unreachable(f"node {self._node_name!r} is stopping", hint="call another node", not_begun=True)
        close = self._hints.closest(target)
        return NotFound(
            f"node {self._node_name!r} does not serve {target[:200]!r}",
            hint=f"did you mean {close!r}?" if close else "`fdn service ls` shows what is offered",
        )

    def _overloaded(self, method: Method) -> Overloaded:
        service = method.service
        return Overloaded(
            f"service {service.name!r} on node {self._node_name!r} has {service.mailbox_max} calls waiting",
            hint="slow down, add nodes that serve it, or raise its concurrency or calls.mailbox_max",
            mailbox_max=service.mailbox_max,
        )


async def _raise(error: BaseException) -> None:
    """Stand in for a handler whose arguments could not be decoded."""
    raise error
