"""Coroutines that run user code for a client: its handlers, and the iterators of its request streams.

A *job* is one incoming call or cast. Both clients use these coroutines. They wait only through `Driver._await_steps`,
so on the blocking client they never suspend. User code runs between two operations, and so never under the blocking
client's lock.
"""

import contextlib
import functools
import itertools
import sys
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Generator, Iterable
from typing import Any, Final, TypeAlias

from fdn.client.awaitables import resolved
from fdn.client.client_operations import Steps
from fdn.client.codec import Encoded, Meta, encode
from fdn.client.driver import Driver
from fdn.client.pending import Pending
from fdn.client.scopes import replied
from fdn.client.serving import ClientJob
from fdn.errors import BadRequest, Error, WorkerTimeout, may_have_run
from fdn.messages.handler_spans import SDK, end_span
from fdn.messages.retries_argument import DRAINED_PAUSE_S_MAX, overdue_thread, retry_pause_s
from fdn.metrics.error_share import blame_handler
from fdn.scopes.submissions import UNAWAITED, Submissions, get_submissions
from fdn.values.unfit_arguments import is_own_refusal

__all__ = ("Items", "feed", "send_items", "serve_job", "snapshot")

Items: TypeAlias = Iterable[Any] | AsyncIterable[Any]
_SENT: Final = object()
_THREAD_POLL_S: Final = 0.01


async def serve_job(client: Driver, job: ClientJob) -> None:
    """Run the handler of a job, and reply with its result, its items or its error."""
    handler, core = job.handler, client._core
    if job.deadline_at and job.is_expired(client._clock()):
        client._run_now(core.expire, job, client._clock())
        return
    submissions = UNAWAITED if client._BLOCKS else get_submissions(UNAWAITED)
    span = job.begin_span() if SDK in sys.modules else None
    result: Any
    try:
        if job.service.overdue:
            await _wait_for_thread(client, job.service.overdue.get(_key_of(job)))
        items = client._request_items(job) if handler.takes_items else None
        if job.retries and not handler.is_generator:
            await _run_with_retries(client, job)
            result, is_stream = None, False
        elif handler.dispatch is not None and (handler.is_generator or handler.wraps_generator):
            result = await handler.call(job, items, functools.partial(_send_reply, client, job, submissions))
            is_stream = result is _SENT or handler.is_generator
        else:
            result = handler.call(job, items)
            if is_stream := handler.is_generator or (handler.wraps_generator and _is_generator(client, result)):
                await _send_reply(client, job, submissions, result)
        if is_stream:
            submissions.has_ended = True
            await submissions.confirm()
            client._run_now(core.end_reply, job, client._clock())
        else:
            if not client._BLOCKS and hasattr(result, "__await__"):
                result = await result
            submissions.has_ended = True
            if submissions.unstored:
                result = snapshot(client, result)
                await submissions.confirm()
            client._run_now(core.reply, job, result, client._clock())
            if job.deadline_at:
                replied()
    except BaseException as error:  # SystemExit, too: the caller needs a reply
        submissions.has_ended = True
        if isinstance(error, WorkerTimeout) or not isinstance(error, Exception):  # a thread may outlive the run
            job.is_cancelled = True
        if client._BLOCKS and (thread := overdue_thread(error)) and (key := _key_of(job)):
            running = {other: it for other, it in job.service.overdue.items() if not it.done()}
            job.service.overdue = running | {key: thread}
        if span is not None:
            end_span(span, client.name, job.caller, error)
        failure = error
        if isinstance(error, Exception):
            try:
                await submissions.confirm()
            except Exception as unstored:
                failure = unstored
        client._run_now(core.fail, job, client._failure(failure), client._clock())
    else:
        if span is not None:
            end_span(span, client.name, job.caller, None)


def _key_of(job: ClientJob) -> str | bytes:
    """Return the key of a cast whose service keeps the order of keys, or else empty text."""
    is_cast = not job.number or Meta.DELIVERY in job.meta
    key = job.meta.get(Meta.PARTITION_KEY) if is_cast and job.service.concurrency == 1 else None
    return key if isinstance(key, str | bytes) else ""


async def _wait_for_thread(client: Driver, thread: Any) -> None:
    while thread is not None and not thread.done():
        await client._await_steps(client._operations.sleep(_THREAD_POLL_S))


async def _send_reply(client: Driver, job: ClientJob, submissions: Submissions, result: Any) -> Any:
    """Send the items of a generator, and return `_SENT`. Return any other result."""
    if not _is_generator(client, result):
        return await resolved(result)
    try:
        await _put_all(client, result, functools.partial(client._operations.put_reply, job), submissions)
    finally:
        await resolved(result.aclose() if hasattr(result, "aclose") else result.close())
    return _SENT


async def _run_with_retries(client: Driver, job: ClientJob) -> None:
    """Run the handler of a cast until it succeeds. A later at-least-once cast of a serial handler waits for that."""
    is_serial = job.number and job.target in job.service.serial_targets
    async with job.service.cast_turn if is_serial else contextlib.nullcontext():
        await _rerun(client, job)


async def _rerun(client: Driver, job: ClientJob) -> None:
    for failures in itertools.count(1):
        try:
            await resolved(job.handler.call(job, None))
            return
        except Exception as error:
            if failures > job.retries or job.over or is_own_refusal(error, job.target):
                raise
            thread, pause_s = overdue_thread(error), retry_pause_s(error, failures)
            if job.service.is_draining and pause_s > DRAINED_PAUSE_S_MAX:
                raise
        await _wait_for_thread(client, thread)
        await client._await_steps(client._operations.sleep(pause_s))
        job.meta = {**job.meta, Meta.ATTEMPT: job.meta.get(Meta.ATTEMPT, 0) + 1}  # the earlier runs


def snapshot(client: Driver, result: Any) -> Encoded:
    """Encode a result whose reply must wait, because the next handler may change the object."""
    try:
        return Encoded(encode(result, client._core.may_note, is_result=True))
    except BadRequest as error:
        blame_handler(error)
        raise


def _is_generator(client: Driver, result: object) -> bool:
    """Return whether a decorator has returned a generator that this client can run, and not its collected items."""
    return isinstance(result, Generator) or (isinstance(result, AsyncGenerator) and not client._BLOCKS)


async def send_items(client: Driver, pending: Pending, items: Items) -> None:
    """Send a request stream. If `items` raises, end the stream with that error, and raise it again."""
    # A refused call must leave `items` unread, so that the caller can send them elsewhere.
    if not await client._await_steps(client._operations.wait_first_credit(pending)):
        return
    try:
        if await _put_all(client, items, functools.partial(client._operations.put_item, pending)):
            client._run_now(client._core.end_items, pending)
    except BaseException as error:
        # a cancelled task sends nothing, because its call is cancelled too
        if client._BLOCKS or isinstance(error, Exception):
            client._run_now(client._core.end_items, pending, may_have_run(error))
        raise


async def feed(client: Driver, pending: Pending, items: Items) -> None:
    """Send a request stream in the background. If `items` raises, the call fails.

    An exception that is no `fdn.Error` becomes the `__cause__` of one.
    """
    try:
        await send_items(client, pending, items)
    except Error as error:
        client._run_now(pending.fail, error)
    except Exception as error:
        from fdn.values.exception_reports import summary_of  # `traceback` would slow a script's start

        failure = Error(f"the items could not be produced: {summary_of(error)}")
        failure.__cause__ = error
        client._run_now(pending.fail, failure)


async def _put_all(
    client: Driver, items: Items, put: Callable[[Any], Steps[bool]], submissions: Submissions = UNAWAITED
) -> bool:
    """Send each item. Return False as soon as the receiver wants no more."""
    time_slice = None
    if not client._BLOCKS:
        from fdn.scopes.background import TimeSlice  # imports asyncio

        time_slice = TimeSlice()
    async with contextlib.aclosing(_each(items, client._BLOCKS)) as each:
        async for item in each:
            if submissions.unstored:
                await submissions.confirm()
            if not await client._await_steps(put(item)):
                return False
            if time_slice is not None and time_slice.is_used_up():
                await time_slice.pause()
    return True


async def _each(items: Any, blocks: bool) -> AsyncGenerator[Any]:
    # Some objects iterate in both ways, such as Django's query sets.
    if isinstance(items, AsyncIterable) and not blocks:
        async for item in items:
            yield item
    else:
        for item in items:
            yield item
