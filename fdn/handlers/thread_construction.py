"""Builds the instance of a class with `threads=1` on that thread, for drivers such as SQLite that are bound to it.

The event loop waits meanwhile, as it does for every other constructor. So a constructor never runs beside a handler,
and can borrow the loop. It may start tasks, as on the loop's own thread.
"""

import asyncio
import contextlib
import contextvars
import inspect
import logging
import re
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

from fdn.messages.payloads import is_async_handler
from fdn.runner.thread_pool import WorkerThreads

__all__ = ("blocks_loop", "build_on_thread", "has_only_plain_methods")

_log = logging.getLogger(__name__)
# the errors of `asyncio.run`, `run_until_complete`, Django's ORM and Playwright's blocking API
_REFUSES_LOOP: Final = re.compile(r"from a running event loop|loop is (already )?running|async context|asyncio loop")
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
    """Call `build` on the service's thread. Call it again only if it refuses a running loop."""
    try:
        return _call_on_thread(name, threads, build, lends_loop=True)
    except Exception as error:
        if not any(_REFUSES_LOOP.search(str(it)) for it in _causes(error)):
            raise
        _log.warning(
            "the constructor of service %s has failed, and runs again without the event loop: %s", name, repr(error)
        )
    return _call_on_thread(name, threads, build, lends_loop=False)


def _call_on_thread(name: str, threads: WorkerThreads, build: Callable[[], Any], *, lends_loop: bool) -> Any:
    loop, context = asyncio.get_running_loop(), contextvars.copy_context()
    waiter = threading.get_ident()
    results: list[Any] = []
    errors: list[BaseException] = []
    ended = threading.Event()

    def run() -> None:
        _building.waiter = waiter
        asyncio._set_running_loop(loop if lends_loop else None)
        try:
            results.append(context.run(build))
        except BaseException as error:
            errors.append(error)
        finally:
            asyncio._set_running_loop(None)
            _building.waiter = None

    with _without_thread_checks(loop):
        threads.submit(run, ended.set)
        ended.wait()
    if errors:
        # Python has no exception class for "only works in main thread", so each failure gets the note.
        with contextlib.suppress(AttributeError):  # the exception is frozen
            errors[0].add_note(
                f"service {name!r} has threads=1, so its constructor runs on that thread; if the constructor needs the "
                "main thread, for example to set a signal handler, serve an instance instead of the class"
            )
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
