"""A node's singleton timers of one name, such as the closures of a loop. They share the election `fdn.every/NAME`."""

import contextlib
import inspect
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from fdn.coordination.locks.claims import Hold
from fdn.coordination.locks.singleton_timer import SingletonTimer
from fdn.services.timers.singleton_progress import TimerProgress
from fdn.services.timers.timer_scheduler import Timers, _Timer

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("SingletonGroup",)

# A more frequent timer stores no progress: the writes would dominate, and it soon runs again anyway.
_PROGRESS_PERIOD_S_MIN: Final = 2.0


class SingletonGroup:
    """Runs all timers of one name while this node leads their election.

    The election's name holds no module or app. So nodes of all releases exclude one another, also after a module's
    renaming.
    """

    def __init__(self, name: str, kernel: "Kernel", scheduler: Timers) -> None:
        self._name = name
        self._kernel = kernel
        self._scheduler = scheduler
        self._declared: list[tuple[Callable[..., Any], str]] = []  # each timer's function and schedule
        self._timers: list[_Timer] = []
        self.leader = SingletonTimer(
            name, lambda: kernel.node.election(f"fdn.every/{name}"), lambda: kernel.node._draining
        )

    def add(self, function: Callable[..., Any], catch_up: bool, options: dict[str, Any]) -> None:
        """Add a timer, unless it repeats one of the group with an equal schedule. `options` go to `Timers.add`."""
        kernel, schedule = self._kernel, options["schedule"]
        if any(text == str(schedule) and _is_repeat(function, it) for it, text in self._declared):
            return
        self._declared.append((function, str(schedule)))
        options |= {"handler": self.leader.bound(options["handler"]), "may_run": self.leader.may_run}
        due = schedule.first(kernel.wall())
        # `first(t)` is the next due time after `t`, so the difference spans two periods.
        if catch_up and schedule.first(schedule.first(due)) - due >= 2 * _PROGRESS_PERIOD_S_MIN:
            progress = TimerProgress(
                f"{self._name}#{len(self._declared)}" if self._timers else self._name,
                str(schedule),
                lambda: kernel.node.kv,
            )
            options |= {"progress": progress, "may_wait": self.leader.is_held}
        self._timers.append(self._scheduler.add(self._name, **options))

    def begin(self) -> None:
        """Start campaigning."""
        self.leader.begin(self._take_over)

    def resign_when_idle(self) -> None:
        """Start no further run, and resign after the last one. That run may outlast the drain's timeout."""
        if runs := [task for timer in self._timers if (task := timer.stop())]:
            runs[0].add_done_callback(lambda _: self.resign_when_idle())
        else:
            self.leader.resign()

    async def _take_over(self, hold: Hold) -> None:
        for timer in self._timers:
            if timer.progress is not None:
                await timer.take_over(hold)


def _is_repeat(function: Any, earlier: Any) -> bool:
    """Return whether both functions come from one `def`, by a second load of its module or with the same variables."""
    code, other = (getattr(inspect.unwrap(it), "__code__", None) for it in (function, earlier))
    if code is None or other is None:
        return bool(function == earlier)
    if code is not other:
        return bool(code == other) and os.path.realpath(code.co_filename) == os.path.realpath(other.co_filename)
    return [*map(id, _bound_values(function))] == [*map(id, _bound_values(earlier))]


def _bound_values(function: Any) -> list[object]:
    """Return the objects that tell two functions of one `def` apart."""
    if inspect.ismethod(function):
        return [function.__self__, *_bound_values(function.__func__)]
    if not inspect.isfunction(function):
        return [function]
    values = [function.__code__, function.__globals__, *(function.__defaults__ or ())]
    values += (function.__kwdefaults__ or {}).values()
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the variable has no value yet
            values.append(cell.cell_contents)
    return values
