"""Helpers that start, await and cancel background tasks, timers and futures.

An event loop refers to its tasks only weakly, so each task needs an owner until it ends. An owner that closes must also
wait for its cancelled tasks, because their clean-up may still use its sockets and files. This module is not public API.
"""

import asyncio
import contextvars
from collections.abc import Awaitable, Coroutine, Iterable
from typing import Any, Final, Protocol, TypeVar

from fdn.transports.task_start import as_future, is_task, start_task

__all__ = (
    "TaskSet",
    "TimeSlice",
    "as_future",
    "cancel",
    "cancel_all",
    "done_within",
    "is_task",
    "run_all",
    "settle",
    "start_task",
    "stop_task",
    "wait_woken",
    "wake",
)

_T = TypeVar("_T")
_SLICE_S: Final = 0.02


class TaskSet(set[asyncio.Task[Any]]):
    """The unfinished tasks of one owner."""

    def __init__(self, name: str | None = None) -> None:
        super().__init__()
        self._name = name

    def spawn(self, work: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Start a task in an empty context, so that it inherits no caller's deadline, trace or headers."""
        return self.keep(start_task(work, name=self._name, context=contextvars.Context()))

    def keep(self, task: asyncio.Task[_T]) -> asyncio.Task[_T]:
        """Keep a strong reference to a task until it ends, and return the task."""
        self.add(task)
        task.add_done_callback(self.discard)
        return task


class TimeSlice:
    """Tells a task that iterates over user code when it has blocked the event loop for too long.

    The loop sends the task's items and receives its cancellation. A task that suspends by itself never has to pause.
    """

    __slots__ = ("_clock", "_ends_at", "_has_loop_run", "_loop")

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = self._loop.time
        self._ends_at = self._clock() + _SLICE_S
        self._has_loop_run = True  # the first slice is not watched, so a short stream costs no callback

    def is_used_up(self) -> bool:
        """Return whether the task must await `pause`."""
        if self._clock() < self._ends_at:
            return False
        if not self._has_loop_run:
            return True
        self._begin()
        return False

    async def pause(self) -> None:
        """Let the loop run for one iteration, and begin the next slice."""
        await asyncio.sleep(0)
        self._begin()

    def _begin(self) -> None:
        self._ends_at = self._clock() + _SLICE_S
        self._has_loop_run = False
        self._loop.call_soon(self._on_loop_run)

    def _on_loop_run(self) -> None:
        self._has_loop_run = True


class _Cancellable(Protocol):
    def cancel(self) -> object: ...


def cancel(*pending: _Cancellable | None) -> None:
    """Cancel timers, tasks or futures, without waiting. None stands for one that was never started."""
    for each in pending:
        if each is not None:
            each.cancel()


def settle(future: asyncio.Future[Any] | None, outcome: object = None) -> None:
    """Complete a future with a result or an exception. Do nothing if the future is None or already done."""
    if future is None or future.done():
        return
    if isinstance(outcome, BaseException):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


async def wait_woken(waiters: list[asyncio.Future[None]]) -> None:
    """Wait for `wake`."""
    waiters.append(waiter := asyncio.get_running_loop().create_future())
    try:
        await waiter
    finally:
        if waiter in waiters:
            waiters.remove(waiter)


def wake(waiters: list[asyncio.Future[None]]) -> None:
    """Wake all waiters in the list, and empty it."""
    woken = waiters[:]
    waiters.clear()
    for waiter in woken:
        if not waiter.done():
            waiter.set_result(None)


async def stop_task(task: asyncio.Future[Any] | None) -> None:
    """Cancel a task, and wait for its end. Unlike `cancel_all`, it leaves the task's error for asyncio to report."""
    if task is not None and task.cancel():
        await asyncio.wait([task])


async def cancel_all(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel tasks, wait for their ends, and discard their errors. None stands for a task that was never started."""
    started = [task for task in tasks if task is not None]
    cancel(*started)
    await asyncio.gather(*started, return_exceptions=True)


async def run_all(work: Iterable[Coroutine[Any, Any, object]]) -> None:
    """Run coroutines concurrently. The first error cancels the others, and is raised without an exception group."""
    tasks = [start_task(each) for each in work]
    try:
        await asyncio.gather(*tasks)
    finally:
        await cancel_all(*tasks)


async def done_within(timeout_s: float | None, work: Awaitable[object]) -> bool:
    """Await `work` in the calling task, and cancel it after `timeout_s`. Return whether it has ended in time."""
    try:
        async with asyncio.timeout(timeout_s):
            await work
    except TimeoutError:
        return False
    return True
