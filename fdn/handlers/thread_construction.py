"""Builds the instance of a class with `threads=1` on that thread, for drivers such as SQLite that are bound to it.

The event loop waits meanwhile, as it does for every other constructor. So a constructor never runs beside a handler.
"""

import contextlib
import contextvars
import inspect
import logging
import queue
import re
import threading
import warnings
from collections.abc import Callable, Iterator
from typing import Any, Final

from fdn.messages.payloads import is_async_handler
from fdn.runner.thread_pool import WorkerThreads

__all__ = ("blocks_loop", "build_on_thread", "has_only_plain_methods")

_log = logging.getLogger("fdn.node")
# Python has no exception class for "no running event loop" or "only works in main thread".
_NEEDS_LOOP: Final = re.compile(r"loop|thread", re.IGNORECASE)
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
    """Call `build` on the service's thread. If it needs the event loop or another thread, call it again here."""
    waiter, context = threading.get_ident(), contextvars.copy_context()
    outcome: list[tuple[Any, BaseException | None]] = []
    is_idle: queue.SimpleQueue[None] = queue.SimpleQueue()

    def run() -> None:
        _building.waiter = waiter
        try:
            outcome.append((context.run(build), None))
        except BaseException as error:
            outcome.append((None, error))
        finally:
            _building.waiter = None

    with _unawaited_coroutines_ignored():
        threads.submit(run, lambda: is_idle.put(None))
        is_idle.get()
        instance, error = outcome.pop()
        if error is None:
            for variable, value in context.items():  # as if the constructor had run here
                variable.set(value)
            return instance
        if not _needs_loop(error):
            raise error
        _log.info("service %s is built on the event loop, because its thread does not do: %s", name, str(error))
        del error
    return build()


def _needs_loop(error: BaseException) -> bool:
    chain = [error]
    for each in chain:
        chain += [it for it in (each.__cause__, each.__context__) if it is not None and it not in chain]
    return any(isinstance(it, AssertionError) or _NEEDS_LOOP.search(str(it)) for it in chain)


@contextlib.contextmanager
def _unawaited_coroutines_ignored() -> Iterator[None]:
    """Hide the warning of a failed `create_task`. `catch_warnings` would also undo the constructor's own filters."""
    filters: Any = warnings.filters
    filters.insert(0, entry := ("ignore", re.compile("coroutine .* was never awaited"), RuntimeWarning, None, 0))
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):
            filters.remove(entry)
