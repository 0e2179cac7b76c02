"""Warns where a test's result differs from that of real nodes, because virtual time has waited for a slow thread."""

import asyncio
import time
from collections.abc import Iterator
from typing import Any, Final

from fdn.scopes.context import current_scope
from fdn.testing.machine import END_OF_SLEEP, OwnedTask, SimulatedMachine
from fdn.warnings.testing import FAULT_MISSED_THREAD, LIMIT_MISSED_THREAD

__all__ = ("ThreadWait", "warn_of_missed_fault")

# Shorter runs may be due to a busy machine.
_SLOW_S: Final = 0.25
_POLL_S_MAX: Final = 0.05  # a test that acts this soon after a thread's end has polled for that end


class ThreadWait:
    """The current task's wait for an application's function on a thread.

    Args:
        name: The function's name, for a warning.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str) -> None:
        self._loop = loop
        self._name = name
        self._task = asyncio.current_task(loop)
        self._scope = current_scope()
        self._began_at = loop.time()
        self._really_began_at = time.perf_counter()

    def end(self, *_: object) -> None:
        """Warn if real time has passed a limit that virtual time has not."""
        took_s = time.perf_counter() - self._really_began_at
        machine = self._task.origin if type(self._task) is OwnedTask else None
        if took_s < _SLOW_S or machine is None or self._loop.time() > self._began_at:
            return
        timers = [it for it in self._loop._scheduled if not it.cancelled()]  # type: ignore[attr-defined]
        limit_s = min((at - self._began_at for at in self._limits(timers) if at > self._began_at), default=took_s)
        if limit_s < took_s:
            detail = f"it took {took_s:.2f} s, but its time limit of {limit_s:.2f} s has not expired in virtual time"
            machine.warn(LIMIT_MISSED_THREAD, self._name, detail)
        # A timer without a machine is the test's.
        if any(type(it) is asyncio.TimerHandle and it._callback is END_OF_SLEEP for it in timers):  # type: ignore[attr-defined]
            machine.slow_thread = self._name, self._began_at, took_s

    def _limits(self, timers: list[Any]) -> Iterator[float]:
        """Yield the loop times at which the waiting task's deadline and timeouts expire."""
        task: Any = self._task
        if self._scope is not None:
            yield self._scope.deadline_at
        for timer in timers:
            owner = getattr(timer._callback, "__self__", None)
            if isinstance(owner, asyncio.Timeout) and owner._task is task:  # type: ignore[attr-defined]
                yield timer.when()


def warn_of_missed_fault(machine: SimulatedMachine) -> None:
    """Warn if a machine dies now, while its latest slow thread would still run on a real node."""
    if machine.slow_thread is not None:
        name, began_at, took_s = machine.slow_thread
        if _POLL_S_MAX < (passed_s := asyncio.get_running_loop().time() - began_at) < took_s:
            detail = f"its node dies {passed_s:.2f} s into a run of {took_s:.2f} s, but that run has ended already"
            machine.warn(FAULT_MISSED_THREAD, name, detail)
        machine.slow_thread = None
