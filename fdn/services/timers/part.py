"""Timers as a part of a node. The first timer that an app declares loads it."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from fdn.parts import PartOf
from fdn.problems import Problem
from fdn.runtime.part import Part
from fdn.runtime.part_stats import TimersStats
from fdn.services.timers.service import Timers

if TYPE_CHECKING:
    from fdn.coordination.singleton_timer import SingletonTimer
    from fdn.kernel import Kernel

__all__ = ("TimersPart",)


class TimersPart(Part):
    """Runs the timers of the node's apps, and an election for each singleton timer."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        identity = kernel.identity
        self._timers = Timers(
            identity.name, identity.node, kernel.loop, kernel.wall, kernel.rng, kernel.injected, kernel.recorder.spans
        )
        self._singletons: list[SingletonTimer] = []

    def add(self, name: str, singleton: bool, **options: Any) -> None:
        """Add a timer before the node is ready. The arguments are the fields of `fdn.app.DeclaredTimer`."""
        if singleton:
            from fdn.coordination.singleton_timer import SingletonTimer  # here, because it imports consensus

            timer = SingletonTimer(name, lambda: self.kernel.node.election(f"fdn.every/{name}"))
            self._singletons.append(timer)
            options |= {"handler": timer.bound(options["handler"]), "may_run": timer.is_ours}
        self._timers.add(name, **options)

    def idle_s(self) -> float:
        return self._timers.idle_s()

    def skip(self, seconds: float) -> None:
        self._timers.skip(seconds)

    def on_ready(self) -> None:
        self._timers.start()
        for timer in self._singletons:
            timer.begin()

    async def drain(self) -> None:
        await self._timers.drain()

    def unfinished(self) -> int:
        return self.stats().running

    async def close(self) -> None:
        for timer in self._singletons:
            await timer.close()
        await self._timers.close()

    def problems(self) -> Iterable[Problem]:
        return self._timers.problems()

    def stats(self) -> TimersStats:
        return self._timers.stats()
