"""The part `timers`, which runs the functions that an app declares on a schedule. The first timer loads it."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from fdn.declarations import DeclaredTimer
from fdn.parts import PartOf
from fdn.runner.default_names import DefaultNames
from fdn.runtime.membership.view import View
from fdn.runtime.parts.part import Part
from fdn.runtime.stats import TimersStats
from fdn.services.timers.timer_scheduler import Timers
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.services.timers.singleton_group import SingletonGroup

__all__ = ("TimersPart",)


class TimersPart(Part):
    """Runs the timers of the node's apps. A singleton timer runs only on the node that wins its election."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        identity = kernel.identity
        self._timers = Timers(
            identity.name, identity.node, kernel.loop, kernel.wall, kernel.rng, kernel.injected, kernel.recorder.work
        )
        self._singletons: dict[str, SingletonGroup] = {}
        self._default_names = DefaultNames("singleton timer", kernel)

    async def declare(self, declarations: Sequence[DeclaredTimer]) -> tuple[()]:
        for timer in declarations:
            self._add(**msgspec.structs.asdict(timer))
        return ()

    def _add(self, name: str, singleton: bool, catch_up: bool, origin: str, **options: Any) -> None:
        """Add a timer before the node is ready. The arguments are the fields of `fdn.app.DeclaredTimer`."""
        function = options["handler"]
        options["handler"] = self.kernel.runner.wrap_for_loop("timer", name, function, has_node=True)
        if not singleton:
            self._timers.add(name, **options)
            return
        from fdn.services.timers.singleton_group import SingletonGroup  # imported late: it loads consensus

        if name not in self._singletons:
            self._singletons[name] = SingletonGroup(name, self.kernel, self._timers)
        self._singletons[name].add(function, catch_up, options)
        if origin:
            self._default_names.add(name, origin)

    async def on_declared(self) -> None:
        self._default_names.publish()

    def on_view(self, view: View) -> None:
        self._default_names.on_view(view)

    def idle_s(self) -> float:
        return self._timers.idle_s()

    def skip(self, seconds: float) -> None:
        self._timers.skip(seconds)

    def on_ready(self) -> None:
        self._timers.start()
        for group in self._singletons.values():
            group.begin()

    async def drain(self) -> None:
        for group in self._singletons.values():
            group.resign_when_idle()
        await self._timers.drain(self.kernel.runner.stop_waiters)

    def unfinished(self) -> int:
        return self.stats().running

    async def close(self) -> None:
        for group in self._singletons.values():
            await group.leader.close()
        await self._timers.close()

    def problems(self) -> Iterable[Problem]:
        return self._timers.problems()

    def stats(self) -> TimersStats:
        return self._timers.stats()
