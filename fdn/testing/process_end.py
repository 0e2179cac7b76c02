"""The end of a simulated process, for the asyncio tasks that the application has started in it.

A node ends only its own tasks. In a real process the other tasks end with the interpreter, but a test's loop runs on.
"""

import asyncio
import sys
from collections.abc import Collection
from types import FrameType
from typing import Any, Final

from fdn.runtime.diagnostics.inspection import await_chain
from fdn.testing.machine import OwnedTask, SimulatedMachine
from fdn.transports.task_start import is_guarded
from fdn.warnings.kinds import Warn
from fdn.warnings.testing import CLEANUP_AFTER_KILL

__all__ = ("ProcessEnd",)

# These release what the death of a real process releases too, such as a connection.
_RELEASES: Final = frozenset({"__aexit__", "aclose", "close"})


class ProcessEnd:
    """The end of the process on one machine. The task that causes the end outlives it."""

    def __init__(self, machine: SimulatedMachine) -> None:
        self._machine = machine
        self._cause = asyncio.current_task()
        self._crashes = machine.crashes
        self._sleepers = {it for it in self._leftovers() if it.machine is machine and _waits_in(it, asyncio.sleep)}

    def watch_cleanup(self, warn: Warn) -> None:
        """Until `cancel_leftovers` has ended, warn of application code that awaits after its cancellation."""

        def after_step(task: OwnedTask) -> None:
            is_cancelled = task.cancelling() and not task._must_cancel  # type: ignore[attr-defined]
            if is_cancelled and (frame := _cleaning_frame(task)) is not None:
                place = f"{frame.f_code.co_qualname} ({frame.f_code.co_filename}:{frame.f_lineno})"
                warn(CLEANUP_AFTER_KILL, place, "this cleanup runs after its node's death, but not in a real process")

        self._machine.after_step = after_step

    async def cancel_leftovers(self) -> None:
        """Cancel the application's tasks that have outlived the node."""
        # A sleep never ends after a crash, which is closer to the truth than a cancellation.
        frozen: Collection[OwnedTask] = self._sleepers if self._machine.crashes > self._crashes else ()
        # The nodes may share a queue in a module variable, and with it one reader. An unshared queue stays empty.
        if tasks := [it for it in self._leftovers() if it not in frozen and not _waits_in(it, asyncio.Queue.get)]:
            for task in tasks:
                task.cancel()
            await asyncio.sleep(0)
        self._machine.after_step = None

    def _leftovers(self) -> list[OwnedTask]:
        """Return the tasks that the application has started on the machine, oldest first."""
        tasks = [it for it in asyncio.all_tasks() if type(it) is OwnedTask and it.origin is self._machine]
        return sorted((it for it in tasks if it is not self._cause and _is_applications(it)), key=hash)


def _frames(task: "asyncio.Task[Any]") -> list[FrameType]:
    return [frame for frame, _ in await_chain(task.get_coro()) if frame is not None]


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _is_application_frame(frame: FrameType) -> bool:
    return _package(frame) != "fdn" and _package(frame) not in sys.stdlib_module_names


def _is_applications(task: "asyncio.Task[Any]") -> bool:
    """Return whether the application has started a task. A task that controls the cluster is the test's."""
    if is_guarded(task):
        return False
    frames = _frames(task)
    is_tests = any(it.f_globals.get("__name__") == "fdn.testing.cluster" for it in frames)
    return not is_tests and any(map(_is_application_frame, frames))


def _waits_in(task: "asyncio.Task[Any]", function: Any) -> bool:
    return any(it.f_code is function.__code__ for it in _frames(task))


def _cleaning_frame(task: "asyncio.Task[Any]") -> FrameType | None:
    """Return the application's frame in which a cancelled task waits, unless the wait cannot change a test's result."""
    frames = _frames(task)
    first = next(filter(_is_application_frame, frames), None)
    if first is None or any(it.f_code.co_name in _RELEASES for it in frames):
        return None
    # A dead node carries no request out.
    if any(_package(it) == "fdn" for it in frames[frames.index(first) :]):
        return None
    # A child task is judged by itself.
    waiter = task._fut_waiter  # type: ignore[attr-defined]
    if isinstance(waiter, asyncio.Task) or hasattr(waiter, "_children") or _waits_in(task, asyncio.wait):
        return None
    return first
