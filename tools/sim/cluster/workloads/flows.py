"""Order, isolation, snapshot and a clean context, among members and clients (docs/explanation/delivery.md).

No fault excuses a message that begins late, with other bytes, or in a foreign context. `soak flows` covers the threads,
the other languages and the memory, which need real processes.
"""

import asyncio
import collections
import contextlib
import contextvars
import dataclasses
import functools
from collections.abc import Awaitable, Callable
from typing import Any, Final

import fdn
from tools.sim.cluster.workloads._excuses import is_calm
from tools.sim.cluster.workloads._runs import insist
from tools.sim.cluster.workloads._traffic import Bursts
from tools.sim.cluster.world import FOUNDED_AT, PASSING, Process, Workload, World

__all__ = ("Flows",)

_SIZES: Final = {10: 20, 100_000: 4, 1_200_000: 1}  # with the weight of each; the largest travels in chunks
_VERBS: Final = ("cast", "publish")
_FLOOD: Final = bytes(500_000)
_FLOOD_MESSAGES: Final = 200  # more than every queue and window before one handler holds
_FILL_S: Final = 1.0
_PASS_S: Final = 2.0  # in which a series passes healthy links
_SPREAD_S: Final = 1.0  # in which the members learn of a receiver

_tenant: contextvars.ContextVar[str | None] = contextvars.ContextVar("tenant", default=None)


@dataclasses.dataclass(eq=False, kw_only=True)
class _Series:
    """The messages of one task for one target.

    Attributes:
        begun: The numbers of the messages in the order of their beginning, for each process of the receiver.
        given_up: The calls that have failed. Their caller went on, so they may begin late.
    """

    verb: str
    sender: Process
    receiver: Process
    length: int
    begun: dict[Process, list[int]] = dataclasses.field(default_factory=lambda: collections.defaultdict(list))
    given_up: set[int] = dataclasses.field(default_factory=set)

    def __str__(self) -> str:
        begun = {process.id: numbers for process, numbers in self.begun.items()}
        return f"{self.verb} of {self.length} from {self.sender.id} to {self.receiver.name} began as {begun}"


class Flows(Workload):
    """Every process has a service and a subscription that work, and a pair that hangs."""

    NAME = "flows"
    IS_BASIC = False
    RARE = ("flows: a series passed a hung handler", "flows: a client moved within a series")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._bursts = Bursts(world, self._act, per_s=1.0)
        self._series: list[_Series] = []
        self._ready_at: dict[Process, float] = {}
        self._is_free = asyncio.Event()
        self._has_flooded = False

    def declare(self, app: fdn.App, process: Process) -> None:
        for name, handler in self._handlers(process).items():
            app.service(name, concurrency=1)(handler)
            app.subscribe(name)(handler)

    def _handlers(self, process: Process) -> dict[str, Callable[[Any], Awaitable[None]]]:
        async def note(message: Any) -> None:
            if process.is_alive:
                self._begin(process, *getattr(message, "payload", message))

        async def hang(message: Any) -> None:
            await self._is_free.wait()

        return {f"flows-note-{process.name}": note, f"flows-hang-{process.name}": hang}

    def _begin(self, process: Process, index: int, number: int, data: bytes) -> None:
        series = self._series[index]
        series.begun[process].append(number)
        self.world.note(f"{process.id} begins {number} of series {index}")
        self.world.require(
            _tenant.get() is None, "flows: a handler saw a foreign context", f"{_tenant.get()}; {series}"
        )
        self.world.require(data.count(number) == len(data), "flows: a message has other bytes", f"{number}; {series}")
        _tenant.set(f"set by message {number} of series {index}")

    async def drive(self, process: Process) -> None:
        if isinstance(client := process.api, fdn.Client):
            for name, handler in self._handlers(process).items():
                serve = functools.partial(client.serve, name, handler, concurrency=1)
                await insist(self.world, process, f"serve {name}", serve)
                await insist(
                    self.world, process, f"subscribe {name}", functools.partial(client.subscribe, name, handler)
                )
        self._ready_at[process] = self.world.now
        _tenant.set(f"set by a task of {process.id}")
        await self._bursts.drive(process)

    async def _act(self, process: Process) -> None:
        now = self.world.now
        ready = [it for it, at in self._ready_at.items() if it.is_alive and at + _SPREAD_S < now]
        if not ready:
            return
        rng = process.rng
        if now > FOUNDED_AT and not self._has_flooded:
            self._has_flooded = True
            await self._pass_a_hung_handler(process, rng.choice(_VERBS), rng.choice(ready), rng.choice(ready))
        else:
            await self._send(process, rng.choice(_VERBS), rng.choice(ready), rng.choice((0.0, 0.0, 0.2, 0.8)))

    async def _send(self, process: Process, verb: str, receiver: Process, pause_s: float) -> _Series:
        """Send one series from refilled buffers. Some messages among the casts are calls."""
        rng = process.rng
        series = _Series(verb=verb, sender=process, receiver=receiver, length=rng.randint(3, 12))
        index = len(self._series)
        self._series.append(series)
        buffers: dict[int, bytearray] = collections.defaultdict(bytearray)
        node = self.world.node_of(process)
        for number in range(series.length):
            [size] = rng.choices([*_SIZES], [*_SIZES.values()])
            buffers[size][:] = bytes([number]) * size
            how = "call" if verb == "cast" and rng.random() < 0.15 else verb
            request = getattr(process.api, how)(f"flows-note-{receiver.name}", [index, number, buffers[size]])
            answer = await self.world.ask(process, f"{how} {number} of series {index}", request, (fdn.NotFound,))
            buffers[size][-1] = 255
            if how == "call" and not answer.is_ok:
                series.given_up.add(number)
            if pause_s:
                await asyncio.sleep(pause_s)
        if node is not self.world.node_of(process):
            self.world.reach("flows: a client moved within a series")
        return series

    async def _pass_a_hung_handler(self, process: Process, verb: str, hung: Process, healthy: Process) -> None:
        """Flood a hung handler. A series for another handler, maybe of the same process, must still pass."""
        world = self.world

        async def flood() -> None:
            with contextlib.suppress(*PASSING, fdn.NotFound):
                for _ in range(_FLOOD_MESSAGES):
                    await getattr(process.api, verb)(f"flows-hang-{hung.name}", _FLOOD)

        began_at = world.now
        try:
            async with asyncio.TaskGroup() as tasks:
                flooding = tasks.create_task(flood())
                await asyncio.sleep(_FILL_S)
                sending = tasks.create_task(self._send(process, verb, healthy, 0.0))
                await asyncio.sleep(_PASS_S)
                series = sending.result() if sending.done() else None
                has_passed = series is not None and len(series.begun[healthy]) == series.length
                route = [process, healthy, *world.nodes_used_by(process), *world.nodes_used_by(healthy)]
                if is_calm(world, began_at, world.now, among=route):
                    evidence = f"{process.id} floods {hung.id}; {series or f'its {verb} to {healthy.id} waits'}"
                    world.require(has_passed, "flows: a hung handler held up another flow", evidence)
                    world.reach("flows: a series passed a hung handler")
                flooding.cancel()
                self._is_free.set()
        finally:
            self._is_free.set()

    async def unfinished(self, process: Process) -> str:
        return self._bursts.unfinished

    async def judge(self, process: Process) -> None:
        await asyncio.sleep(_PASS_S)
        for series in self._series:
            for begun in series.begun.values():
                numbers = [it for it in begun if it not in series.given_up]
                self.world.require(numbers == sorted({*numbers}), "flows: a message began late or twice", series)
            is_whole = len(series.begun[series.receiver]) == series.length
            self.world.require(is_whole or not self.world.is_faultless, "flows: a message was lost", series)
