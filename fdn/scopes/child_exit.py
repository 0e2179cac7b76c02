"""Runs exit hooks in a forked child, which ends with `os._exit` and so skips `atexit`."""

import functools
import os
import threading
from collections.abc import Callable
from typing import Final

from fdn.values.imported_modules import imported

__all__ = ("run_at_child_exit", "run_before_child_ends")

_HOOK_S: Final = 1.0  # the longest delay of `os._exit`
_FORKED_WITHOUT_EXEC: Final = 0x40  # Linux's process flag `PF_FORKNOEXEC`
_IMPORTING_PID: Final = os.getpid()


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


@functools.cache
def run_before_child_ends(hook: Callable[[], None], pid: int) -> None:
    """In a forked child, let `os._exit` run a hook first, for at most `_HOOK_S`. `pid` is this process's id.

    `os._exit` is the regular end of a child of `socketserver` or RQ, and Python has no hook for it.
    """
    if not _is_forked():
        return
    from fdn.scopes.interruptions import start_daemon  # imported late, because a node's start does not need it

    exit_now = os._exit

    @functools.wraps(exit_now)
    def exit_after_hook(status: int) -> None:
        def run() -> None:
            try:
                hook()
            finally:
                exit_now(status)

        try:
            if os.getpid() == pid:
                # On a thread, because the caller may hold a lock that the hook needs.
                start_daemon("fdn-child-exit", run)
                threading.Event().wait(_HOOK_S)
        finally:
            exit_now(status)

    os._exit = exit_after_hook  # type: ignore[assignment]


def _is_forked() -> bool:
    """Return whether this process is a forked child. Only Linux tells of a fork that preceded fdn's import."""
    try:
        with open("/proc/self/stat", "rb") as file:
            return bool(int(file.read().rpartition(b")")[2].split()[6]) & _FORKED_WITHOUT_EXEC)
    except OSError:
        return os.getpid() != _IMPORTING_PID


def _run_after_threads(hook: Callable[[], None]) -> None:
    """Run the hook when the child's other threads have ended, because those threads may still use a client or node."""
    threading._shutdown()  # type: ignore[attr-defined]
    hook()
