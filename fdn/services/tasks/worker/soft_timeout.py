"""The option `soft_timeout=`: it raises `fdn.SoftTimeout` inside a task's running function.

The mechanism depends on where the function runs: a cancellation for a coroutine, `SIGALRM` on the main thread of a
worker process, and an asynchronous exception on any other thread.
"""

import asyncio
import contextlib
import functools
import inspect
import signal
import threading
import types
from collections.abc import Callable, Coroutine, Generator, Iterator
from typing import Any

from fdn.errors import SoftTimeout
from fdn.messages.payloads import is_async_handler

__all__ = ("with_soft_timeout",)


def with_soft_timeout(function: Callable[..., Any], seconds: float) -> Callable[..., Any]:
    """Wrap a function so that it gets `SoftTimeout` after `seconds`.

    The wrapper can be pickled for a worker process.
    """
    return functools.partial(_call_async if is_async_handler(function) else _call, function, seconds)


async def _call_async(function: Callable[..., Any], seconds: float, /, *args: Any, **kwargs: Any) -> Any:
    return await _drive(function(*args, **kwargs), seconds)


def _call(function: Callable[..., Any], seconds: float, /, *args: Any, **kwargs: Any) -> Any:
    is_main = threading.current_thread() is threading.main_thread()  # true in a worker process
    with _alarm(seconds) if is_main else _interruption(seconds):
        result = function(*args, **kwargs)
    return _call_async(lambda: result, seconds) if inspect.iscoroutine(result) else result


@types.coroutine
def _drive(coroutine: Coroutine[Any, Any, Any], seconds: float) -> Generator[Any, Any, Any]:
    """Run a coroutine.

    After `seconds`, cancel its task, and throw `SoftTimeout` into it in place of the cancellation.
    """
    task = asyncio.current_task()
    assert task is not None
    is_due = False

    def wake() -> None:
        nonlocal is_due
        is_due = task.cancel()

    timer = task.get_loop().call_later(seconds, wake)
    thrown: BaseException | None = None
    try:
        while True:
            awaited = coroutine.send(None) if thrown is None else coroutine.throw(thrown)
            try:
                thrown = yield awaited
            except BaseException as error:
                # `uncancel` withdraws the timer's cancellation. If another one remains, the task is really cancelled.
                is_own = is_due and isinstance(error, asyncio.CancelledError) and not task.uncancel()
                thrown = SoftTimeout() if is_own else error
                is_due = False
    except StopIteration as end:
        return end.value
    finally:
        timer.cancel()


@contextlib.contextmanager
def _alarm(seconds: float) -> Iterator[None]:
    """Raise `SoftTimeout` on the main thread after `seconds`, by a signal, which also ends a blocking system call."""

    def on_alarm(*_: object) -> None:
        raise SoftTimeout

    former = signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, former)


@contextlib.contextmanager
def _interruption(seconds: float) -> Iterator[None]:
    """Raise `SoftTimeout` on this thread after `seconds`. It arrives at the thread's next Python instruction."""
    import ctypes

    thread, lock, is_running = threading.get_ident(), threading.Lock(), True

    def interrupt() -> None:
        with lock:
            if is_running:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(SoftTimeout))

    timer = threading.Timer(seconds, interrupt)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        with lock:
            is_running = False
        timer.cancel()
