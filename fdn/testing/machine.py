"""A simulated machine of a test cluster, and the asyncio tasks, callbacks and timers that belong to one.

All machines share one event loop. Each task and callback records its machine, so that a pause or a crash affects only
that machine's work. Tasks and futures hash by a serial number, so a set of them has the same order in every run.
"""

import asyncio
import contextvars
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fdn.transports.simulated_connections import NetworkHost

if TYPE_CHECKING:
    from fdn.testing.disk import SimulatedDisk

__all__ = ("ORIGIN", "NumberedFuture", "OwnedCallback", "OwnedTask", "OwnedTimer", "SimulatedMachine")

_T = TypeVar("_T")
_END_OF_SLEEP: Final = asyncio.futures._set_result_unless_cancelled  # type: ignore[attr-defined]
# The machine of a node's handlers. It counts where the loop knows no machine, as after the test's own call on a node.
ORIGIN: Final["contextvars.ContextVar[SimulatedMachine | None]"] = contextvars.ContextVar("fdn_origin", default=None)


class SimulatedMachine(NetworkHost):
    """The machine of a node or a client. It outlives the node's restarts.

    Attributes:
        disk: The disk with the node's `data_dir`.
        crashes: The number of its crashes. A sleep from before a crash never ends.
        is_down: Whether its process has crashed, and no new one has started.
        after_step: While its killed process is torn down, the `OwnedTask.after_step` of each task that it cancels.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.disk: SimulatedDisk | None = None
        self.crashes = 0
        self.is_down = False
        self.after_step: Callable[[OwnedTask], None] | None = None
        self._deferred: list[asyncio.Handle] = []

    def __repr__(self) -> str:
        return f"<SimulatedMachine {self.name}>"

    def call(self, function: Callable[..., _T], *arguments: Any) -> _T:
        """Call a function on behalf of this machine, so that the tasks and timers that it creates belong to it."""
        loop: Any = asyncio.get_running_loop()
        if not hasattr(loop, "machine"):  # a loop in real time
            return function(*arguments)
        previous, loop.machine = loop.machine, self
        try:
            return function(*arguments)
        finally:
            loop.machine = previous

    def schedule(
        self, loop: asyncio.AbstractEventLoop, when: float | None, callback: Callable[..., None], *arguments: Any
    ) -> asyncio.Handle:
        if not hasattr(loop, "machine"):  # a loop in real time
            return super().schedule(loop, when, callback, *arguments)
        previous, loop.machine = loop.machine, self
        try:
            return loop.call_soon(callback, *arguments) if when is None else loop.call_at(when, callback, *arguments)
        finally:
            loop.machine = previous

    def resume(self) -> None:
        """End a pause. The callbacks that became due meanwhile run in their order."""
        self.is_paused = False
        for handle in self._deferred:
            handle._loop._ready.append(handle)  # type: ignore[attr-defined]
        self._deferred.clear()

    def run(self, handle: asyncio.Handle) -> None:
        """Run a callback of this machine. While the machine is paused, defer the callback until `resume`."""
        if self.is_paused:
            self._deferred.append(handle)
            return
        loop = handle._loop  # type: ignore[attr-defined]
        loop.machine = self
        try:
            asyncio.Handle._run(handle)
        finally:
            loop.machine = None


class OwnedCallback(asyncio.Handle):
    """A callback of a machine."""

    __slots__ = ("machine",)
    machine: SimulatedMachine

    def _run(self) -> None:
        self.machine.run(self)


class OwnedTimer(asyncio.TimerHandle):
    """A timer of a machine's process.

    After a crash, an `asyncio.sleep` from before the crash never ends. All other timers still fire, because the
    teardown needs them.
    """

    __slots__ = ("_crashes", "_machine")

    def own(self, machine: SimulatedMachine) -> None:
        """Give the timer to a machine, and mark it as scheduled."""
        self._machine = machine
        self._crashes = machine.crashes
        self._scheduled = True

    def _run(self) -> None:
        if self._crashes == self._machine.crashes or self._callback is not _END_OF_SLEEP:  # type: ignore[attr-defined]
            self._machine.run(self)


class OwnedTask(asyncio.Task[Any]):
    """A task of a machine, or of the test itself.

    Attributes:
        machine: The machine whose pauses delay the task.
        origin: The machine whose code has started the task.
        after_step: Called after each step of the task.
        children: The tasks that its last step has started, if it has an `after_step`.
    """

    __slots__ = ("_number", "after_step", "children", "machine", "origin")

    def __init__(self, work: Any, number: int, machine: SimulatedMachine | None, **options: Any) -> None:
        self._number = number
        self.after_step: Callable[[OwnedTask], None] | None = None
        self.children: tuple[OwnedTask, ...] = ()
        self.machine = machine
        self.origin = machine or ORIGIN.get()
        super().__init__(work, **options)
        if type(parent := asyncio.current_task(self.get_loop())) is OwnedTask and parent.after_step is not None:
            parent.children += (self,)

    def cancel(self, msg: Any = None) -> bool:
        loop = self.get_loop()
        # A task that the test's own call on a node has started has no origin.
        machine = self.origin or getattr(loop, "machine", None)
        if machine is not None and machine.after_step is not None and self.after_step is None:
            self.after_step = machine.after_step
        is_cancelled = super().cancel(msg)
        if self.after_step is not None and self._must_cancel:  # type: ignore[attr-defined]
            loop.call_soon(self.after_step, self)  # its next step is queued already
        return is_cancelled

    def __hash__(self) -> int:
        return self._number


class NumberedFuture(asyncio.Future[Any]):
    """A future with a fixed hash."""

    __slots__ = ("number",)
    number: int

    def __hash__(self) -> int:
        return self.number
