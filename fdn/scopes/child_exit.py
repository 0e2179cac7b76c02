"""Runs an exit hook in a forked child of `multiprocessing`, which skips `atexit`."""

import functools
import threading
from collections.abc import Callable

from fdn.values.imported_modules import imported

__all__ = ("run_at_child_exit",)


@functools.cache
def run_at_child_exit(hook: Callable[[], None], pid: int, *, is_last: bool = False) -> None:
    """In a child of `multiprocessing`, register an exit hook with that module. `pid` only keys the cache.

    A forked child runs that module's finalisers, joins its threads, and exits.

    Args:
        is_last: Whether the hook runs after the others, as the stop of a node that clients may still use.
    """
    if (finalisers := imported("multiprocessing.util")) and finalisers.process.parent_process() is not None:
        # A low priority runs after the finalisers with higher ones.
        finalisers.Finalize(None, _run_after_threads, (hook,), exitpriority=-101 if is_last else -100)


def _run_after_threads(hook: Callable[[], None]) -> None:
    """Run the hook when the child's other threads have ended, because those threads may still use a client or node."""
    threading._shutdown()  # type: ignore[attr-defined]
    hook()
