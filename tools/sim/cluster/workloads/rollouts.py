"""Drills for the machines that run tasks: a halted rollout, and a worker that returns from an image."""

import asyncio

import fdn
from fdn.testing import until
from tools.sim.cluster.workloads._drills import Drills
from tools.sim.cluster.workloads._runs import wait_until
from tools.sim.cluster.world import World

__all__ = ("Rollouts",)


class Rollouts(Drills):
    """One state node leads a task. The promises are those of docs/how-to/upgrade.md."""

    NAME = "rollouts"
    DRILLS = ("youngest_node_goes", "worker_returns_from_an_image")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._runs = 0

    async def youngest_node_goes(self) -> None:
        """The strictest limit of the running nodes holds."""
        store, worker = self.names(2)
        await self.cluster.start(store, self._app(concurrency=2))
        await self._require_limit(store, 2)
        await self.cluster.start(worker, self._app(concurrency=1), stateless=True)
        await self._require_limit(store, 1)
        if self.rng.random() < 0.5:
            self.crash(worker)
        else:
            await self.cluster.stop(worker)
        await self._require_limit(store, 2)

    async def worker_returns_from_an_image(self) -> None:
        """After a power cut, the worker counts fewer starts than its task's record. No member has seen it restart."""
        store, worker = self.names(2)
        await self.cluster.start(store)
        await self.cluster.start(worker, self._app(), stateless=True)
        image = self.cluster.copy_directory(worker)
        for _ in range(self.rng.randint(2, 3)):
            await self.cluster.stop(worker)
            await self.start(worker)
        await self.cluster[worker].submit(self.NAME)
        await until(lambda: self._runs, "the task runs")
        self.crash(store, worker)
        await self.cluster.put_back(worker, image)
        await self.start(store)
        await self.start(worker)
        runs_again = await wait_until(self.world, lambda: self._runs > 1)
        self.world.require(runs_again, "rollouts: a restarted worker keeps the task of its former process")

    def _app(self, concurrency: int = 1) -> fdn.App:
        app = fdn.App(self.NAME)

        @app.task(name=self.NAME, concurrency=concurrency)
        async def hang_once() -> None:
            self._runs += 1
            if self._runs == 1:
                await asyncio.Event().wait()

        return app

    async def _require_limit(self, name: str, limit: int) -> None:
        for _ in range(30):
            await asyncio.sleep(1)
            if [it.concurrency for it in await self.cluster[name].tasks.counts()] == [limit]:
                return
        self.world.require(False, "rollouts: the strictest running limit does not hold", limit)
