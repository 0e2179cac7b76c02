"""Drills: sequences of faults that a drawn schedule would almost never contain.

A drill aims each fault at a role, such as the only follower that has a commit. It has real nodes of its own, so its
faults excuse nothing in the other workloads. The seed chooses the drill, and draws its roles and latencies.
"""

import asyncio
import random
from typing import Any, ClassVar

from fdn.testing import Cluster
from tools.sim.cluster.world import Process, Workload, World

__all__ = ("Drills",)


class Drills(Workload):
    """Plays one of its drills after the run's faults.

    Attributes:
        DRILLS: The names of the methods. Seed N plays the drill at N modulo their number.
    """

    DRILLS: ClassVar[tuple[str, ...]]
    IS_BASIC = False

    def __init_subclass__(cls) -> None:
        cls.RARE = tuple(f"{cls.NAME}: {drill}" for drill in cls.DRILLS)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.drill = self.DRILLS[world.seed % len(self.DRILLS)]
        self.rng = random.Random(f"{world.seed} {self.NAME}")
        self.cluster = Cluster(seed=world.seed)
        self.cluster.use_latencies()

    async def judge(self, process: Process) -> None:
        async with self.cluster:
            await self.play()
        self.world.reach(f"{self.NAME}: {self.drill}")

    async def play(self) -> None:
        await getattr(self, self.drill)()

    def names(self, count: int) -> list[str]:
        return [f"{self.NAME}{number + 1}" for number in range(count)]

    def addresses(self, *names: str) -> list[str]:
        return [f"memory://{name}" for name in names]

    async def start(self, *names: str, **settings: Any) -> None:
        """Start those of these nodes that are down, all at once."""
        running = {it.name for it in self.cluster.nodes if self.cluster.is_up(it)}
        self.world.note(f"{self.drill} starts {names}")
        await asyncio.gather(*(self.cluster.start(name, **settings) for name in names if name not in running))

    def crash(self, *names: str) -> None:
        self.world.note(f"{self.drill} crashes {names}")
        for name in names:
            self.cluster.crash(name)
