"""Stops the nodes that a program leaves running, before their event loop or the interpreter ends.

A node needs its loop to drain, and asyncio announces the end of a loop to nobody. So `LoopEnd` steps in at three
places, of which the first one that is reached stops the nodes:

- `asyncio.run` cancels all tasks. The nodes stop before the first of fdn's tasks is cancelled, so handlers finish.
- The program closes the loop.
- The interpreter exits while the loop is open. That loop may be idle, or run on a daemon thread. The nodes drain
  when the main thread ends, while executors still work. They stop after the program's own exit handlers.

Ctrl-C during a stop ends the wait. The nodes then only count what is left, and leave. No signal handler is installed.
"""

import asyncio
import atexit
import concurrent.futures.thread
import contextlib
import contextvars
import logging
import os
import sys
from collections.abc import Callable, Collection
from typing import Any, Final, Literal, Protocol

from fdn.scopes.background import start_task
from fdn.scopes.child_exit import run_at_child_exit
from fdn.scopes.early_exit import is_last_thread, run_before_executors_end
from fdn.transports.offload import OnDemandExecutor
from fdn.transports.task_start import before_cancel_all, is_guarded
from fdn.values.process_hooks import ProcessHooks

__all__ = ("AT_ONCE_S", "stop_with_loop", "unregister")

_log = logging.getLogger(__name__)
AT_ONCE_S: Final = 2.0  # the longest wait for a stop that Ctrl-C has cut short
_CLEAN_UP_S: Final = 1.0  # how long the program's cancelled tasks may go on using a node before its stop begins
_THREADS_MAX: Final = 32  # the most that asyncio's default executor starts

type _Step = Literal["drain", "stop", "stop_at_once"]


class ExitingNode(Protocol):
    """The part of `fdn.Node` that this module uses."""

    _stopping: asyncio.Task[None] | None

    @property
    def name(self) -> str: ...

    @property
    def _stop_s_max(self) -> float: ...

    async def _drain_at_exit(self) -> None: ...

    async def _stop_at_exit(self, *, is_interrupted: bool) -> None: ...


class _LastingExecutor(concurrent.futures.ThreadPoolExecutor):
    """A loop's default executor after the main thread's end. asyncio accepts only a `ThreadPoolExecutor`."""

    def __init__(self) -> None:
        super().__init__()
        self._lasting = OnDemandExecutor("fdn-exit", _THREADS_MAX, daemon=True)

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> concurrent.futures.Future[T]:
        return self._lasting.submit(fn, *args, **kwargs)


class LoopEnd:
    """The running nodes of one event loop. It hooks into the loop for as long as there are any."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.nodes: list[ExitingNode] = []
        self._loop = loop
        self._pid = os.getpid()
        self._is_exiting = False
        before_cancel_all[loop] = self._before_cancel_all
        self._hooks = ProcessHooks()
        self._hooks.wrap_method(loop, "close", self._stop_and_close)

    def unhook(self) -> None:
        """Restore the loop."""
        del before_cancel_all[self._loop]
        self._hooks.release()

    def begin_exit(self) -> None:
        """Give the loop an executor that lasts, and drain the nodes unless another thread of the program goes on."""
        if not self._is_exiting and self._pid == os.getpid():
            self._is_exiting = True
            self._loop.set_default_executor(_LastingExecutor())
            if is_last_thread():
                self.at_exit("drain")

    def at_exit(self, step: _Step) -> None:
        """Drain or stop the nodes from the main thread, at the interpreter's exit."""
        if self._can_run():
            self._run_stops(step)
        elif self._pid == os.getpid() and self._loop.is_running():
            with contextlib.suppress(RuntimeError, TimeoutError, concurrent.futures.CancelledError):
                asyncio.run_coroutine_threadsafe(self._stop_all(step), self._loop).result(self._timeout_s(step))

    def give_up(self) -> None:
        """Report the nodes that have not stopped."""
        for node in self.nodes if self._pid == os.getpid() else ():
            _log.warning("the program exits before node %s has stopped, so its messages may be lost", node.name)
            # Suppress asyncio's useless messages about destroyed pending tasks.
            self._loop.set_exception_handler(lambda loop, context: None)
        self.nodes.clear()

    def _can_run(self) -> bool:
        is_idle = not (self._loop.is_running() or self._loop.is_closed())
        return bool(self.nodes) and is_idle and self._pid == os.getpid() and asyncio._get_running_loop() is None

    def _before_cancel_all(self) -> None:
        # `asyncio.run` is about to cancel these tasks too. A second cancellation would interrupt their clean-up.
        if cancelled := self._stop_before_end():
            self._loop.run_until_complete(asyncio.wait(cancelled))

    def _stop_and_close(self, close: Callable[[], None]) -> None:
        try:
            self._stop_before_end()
        finally:
            close()

    def _stop_before_end(self) -> Collection[asyncio.Task[Any]]:
        if not self._can_run():
            return ()
        is_stopping = any(node._stopping is not None for node in self.nodes)
        is_interrupted = is_stopping and isinstance(sys.exception(), KeyboardInterrupt)
        try:
            return self._run_stops("stop_at_once" if is_interrupted else "stop")
        except KeyboardInterrupt:
            self._run_stops("stop_at_once")
            raise

    def _run_stops(self, step: _Step) -> Collection[asyncio.Task[Any]]:
        """Cancel the program's tasks, and run the idle loop until the step has ended. Return those tasks."""
        tasks = [task for task in asyncio.all_tasks(self._loop) if not is_guarded(task)]
        cancelled = [task for task in tasks if not task.cancelling() and task.cancel()]

        async def stop() -> None:
            if tasks and step != "stop_at_once":
                await asyncio.wait(tasks, timeout=_CLEAN_UP_S)
            await asyncio.wait([start_task(self._stop_all(step))], timeout=self._timeout_s(step))

        stopping = start_task(stop(), self._loop, context=contextvars.Context())
        while not stopping.done():
            try:
                self._loop.run_until_complete(stopping)
            except RuntimeError as error:
                if self._loop.is_running() or self._loop.is_closed():  # another thread has taken the loop over
                    break
                if "stopped before" not in str(error):  # after a program's stray `loop.stop`, the stops go on
                    raise
        return cancelled

    async def _stop_all(self, step: _Step) -> None:
        stops = [
            start_task(it._drain_at_exit() if step == "drain" else it._stop_at_exit(is_interrupted=step != "stop"))
            for it in self.nodes
        ]
        if stops:
            await asyncio.wait(stops)

    def _timeout_s(self, step: _Step) -> float:
        return AT_ONCE_S if step == "stop_at_once" else max((node._stop_s_max for node in self.nodes), default=0.0)


_ends: dict[asyncio.AbstractEventLoop, LoopEnd] = {}


def stop_with_loop(node: ExitingNode, loop: asyncio.AbstractEventLoop) -> None:
    """Stop a node before its loop or the interpreter ends. Call it on that loop."""
    if loop not in _ends:
        _ends[loop] = LoopEnd(loop)
    _ends[loop].nodes.append(node)
    run_before_executors_end(_begin_exit)
    run_at_child_exit(_stop_at_exit, os.getpid(), is_last=True)


def unregister(node: ExitingNode, loop: asyncio.AbstractEventLoop) -> None:
    """Undo `stop_with_loop` for a node that has stopped. An unknown node is ignored."""
    if (end := _ends.get(loop)) is not None and node in end.nodes:
        end.nodes.remove(node)
        if not end.nodes:
            _ends.pop(loop).unhook()


def _begin_exit() -> None:
    try:
        for end in list(_ends.values()):
            end.begin_exit()
    except KeyboardInterrupt:
        _stop_at_exit("stop_at_once")


@atexit.register
def _stop_at_exit(step: _Step = "stop") -> None:
    """Stop the nodes of all loops. It is registered at import, so that the program's own exit handlers run earlier."""
    for end in list(_ends.values()):
        try:
            end.at_exit(step)
        except KeyboardInterrupt:
            step = "stop_at_once"
            with contextlib.suppress(KeyboardInterrupt):
                end.at_exit(step)
        end.give_up()
