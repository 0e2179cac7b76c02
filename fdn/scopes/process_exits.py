"""Distinguishes a handler's failure from an exception that must end its task or the process.

`sys.exit()` and `raise KeyboardInterrupt` in a handler fail only that call. A signal raises the same exceptions inside
whichever handler is running, and must end the process. The traceback shows which of the two happened.
"""

import asyncio
import itertools
import opcode
import signal
import types
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

from fdn.scopes.background import start_task
from fdn.scopes.context import callees_var, scope_var

__all__ = ("contain_exits", "ends_task", "from_signal", "run_loop")

T = TypeVar("T")
_RAISE: Final = opcode.opmap["RAISE_VARARGS"]


def from_signal(error: BaseException) -> bool:
    """Return whether a signal raised `error` to end the process."""
    if not isinstance(error, SystemExit | KeyboardInterrupt) or not (entries := _traceback_entries(error)):
        return False
    if any(_is_signal_handler(inner.tb_frame, outer.tb_frame) for outer, inner in itertools.pairwise(entries)):
        return True
    # Python's default SIGINT handler has no frame: the exception appears at an instruction that is not a `raise`.
    return (
        isinstance(error, KeyboardInterrupt)
        and signal.getsignal(signal.SIGINT) is signal.default_int_handler
        and not _is_raise(entries[-1])
    )


def ends_task(error: BaseException) -> bool:
    """Return whether a task that caught `error` from user code must raise it again.

    That holds when the task is cancelled, its coroutine is closed, or a signal ends the process.
    """
    if isinstance(error, asyncio.CancelledError):
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0
    if isinstance(error, GeneratorExit):  # `close()` raises it at an `await`, and a handler at a `raise`
        return not (entries := _traceback_entries(error)) or not _is_raise(entries[-1])
    return from_signal(error)


async def contain_exits(work: Awaitable[T]) -> T:
    """Await user code, and convert a `BaseException` such as `SystemExit` into a `RuntimeError`.

    Ordinary exceptions, cancellation and the exceptions that must end the task pass through.
    """
    try:
        return await work
    except Exception, asyncio.CancelledError:
        raise
    except BaseException as error:
        if ends_task(error):
            raise
        raise RuntimeError(f"the function raised {error!r}") from error


def run_loop(main: Coroutine[Any, Any, T], loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None) -> T:
    """Run `main` like `asyncio.run`, but keep running when a task that a handler started calls `sys.exit()`.

    asyncio stores the exception in that task and then leaves the loop. When the loop resumes, the handler that awaits
    the task receives the exception.
    """
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        loop = runner.get_loop()
        task = start_task(main, loop)
        while True:
            try:
                return loop.run_until_complete(task)
            except (SystemExit, KeyboardInterrupt) as error:
                if task.done() or from_signal(error) or not _from_handler_task(error):
                    raise


def _traceback_entries(error: BaseException) -> list[types.TracebackType]:
    entries, entry = [], error.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    return entries


def _is_raise(entry: types.TracebackType) -> bool:
    """Return whether a traceback entry points at a `raise` statement."""
    return entry.tb_frame.f_code.co_code[entry.tb_lasti] == _RAISE


def _is_signal_handler(frame: types.FrameType, interrupted: types.FrameType) -> bool:
    """Return whether `frame` is a signal handler that has interrupted the frame `interrupted`.

    A signal handler receives the frame that it interrupts, as a parameter or at the end of `*args`.
    """
    values = frame.f_locals.values()
    return any((value[-1] if type(value) is tuple and value else value) is interrupted for value in values)


def _from_handler_task(error: BaseException) -> bool:
    """Return whether `error` comes from a task that a handler has started.

    The traceback passes through the loop's callback, whose context is a copy of the handler's context.
    """
    for entry in _traceback_entries(error):
        callback = entry.tb_frame.f_locals.get("self")
        if isinstance(callback, asyncio.Handle):
            context = callback.get_context()
            return callees_var in context or context.get(scope_var) is not None
    return False
