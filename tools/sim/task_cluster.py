"""The real leader and runners of tasks, over a model of a partition and of a network that loses and repeats messages.

The model keeps what the partitions promise: writes commit in order, and a failover keeps some prefix of the
uncommitted ones. The scenario `streams` tests that promise.
"""

import asyncio
import bisect
import collections
import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import DeadlineExceeded, Unreachable
from fdn.problems import Problem
from fdn.services.log.orders import OrderAnswers
from fdn.services.partitions.tenant import ORDERS, OutboxEntry
from fdn.services.tasks.face.definition import TaskDefinition
from fdn.services.tasks.leader import TaskLeader
from fdn.services.tasks.messages import ToTaskLeader
from fdn.services.tasks.problems import deadlock_problem, queue_problems
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.worker.runner import RunnerHost, TaskRunner
from fdn.services.workflows.runner import WorkflowRunner
from tools.sim.world import World

__all__ = ("ModelTable", "TaskCluster", "TaskNode")

_SETTINGS: Final = TaskSettings(crashes_max=1000)
_REPEAT_S: Final = 0.5
_OUTBOX: Final = "!"
_Changes = Mapping[str, bytes | None]


class ModelTable:
    """The rows of one leadership. An entry of the outbox is a row until it has been delivered."""

    number, epoch, is_durable, refusal = 0, 0, True, None
    orders = OrderAnswers(ORDERS, (), 0)
    _entries = itertools.count()

    def __init__(self, rows: Mapping[str, bytes], delay_s: Callable[[], float], commit: Callable[[_Changes], None]):
        self._rows, self._keys = dict(rows), sorted(rows)
        self._delay_s, self._commit = delay_s, commit
        self._uncommitted: collections.deque[tuple[_Changes, asyncio.Future[None]]] = collections.deque()

    def get(self, key: str) -> bytes | None:
        return self._rows.get(key)

    def scan(self, start: str, end: str, limit: int, *, reverse: bool = False) -> list[tuple[str, bytes]]:
        keys = self._keys[bisect.bisect_left(self._keys, start) : bisect.bisect_left(self._keys, end)]
        return [(key, self._rows[key]) for key in (keys[::-1] if reverse else keys)[:limit]]

    def write(self, changes: _Changes, outbox: Iterable[OutboxEntry] = ()) -> asyncio.Future[None]:
        changes = {**changes, **{f"{_OUTBOX}{next(self._entries):09}": entry.request for entry in outbox}}
        for key, value in changes.items():
            if value is not None:
                if key not in self._rows:
                    bisect.insort(self._keys, key)
                self._rows[key] = value
            elif self._rows.pop(key, None) is not None:
                self._keys.remove(key)
        loop = asyncio.get_running_loop()
        self._uncommitted.append((changes, loop.create_future()))
        loop.call_later(self._delay_s(), self._commit_next)
        return self._uncommitted[-1][1]

    def end(self, share: float) -> None:
        """End the leadership. A share of the uncommitted writes survives, and none is acknowledged."""
        for place, (changes, future) in enumerate(self._uncommitted):
            if place < round(share * len(self._uncommitted)):
                self._commit(changes)
            future.set_exception(Unreachable("the leadership has ended"))
            future.exception()
        self._uncommitted.clear()

    def _commit_next(self) -> None:
        if self._uncommitted:
            changes, future = self._uncommitted.popleft()
            self._commit(changes)
            future.set_result(None)


class TaskNode:
    """One boot of a node.

    Attributes:
        is_up: False after a kill, and after a graceful stop.
        is_cut: Whether no message passes.
        deaths: How often the cluster has taken the node for dead.
    """

    def __init__(self, name: str, generation: int) -> None:
        self.name, self.generation = name, generation
        self.is_up, self.is_cut, self.deaths = True, False, 0
        self.runners: list[TaskRunner] = []


class TaskCluster:
    """One partition, and the nodes that run its tasks.

    Attributes:
        committed: The rows that a majority has.
        loss: The share of messages that are lost, and the share that arrive again later.
    """

    def __init__(
        self,
        world: World,
        tasks_of: Callable[[TaskNode], Sequence[TaskDefinition]],
        on_commit: Callable[[_Changes], None],
        settings: TaskSettings = _SETTINGS,
    ) -> None:
        self._settings = settings
        self._world, self._tasks_of, self._on_commit = world, tasks_of, on_commit
        self._loop, self._rng = asyncio.get_running_loop(), world.rng("network")
        self.committed: dict[str, bytes] = {}
        self.nodes: dict[str, TaskNode] = {}
        self.loss = 0.0
        self._alive: set[str] = set()
        self._led: tuple[ModelTable, TaskLeader] | None = None
        self._closing: list[asyncio.Future[None]] = []

    def elect(self) -> None:
        """Begin a leadership, unless there is one."""
        if self._led is None:
            table = ModelTable(self.committed, lambda: self._rng.uniform(0.001, 0.03), self._commit)
            self._led = table, TaskLeader(table, self._settings, self._loop.time, lambda node: 0)
            self._led[1].on_members(frozenset(self._alive))
            self._deliver(self.committed)

    def depose(self) -> None:
        """End the leadership."""
        if self._led is not None:
            (table, leader), self._led = self._led, None
            leader.close()
            table.end(self._rng.random())

    def boot(self, name: str) -> None:
        """Start a node, or start it again."""
        node = self.nodes[name] = TaskNode(name, self.nodes[name].generation + 1 if name in self.nodes else 1)
        ask, rng = functools.partial(self.ask, node), self._world.rng(f"{name}/{node.generation}")
        generation = node.generation
        host = RunnerHost(name, name, lambda: generation, self._loop.time(), self._settings, ask, rng)
        node.runners = [(WorkflowRunner if it.is_workflow else TaskRunner)(it, host) for it in self._tasks_of(node)]
        self.declare(name, is_alive=True)
        for runner in node.runners:
            runner.start()

    def kill(self, node: TaskNode) -> None:
        """End a node without a message."""
        if node.is_up:
            node.is_up = False
            self._closing += [asyncio.ensure_future(runner.close()) for runner in node.runners]

    def declare(self, name: str, *, is_alive: bool) -> None:
        """Change what the failure detector says of a node."""
        self.nodes[name].deaths += not is_alive
        (self._alive.add if is_alive else self._alive.discard)(name)
        if self._led is not None:
            self._led[1].on_members(frozenset(self._alive))

    def problems(self) -> list[Problem]:
        """Return the problems that the leader and the running nodes report."""
        found, now = list[Problem](), self._loop.time()
        if self._led is not None:
            for queue in (leader := self._led[1]).queues.values():
                found += queue_problems(queue, self._settings, now, now - leader.began_at)
        for node in self.nodes.values():
            waits = [it.waits for it in node.runners if node.is_up]
            found += [deadlock_problem(it.name, *it.deadlocked) for it in waits if it.deadlocked]
        return found

    async def close(self) -> None:
        """Stop everything."""
        for node in self.nodes.values():
            self.kill(node)
        self.depose()
        await asyncio.gather(*self._closing)

    async def ask(self, node: TaskNode, message: ToTaskLeader, timeout_s: float = math.inf) -> bytes:
        """Send a request until an answer arrives, as `PartitionsPart.ask` does."""
        request, answer, deaths = msgspec.msgpack.encode(message), self._loop.create_future(), node.deaths
        ends_at = self._loop.time() + timeout_s
        led, pause_s = None, _REPEAT_S
        try:
            while not answer.done() and (left_s := ends_at - self._loop.time()) > 1e-6:
                if led is not self._led or self.loss or node.is_cut:
                    pause_s = _REPEAT_S
                led = self._led
                self._transmit(node, functools.partial(self._arrive, node, request, answer))
                await asyncio.wait([answer], timeout=min(pause_s, left_s))
                pause_s = min(2 * pause_s, 2.0)
            if not answer.done() or node.deaths != deaths:  # a member's death ends its connections
                raise DeadlineExceeded("the partition did not answer")
            result: bytes = answer.result().result()
            return result
        finally:
            answer.cancel()

    def _transmit(self, node: TaskNode, deliver: Callable[[], None]) -> None:
        if node.is_up and not node.is_cut:
            self._world.event_count += 1
            if self._rng.random() >= self.loss:
                self._loop.call_later(self._rng.uniform(0.0002, 0.01), deliver)
            if self._rng.random() < self.loss:
                self._loop.call_later(self._rng.uniform(0.01, 1.0), deliver)

    def _arrive(self, node: TaskNode, request: bytes, answer: "asyncio.Future[Any]") -> None:
        def deliver(reply: "asyncio.Future[bytes]") -> None:
            with contextlib.suppress(asyncio.InvalidStateError):
                answer.set_result(reply)

        def on_reply(reply: "asyncio.Future[bytes]") -> None:
            if not reply.cancelled():
                reply.exception()
                self._transmit(node, functools.partial(deliver, reply))

        if self._led is not None:
            self._led[1].answer(node.name, request).add_done_callback(on_reply)

    def _commit(self, changes: _Changes) -> None:
        for key, value in changes.items():
            if value is None:
                self.committed.pop(key, None)
            else:
                self.committed[key] = value
        self._on_commit(changes)
        self._deliver(changes)

    def _deliver(self, rows: _Changes) -> None:
        """Pass the committed entries of the outbox to the leader. The next leader may repeat them."""
        for key, request in rows.items():
            if key.startswith(_OUTBOX) and request is not None and self._led is not None:
                table, leader = self._led
                leader.answer(_OUTBOX, request).add_done_callback(functools.partial(_on_delivered, table, key))


def _on_delivered(table: ModelTable, key: str, reply: "asyncio.Future[bytes]") -> None:
    if not reply.cancelled():
        reply.result()
        table.write({key: None})
