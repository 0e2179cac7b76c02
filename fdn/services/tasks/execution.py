"""Runs a task's function: on the event loop, on a thread, or in a worker process."""

import asyncio
import contextlib
import functools
import logging
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import DeadlineExceeded, WorkerTimeout
from fdn.messages.payloads import is_async_handler
from fdn.services.tasks.definition import TaskDefinition
from fdn.services.tasks.settings import TaskSettings
from fdn.values.units import format_duration

if TYPE_CHECKING:
    from fdn.workers.pool import WorkerPool

__all__ = ("TaskExecutor",)

_log = logging.getLogger(__name__)
_GRACE_S: Final = 1.0  # for a thread to end after its timeout


class _Interrupted(BaseException):
    """Raised in the thread of a run that must stop."""


class _ThreadCall:
    """One call on a thread. An interrupt takes effect at the thread's next Python instruction."""

    def __init__(self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._call = functools.partial(function, *args, **kwargs)
        self._lock = threading.Lock()
        self._thread = 0
        self._is_interrupted = False

    def __call__(self) -> Any:
        with contextlib.suppress(_Interrupted):
            try:
                with self._lock:
                    if self._is_interrupted:
                        return None
                    self._thread = threading.get_ident()
                return self._call()
            finally:
                with self._lock:
                    self._thread = 0
                    if self._is_interrupted:
                        _raise_in(threading.get_ident(), None)  # an undelivered interrupt must not hit the next call
        return None

    def interrupt(self) -> None:
        with self._lock:
            if self._thread and not self._is_interrupted:
                _raise_in(self._thread, _Interrupted)
            self._is_interrupted = True


class TaskExecutor:
    """Calls one task's function within its timeout. Cancelling `call` stops the function.

    Attributes:
        slots: The number of calls that may run at once.
        setting: The setting that gives `slots`, or empty if the task has chosen the number.
    """

    def __init__(self, definition: TaskDefinition, settings: TaskSettings) -> None:
        self._definition = definition
        self._is_async = is_async_handler(definition.function)
        chosen = definition.pool.processes or definition.pool.threads or definition.slots
        self.slots = chosen or (settings.slots if self._is_async else settings.threads)
        self.setting = "" if chosen else "tasks.slots" if self._is_async else "tasks.threads"
        self._pool: WorkerPool | None = None

    def resize(self, slots: int) -> None:
        """Change `slots`, and provide the threads for them."""
        self.slots = slots
        if self._pool is not None:
            self._pool.grow(2 * slots)

    def reporter(self, report: Callable[..., None]) -> Callable[..., object]:
        """Return a function that runs `report` on the loop, wherever the task's function calls it."""
        if self._definition.pool.processes:
            from fdn.workers.pool import Callback

            return Callback(report)
        loop = asyncio.get_running_loop()

        def post(*values: Any) -> None:
            with contextlib.suppress(RuntimeError):  # an abandoned thread may outlive the loop
                loop.call_soon_threadsafe(report, *values)

        return post

    async def call(self, args: tuple[Any, ...], kwargs: dict[str, Any], on_timeout: Callable[[], None]) -> Any:
        """Return the function's result, or raise its error.

        Raises:
            DeadlineExceeded: The function has passed its timeout.
            WorkerDied: The worker process has died.
        """
        definition = self._definition
        if definition.pool.processes:
            return await self._in_process(args, kwargs)
        if not self._is_async:
            return await self._on_thread(_ThreadCall(definition.function, args, kwargs), on_timeout)
        if definition.pool.timeout is None:
            return await definition.function(*args, **kwargs)
        limit = asyncio.timeout(definition.pool.timeout)
        try:
            async with limit:
                return await definition.function(*args, **kwargs)
        except TimeoutError:
            if not limit.expired():
                raise
            on_timeout()
            raise self._late() from None

    async def close(self) -> None:
        """End the workers."""
        if self._pool is not None:
            await self._pool.close()

    def _workers(self) -> "WorkerPool":
        if self._pool is None:
            from fdn.workers.pool import WorkerPool

            it = self._definition
            # Twice the threads: abandoned ones must not stop the other runs at once.
            options: dict[str, Any] = it.pool._asdict() if it.pool.processes else {"threads": 2 * self.slots}
            self._pool = WorkerPool(it.function, name=it.name, **options)
        return self._pool

    async def _in_process(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        try:
            return await self._workers().run(*args, **kwargs)
        except WorkerTimeout:
            raise self._late() from None

    async def _on_thread(self, call: _ThreadCall, on_timeout: Callable[[], None]) -> Any:
        work = asyncio.ensure_future(self._workers().apply(call, (), {}))
        work.add_done_callback(lambda done: done.cancelled() or done.exception())
        try:
            try:
                await asyncio.wait([work], timeout=self._definition.pool.timeout)
            except asyncio.CancelledError:
                call.interrupt()
                await asyncio.wait([work])  # the run keeps its share of the limits until the thread has stopped
                raise
            if work.done():
                return work.result()
            on_timeout()
            call.interrupt()
            await asyncio.wait([work], timeout=_GRACE_S)
            if not work.done():
                name = self._definition.name
                _log.warning("a thread of task %s is blocked past its timeout; only processes= can end it", name)
            raise self._late()
        finally:
            work.cancel()

    def _late(self) -> DeadlineExceeded:
        it = self._definition
        return DeadlineExceeded(
            f"task {it.name} has passed its timeout of {format_duration(it.pool.timeout or 0)}", hint="raise timeout="
        )


def _raise_in(thread: int, kind: type[BaseException] | None) -> None:
    """Raise an exception in a thread. None withdraws one that has not been raised yet."""
    import ctypes

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), kind and ctypes.py_object(kind))
