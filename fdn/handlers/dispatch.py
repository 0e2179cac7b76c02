"""The dispatcher: it routes each incoming CALL or CAST to its handler, and sends the reply.

The data plane calls the `on_...` methods. A plain `def` handler runs inline, inside that call. For any other handler,
the message becomes a *job* in the service's bounded mailbox, and a worker task runs it: see `fdn.handlers.queued_jobs`.
Messages from clients go to the `ClientForwarder` instead, because any node may serve them. If it chooses this node for
a call, `begin_plain_call` takes that call.

A *ticket* holds the flow-control credit of a received message. A queued job holds its ticket until it begins, so a
backlog slows the sender. A RUN is one frame with consecutive casts to one method. A *relayed* service is served by a
client or another cluster, and this node only forwards its jobs. Each client's service has a mailbox of its own, beside
the node's own service of that name: `fdn.forwarding.client_switch` chooses among them.

Invariants:

- Each queued job or run adds 1 to `ticket.held` and to `_unfinished`. The base class releases the ticket when
  the job begins or is refused, and calls `_finish_one` when it ends. A run does both when it is exhausted.
- An inline cast has three paths, for speed: `on_cast` itself, `_cast_inline`, and `_accept_run`. Each counts the cast,
  runs it in a fresh context, shows it to the observer, records its time, and reports its failure.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from msgspec import Raw
from msgspec.structs import force_setattr

from fdn.errors import BadRequest, Error, NotFound
from fdn.handlers.client_instances import INSTANCE, PINNED, NamingOrigin, is_misrouted
from fdn.handlers.inline_runs import run_inline, run_observed
from fdn.handlers.job_runner import JobRunner
from fdn.handlers.jobs import BegunCast, CallJob, Job, scope_of
from fdn.handlers.request_stream import LATE, WITHDRAWN, deliver_item
from fdn.handlers.result_encoder import ResultEncoder
from fdn.handlers.service_table import ServiceTable, no_longer_served
from fdn.handlers.services import Method
from fdn.handlers.stream_flow_control import Window, read_window
from fdn.handlers.worker_tasks import CastRun
from fdn.messages.conflation import LATEST
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.dispatch_outcome import DispatchOutcome
from fdn.messages.interceptors import Interceptor
from fdn.messages.message_metrics import Recorder, RunTimer
from fdn.messages.observers import Observer, observe_instant
from fdn.messages.payloads import DECODE_ERRORS
from fdn.runtime.data.data_plane import Handler, NoTicket, Origin, Ticket
from fdn.scopes.context import Scope, end_deadline, lift_callbacks, new_span, new_trace, set_scope
from fdn.scopes.process_exits import from_signal
from fdn.scopes.submissions import UNAWAITED, Submissions, set_submissions
from fdn.transports.parcel import Parcel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.runs import bodies_of, run_length, split_run
from fdn.values.unfit_arguments import NO_INSTANCE, REFUSED_BY, is_own_refusal, mark_unfit, refusers_of, returned_meta

__all__ = ("PING", "ClientForwarder", "Dispatcher", "no_longer_served")

# Plain numbers: looking up an enum member costs as much as making an envelope.
_CAST = int(Kind.CAST)
_REPLY = int(Kind.REPLY)
_REQUEST_STREAM = int(MetaKey.REQUEST_STREAM)
_NO_TICKET = NoTicket()
PING = "fdn.node.ping"  # the node itself replies to this target, on every channel


def _no_instance(target: str) -> NotFound:
    return no_longer_served(f"{NO_INSTANCE} serves {target!r} here")


class ClientForwarder(Protocol):
    """The receiver of clients' messages, which it forwards to any node of the cluster. `Gateway` implements it."""

    def forward(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None: ...

    def forward_run(self, origin: Origin, run: Envelope) -> int: ...

    def cancel(self, origin: Origin, call_id: int, *, is_late: bool) -> None: ...

    def on_item(self, origin: Origin, envelope: Envelope) -> None: ...

    def on_credit(self, origin: Origin, envelope: Envelope) -> None: ...


class Dispatcher(ServiceTable):
    """The entry point for the messages of one node's services.

    Args:
        default_timeout_s: The timeout of a call that arrives without a deadline.
        body_bytes_max: The size limit of an encoded result.
        stream_window: The items and bytes of one request stream that this node buffers.
        interceptors: Wrap every handler.
        observer: Sees every handler run, refusal and stream item.
    """

    __slots__ = ("_plain_bytes", "_run_inline")

    def __init__(
        self,
        node_name: str,
        node: str,
        default_timeout_s: float,
        body_bytes_max: int,
        stream_window: Window,
        loop: asyncio.AbstractEventLoop,
        recorder: Recorder,
        may_note: Callable[[], bool],
        interceptors: Sequence[Interceptor] = (),
        observer: Observer | None = None,
    ) -> None:
        self._open_table(intercepts=bool(interceptors), is_observed=observer is not None)
        results = ResultEncoder(node, body_bytes_max, loop, self._methods, may_note)
        runner = JobRunner(node_name, results, interceptors, loop, observer, node_id=node)
        super().__init__(node_name, default_timeout_s, stream_window, loop, recorder, results, runner, observer)
        self._run_inline = runner.run_inline
        # A result of type `bytes` below this size is sent as it is, without `body_of`.
        self._plain_bytes = results.plain_bytes
        self.client_forwarder: ClientForwarder | None = None
        self.has_just_stalled: Callable[[], bool] = bool
        self.node = node
        self.on_numbered: Handler | None = None  # handles the CASTs that require an ACK

    # -- called by the data plane

    def on_call(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a received CALL: run it inline, queue it, forward it for a client, or reply with an error."""
        if origin.is_client and self.client_forwarder is not None:
            self._n_calls += 1
            self.client_forwarder.forward(origin, envelope, ticket)
            return
        method = self._methods.get(envelope.to)
        if envelope.to in self.client_targets or (envelope.meta is not None and PINNED in envelope.meta):
            method, own = self._choose(envelope), method
            if method is None and (own is not None or envelope.to in self.client_targets):
                self._reply_error(origin, envelope.id, _no_instance(envelope.to))
                return
            if method is own and is_misrouted(envelope.meta, "", is_sole=False):
                origin = NamingOrigin(origin, "")
        if method is None:
            self._n_calls += 1
        else:
            method.counts.calls += 1
        if method is None or not self._accepting:
            if envelope.to == PING:
                origin.reply(Envelope(_REPLY, "", envelope.id))
            else:
                self._reply_error(origin, envelope.id, self._not_served_error(envelope.to))
        elif method.inline and ((meta := envelope.meta) is None or _REQUEST_STREAM not in meta):
            self._call_inline(method, origin, envelope)
        else:
            self._enqueue(method, origin, envelope, ticket)

    def begin_plain_call(self, origin: Origin, envelope: Envelope) -> bool:
        """Run or queue a small call without streams that holds no credit.

        Returns:
            False, without any effect, unless a handler of this node takes the call and replies once.
        """
        method = self._methods.get(envelope.to)
        if method is None or method.has_streams or method.relay is not None or not self._accepting:
            return False
        if envelope.to in self.client_targets or (envelope.meta is not None and PINNED in envelope.meta):
            return False
        method.counts.calls += 1
        if method.inline:
            self._call_inline(method, origin, envelope)
        else:
            self._enqueue(method, origin, envelope, _NO_TICKET)
        return True

    def on_cast(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a received CAST: run it inline, queue it, forward it for a client, or drop it."""
        # A nonzero id is the sequence number of a cast that requires an ACK.
        if envelope.id and self.on_numbered is not None and not origin.is_client:
            self.on_numbered(origin, envelope, ticket)
            return
        method = self._methods.get(envelope.to)
        is_chosen = envelope.to in self.client_targets or (envelope.meta is not None and PINNED in envelope.meta)
        if is_chosen and not origin.is_client and (method := self._choose(envelope)) is None:
            self._return_unserved(origin, envelope)
            return
        if method is None or origin.is_client:
            self._n_casts += 1
        else:
            method.counts.casts += 1
            if type(envelope.body) is Parcel and origin.peer != self.node:
                envelope.body.has_one_reader = not method.service.retries
        if origin.is_client and self.client_forwarder is not None:
            self.client_forwarder.forward(origin, envelope, ticket)
        elif method is None or not self._accepting:
            self._drop_unserved(envelope.to, 1)
        elif method.inline:
            if method.fast_decode is None or envelope.meta is not None:
                if (refusal := self._cast_inline(method, origin, envelope)) is not None:
                    self._return_cast(origin, envelope, refusal)
                return
            meter = self._cast_meters.known.get(method.target) or self._cast_meters[method.target]
            # Runs are timed by sampling; None means that this run is only counted.
            began = None if meter.untimed < meter.untimed_max else self._now()
            try:  # the hot path, inlined to save a call
                if self.observer is not None:
                    run = method.fresh_context().run
                    run(
                        run_observed,
                        self.observer,
                        "cast.in",
                        envelope,
                        origin.peer,
                        method.function,
                        method.signature.only_argument,
                    )
                else:
                    try:
                        argument = method.fast_decode(envelope.body)
                    except DECODE_ERRORS as invalid:
                        raise method.signature.refusal(invalid) from invalid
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
                if is_own_refusal(error, method.target):
                    self._return_cast(origin, envelope, error)
        else:
            assert method.workers is not None
            # A cast without a deadline has no time limit, because no caller waits for it.
            deadline_at = self._now() + envelope.deadline_ms / 1000 if envelope.deadline_ms else 0.0
            job = Job(method, origin, envelope, ticket, deadline_at)
            if (failure := self._bind_cast(job)) is not None:
                if is_own_refusal(failure, method.target):
                    self._return_cast(origin, envelope, failure)
                return
            if envelope.meta is not None and LATEST in envelope.meta and self._conflate(job):
                return
            ticket.held += 1
            self._unfinished += 1
            if not method.workers.put(job) and not self._queue_overflow(job, method.workers):
                self._refuse(job)

    def on_run(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a received RUN: consecutive casts to one method, in one frame."""
        if envelope.meta is not None:  # only a client's RUN has meta, and only headers
            headers = envelope.meta.get(MetaKey.HEADERS) if origin.is_client else None
            envelope.meta = {int(MetaKey.HEADERS): headers} if headers else None
        if (
            origin.is_client
            and self.client_forwarder is not None
            and (passed := self.client_forwarder.forward_run(origin, envelope))
        ):
            self._n_casts += passed
            if (workers := self.sole_mailbox(envelope.to)) is not None:
                workers.on_run_forwarded(ticket)
            return
        method = None if envelope.to in self.client_targets else self._methods.get(envelope.to)
        if method is not None and method.decode_run is not None and self._accepting:
            try:
                arguments = method.decode_run(envelope.body)
            except BaseException as error:  # a payload's `__post_init__` may raise anything
                if from_signal(error):
                    raise
                arguments = []  # perhaps only one cast is invalid, so handle them singly
            if arguments and not origin.is_client and self._accept_run(method, arguments, origin, ticket):
                return
        forwarded = 0
        if not origin.is_client and (workers := self.sole_mailbox(envelope.to)) is not None:
            forwarded = workers.forward_run(envelope.to, origin.peer, bodies_of(envelope), None)
            if forwarded == run_length(envelope):
                workers.on_run_forwarded(ticket)
                return
        for cast in split_run(envelope, meta=envelope.meta)[forwarded:]:
            self.on_cast(origin, cast, ticket)

    def _accept_run(self, method: Method, arguments: list[Any], origin: Origin, ticket: Ticket) -> bool:
        """Run or queue all casts of a RUN. Return False, without any effect, if the mailbox cannot take them all."""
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
            self._drop_unserved(method.target, len(arguments) - begun)
            return True

        # `job` and `spent` are the `make_job` and `on_exhausted` of the `CastRun`. The run holds the ticket, so its
        # jobs need none. `timer.stop(1)` records the finished casts, and returns when the current one began.
        def job() -> Job:
            self._unfinished += 1
            return Job(method, origin, Envelope(_CAST, method.target), _NO_TICKET, 0.0, began=timer.stop(1))

        def spent() -> None:
            self._finish_one()
            ticket.release()

        messages, function = iter(arguments), method.function
        timer = RunTimer(meter, messages, self._now)
        assert method.workers is not None
        if not method.workers.put_run(
            CastRun(messages, map(function, messages), job, spent, timer, method.target, origin.peer)
        ):
            return False
        method.counts.casts += len(arguments)
        ticket.held += 1
        self._unfinished += 1
        return True

    def accept_acked_cast(
        self, origin: Origin, envelope: Envelope, ticket: Ticket, receipt: Receipt | None
    ) -> DispatchOutcome:
        """Run or queue a cast that requires an ACK, and return whether it was accepted."""
        method = self._choose(envelope)
        if method is None or not self._accepting:
            self._n_not_found += 1
            return DispatchOutcome.REFUSED
        service, workers = method.service, method.workers
        assert workers is not None
        if workers.has_refused(envelope):
            return DispatchOutcome.REFUSED
        # An inline cast needs space in the mailbox too, for its retries.
        if (not method.inline or workers.busy) and workers.full and not self._takes_excess(method, origin, ticket):
            return DispatchOutcome.FULL
        service.is_retrying = service.is_retrying and workers.busy
        deadline_at = self._now() + envelope.deadline_ms / 1000 if envelope.deadline_ms else 0.0
        method.counts.casts += 1
        if method.inline and not service.is_retrying:
            submissions = UNAWAITED if receipt is None else Submissions()
            failure = self._cast_inline(method, origin, envelope, submissions, is_retried=service.retries is None)
            if submissions.unstored or (failure is not None and not is_own_refusal(failure, method.target)):
                service.is_retrying = True
                rest: dict[str, Any] = {"arguments": (), "error": failure, "submissions": submissions}
                self._put(BegunCast(method, origin, envelope, ticket, deadline_at, receipt=receipt, **rest))
                return DispatchOutcome.ACCEPTED
        else:
            job = Job(method, origin, envelope, ticket, deadline_at, receipt=receipt)
            if (failure := self._bind_cast(job)) is None:
                self._put(job)
                return DispatchOutcome.ACCEPTED
        if failure is not None and is_own_refusal(failure, method.target):
            return DispatchOutcome.REFUSED  # its sender has a copy, and tries another instance
        if receipt is not None:
            receipt.handled()
        return DispatchOutcome.ACCEPTED

    def on_cancel(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a received CANCEL: the caller has abandoned its call."""
        # a client chooses its own id, which may equal a node's
        if origin.is_client and self.client_forwarder is not None:
            self.client_forwarder.cancel(origin, envelope.id, is_late=envelope.body == LATE)
            return
        job = self._calls.get((origin.peer, envelope.id))
        if job is not None:
            job.is_withdrawn |= envelope.body == WITHDRAWN
            if envelope.body == LATE and not job.cancelled:
                self._reply_error(origin, envelope.id, self._why_late(job))
            self._cancel(job)
        # If the call has been answered already, this cancels the unsent remainder of a large reply.
        origin.withdraw(envelope.id)

    def on_item(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        """Handle a received ITEM or END of a request stream."""
        if origin.is_client and self.client_forwarder is not None:
            self.client_forwarder.on_item(origin, envelope)
            return
        job = self._calls.get((origin.peer, envelope.id))
        if job is None or job.incoming is None:
            return  # the call has ended already
        if self._all_observers is not None and envelope.kind == Kind.ITEM:
            observe_instant(self._all_observers, "item.in", job.envelope.to, envelope, origin.peer)
        if not deliver_item(job.incoming, envelope):
            self._n_overruns += 1
            overrun = BadRequest(f"{envelope.to} was sent more than it granted", hint="keep to CREDIT")
            self._reply_error(origin, envelope.id, overrun)
            self._cancel(job)

    def on_credit(self, origin: Origin, envelope: Envelope) -> None:
        """Handle a received CREDIT for a streamed reply."""
        if origin.is_client and self.client_forwarder is not None:
            self.client_forwarder.on_credit(origin, envelope)
            return
        job = self._calls.get((origin.peer, envelope.id))
        window = read_window(envelope.body)
        if job is not None and job.sender is not None and window is not None:
            job.sender.grant(window)

    # -- several instances

    def _choose(self, envelope: Envelope) -> Method | None:
        """Return the method of the instance that gets a message, or None if no instance here may take it."""
        meta = envelope.meta
        if (switch := self.client_targets.get(envelope.to)) is not None:
            return switch.choose(meta)
        return None if meta and PINNED in meta and meta.get(INSTANCE) else self._methods.get(envelope.to)

    def pass_on(self, job: Job, own: Method | None, reason: Error | None = None) -> None:
        """Give a job that has waited for a client to the node's own handler, or else back to its sender.

        Args:
            reason: The error for a caller, if it is not that the client has gone.
        """
        origin, envelope = job.origin, job.envelope
        self._finish(job)
        if job.series is not None:
            del job.method.service.latest_jobs[job.series]
        if job.deadline_at:
            envelope.deadline_ms = max(1, int((job.deadline_at - self._now()) * 1000))
        if job.receipt is not None:
            job.receipt.give_back()
        elif job.cancelled:
            pass
        elif own is not None and not (type(job) is CallJob and job.incoming is not None):
            origin = NamingOrigin(origin, "") if is_misrouted(envelope.meta, "", is_sole=False) else origin
            envelope.meta = {**(envelope.meta or {}), INSTANCE: "", PINNED: True}
            (self.on_call if job.is_call else self.on_cast)(origin, envelope, job.ticket)
        elif job.is_call:
            self._reply_error(origin, envelope.id, reason or _no_instance(envelope.to))
        else:
            if (client := job.method.service.client_offer) is not None:  # the sender's table may still list it
                envelope.meta = {**(envelope.meta or {}), REFUSED_BY: (*refusers_of(envelope.meta), client.id)}
            self._return_unserved(origin, envelope)
        job.ticket.release()

    # -- inline handlers

    def _call_inline(self, method: Method, origin: Origin, envelope: Envelope) -> None:
        """Run a plain `def` handler in a fresh context, and send its reply or error."""
        now, fresh_context, reply = self._now, method.fresh_context, origin.reply
        meters, began, peer = self._call_meters, now(), origin.peer
        deadline_at = began + (envelope.deadline_ms / 1000 or self._default_timeout_s)
        if envelope.meta is None:
            # The fields after the deadline are at their defaults, except the last, `call_id`.
            scope = Scope(new_trace(), new_span(), deadline_at, None, 0.0, b"", 0, "", envelope.id)
        else:
            scope = scope_of(envelope, deadline_at)
        run = fresh_context().run
        run(set_submissions, submissions := Submissions())
        try:
            if method.fast_decode is None or self.observer is not None or type(envelope.body) is not Raw:
                body = run(self._run_inline, method, peer, envelope, scope, "call.in")
            else:  # the hot path: `JobRunner.run_inline`, without its other cases
                run(set_scope, scope)
                body = run(method.function, run(method.signature.only_argument, envelope.body))
                if type(body) is not bytes or len(body) >= self._plain_bytes:
                    body = run(self.results.body_of, body)
        except BaseException as error:
            submissions.has_ended = True
            if submissions.unstored and not from_signal(error):
                self._end_when_stored(self._late_job(method, origin, envelope, began, scope), submissions, None, error)
                return
            if meters is not None:
                meters[method.target].failed(began, scope, peer, error)
            self._reply_error(origin, envelope.id, method.failure(error), envelope.to)
            end_deadline(scope)
            if from_signal(error):
                raise
            return
        submissions.has_ended = True
        if submissions.unstored:
            self._end_when_stored(self._late_job(method, origin, envelope, began, scope), submissions, body, None)
            return
        if meters is not None:
            (meters.known.get(method.target) or meters[method.target]).done(began, scope, peer)
        reply(Envelope(_REPLY, "", envelope.id, 0, None, body))
        # Some scope has registered a callback, which only `end_deadline` calls.
        if lift_callbacks:
            end_deadline(scope)
        else:  # `end_deadline`, inlined for the common case
            force_setattr(scope, "deadline_at", 0.0)

    def _late_job(self, method: Method, origin: Origin, envelope: Envelope, began: float, scope: Scope) -> CallJob:
        """Register an inline call whose reply must wait, and return its job."""
        self.adopt(job := CallJob(method, origin, envelope, _NO_TICKET, scope.deadline_at, began=began, scope=scope))
        return job

    def _cast_inline(
        self,
        method: Method,
        origin: Origin,
        envelope: Envelope,
        submissions: Submissions = UNAWAITED,
        *,
        is_retried: bool = False,
    ) -> BaseException | None:
        """Run a plain `def` handler for a cast. Return its parameters' refusal, or any error if it `is_retried`."""
        meter, began = self._cast_meters.known.get(method.target) or self._cast_meters[method.target], self._now()
        scope = scope_of(envelope, began + envelope.deadline_ms / 1000 if envelope.deadline_ms else 0.0)
        run = method.fresh_context().run
        run(set_submissions, submissions)
        try:
            run(self._run_inline, method, origin.peer, envelope, scope, "cast.in")
            if not submissions.unstored:  # otherwise a worker ends the run
                meter.done(began, scope, origin.peer)
        except BaseException as error:
            if (
                (is_retried or submissions.unstored)
                and not from_signal(error)
                and not is_own_refusal(error, method.target)
            ):
                return error
            meter.failed(began, scope, origin.peer, error)
            self.results.report_failed_cast(envelope.to, error)
            if from_signal(error):
                raise
            if is_own_refusal(error, method.target):
                return error
        finally:
            submissions.has_ended = True
        return None

    # -- refused casts

    def _bind_cast(self, job: Job) -> BaseException | None:
        """Decode a cast's arguments at its arrival, so that a refusal precedes its sender's flush. Return any error."""
        method = job.method
        try:
            if method.has_streams:
                raise mark_unfit(BadRequest("it has streams, and so needs a call"), method.target)
            if method.relay is None:
                job.arguments = method.signature.arguments(job.envelope.body)
        except BaseException as error:  # a payload's `__post_init__` may raise anything
            if from_signal(error):
                raise
            if self._all_observers is not None:
                job.report_not_started(self._all_observers, error)
            self.results.report_failed_cast(method.target, error)
            return error
        return None

    def _return_unserved(self, origin: Origin, cast: Envelope) -> None:
        """Return a cast whose client has gone. After a stall, drop it: newer casts have taken another way."""
        if self.has_just_stalled():
            self.recorder.drops.report("cast", cast.to, "its client has left during a stall of this node")
        else:
            self._return_cast(origin, cast, _no_instance(cast.to))

    def _return_cast(self, origin: Origin, cast: Envelope, refusal: BaseException) -> None:
        """Send a refused cast back to its sender: see `fdn.calls.returned_casts`."""
        meta = returned_meta(cast.meta, refusal)
        meta[REFUSED_BY] = (*refusers_of(meta), (PINNED in meta and meta.get(INSTANCE)) or self.node)
        origin.reply(Envelope(_REPLY, cast.to, 0, cast.deadline_ms, meta, cast.body))
