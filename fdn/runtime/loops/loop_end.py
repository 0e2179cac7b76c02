"""Stops the nodes that a program leaves running, before their event loop or the interpreter ends.

A node needs its loop to drain, and asyncio announces the end of a loop to nobody. So `LoopEnd` steps in at three
places, of which the first one that is reached stops the nodes:

- `asyncio.run` cancels all tasks. The nodes stop before the first of fdn's tasks is cancelled, so handlers finish.
- The program closes the loop.
- The interpreter exits while the loop is open. That loop may be idle, or run on a daemon thread.

Ctrl-C during a stop ends the wait. The nodes then only count what is left, and leave. No signal handler is installed.
"""

import asyncio
import atexit
import concurrent.futures
import contextlib
import contextvars
import logging
import os
import sys
from collections.abc import Callable, Collection
from typing import Any, Final, Protocol

from fdn.scopes.background import start_task
from fdn.scopes.child_exit import run_at_child_exit
from fdn.transports.task_start import before_cancel_all, is_guarded
from fdn.values.process_hooks import ProcessHooks

__all__ = ("AT_ONCE_S", "stop_with_loop", "unregister")

_log = logging.getLogger(__name__)
AT_ONCE_S: Final = 2.0  # the longest wait for a stop that Ctrl-C has cut short
_CLEAN_UP_S: Final = 1.0  # how long the program's cancelled tasks may go on using a node before its stop begins


class ExitingNode(Protocol):
    """The part of `fdn.Node` that this module uses."""

    _stopping: asyncio.Task[None] | None

    @property
    def name(self) -> str: ...

    @property
    def _stop_s_max(self) -> float: ...

    async def _stop_at_exit(self, *, is_interrupted: bool) -> None: ...


class LoopEnd:
    """The running nodes of one event loop. It hooks into the loop for as long as there are any."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.nodes: list[ExitingNode] = []
        self._loop = loop
        self._pid = os.getpid()
        before_cancel_all[loop] = self._before_cancel_all
        self._hooks = ProcessHooks()
        self._hooks.wrap_method(loop, "close", self._stop_and_close)

    def unhook(self) -> None:
        """Restore the loop."""
        del before_cancel_all[self._loop]
        self._hooks.release()

    def at_exit(self, *, is_interrupted: bool) -> None:
        """Stop the nodes from the main thread, at the interpreter's exit."""
        if self._can_run():
            self._run_stops(is_interrupted=is_interrupted)
        elif self._pid == os.getpid() and self._loop.is_running():
            timeout_s = self._timeout_s(is_interrupted=is_interrupted)
            with contextlib.suppress(RuntimeError, TimeoutError, concurrent.futures.CancelledError):
                stops = self._stop_all(is_interrupted=is_interrupted)
                asyncio.run_coroutine_threadsafe(stops, self._loop).result(timeout_s)

    def give_up(self) -> None:
        """Report the nodes that have not stopped."""
        for node in self.nodes if self._pid == os.getpid() else ():
            _log.warning("the program exits before node %s has stopped, so its messages may be lost", node.name)
            # Suppress asyncio's useless messages about destroyed pending tasks.
            self._loop.set_exception_handler(lambda loop, context: None)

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
        try:
            return self._run_stops(is_interrupted=is_stopping and isinstance(sys.exception(), KeyboardInterrupt))
        except KeyboardInterrupt:
            self._run_stops(is_interrupted=True)
            raise

    def _run_stops(self, *, is_interrupted: bool) -> Collection[asyncio.Task[Any]]:
        """Cancel the program's tasks, and run the idle loop until the nodes have stopped. Return those tasks."""
        tasks = [task for task in asyncio.all_tasks(self._loop) if not is_guarded(task)]
        cancelled = [task for task in tasks if not task.cancelling() and task.cancel()]

        async def stop() -> None:
            if tasks and not is_interrupted:
                await asyncio.wait(tasks, timeout=_CLEAN_UP_S)
            stops = start_task(self._stop_all(is_interrupted=is_interrupted))
            await asyncio.wait([stops], timeout=self._timeout_s(is_interrupted=is_interrupted))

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

    async def _stop_all(self, *, is_interrupted: bool) -> None:
        if stops := [start_task(node._stop_at_exit(is_interrupted=is_interrupted)) for node in self.nodes]:
            await asyncio.wait(stops)

    def _timeout_s(self, *, is_interrupted: bool) -> float:
        return AT_ONCE_S if is_interrupted else max((node._stop_s_max for node in self.nodes), default=0.0)


_ends: dict[asyncio.AbstractEventLoop, LoopEnd] = {}


def stop_with_loop(node: ExitingNode, loop: asyncio.AbstractEventLoop) -> None:
    """Stop a node before its loop or the interpreter ends. Call it on that loop."""
    if loop not in _ends:
        _ends[loop] = LoopEnd(loop)
    _ends[loop].nodes.append(node)
    run_at_child_exit(_stop_at_exit, os.getpid(), is_last=True)


def unregister(node: ExitingNode, loop: asyncio.AbstractEventLoop) -> None:
    """Undo `stop_with_loop` for a node that has stopped. An unknown node is ignored."""
    if (end := _ends.get(loop)) is not None and node in end.nodes:
        end.nodes.remove(node)
        if not end.nodes:
            _ends.pop(loop).unhook()


@atexit.register
def _stop_at_exit() -> None:
    """Stop the nodes of all loops. It is registered at import, so that the program's own exit handlers run earlier."""
    is_interrupted = False
    for end in list(_ends.values()):
        try:
            end.at_exit(is_interrupted=is_interrupted)
        except KeyboardInterrupt:
            is_interrupted = True
            with contextlib.suppress(KeyboardInterrupt):
                end.at_exit(is_interrupted=True)
        end.give_up()
