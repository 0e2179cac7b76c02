"""Locks and read-write locks: one writer or several readers, and the lock delay."""

import asyncio
from typing import Any

from tools.sim.cluster.workloads._leases import Leases, Tenure
from tools.sim.cluster.workloads._traffic import was_hit
from tools.sim.cluster.world import Process, World

__all__ = ("Locks",)

# A reader takes one permit, and a writer takes all.
_READERS_MAX = 1000
_STOPS = ("restart", "crash_stopping", "retire", "wipe", "older_copy", "flipped_bits", "full_disk", "failing_disk")


class Locks(Leases):
    """Some seeds have readers, and some have a lock delay."""

    NAME = "locks"
    RARE = (
        "locks: a process restarted during a wait",
        "locks: a running holder lost its lease",
        "locks: a release had no answer",
        "locks: readers shared a lock",
        "locks: a lock delay followed a lost lease",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.size = _READERS_MAX
        self._readers_share = world.rng.choice((0.0, 0.0, 0.5))
        self._delay_s = world.rng.choice((0.0, 0.0, 3.0))
        self._valid_at: dict[Tenure, float] = {}

    def draw_permits(self, process: Process) -> int:
        return 1 if process.rng.random() < self._readers_share else self.size

    def handle(self, tenure: Tenure) -> Any:
        api = tenure.process.api
        if tenure.permits == self.size:
            return api.lock(tenure.name, ttl=self.ttl_s, delay=self._delay_s)
        return api.rwlock(tenure.name, ttl=self.ttl_s, delay=self._delay_s).shared()

    def check_grant(self, tenure: Tenure) -> None:
        super().check_grant(tenure)
        if tenure.permits == 1 and self.held_since(tenure.name, self.world.now):
            self.world.reach("locks: readers shared a lock")
        if self._delay_s and tenure.is_held:
            self._check_delay(tenure)

    async def use(self, tenure: Tenure) -> None:
        """Hold on for a while, and record the last moment at which the lease was valid."""
        for _ in range(tenure.process.rng.choice((1, 1, 10))):
            if tenure.is_held:
                self._valid_at[tenure] = self.world.now
            await asyncio.sleep(0.5)

    def _check_delay(self, tenure: Tenure) -> None:
        for other, valid_at in self._valid_at.items():
            # A node that stops in order releases its locks, and a release has no delay.
            is_lost = not other.is_leaving and not was_hit(self.world, other.process, _STOPS, valid_at)
            if is_lost and other.name == tenure.name and other.permits + tenure.permits > self.size:
                self.world.reach("locks: a lock delay followed a lost lease")
                is_delayed = tenure.granted_at >= valid_at + self._delay_s
                self.world.require(is_delayed, "locks: the lock delay was cut short", f"{other}, {tenure}")
