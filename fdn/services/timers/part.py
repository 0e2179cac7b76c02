"""The part `timers`, which runs the functions that an app declares on a schedule. The first timer loads it."""

import dataclasses
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.declarations import DeclaredTimer
from fdn.parts import PartOf
from fdn.runtime.parts.part import Part
from fdn.runtime.parts.part_stats import TimersStats
from fdn.services.timers.timer_scheduler import Timers, _Timer
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.coordination.locks.singleton_timer import SingletonTimer

__all__ = ("TimersPart",)

# A more frequent timer stores no progress: the writes would dominate, and it soon runs again anyway.
_PROGRESS_PERIOD_S_MIN: Final = 2.0


class TimersPart(Part):
    """Runs the timers of the node's apps. A singleton timer runs only on the node that wins its election."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        identity = kernel.identity
        self._timers = Timers(
            identity.name, identity.node, kernel.loop, kernel.wall, kernel.rng, kernel.injected, kernel.recorder.spans
        )
        self._singletons: list[tuple[SingletonTimer, _Timer]] = []

    async def declare(self, declarations: Sequence[DeclaredTimer]) -> tuple[()]:
        for timer in declarations:
            self._add(**{field.name: getattr(timer, field.name) for field in dataclasses.fields(timer)})
        return ()

    def _add(self, name: str, singleton: bool, catch_up: bool = True, **options: Any) -> None:
        """Add a timer before the node is ready. The arguments are the fields of `fdn.app.DeclaredTimer`."""
        options["handler"] = self.kernel.runner.wrap_for_loop("timer", name, options["handler"], has_node=True)
        if not singleton:
            self._timers.add(name, **options)
            return
        from fdn.coordination.locks.singleton_timer import SingletonTimer  # imported late: it loads consensus
        from fdn.services.timers.singleton_progress import TimerProgress

        kernel, schedule = self.kernel, options["schedule"]
        leader = SingletonTimer(name, lambda: kernel.node.election(f"fdn.every/{name}"), lambda: kernel.node._draining)
        options |= {"handler": leader.bound(options["handler"]), "may_run": leader.may_run}
        due = schedule.first(kernel.wall())
        # `first(t)` is the next due time after `t`, so the difference spans two periods.
        if catch_up and schedule.first(schedule.first(due)) - due >= 2 * _PROGRESS_PERIOD_S_MIN:
            progress = TimerProgress(
                name, str(schedule), lambda: kernel.node.kv, lambda: kernel.identity.may_write("0.2.0"), kernel.warnings
            )
            options |= {"progress": progress, "may_wait": leader.is_held}
        timer = self._timers.add(name, **options)
        self._singletons.append((leader, timer))

    def idle_s(self) -> float:
        return self._timers.idle_s()

    def skip(self, seconds: float) -> None:
        self._timers.skip(seconds)

    def on_ready(self) -> None:
        self._timers.start()
        for leader, timer in self._singletons:
            leader.begin(timer.take_over if timer.progress else None)

    async def drain(self) -> None:
        for leader, timer in self._singletons:
            # A callback, because a run may outlast the drain's timeout.
            timer.stop_and_then(leader.resign)
        await self._timers.drain()

    def unfinished(self) -> int:
        return self.stats().running

    async def close(self) -> None:
        for leader, _ in self._singletons:
            await leader.close()
        await self._timers.close()

    def problems(self) -> Iterable[Problem]:
        return self._timers.problems()

    def stats(self) -> TimersStats:
        return self._timers.stats()
