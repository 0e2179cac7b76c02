"""Job queues: each stored item has one worker at a time, counts its tries, and stays until a worker finishes it."""

import asyncio
import dataclasses
import itertools

import fdn
from tools.sim.cluster.workloads._traffic import (
    Bursts,
    LongWork,
    draw_timeout,
    had_no_effect,
    hold_through_fault,
    is_warned_in_time,
    living,
    wait_errors,
)
from tools.sim.cluster.world import Answer, Process, Workload, World

__all__ = ("Queues",)

_NAMES = ("queues-a", "queues-b")
_DEFAULT_TRIES = 5


class _JobError(Exception):
    """A planned failure of a worker."""


@dataclasses.dataclass(eq=False, kw_only=True)
class _Delivery:
    world: World
    process: Process
    hold: fdn.Hold
    asked_at: float
    granted_at: float
    is_leaving: bool = False

    @property
    def is_held(self) -> bool:
        is_valid = not self.is_leaving and self.hold.state != fdn.LeaseState.EXPIRED
        return is_valid and is_warned_in_time(self.world, self.process)


@dataclasses.dataclass(kw_only=True)
class _Item:
    """One `put`, and what the workers did with its item.

    Attributes:
        failures: The number of deliveries that fail on purpose.
        finishes: The releases as done that returned True, or that have no answer.
        finished_at: The time at which such a release returned True.
    """

    queue: str
    failures: int
    put: Answer[int] | None = None
    deliveries: list[_Delivery] = dataclasses.field(default_factory=list)
    finishes: int = 0
    finished_at: float | None = None


class Queues(Workload):
    """Every process puts items and works on them. Some items fail until they are set aside and retried."""

    NAME = "queues"
    RARE = (
        "queues: a dead worker's item was delivered again",
        "queues: a put without an answer stored its item",
        "queues: a running worker lost its item",
        "queues: a failed item was retried",
    )
    PROBLEMS = ("queue_failed_items",)

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._long = LongWork(world)
        self._bursts = Bursts(world, self._order, per_s=0.6)
        self._ttl_s = max(world.rng.choice((2.0, 5.0, 15.0)), world.ttl_s_min)
        self._tries = world.rng.choice((None, 0, 1, 2))
        self._tries_max = _DEFAULT_TRIES if self._tries is None else self._tries
        self._items: dict[bytes, _Item] = {}

    def _queue(self, process: Process, name: str) -> fdn.Queue:
        if self._tries is None:
            return process.api.queue(name, ttl=self._ttl_s)
        return process.api.queue(name, ttl=self._ttl_s, tries=self._tries)

    async def drive(self, process: Process) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._bursts.drive(process))
            while self.world.is_busy:
                await self._take(process, process.rng.choice(_NAMES), process.rng.choice((None, 2.0, 15.0, 15.0)))
                await asyncio.sleep(process.rng.uniform(0, 0.5 * len(living(self.world))))

    async def _order(self, process: Process) -> None:
        name = process.rng.choice(_NAMES)
        if self._tries and process.rng.random() < 0.2:
            await self._retry_failed(process, name)
        else:
            await self._put(process, name, process.rng.choice((0, 0, 0, 1, self._tries_max)))

    async def _put(self, process: Process, name: str, failures: int) -> bytes:
        value = f"item-{len(self._items)}".encode()
        item = self._items[value] = _Item(queue=name, failures=failures)
        request = self._queue(process, name).put(value, timeout=draw_timeout(process))
        item.put = await self.world.ask(process, f"queues.put {name} {value.decode()}", request)
        return value

    async def _retry_failed(self, process: Process, name: str) -> bool:
        request = self._queue(process, name).retry_failed()
        answer = await self.world.ask(process, f"queues.retry_failed {name}", request, (fdn.Conflict,))
        if answer.value:
            self.world.reach("queues: a failed item was retried")
        return answer.is_ok

    async def _take(self, process: Process, name: str, timeout_s: float | None) -> bytes | None:
        """Take one item, work on it, and return its value. Without `timeout_s`, do not wait."""
        queue = self._queue(process, name)
        request = queue.try_acquire() if timeout_s is None else queue.acquire(timeout=timeout_s)
        answer = await self.world.ask(process, f"queues.acquire {name}", request, wait_errors(process))
        if (hold := answer.value) is None:
            return None
        self.world.note(f"{process.id} got {hold.value!r} in attempt {hold.attempt}")
        item = self._items.get(hold.value)
        if item is None or item.queue != name:
            self.world.require(False, "queues: a worker got a foreign item", f"{process.id} {name}: {hold.value!r}")
            return None
        delivery = _Delivery(
            world=self.world, process=process, hold=hold, asked_at=answer.began_at, granted_at=answer.ended_at
        )
        self._check_delivery(item, delivery)
        item.deliveries.append(delivery)
        if self.world.is_busy:
            await asyncio.sleep(self._long.draw_s(process) or process.rng.choice((0.01, 0.5, 3.0)))
            await hold_through_fault(self.world, process)
        delivery.is_leaving = True
        if self.world.is_busy and len(item.deliveries) <= item.failures:
            await self.world.ask(process, f"queues.end {hold.value!r}", queue.end(hold, _JobError()))
        else:
            await self._finish(item, delivery)
        return hold.value

    def _check_delivery(self, item: _Item, delivery: _Delivery) -> None:
        world = self.world
        attempt = delivery.hold.attempt
        evidence = f"{delivery.hold.value!r} at {delivery.process.id} in attempt {attempt}"
        world.require(not self._tries_max or attempt <= self._tries_max, "queues: an item exceeded its tries", evidence)
        if self._may_be_doubled(item):
            return
        if item.finished_at is not None and (delivery.is_held or item.finished_at < delivery.asked_at):
            world.require(False, "queues: a finished item was delivered again", evidence)
        for earlier in item.deliveries:
            world.require(not (earlier.is_held and delivery.is_held), "queues: an item has two workers", evidence)
            # An item that was set aside returns with fresh tries.
            if not self._tries_max and earlier.granted_at < delivery.asked_at:
                world.require(earlier.hold.attempt < attempt, "queues: the attempt did not rise", evidence)
            if not earlier.process.is_alive and not earlier.is_leaving:
                world.reach("queues: a dead worker's item was delivered again")

    def _may_be_doubled(self, item: _Item) -> bool:
        """Return whether a fault may have hit the item's move to or from the failed items (how-to/queue-jobs.md)."""
        spent = [it for it in item.deliveries if it.hold.attempt == self._tries_max]
        return bool(spent) and any((it.ended_at or self.world.now) >= spent[0].granted_at for it in self.world.faults)

    async def _finish(self, item: _Item, delivery: _Delivery) -> None:
        item.finishes += 1
        what = f"queues.release {delivery.hold.value!r}"
        answer = await self.world.ask(delivery.process, what, delivery.hold.release(), (fdn.Conflict,))
        if answer.value:
            is_once = item.finished_at is None or self._may_be_doubled(item)
            self.world.require(is_once, "queues: an item was finished twice", delivery.hold.value)
            item.finished_at = self.world.now
        elif answer.is_ok:
            self.world.reach("queues: a running worker lost its item")
            item.finishes -= 1

    async def unfinished(self, process: Process) -> str:
        if self._bursts.unfinished:
            return self._bursts.unfinished
        for name in _NAMES:
            if not await self._retry_failed(process, name):
                return f"the failed items of {name} cannot be retried"
            while await self._take(process, name, None):
                pass
            for queue in (self._queue(process, name), self._queue(process, name).failed()):
                answer = await self.world.ask(process, f"queues.look {name}", queue.look())
                line = answer.value
                if not answer.is_ok or (line is not None and (line.items or line.held or line.waits)):
                    return f"{name} is not at rest: {answer.error or line}"
        return ""

    async def judge(self, process: Process) -> None:
        world = self.world
        last = [await self._put(process, _NAMES[0], 0) for _ in range(3)]
        taken = [await self._take(process, _NAMES[0], 5.0) for _ in last]
        world.require(taken == last, "queues: the healed queue did not deliver in order", f"{last}: {taken}")
        for value, item in self._items.items():
            if item.put is not None and item.put.is_ok:
                world.require(item.finishes, "queues: a stored item vanished unfinished", value)
            elif item.put is not None and had_no_effect(item.put):
                world.require(not item.deliveries, "queues: a refused put stored its item", value)
            elif item.deliveries:
                world.reach("queues: a put without an answer stored its item")
        puts = [(it.put, it.put.value) for it in self._items.values() if it.put and it.put.value is not None]
        for (first, first_number), (second, second_number) in itertools.combinations(puts, 2):
            if first.ended_at < second.began_at:
                world.require(first_number < second_number, "queues: the numbers fell", (first_number, second_number))
