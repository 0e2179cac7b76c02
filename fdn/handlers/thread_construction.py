"""Builds the instance of a class with `threads=1` on that thread, for drivers such as SQLite that are bound to it.

The event loop waits meanwhile, as it does for every other constructor. So a constructor never runs beside a handler,
and can borrow the loop. It may start tasks, as on the loop's own thread.
"""

import asyncio
import contextlib
import contextvars
import inspect
import threading
from collections.abc import Callable, Iterator
from typing import Any

from fdn.messages.payloads import is_async_handler
from fdn.runner.thread_pool import WorkerThreads

__all__ = ("blocks_loop", "build_on_thread", "has_only_plain_methods")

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
    """Call `build` on the service's thread."""
    loop, context = asyncio.get_running_loop(), contextvars.copy_context()
    waiter = threading.get_ident()
    results: list[Any] = []
    errors: list[BaseException] = []
    ended = threading.Event()

    def run() -> None:
        _building.waiter = waiter
        asyncio._set_running_loop(loop)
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
        # No exception class means "wrong thread" or "a loop runs", so each failure gets the note.
        with contextlib.suppress(AttributeError):  # the exception is frozen
            errors[0].add_note(
                f"service {name!r} has threads=1, so its constructor runs on that thread, with the event loop; if it "
                "needs the main thread, serve an instance, or use a lifespan; move work that refuses a loop, such as "
                "asyncio.run or Django's ORM, to the first call of a method"
            )
        raise errors.pop()
    for variable, value in context.items():  # as if the constructor had run here
        variable.set(value)
    return results.pop()


@contextlib.contextmanager
def _without_thread_checks(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Suspend the debug mode, in which a loop refuses other threads."""
    with contextlib.ExitStack() as stack:
        if loop.get_debug():
            loop.set_debug(False)
            stack.callback(loop.set_debug, True)
        yield
