"""Builds the instance of a class with `threads=1` on that thread, for drivers such as SQLite that are bound to it.

The event loop waits meanwhile, as it does for every other constructor. So a constructor never runs beside a handler,
and can borrow the loop. It may start tasks and set signal handlers, as on the loop's own thread.
"""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import functools
import inspect
import logging
import queue
import re
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

from fdn.messages.payloads import is_async_handler
from fdn.runner.thread_pool import WorkerThreads

__all__ = ("blocks_loop", "build_on_thread", "has_only_plain_methods")

_log = logging.getLogger(__name__)
# Python has no exception class for "only works in main thread".
_REFUSES_THREAD: Final = re.compile(r"thread", re.IGNORECASE)
# the errors of `asyncio.run`, `run_until_complete`, Django's ORM and Playwright's blocking API
_REFUSES_LOOP: Final = re.compile(r"from a running event loop|loop is (already )?running|async context|asyncio loop")
# the calls that the waiting thread makes for a constructor; None follows the last one
_Calls = queue.SimpleQueue[Callable[[], None] | None]
_building = threading.local()


def has_only_plain_methods(kind: type) -> bool:
    """Return whether all public methods of a class are plain `def`s, which run on its service's threads."""
    members = (getattr(kind, name) for name in dir(kind) if not name.startswith("_"))
    methods = filter(inspect.isroutine, members)
    return not any(is_async_handler(it) or inspect.isasyncgenfunction(inspect.unwrap(it)) for it in methods)


def blocks_loop(thread: int) -> bool:
    """Return whether the event loop on `thread` waits for a constructor on the calling thread."""
    return getattr(_building, "waiter", None) == thread


def build_on_thread(name: str, threads: WorkerThreads, build: Callable[[], Any]) -> Any:
    """Call `build` on the service's thread. Call it again only if it refuses a running loop, or that thread."""
    try:
        return _call_on_thread(threads, build, lends_loop=True)
    except Exception as error:
        causes = _causes(error)
        refuses_loop = any(_REFUSES_LOOP.search(str(it)) for it in causes)
        if not refuses_loop and not any(
            isinstance(it, AssertionError) or _REFUSES_THREAD.search(str(it)) for it in causes
        ):
            raise
        place = "without the event loop" if refuses_loop else "on the event loop's thread"
        _log.warning("the constructor of service %s has failed, and runs again %s: %s", name, place, repr(error))
        del causes  # frees what the failed constructor has opened
    return _call_on_thread(threads, build, lends_loop=False) if refuses_loop else build()


def _call_on_thread(threads: WorkerThreads, build: Callable[[], Any], *, lends_loop: bool) -> Any:
    loop, context = asyncio.get_running_loop(), contextvars.copy_context()
    waiter = threading.get_ident()
    results: list[Any] = []
    errors: list[BaseException] = []
    calls: _Calls = queue.SimpleQueue()

    def run() -> None:
        _building.waiter, _building.calls = waiter, calls
        asyncio._set_running_loop(loop if lends_loop else None)
        try:
            results.append(context.run(build))
        except BaseException as error:
            errors.append(error)
        finally:
            asyncio._set_running_loop(None)
            _building.waiter = _building.calls = None

    with _without_thread_checks(loop), _signal_calls_forwarded(loop):
        threads.submit(run, lambda: calls.put(None))
        for call in iter(calls.get, None):
            call()
    if errors:
        raise errors.pop()
    for variable, value in context.items():  # as if the constructor had run here
        variable.set(value)
    return results.pop()


def _causes(error: BaseException) -> list[BaseException]:
    chain = [error]
    for each in chain:
        chain += [it for it in (each.__cause__, each.__context__) if it is not None and it not in chain]
    return chain


@contextlib.contextmanager
def _without_thread_checks(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Suspend the debug mode, in which a loop refuses other threads."""
    with contextlib.ExitStack() as stack:
        if loop.get_debug():
            loop.set_debug(False)
            stack.callback(loop.set_debug, True)
        yield


@contextlib.contextmanager
def _signal_calls_forwarded(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Let the waiting main thread set a constructor's signal handlers, which Python allows no other thread."""
    with contextlib.ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            # `signal.signal` calls `_signal.signal`, also where a module has imported it by name.
            for module, name in ((sys.modules["_signal"], "signal"), (signal, "set_wakeup_fd")):
                function = getattr(module, name)
                setattr(module, name, functools.partial(_call_on_waiting_thread, function))
                stack.callback(setattr, module, name, function)
            # uvloop checks the thread itself.
            for name in ("add_signal_handler", "remove_signal_handler"):
                if name not in getattr(loop, "__dict__", (name,)):
                    setattr(loop, name, functools.partial(_call_on_waiting_thread, getattr(loop, name)))
                    stack.callback(delattr, loop, name)
        yield


def _call_on_waiting_thread(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    calls: _Calls | None = getattr(_building, "calls", None)
    if calls is None:
        return function(*arguments, **options)
    result: concurrent.futures.Future[Any] = concurrent.futures.Future()

    def call() -> None:
        try:
            result.set_result(function(*arguments, **options))
        except Exception as error:
            result.set_exception(error)

    calls.put(call)
    return result.result()
