"""Drills for the bootstrap of consensus: no deployment ever has two Raft groups.

The in-memory network has no hosts. So two drills mock what the operating system reports to a real node: which processes
of its host join it, and that its address is not a loopback address.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Final
from unittest import mock

import fdn
from fdn.coordination.founding import bootstrap_driver
from fdn.testing import until
from fdn.transports.endpoint import Endpoint
from tools.sim.cluster.workloads._drills import Drills
from tools.sim.cluster.world import PASSING, World

__all__ = ("Founding",)

_TEMPTATION_S: Final = 7.0  # longer than a seed waits for survivors, and shorter than `consensus.founding_wait_s`
_HEALED_S: Final = 60.0


class Founding(Drills):
    """Each drill requests consensus on nodes that cannot see whether a group exists."""

    NAME = "founding"
    DRILLS = (
        "both_sides_have_enough_nodes",
        "founder_dies_at_once",
        "address_list_without_expect",
        "seed_forgets",
        "seed_forgets_beside_frozen_members",
        "seed_forgets_behind_a_partition",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._groups: set[str] = set()

    async def both_sides_have_enough_nodes(self) -> None:
        names = await self._start_apart(self.rng.choice((4, 5)), expect=2)
        await self._require_one_group(*names)

    async def founder_dies_at_once(self) -> None:
        """The node that backed the bootstrap restarts before it learns of the group, and then meets the third node."""
        names = self.rng.sample(self.names(3), 3)
        self.cluster.network.delay_s = 0.15
        starts = [self.start(name, join=self.addresses(*names), expect=2) for name in names[:2]]
        starting = asyncio.gather(*starts, return_exceptions=True)  # the crash may end a start
        await until(lambda: any(map(_group_of, self.cluster.nodes)), "a node founds")
        backer = min(self.cluster.nodes, key=_group_of).name
        self._check_groups()
        self.crash(*names[:2])
        await starting
        self.cluster.network.delay_s = 0.0
        await self.start(backer, names[2], join=self.addresses(*names), expect=2)
        await self._use(backer, names[2])
        await self._require_one_group(*names)

    async def address_list_without_expect(self) -> None:
        await self._start_apart(4)

    async def seed_forgets(self) -> None:
        """A client asks the restarted seed for consensus before the survivors have redialled it."""
        seed, *_ = await self._start_and_crash_seed()
        starting = asyncio.create_task(self.start(seed))
        await until(lambda: self.cluster.is_up(seed))
        with contextlib.suppress(*PASSING):
            await self.cluster.client(seed).kv.get(self.NAME)
        await starting
        self._check_groups()

    async def seed_forgets_beside_frozen_members(self) -> None:
        seed, *others = await self._start_and_crash_seed()

        def joiners_of(cluster: str, address: str, known: Iterable[str]) -> dict[str, int]:
            return {self.cluster[name].id: pid for pid, name in enumerate(others) if seed in address}

        for name in others:
            self.cluster.pause(name)
        with mock.patch.object(bootstrap_driver, "joiners_of", joiners_of):
            await self._restart(seed)

    async def seed_forgets_behind_a_partition(self) -> None:
        with mock.patch.object(Endpoint, "is_loopback", property(lambda it: self.NAME not in it.host)):
            seed, *_ = await self._start_and_crash_seed(founds=False)
            self.cluster.partition(seed)
            await self._restart(seed)

    async def _start_apart(self, count: int, expect: int = 0) -> list[str]:
        """Start nodes that list all addresses. Two of them are cut off from the others."""
        names = self.rng.sample(self.names(count), count)
        for one in names[:2]:
            for other in names[2:]:
                self.cluster.network.cut(one, other)
        await self.start(*names, join=self.addresses(*names), expect=expect)
        await self._use(*names)
        return names

    async def _start_and_crash_seed(self, *, founds: bool = True) -> list[str]:
        """Start nodes without `data_dir` that all join the first one, and crash that seed."""
        names = self.names(3)
        await self.start(*names, join=self.addresses(names[0]), data_dir="", insecure=True)
        await (self._require_one_group if founds else self._use)(*names)
        self.crash(names[0])
        await asyncio.sleep(self.rng.uniform(1, 3))
        return names

    async def _restart(self, seed: str) -> None:
        await self.start(seed)
        await self._use(seed)

    async def _use(self, *names: str, timeout_s: float = _TEMPTATION_S) -> bool:
        """Read a key on these nodes, which needs consensus, and return whether all reads succeeded."""

        async def is_answered(name: str) -> bool:
            with contextlib.suppress(*PASSING):
                await self.cluster[name].kv.get(self.NAME, timeout=timeout_s)
                return True
            return False

        answers = await asyncio.gather(*map(is_answered, names))
        self._check_groups()
        return all(answers)

    async def _require_one_group(self, *names: str) -> None:
        if len(self._groups) <= 1:  # two groups would refuse each other
            self.cluster.heal()
            await self.start(*names)
            has_begun = await self._use(*names, timeout_s=_HEALED_S)
            self.world.require(has_begun, "founding: connected nodes have no group", self.drill)

    def _check_groups(self) -> None:
        self._groups.update(filter(None, map(_group_of, self.cluster.nodes)))
        self.world.require(len(self._groups) <= 1, "founding: a cluster has two groups", self.drill)


def _group_of(node: fdn.Node) -> str:
    return "" if node._identity is None else node._identity.cluster_id
