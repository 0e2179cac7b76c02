"""`handler_timeout=`: the time limit of one run of a handler, on an event loop or on a thread of `fdn.sync`."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import functools
import inspect
import math
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final

from fdn.errors import ConfigError, WorkerTimeout
from fdn.values.durations import Duration, to_seconds
from fdn.values.monotonic_clock import monotonic
from fdn.values.units import format_duration

__all__ = (
    "can_be_cancelled",
    "handler_timeout_error",
    "handler_timeout_s",
    "with_thread_time_limit",
    "with_time_limit",
)

_OVERDUE_THREADS_MAX: Final = 32  # timed-out threads per handler; a further run waits until one of them ends
# The default for `next` and `anext`, which marks the end of a stream.
_END: Final = object()


def handler_timeout_s(what: str, handler: object, handler_timeout: Duration | None) -> float | None:
    """Return the seconds of a `handler_timeout`, or None for no limit.

    Raises:
        ConfigError: It is not a duration above 0, or there is no handler.
    """
    seconds = to_seconds("handler_timeout", handler_timeout, error=ConfigError)
    if seconds is not None and seconds <= 0:
        message = f"{what}: handler_timeout={handler_timeout!r}; expected a duration above 0"
        raise ConfigError(message, hint="pass None for no limit")
    if seconds is not None and handler is None:
        raise ConfigError(f"{what} has a handler_timeout, and no handler", hint="pass the function that it limits")
    return None if seconds == math.inf else seconds


def handler_timeout_error(what: str, seconds: float) -> WorkerTimeout:
    """Return the error of a run that has passed its limit."""
    message = f"the handler of {what} ran longer than its handler_timeout of {format_duration(seconds)}"
    return WorkerTimeout(message, hint="find what it waits for, or raise handler_timeout=")


def can_be_cancelled(handler: Callable[..., Any]) -> bool:
    """Return whether a handler is an `async def`, or a wrapper around one."""
    return any(inspect.iscoroutinefunction(it) or inspect.isasyncgenfunction(it) for it in _layers(handler))


def with_time_limit(what: str, handler: Callable[..., Any], seconds: float | None) -> Callable[..., Any]:
    """Return a handler that is cancelled after `seconds`, and then raises `WorkerTimeout`. A stream counts as a whole.

    Raises:
        ConfigError: The handler is a plain `def`, which nothing can stop on an event loop.
    """
    if seconds is None:
        return handler
    if not can_be_cancelled(handler):
        raise ConfigError(
            f"{what} has a handler_timeout, and a plain `def` that runs on the event loop",
            hint="make it an `async def`, or run it on a thread: pass threads= to a node, or use fdn.sync.Client",
        )

    @contextlib.asynccontextmanager
    async def until(ends_at: float) -> AsyncIterator[asyncio.Timeout]:
        try:
            async with asyncio.timeout_at(ends_at) as limit:
                yield limit
        except TimeoutError as error:
            if not limit.expired():
                raise
            raise handler_timeout_error(what, seconds) from error  # the cause shows where the handler waited

    async def awaited(*args: Any, **kwargs: Any) -> Any:
        async with until(asyncio.get_running_loop().time() + seconds) as limit:
            result = handler(*args, **kwargs)
            if inspect.isawaitable(result):
                result = await result
        if limit.expired():  # the handler has caught its cancellation, so its result may be partial
            raise handler_timeout_error(what, seconds)
        return result

    async def streamed(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + seconds
        async with contextlib.aclosing(handler(*args, **kwargs)) as items:
            while loop.time() < ends_at:
                async with until(ends_at) as limit:
                    item = await anext(items, _END)
                if limit.expired():  # the generator has swallowed its cancellation
                    break
                if item is _END:
                    return
                yield item
        raise handler_timeout_error(what, seconds)

    return _copy_metadata(handler, streamed if any(map(inspect.isasyncgenfunction, _layers(handler))) else awaited)


def with_thread_time_limit(
    what: str, handler: Callable[..., Any], seconds: float | None, concurrency: int
) -> Callable[..., Any]:
    """Return a blocking handler that raises `WorkerTimeout` after `seconds`.

    The handler runs on a thread of its own, and continues there after the timeout.
    """
    if seconds is None or can_be_cancelled(handler):  # the caller refuses an `async def`
        return handler
    threads = threading.Semaphore(max(1, concurrency) + _OVERDUE_THREADS_MAX)

    def run_on_new_thread(context: contextvars.Context, ends_at: float, step: Callable[[], Any]) -> Any:
        """Run `step` on a new thread, and wait for its result until `ends_at`. The caller has acquired `threads`."""
        outcome: concurrent.futures.Future[Any] = concurrent.futures.Future()
        ended: concurrent.futures.Future[None] = concurrent.futures.Future()

        def run() -> None:
            try:
                outcome.set_result(context.run(step))
            except BaseException as error:
                outcome.set_exception(error)
            finally:
                threads.release()
                ended.set_result(None)

        threading.Thread(target=run, name="fdn-limited", daemon=True).start()
        if not concurrent.futures.wait([outcome], max(0.0, ends_at - monotonic())).done:
            late = handler_timeout_error(what, seconds)
            vars(late)["_thread_end"] = ended  # for `overdue_thread`
            raise late
        return outcome.result()

    def called(*args: Any, **kwargs: Any) -> Any:
        threads.acquire()
        step = functools.partial(handler, *args, **kwargs)
        return run_on_new_thread(contextvars.copy_context(), monotonic() + seconds, step)

    def streamed(*args: Any, **kwargs: Any) -> Iterator[Any]:
        context, ends_at = contextvars.copy_context(), monotonic() + seconds
        step = functools.partial(next, handler(*args, **kwargs), _END)
        # `acquire` blocks and always returns True. Each item takes one permit, which its thread releases.
        while threads.acquire() and (item := run_on_new_thread(context, ends_at, step)) is not _END:
            yield item

    return _copy_metadata(handler, streamed if any(map(inspect.isgeneratorfunction, _layers(handler))) else called)


def _function_of(handler: Any) -> Any:
    """Return the callable that holds a handler's signature: the handler itself, or an object's `__call__`."""
    is_function = inspect.isroutine(handler) or isinstance(handler, functools.partial) or not callable(handler)
    return handler if is_function else handler.__call__


def _layers(handler: Callable[..., Any]) -> tuple[Any, Any]:
    """Return a handler's function, and the innermost function that its decorators wrap."""
    return (function := _function_of(handler)), inspect.unwrap(function)


def _copy_metadata(handler: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    return functools.update_wrapper(wrapper, _function_of(handler))
