"""Semaphores: requests for one or several permits, while an operator raises their number."""

from typing import Any

from tools.sim.cluster.workloads._leases import Leases, Tenure
from tools.sim.cluster.world import Process, World

__all__ = ("Semaphores",)


class Semaphores(Leases):
    """`size` is the largest number of permits that any request has set, and so an upper bound for both names."""

    NAME = "semaphores"
    RARE = (
        "semaphores: a process restarted during a wait",
        "semaphores: a running holder lost its lease",
        "semaphores: a release had no answer",
        "semaphores: holders used the permits of a resize",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._declared = world.rng.choice((1, 2, 3))
        self._resize_share = world.rng.choice((0.0, 0.0, 0.5))
        self.size = self._declared

    def draw_permits(self, process: Process) -> int:
        return process.rng.choice((1, process.rng.randint(1, self._declared)))

    def handle(self, tenure: Tenure) -> Any:
        return tenure.process.api.semaphore(tenure.name, self._declared, take=tenure.permits, ttl=self.ttl_s)

    async def use(self, tenure: Tenure) -> None:
        if tenure.process.rng.random() < self._resize_share:
            self.size = self._declared + 1
            request = self.handle(tenure).resize(self.size)
            await self.world.ask(tenure.process, f"semaphores.resize {tenure.name}", request)

    def check_grant(self, tenure: Tenure) -> None:
        super().check_grant(tenure)
        if sum(it.permits for it in self.held_since(tenure.name, self.world.now)) + tenure.permits > self._declared:
            self.world.reach("semaphores: holders used the permits of a resize")

    async def judge(self, process: Process) -> None:
        request = process.api.semaphore(self.names[0], self._declared).resize(0)
        answer = await self.world.ask(process, "semaphores.resize to the declared number", request)
        self.world.require(answer.is_ok, "semaphores: the healed cluster refused a resize", answer.error)
        self.size = self._declared
        await super().judge(process)
