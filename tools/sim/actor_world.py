"""The real hosts, handles and ledger of actors, on a network that loses, repeats and delays messages.

The partition is a model: a write is visible at once and commits a little later, and a failover keeps only some of the
uncommitted writes. The scenario `streams` checks the replication itself.
"""

import asyncio
import collections
import contextvars
import random
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import DeadlineExceeded, Error, NotFound, Unreachable, from_wire, to_wire
from fdn.port import Port, Request
from fdn.runner.runner import Runner
from fdn.scopes.context import Context
from fdn.services.actors.balancer import ActorBalancer
from fdn.services.actors.declaration import ActorClass
from fdn.services.actors.host import ActorHost
from fdn.services.actors.ledger import ActorLedger
from fdn.services.actors.messages import ActorCall, TaskKey
from fdn.services.actors.placement import ActorNode
from fdn.services.actors.requests import DirectActor
from fdn.services.actors.room import ActorRoom
from fdn.services.actors.settings import ActorSettings
from fdn.services.log.orders import OrderAnswers
from fdn.services.partitions.tenant import ORDERS, OutboxEntry
from fdn.warnings.log import WarningLog

__all__ = ("LEADER", "ActorWorld")

LEADER: Final = "leader"
_SETTINGS: Final = ActorSettings(balance_interval_s=1.0)
_DETECTION_S: Final = 0.2
_SILENCE_S: Final = 0.5  # after which a sender gives up
_Changes = Mapping[str, bytes | None]


class _ModelTable:
    number, is_durable, refusal = 0, True, None
    orders = OrderAnswers(ORDERS, (), 0)

    def __init__(self, world: "ActorWorld", epoch: int, rows: dict[str, bytes]) -> None:
        self._world, self.epoch, self.committed, self._rows = world, epoch, rows, dict(rows)
        self.uncommitted: collections.deque[tuple[_Changes, asyncio.Future[None]]] = collections.deque()

    def get(self, key: str) -> bytes | None:
        return self._rows.get(key)

    def scan(self, start: str, end: str, limit: int, *, reverse: bool = False) -> list[tuple[str, bytes]]:
        return sorted((row for row in self._rows.items() if start <= row[0] < end), reverse=reverse)[:limit]

    def write(self, changes: _Changes, outbox: Iterable[OutboxEntry] = ()) -> asyncio.Future[None]:
        _apply(self._rows, changes)
        self.uncommitted.append((changes, future := self._world.loop.create_future()))
        self._world.loop.call_later(self._world.rng.uniform(0.001, 0.06), self.commit_one)
        return future

    def commit_one(self) -> None:
        if self.uncommitted:
            changes, future = self.uncommitted.popleft()
            self._world.on_commit(self.committed, changes)
            _apply(self.committed, changes)
            if not future.done():
                future.set_result(None)


class _ModelNode:
    """One run of a node, and its `ActorPeers`."""

    def __init__(self, world: "ActorWorld", name: str) -> None:
        self._world, self.node, self.name, self.rng = world, name, name, world.rng
        self.injected: Mapping[type, object] = {}
        self.runner = Runner()
        self.warnings = WarningLog()
        self.host = ActorHost(world.declared, _SETTINGS, self)
        self.room = ActorRoom({world.declared.name: self.host}, _SETTINGS.active_max)
        self.host.commits.busy_from = 1  # the scenario has few actors
        self.balancer = ActorBalancer({world.declared.name: self.host}, _SETTINGS, self)
        self.busy: Mapping[str, float] = self.balancer.busy
        self._balancing: asyncio.Task[Any] | None = None

    def wall(self) -> float:
        return self._world.loop.time()

    def is_upgraded(self) -> bool:
        return True

    def active(self) -> int:
        return len(self.host.active)

    def on_activation(self) -> None:
        if self._balancing is None or self._balancing.done():
            self._balancing = self._world.spawn(self.balancer.run())

    def nodes(self, declared: ActorClass) -> Mapping[str, ActorNode]:
        return {name: ActorNode(name, name) for name in self._world.nodes if name in (*self._world.alive, self.node)}

    def leaders(self) -> list[str]:
        return []

    async def ask_leader(self, actor: str, request: bytes) -> bytes:
        answer: bytes = await self._send(LEADER, lambda: self._world.ledger.answer(self.node, request))
        return answer

    async def living(self, tasks: Collection[TaskKey]) -> set[TaskKey]:
        return set(tasks)

    async def forward(self, node: str, target: str, call: ActorCall) -> Any:
        return await self._send(node, lambda: self._world.nodes[node].serve(target, call, _SILENCE_S))

    async def ask_node(self, node: str, request: Request[Any]) -> Any:
        return await self._send(node, lambda: self._world.nodes[node].answer(request))

    async def answer(self, request: Request[Any]) -> Any:
        return await self.host.direct(request, 1.0) if isinstance(request, DirectActor) else self.balancer.summary()

    async def serve(self, target: str, call: ActorCall, timeout_s: float) -> Any:
        context = Context(self.name, "", target, "", "", self.wall() + timeout_s)
        return await self.host.call(target.partition(".")[2], msgspec.structs.replace(call), context)

    async def _send(self, to: str, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        if self._world.nodes[self.node] is not self:
            await asyncio.sleep(_SILENCE_S)
            raise Unreachable("this run of the node has ended")
        return await self._world.send(self.node, to, work)


class _ModelPort(Port):
    def __init__(self, world: "ActorWorld") -> None:
        super().__init__()
        self._world = world

    async def call(self, target: str, payload: Any, returns: Any, timeout_s: float | None = None) -> Any:
        world, (target, _, node) = self._world, target.partition("@")
        node = node or world.rng.choice(world.alive or [*world.nodes])
        return await world.send("", node, lambda: world.nodes[node].serve(target, payload, timeout_s or self.timeout_s))

    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        raise NotFound(f"the simulation does not answer {name}")

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def wall(self) -> float:
        return self._world.loop.time()

    steady = wall

    @property
    def timeout_s(self) -> float:
        return 3.0


class ActorWorld:
    """Nodes with one actor class, the leader of their partition, and a client's port.

    Args:
        on_commit: Sees the committed rows, and the changes that commit next.

    Attributes:
        loss: The share of requests, and of answers, that are lost. As many requests arrive twice.
    """

    def __init__(
        self,
        declared: ActorClass,
        names: Iterable[str],
        rng: random.Random,
        on_commit: Callable[[Mapping[str, bytes], _Changes], None],
    ) -> None:
        self.declared, self.rng, self.on_commit, self.loop = declared, rng, on_commit, asyncio.get_running_loop()
        self.nodes = {name: _ModelNode(self, name) for name in names}
        self.alive, self.loss, self.messages = [*self.nodes], 0.0, 0
        self.port = _ModelPort(self)
        self._away: collections.Counter[str] = collections.Counter()
        self._tasks: dict[asyncio.Task[Any], str] = {}  # each with the node that it works for
        self._lead(1, {})

    def spawn(self, work: Coroutine[Any, Any, Any], node: str = "") -> asyncio.Task[Any]:
        """Run work in the background, until it ends or `node` crashes."""
        task = self.loop.create_task(work, context=contextvars.Context())
        self._tasks[task] = node
        task.add_done_callback(self._tasks.pop)
        return task

    async def send(self, sender: str, to: str, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        """Let `to` do work, and return its answer. A message of a node that is away waits for its return."""
        answer = self.loop.create_future()
        self.messages += 1

        async def deliver(delay_s: float) -> None:
            await self._travel(delay_s, sender, to)
            task = self.spawn(_answer_of(work), to)
            await asyncio.wait([task])
            await self._travel(self.rng.uniform(0.0, 0.005), sender, to)
            if not task.cancelled() and not answer.done() and self.rng.random() >= self.loss:
                answer.set_result(task.result())

        if self.rng.random() >= self.loss:
            self.spawn(deliver(self.rng.uniform(0.0, 0.005)))
        if self.rng.random() < self.loss:
            self.spawn(deliver(self.rng.uniform(0.0, 1.0)))
        await asyncio.wait([answer], timeout=_SILENCE_S + 0.05)
        if not answer.done():
            raise DeadlineExceeded("no leader answers") if to == LEADER else Unreachable(f"node {to} is lost")
        if isinstance(answer.result(), Exception):
            raise from_wire(to_wire(answer.result()))
        return answer.result()

    async def take_away(self, name: str, seconds: float, *, crashes: bool) -> None:
        """Cut a node off, so that the others declare it dead. A crash also ends its memory."""
        if name == LEADER:
            self._fail_over()
            return
        self._away[name] += 1
        self.loop.call_later(_DETECTION_S, self._detect)
        if crashes:
            self._cancel(name)
            former, self.nodes[name] = self.nodes[name], _ModelNode(self, name)
            await former.host.close()
        await asyncio.sleep(seconds)
        self._away[name] -= 1
        self._detect()

    async def direct(self, request: DirectActor) -> None:
        """Send an operator's request through any node."""
        node = self.rng.choice(self.alive or [*self.nodes])
        await self.send("", node, lambda: self.nodes[node].answer(request))

    async def close(self) -> None:
        """End all work."""
        self.ledger.close()
        for node in self.nodes.values():
            await node.host.close()

    async def _travel(self, delay_s: float, *ends: str) -> None:
        await asyncio.sleep(delay_s)
        for _ in range(1000):
            if not any(self._away[name] for name in ends):
                return
            await asyncio.sleep(0.1)

    def _detect(self) -> None:
        self.alive = [name for name in self.nodes if not self._away[name]]
        self.ledger.on_members(frozenset(self.alive))

    def _cancel(self, name: str) -> None:
        for task, node in self._tasks.items():
            if node == name:
                task.cancel()

    def _fail_over(self) -> None:
        self.ledger.close()
        self._cancel(LEADER)
        for _ in range(self.rng.randint(0, len(self.table.uncommitted)) // 2):
            self.table.commit_one()
        self.table.uncommitted.clear()
        self._lead(self.table.epoch + 1, dict(self.table.committed))

    def _lead(self, epoch: int, rows: dict[str, bytes]) -> None:
        def wake(actor: str) -> Awaitable[None]:
            name, _, key = actor.partition("/")
            return self.direct(DirectActor(name, key, "ring"))

        self.table = _ModelTable(self, epoch, rows)
        living = next(iter(self.nodes.values())).living
        self.ledger = ActorLedger(self.table, self.loop.time, lambda node, name: True, wake, living)
        self.ledger.on_members(frozenset(self.alive))


async def _answer_of(work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    try:
        return await work()
    except (Error, ValueError) as error:
        return error


def _apply(rows: dict[str, bytes], changes: _Changes) -> None:
    for key, value in changes.items():
        if value is None:
            rows.pop(key, None)
        else:
            rows[key] = value
