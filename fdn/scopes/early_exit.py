"""Runs an exit hook while the standard executors still work.

When the main thread ends, Python shuts down every thread pool and process pool. It then waits for the other threads,
and only then runs `atexit`. A drain belongs before those steps, because handlers use executors.
"""

import contextlib
import functools
import sys
import threading
from collections.abc import Callable
from typing import Final

__all__ = ("is_last_thread", "run_before_executors_end")

# The modules of the executors, each with its table of threads.
_POOLS: Final = {"concurrent.futures.thread": "_threads_queues", "concurrent.futures.process": "_threads_wakeups"}


def run_before_executors_end(hook: Callable[[], None]) -> None:
    """Run an idempotent hook when the main thread ends, before the executors whose modules are imported now."""
    _register(hook, *(name in sys.modules for name in _POOLS))


def is_last_thread() -> bool:
    """Return whether only daemons and the threads of executors, also fdn's own, run beside the main thread."""
    from fdn.transports.offload import JobThread  # here, so that a client's import stays light

    pooled = {thread for name, table in _POOLS.items() for thread in list(getattr(sys.modules.get(name), table, ()))}
    others = (it for it in threading.enumerate() if it is not threading.main_thread())
    return all(it.daemon or it in pooled or isinstance(it, JobThread) for it in others)


@functools.cache
def _register(hook: Callable[[], None], *imported: bool) -> None:
    """Register the hook again after each such import, because Python runs the latest hook first."""
    with contextlib.suppress(RuntimeError):  # the main thread has ended
        threading._register_atexit(hook)  # type: ignore[attr-defined]
