"""Invocation of one handler: inline, or as a coroutine with its context, streams, interceptors and thread.

The dispatcher has its own fast paths for handlers that take a single argument. This module covers all other cases.
"""

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any

from fdn.errors import Error, WorkerTimeout, may_have_run
from fdn.handlers.handler_retries import Retrier
from fdn.handlers.jobs import STREAMED, BegunCast, CallJob, Job
from fdn.handlers.request_stream import RequestItems
from fdn.handlers.result_encoder import ResultEncoder
from fdn.handlers.services import Method, Relay
from fdn.handlers.stream_flow_control import StreamSender
from fdn.messages.conflation import Series
from fdn.messages.delivery_receipt import Receipt, attempt_of
from fdn.messages.interceptors import Dispatch, FunctionRun, Incoming, Interceptor, compose_dispatch
from fdn.messages.observers import Activity, Observer, end, report_fault
from fdn.messages.own_buffers import with_own_buffers
from fdn.messages.payloads import encode_value
from fdn.messages.retries_argument import retries_of
from fdn.metrics.error_share import is_handler_fault
from fdn.runner.call_admission import admission_refusal
from fdn.runner.run_limits import RunLimits
from fdn.runtime.data.send_options import key_of
from fdn.scopes.background import TimeSlice
from fdn.scopes.context import Context, Scope, context_of, set_scope, watch_cancellation
from fdn.scopes.process_exits import ends_task
from fdn.scopes.submissions import Submissions, confirmed
from fdn.transports.wire.envelope import Envelope

__all__ = ("JobRunner",)


class _Superseded(Exception):
    """Ends a cast with `latest=` before its handler begins, because a newer cast has replaced it."""


class JobRunner:
    """Runs the handlers of one node's services.

    Args:
        interceptors: Wrap every handler.
    """

    def __init__(
        self,
        node_name: str,
        results: ResultEncoder,
        interceptors: Sequence[Interceptor],
        loop: asyncio.AbstractEventLoop,
        observer: Observer | None = None,
        node_id: str = "",
    ) -> None:
        self.retrier = Retrier()
        self._observer = observer
        self._receiver = node_name, node_id
        self._results = results
        self._loop = loop
        self._newest: dict[Series, Job] = {}  # the newest cast of each `latest=` series that has or awaits a thread
        self._intercept: Dispatch | None = compose_dispatch(interceptors, _invoke_intercepted) if interceptors else None

    def run(self, job: Job, scope: Scope) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that runs a job. It must run in the current context.

        Raises:
            BadRequest: The body does not match the handler's parameters.
        """
        if job.is_call or not (job.receipt or (job.method.service.retries and not job.method.is_switched)):
            return self._run_once(job, job.envelope, scope)
        method, service = job.method, job.method.service
        retries = retries_of(service.retries, job.receipt is not None)
        # A plain `def` runs its casts in order on the loop. On a single thread, a key promises that order.
        is_serial = method.executor is None or (service.threads == 1 and key_of(job.envelope.meta))
        if retries and job.receipt is not None and is_serial and not method.is_coroutine:
            return self._run_in_turn(job, job.receipt, scope, retries)
        return self._retried(job, scope, retries)

    async def _run_in_turn(self, job: Job, receipt: Receipt, scope: Scope, retries: int) -> None:
        """Run an at-least-once cast after the retries of the earlier ones. Until then, a drain may hand it over."""
        receipt.begun = False
        async with job.method.service.cast_turn:
            if receipt.begin():
                job.began = self._loop.time()  # the wait for its turn is not the handler's time
                await self._retried(job, scope, retries)

    def _retried(self, job: Job, scope: Scope, retries: int) -> Coroutine[Any, Any, Any]:
        first = job.finish() if type(job) is BegunCast else self._run_once(job, job.envelope, scope)
        job.arguments = None  # a retry gets a fresh decoding
        return self.retrier.run(first, lambda it: self._run_once(job, it, scope), job.envelope, retries, job.receipt)

    def _run_once(self, job: Job, envelope: Envelope, scope: Scope) -> Coroutine[Any, Any, Any]:
        method = job.method
        if method.relay is not None:
            job.envelope = envelope  # that of a retry has a higher attempt number
            return self._run_relay(job, method.relay, scope)
        arguments = method.signature.arguments(envelope.body) if job.arguments is None else job.arguments
        # `plain` means an `async def` without a context or a request stream, not a plain `def`.
        if self._intercept is None and method.plain:
            coroutine: Coroutine[Any, Any, Any] = method.function(*arguments)
            return coroutine
        name = method.signature.context_name
        context = self.context(job.origin.peer, envelope, scope)
        keywords: dict[str, Any] = {}
        if name is not None:
            keywords[name] = context
            watch_cancellation(context, lambda: job.cancelled)
        # `incoming` receives the call's request stream, and `sender` sends its streamed reply. Each is None if there is
        # none.
        if isinstance(job, CallJob):
            if job.incoming is not None and method.signature.stream_name is not None:
                keywords[method.signature.stream_name] = RequestItems(job.incoming, method.signature.stream_decoder)
                job.incoming.open()
            if job.sender is not None:
                return self._run_stream(job, job.sender, arguments, keywords, context)
        return self._run_job(job, arguments, keywords, context)

    def run_inline(self, method: Method, peer: str, envelope: Envelope, scope: Scope, activity: Activity) -> Any:
        """Run a plain handler in the current context, which must be a fresh one. Returns the body of a call's reply."""
        set_scope(scope)
        observer, body = self._observer, envelope.body
        if observer is not None:
            try:
                token = observer.begin(activity, envelope.to, envelope)
            except Exception:
                # An observer's failure must not fail the handler. `token` links `begin` to `end`.
                token = report_fault(observer)
        try:
            if method.fast_decode is not None:
                function = method.function
                result = function(method.signature.only_argument(body))
            else:
                arguments, name = method.signature.arguments(body), method.signature.context_name
                if name is None:
                    result = method.function(*arguments)
                else:
                    result = method.function(*arguments, **{name: self.context(peer, envelope, scope)})
            reply = self._results.body_of(result) if activity == "call.in" else None
        except BaseException as error:
            if observer is not None:
                end(observer, token, peer, error)
            raise
        if observer is not None:
            try:
                observer.end(token, peer, None)
            except Exception:
                report_fault(observer)
        return reply

    def context(self, caller: str, envelope: Envelope, scope: Scope) -> Context:
        return context_of(self._receiver, scope, caller, envelope.to, attempt_of(envelope.meta), key_of(envelope.meta))

    async def _run_job(
        self, job: Job, arguments: tuple[Any, ...], keywords: Mapping[str, Any], context: Context
    ) -> Any:
        """Run a handler whose reply is no stream through the interceptors, and on a thread if it has threads."""
        method = job.method

        def handler(*values: Any) -> Any:
            if method.executor is None:
                return method.function(*values, **keywords)
            limits = RunLimits(method.service.timeout_s, on_start=functools.partial(self._on_thread_free, job))
            function = functools.partial(self._run_and_encode, method) if job.is_call else method.function
            run = functools.partial(
                method.executor.run, FunctionRun("service", method.target), function, values, keywords
            )
            return run(limits) if job.series is None else self._run_if_newest(job, job.series, run)

        incoming = Incoming(job.envelope.to, arguments, job.is_call, context, handler)
        try:
            return await (_invoke if self._intercept is None else self._intercept)(incoming)
        except BaseException as error:
            _note_stop(context, error)
            raise

    async def _run_if_newest(self, job: Job, series: Series, run: Callable[[RunLimits], Awaitable[Any]]) -> None:
        """Run a cast with `latest=` on a thread, unless a newer cast has begun to wait for a thread meanwhile."""

        def on_start() -> None:
            if self._newest.get(series) is not job:
                raise _Superseded

        self._newest[series] = job
        try:
            await run(RunLimits(job.method.service.timeout_s, on_start=on_start))
        except _Superseded:
            job.method.counts.superseded += 1
        finally:
            if self._newest.get(series) is job:
                del self._newest[series]

    def _run_and_encode(self, method: Method, /, *values: Any, **keywords: Any) -> Any:
        """Run a handler on its thread, and encode or copy its result there.

        The thread may begin its next call, and change the result's buffers, before the loop sees the result.
        """
        result = method.function(*values, **keywords)
        if self._intercept is not None:
            return with_own_buffers(result)
        try:
            return self._results.body_of(result)
        except Exception:  # the loop awaits a coroutine, and reports any other result that cannot be encoded
            return result

    def _on_thread_free(self, job: Job) -> None:
        """Shed a call that has waited for its thread, and cannot finish in time any more."""
        if type(job) is CallJob and not job.admits(self._loop.time()):
            raise admission_refusal(job.method.target)

    def _run_relay(self, job: Job, relay: Relay, scope: Scope) -> Coroutine[Any, Any, Any]:
        if self._intercept is None:
            return relay(job)
        context = self.context(job.origin.peer, job.envelope, scope)

        def handler(body: Any) -> Coroutine[Any, Any, Any]:
            job.envelope.body = encode_value(body, self._results.may_note)  # an interceptor may have changed it
            return relay(job)

        incoming = Incoming(job.envelope.to, (job.envelope.body,), job.is_call, context, handler)
        return _awaited(self._intercept(incoming))

    async def _run_stream(
        self,
        job: CallJob,
        sender: StreamSender,
        arguments: tuple[Any, ...],
        keywords: Mapping[str, Any],
        context: Context,
    ) -> object:
        """Run an async generator, and send its items as the streamed reply."""
        function, body_of, try_send = job.method.function, self._results.body_of, sender.try_send
        submissions = Submissions()

        async def handler(*values: Any) -> None:
            time_slice = TimeSlice()
            async with contextlib.aclosing(function(*values, **keywords)) as items:
                async for item in items:
                    body = body_of(item)
                    if submissions.unstored:
                        await submissions.confirm()
                    if not try_send(body):
                        await sender.send(body)
                    if time_slice.is_used_up():
                        await time_slice.pause()

        # True is `is_call`: only a call can have a streamed reply.
        incoming = Incoming(job.envelope.to, arguments, True, context, handler)
        try:
            await confirmed((_invoke if self._intercept is None else self._intercept)(incoming), submissions)
        except BaseException as error:
            _note_stop(context, error)
            # Before the first item, the error is an ordinary reply. After it, the error travels in the stream's END.
            if not sender.items or job.cancelled or ends_task(error):
                raise
            is_handler_fault(error)
            # `is_handler_fault` has recorded its verdict on the error, which follows the items.
            await sender.end(self._results.error_body(may_have_run(error), job.envelope.to))
            job.cancelled = True  # the caller has its reply, so only the observer still sees the error
            raise
        if not job.cancelled and job.method.workers is not None and job.method.workers.is_cancelled(job):
            raise asyncio.CancelledError  # the generator has swallowed it, and its reply is incomplete
        await sender.end()
        # This sentinel tells `QueuedJobs.end_job` that the reply has been sent.
        return STREAMED


def _note_stop(context: Context, error: BaseException) -> None:
    """Tell a thread that outlives its run that a time limit or the node's stop has ended the run."""
    if isinstance(error, asyncio.CancelledError | WorkerTimeout):
        watch_cancellation(context, lambda: True)


async def _awaited(work: Awaitable[Any]) -> Any:
    return await work


async def _invoke_intercepted(incoming: Incoming) -> Any:
    """Invoke the handler as the innermost step of the interceptors, and copy its result's buffers.

    An interceptor may suspend while it holds the result, and the handler's next call may then refill the buffers.
    """
    try:
        return with_own_buffers(await _invoke(incoming))
    except Error as error:
        # Record the verdict on the error now, before the frames of the interceptors join its traceback.
        is_handler_fault(error)
        raise


async def _invoke(incoming: Incoming) -> Any:
    result = incoming.handler(*incoming.arguments)
    return await result if asyncio.iscoroutine(result) or asyncio.isfuture(result) else result
