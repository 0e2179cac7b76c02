"""The end of a simulated process, for the asyncio tasks that the application has started in it.

A node ends only its own tasks. In a real process the other tasks end with the interpreter, but a test's loop runs on.

The tasks of a killed node are cancelled rather than frozen: they must release what a real death releases, such as a
transaction, a port or a lock that the nodes share. Any other clean-up ends at its first `await`.
"""

import asyncio
import collections
import sys
from collections.abc import Collection
from types import FrameType
from typing import Any, Final

from fdn.runtime.diagnostics.inspection import await_chain
from fdn.testing.machine import OwnedTask, SimulatedMachine
from fdn.transports.task_start import is_guarded

__all__ = ("ProcessEnd",)

# These release what the death of a real process releases too, such as a connection.
_RELEASES: Final = frozenset({"__aexit__", "aclose", "close"})
_CANCELLATIONS_MAX: Final = 100  # a task may ignore each one


class ProcessEnd:
    """The end of the process on one machine. The task that causes the end outlives it."""

    def __init__(self, machine: SimulatedMachine) -> None:
        self._machine = machine
        self._cause = asyncio.current_task()
        self._crashes = machine.crashes
        self._cancellations: collections.Counter[int] = collections.Counter()  # by the task's hash
        self._sleepers = {it for it in self._leftovers() if it.machine is machine and _waits_in(it, asyncio.sleep)}

    def forbid_cleanup(self) -> None:
        """Interrupt the clean-up of each task that the machine cancels, until `cancel_leftovers` has ended."""
        self._machine.after_step = self._interrupt_cleanup

    def _interrupt_cleanup(self, task: OwnedTask) -> None:
        children, task.children = task.children, ()
        if not task.cancelling() or task._must_cancel or _is_releasing(task):  # type: ignore[attr-defined]
            return
        self._cancellations[hash(task)] += 1
        for each in (*children, task) if self._cancellations[hash(task)] <= _CANCELLATIONS_MAX else ():
            if _waits_in_application(each):
                each.after_step = self._interrupt_cleanup
                each.cancel()

    async def cancel_leftovers(self) -> None:
        """Cancel the application's tasks that have outlived the node."""
        # A sleep never ends after a crash, which is closer to the truth than a cancellation.
        frozen: Collection[OwnedTask] = self._sleepers if self._machine.crashes > self._crashes else ()
        # The nodes may share a queue in a module variable, and with it one reader. An unshared queue stays empty.
        if tasks := [it for it in self._leftovers() if it not in frozen and not _waits_in(it, asyncio.Queue.get)]:
            for task in tasks:
                if not (task.cancelling() and _is_releasing(task)):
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


def _is_releasing(task: "asyncio.Task[Any]") -> bool:
    return any(it.f_code.co_name in _RELEASES for it in _frames(task))


def _waits_in_application(task: "asyncio.Task[Any]") -> bool:
    """Return whether a task waits in the application's code, other than to release something."""
    frames = _frames(task)
    first = next(filter(_is_application_frame, frames), None)
    if first is None or _is_releasing(task):
        return False
    # A dead node carries no request out, and fdn must finish its own clean-up.
    return not any(_package(it) == "fdn" for it in frames[frames.index(first) :])
