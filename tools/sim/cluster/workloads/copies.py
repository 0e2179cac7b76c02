"""Drills for the replicas of a stream: no acknowledged event or id is lost, and no event is stored twice."""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any, Final
from unittest import mock

from fdn.testing import until
from tools.sim.cluster.workloads._drills import Drills
from tools.sim.cluster.world import PASSING, World

__all__ = ("Copies",)

_STREAM: Final = "copies"
_SWEEP_S: Final = 2.5  # after which a leader has applied retention, and has recorded a lagging replica in consensus
_FAILOVER_S: Final = 8.0


class Copies(Drills):
    """An event's payload is its number. The oracle reads the log of the replica that leads after the drill."""

    NAME = "copies"
    DRILLS = (
        "slow_copies_join",
        "leader_forgets_its_tail",
        "deposed_leader_returns",
        "follower_misses_retention",
        "follower_misses_compaction",
        "follower_loses_its_tail",
        "follower_returns_to_a_snapshot",
        "answers_are_lost",
        "sealed_copy_hears_its_former_leader",
        "longest_copy_misses_the_seal",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._nodes = self.names(3)
        self._sent = 0
        self._acknowledged: dict[int, str | None] = {}  # with the id of each

    async def play(self) -> None:
        await self.start(*self._nodes, join=self.addresses(*self._nodes), expect=3)
        await super().play()
        self.cluster.heal()
        await self.start(*self._nodes)
        for name in self._nodes:
            self.cluster.heal_disk(name)
        await self._judge_log(self._nodes[0])

    async def slow_copies_join(self) -> None:
        leader, *others = await self._create(copies=1)
        for name in others:
            self.cluster.slow_disk(name, 0.15)
        for copies in (2, 1, 2, 1, 2, 3):
            await self.cluster[leader].streams.update(_STREAM, copies=copies)
            for _ in range(12):
                await self._publish(leader)
                await asyncio.sleep(self.rng.uniform(0.2, 0.5))

    async def leader_forgets_its_tail(self) -> None:
        """The followers commit without the leader's disk. The leader restarts before they miss it."""
        leader, one, _ = await self._create()
        self.cluster.slow_disk(leader, 2)
        await self._publish(leader, 2)
        with contextlib.suppress(TimeoutError, *PASSING):
            await asyncio.wait_for(self.cluster[one].streams.update(_STREAM, keep="1d"), 0.3)
        self.crash(leader)
        self.cluster.heal_disk(leader)
        await self.start(leader)

    async def deposed_leader_returns(self) -> None:
        leader, one, _ = await self._create()
        self.cluster.partition(leader)
        await self._try_publish(leader, 0.2)
        self.crash(leader)
        await self._publish(one, 2)
        self.cluster.heal()
        await self._make_leader(leader)

    async def follower_misses_retention(self) -> None:
        await self._miss_events(events_max=3)

    async def follower_misses_compaction(self) -> None:
        await self._miss_events(bytes_max=2048)

    async def follower_loses_its_tail(self) -> None:
        """The follower's mark shows the loss, which comes before the leader has noted its commit in consensus."""
        await self._roll_back(("streams.db", "streams.db-wal"), after_s=0)

    async def follower_returns_to_a_snapshot(self) -> None:
        """Only the leader's note in consensus shows the loss."""
        await self._roll_back(("streams.db", "streams.db-wal", "streams.mark"), after_s=_SWEEP_S)

    async def answers_are_lost(self) -> None:
        leader, one, _ = await self._create()
        await self._publish(one)
        self.cluster.cut(leader, one, one_way=True)
        publishing = asyncio.create_task(self._try_publish(one, _FAILOVER_S, has_id=False))
        await asyncio.sleep(0.3)
        self.cluster.disconnect(leader, one)
        self.cluster.heal()
        await publishing

    async def sealed_copy_hears_its_former_leader(self) -> None:
        """The leader's last batch is delayed until the other replicas have begun the next epoch."""
        leader, one, other = await self._create()
        with self._deaf(one) as held_up:
            await self._publish(leader)
            await asyncio.sleep(0.2)
        self.crash(leader)
        self.cluster.slow(one, other, 0.02)
        await until(lambda: not self._copy(one).metadata.leader, "the seal begins")
        for message in held_up:
            self._copy(one).on_message(message, self.world.now)

    async def longest_copy_misses_the_seal(self) -> None:
        leader, one, other = await self._create()
        with self._deaf(other):
            await self._publish(leader, 2)
            self.crash(leader)
            await asyncio.sleep(0.2)
        with self._deaf(one):
            await asyncio.sleep(_FAILOVER_S)

    def _copy(self, name: str) -> Any:
        part: Any = self.cluster[name]._parts.get("streaming")
        return part._driver.replicas[_STREAM]

    @contextlib.contextmanager
    def _deaf(self, name: str) -> Iterator[list[Any]]:
        """Intercept a replica's inbound messages, and yield them. A cut would stop the node's consensus too."""
        held_up: list[Any] = []
        with mock.patch.object(self._copy(name), "on_message", lambda message, now: held_up.append(message)):
            yield held_up

    async def _miss_events(self, **retention: int) -> None:
        leader, one, _ = await self._create(**retention)
        self.crash(one)
        await self._publish(leader, 20)
        await asyncio.sleep(_SWEEP_S)
        await self._make_leader(one)

    async def _roll_back(self, files: tuple[str, ...], after_s: float) -> None:
        """Only the leader and one follower have an event. The follower loses it, while the leader is down."""
        leader, one, other = await self._create()
        older = {path: content for path, content in self.cluster.copy_directory(one).items() if path.name in files}
        self.cluster.slow_disk(other, 4 * _SWEEP_S)
        await self._publish(leader, 2)
        await asyncio.sleep(after_s)
        self.crash(leader, other)
        await self.cluster.stop(one)
        for path, content in older.items():
            path.write_bytes(content)  # in place, or the node would see that its whole directory is a copy
        self.cluster.heal_disk(other)
        await self.start(one, other)
        await self._try_publish(one, _FAILOVER_S)

    async def _create(self, **options: Any) -> list[str]:
        """Create the stream. Return its leader, and then the other nodes in a drawn order."""
        node = self.cluster[self._nodes[0]]
        await node.kv.put(_STREAM, "", timeout=60)
        await node.streams.create(_STREAM, [_STREAM], dedup_window="1h", **options)
        await self._publish(node.name)
        await asyncio.sleep(_SWEEP_S)
        leader = (await node.streams.info(_STREAM)).leader
        return [leader, *self.rng.sample([it for it in self._nodes if it != leader], 2)]

    async def _make_leader(self, heir: str) -> None:
        """Start a node, give it the longest log, and crash the leader."""
        await self.start(heir)
        await self._publish(heir)
        leader = (await self.cluster[heir].streams.info(_STREAM)).leader
        if leader in {*self._nodes} - {heir}:
            (third,) = {*self._nodes} - {leader, heir}
            self.crash(third)
            await self._publish(heir)
            self.crash(leader)
            await self.start(third)
            await self._publish(heir)

    async def _publish(self, name: str, count: int = 1) -> None:
        """Publish until `count` events are acknowledged. A stream that stands still fails the seed."""
        async with asyncio.timeout(60):
            while count:
                if await self._try_publish(name, _FAILOVER_S):
                    count -= 1
                else:
                    await asyncio.sleep(0.5)

    async def _try_publish(self, name: str, timeout_s: float, *, has_id: bool = True) -> bool:
        number = self._sent = self._sent + 1
        id = str(number) if has_id else None
        with contextlib.suppress(TimeoutError, *PASSING):
            await asyncio.wait_for(self.cluster[name].publish(_STREAM, number, id=id, durable=True), timeout_s)
            self._acknowledged[number] = id
            self.world.acknowledged += 1
        return number in self._acknowledged

    async def _judge_log(self, name: str) -> None:
        node, require = self.cluster[name], self.world.require
        await self._publish(name)
        events = [event async for event in node.replay(_STREAM)]
        numbers = [event.payload for event in events]
        oldest = numbers[0] if events[0].sequence > 1 else 0
        lost = [number for number in self._acknowledged if number >= oldest and number not in numbers]
        require(not lost, "copies: an acknowledged event is lost", (self.drill, lost, numbers))
        require(len(numbers) == len({*numbers}), "copies: an event is stored twice", (self.drill, numbers))
        sequences = [event.sequence - events[0].sequence for event in events]
        require(sequences == [*range(len(events))], "copies: the sequence numbers are broken", (self.drill, sequences))
        for id in filter(None, self._acknowledged.values()):
            published = await node.publish(_STREAM, 0, id=id, durable=True)
            require(published.duplicate, "copies: an acknowledged id is forgotten", (self.drill, id))
