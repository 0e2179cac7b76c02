"""Tools for code that signal handlers, finalizers and logging handlers call.

Such a caller has interrupted other code on its thread, which may hold any lock. So these functions take none.
"""

import _thread
import contextlib
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from fdn.errors import Error

__all__ = (
    "cannot_wait",
    "holds_logging_lock",
    "is_in_finalizer",
    "is_in_signal_handler",
    "lending_logging_lock",
    "start_daemon",
)


def holds_logging_lock() -> bool:
    """Return whether this thread is inside a logging handler. Each other thread that logs then waits for it."""
    for handler in tuple(getattr(sys.modules.get("logging"), "_handlerList", ())):
        is_owned = getattr(getattr(handler(), "lock", None), "_is_owned", None)
        if is_owned is not None and is_owned():
            return True
    return False


@contextlib.contextmanager
def lending_logging_lock() -> Iterator[None]:
    """Release the lock of the module `logging` for a block, if this thread holds it.

    `dictConfig` holds it while it constructs handlers, and every other thread needs it to get or first use a logger.
    """
    lock: Any = getattr(sys.modules.get("logging"), "_lock", None)
    if lock is None or not lock._is_owned() or is_in_signal_handler() or is_in_finalizer():
        yield
        return
    state = lock._release_save()
    try:
        yield
    finally:
        lock._acquire_restore(state)


def is_in_finalizer() -> bool:
    """Return whether this thread is inside a `__del__` method or a `weakref.finalize` callback."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == "__del__" or frame.f_code is weakref.finalize.__call__.__code__:
            return True
        frame = frame.f_back
    return False


def is_in_signal_handler() -> bool:
    """Return whether this thread is inside a signal handler: a function that was given the frame below it."""
    frame = sys._getframe(1)
    while (interrupted := frame.f_back) is not None:
        code = frame.f_code
        # The name after the named parameters is that of `*arguments`, if the function has those.
        for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount + 1]:
            value = frame.f_locals.get(name)
            if any(it is interrupted for it in (value[-1:] if type(value) is tuple else (value,))):
                return True
        frame = interrupted
    return False


def start_daemon(name: str, work: Callable[[], object]) -> None:
    """Run `work` on a new daemon thread. `Thread.start` takes locks and waits, so a bare thread calls it."""
    _thread.start_new_thread(threading.Thread(target=work, name=name, daemon=True).start, ())


def cannot_wait(cause: str) -> Error:
    """Return the error of a blocking method whose wait would never end."""
    return Error(
        f"this method would wait for itself: {cause}",
        hint="use only publish, cast and close here, or pass the work to another thread",
    )
