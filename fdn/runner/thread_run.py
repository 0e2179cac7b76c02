"""One interruptible call on a thread, and the problem report for a thread that outlives its run."""

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

from fdn.metrics.interpreter_pauses import GIL
from fdn.metrics.thread_frames import current_frames
from fdn.values.monotonic_clock import monotonic
from fdn.values.text import indented
from fdn.values.units import format_duration
from fdn.warnings.problems import Problem

__all__ = ("GRACE_S", "ThreadRun", "blocked_problems", "track_thread")

GRACE_S: Final = 1.0  # how long a thread may take to end after its run has timed out or was cancelled
_FRAMES_MAX: Final = 8


class _Interrupted(BaseException):
    """Raised in the thread of a run that must stop."""


class ThreadRun:
    """One call of a function on a thread. Create it on the loop, and call it once on the thread.

    The thread goes on to run other calls, so an interrupt must hit only this one. `_lock` orders it against the call:

    - Before the call has begun, the interrupt makes the thread skip it.
    - While `thread` is set, the first interrupt raises `_Interrupted` in that thread. If the function returns before
      that exception is delivered, `_absorb_interrupt` consumes it.
    - After the call, an interrupt has no effect.

    Attributes:
        ended: Resolves when the call has really ended.
        context: The context of the call.
        thread: The id of the thread while the call runs, or 0.
        abandoned_at: The loop time at which the run has stopped waiting for the call.
    """

    __slots__ = (
        "_began",
        "_call",
        "_error",
        "_is_interrupted",
        "_lock",
        "_result",
        "abandoned_at",
        "context",
        "ended",
        "name",
        "thread",
    )

    def __init__(self, name: str, call: Callable[[], Any], loop: asyncio.AbstractEventLoop) -> None:
        self.name = name
        self.ended: asyncio.Future[None] = loop.create_future()
        self.context = contextvars.copy_context()
        self.abandoned_at = 0.0
        self._began = 0.0
        self._call = call
        self._lock = threading.Lock()
        self.thread = 0
        self._is_interrupted = False
        self._result: Any = None
        self._error: BaseException | None = None

    def __call__(self) -> None:
        self._began = monotonic()
        try:
            try:
                with self._lock:
                    if self._is_interrupted:
                        return
                    self.thread = threading.get_ident()
                self._result = self.context.run(self._call)
            finally:
                with self._lock:
                    self.thread = 0
                    if self._is_interrupted:
                        _absorb_interrupt()
        except BaseException as error:
            self._error = error
        GIL.on_run(self.name, self._began)

    def run_plainly(self) -> Any:
        """Run the call as a job of `loop.run_in_executor`, which has no context and is never interrupted."""
        self._began = monotonic()
        with self._lock:
            if self._is_interrupted:
                return None
            self.thread = threading.get_ident()
        try:
            return self._call()
        finally:
            with self._lock:
                self.thread = 0
                if self._is_interrupted:
                    self.notify_ended()

    def withdraw(self) -> bool:
        """Keep `run_plainly` from beginning the call. Return whether the call runs; only then `ended` resolves."""
        with self._lock:
            self._is_interrupted = True
            return bool(self.thread)

    def notify_ended(self) -> None:
        """Resolve `ended`, from the call's thread."""
        with contextlib.suppress(RuntimeError):  # an abandoned thread may outlive the loop
            self.ended.get_loop().call_soon_threadsafe(self.ended.set_result, None)

    def interrupt(self) -> None:
        """End the call at its next Python instruction. A call that blocks in C code goes on until it returns."""
        with self._lock:
            if self.thread and not self._is_interrupted:
                _interrupt(self.thread)
            self._is_interrupted = True

    def kill_subprocesses(self) -> None:
        """Kill the processes that the call has started, if it still runs."""
        from fdn.runner.subprocesses import kill_subprocesses

        with self._lock:
            kill_subprocesses(self.thread, monotonic() - self._began)

    def result(self) -> Any:
        """Return the result of the ended call, or raise its error."""
        error, self._error = self._error, None
        if isinstance(error, StopIteration | GeneratorExit | SystemExit | KeyboardInterrupt):
            # re-raising one of these would end the awaiting code, or the loop
            raise RuntimeError(f"the function raised {error!r}") from error
        try:
            if error is not None:
                raise error
        finally:
            del error  # break the reference cycle: the traceback holds this frame
        return self._result

    def stack(self) -> str:
        """Return the innermost frames of the call's thread, on one line."""
        frame = current_frames().get(self.thread)
        shown = []
        while frame is not None:
            if not str(frame.f_globals.get("__name__")).startswith(("fdn.runner.", "threading")):
                shown.append(f"{frame.f_code.co_qualname} ({indented(frame.f_code.co_filename)}:{frame.f_lineno})")
            frame = frame.f_back
        if len(shown) > _FRAMES_MAX:  # the outermost frames are the user's
            shown[_FRAMES_MAX // 2 : -_FRAMES_MAX // 2] = ["..."]
        return " < ".join(shown)


def track_thread(
    submit: Callable[[Callable[[], Any]], "asyncio.Future[Any]"], job: Callable[[], Any], threads: set[ThreadRun]
) -> "asyncio.Future[Any]":
    """Submit a job to a thread pool. If its future is cancelled, list the job in `threads` for as long as it runs."""

    def on_done(future: "asyncio.Future[Any]") -> None:
        if future.cancelled() and call.withdraw():
            threads.add(call)
            call.ended.add_done_callback(lambda _: threads.discard(call))

    call = ThreadRun("", job, asyncio.get_running_loop())
    future = submit(call.run_plainly)
    future.add_done_callback(on_done, context=contextvars.Context())
    return future


def blocked_problems(abandoned: Collection[ThreadRun], node: str) -> Iterator[Problem]:
    """Yield one problem for each name whose threads still run `GRACE_S` after they were abandoned."""
    now, by_name = asyncio.get_running_loop().time(), dict[str, list[ThreadRun]]()
    for call in sorted(abandoned, key=lambda it: it.abandoned_at):
        if now - call.abandoned_at >= GRACE_S:
            by_name.setdefault(call.name, []).append(call)
    for name, calls in by_name.items():
        blocked_s = round(now - calls[0].abandoned_at)
        threads = "1 thread" if len(calls) == 1 else f"{len(calls)} threads"
        yield Problem(
            kind="thread_blocked",
            subject=f"{name}@{node}",
            sentence=f"{name} has {threads} on {node} blocked for up to {format_duration(blocked_s)} past a timeout",
            reason=f"each keeps its slot; the oldest is in {calls[0].stack()}",
            look=f"fdn debug stacks {node}",
            numbers={"blocked_threads": len(calls), "blocked_s": blocked_s},
            node=node,
            hold_s=None,
        )


def _absorb_interrupt() -> None:
    """Consume a pending interrupt of this thread, so that it cannot hit the thread's next call.

    Withdrawing it would leave CPython 3.11 expecting one for ever. Under a debugger, every thread would then spin.
    """
    try:
        _interrupt(threading.get_ident())
        while True:  # the interpreter delivers it at the next jump
            pass
    except _Interrupted:
        pass


def _interrupt(thread: int) -> None:
    import ctypes

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(_Interrupted))
