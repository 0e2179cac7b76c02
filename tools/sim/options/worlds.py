"""The two forms of the product that `sim options` drives. Both offer `node.tasks`, and one worker."""

import asyncio
import bisect
import contextlib
import itertools
import random
import types
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from typing import Any, Final, Protocol
from unittest import mock

import msgspec

import fdn
from fdn.runtime.control.request_dispatch import dispatch
from fdn.runtime.membership.identity import NodeIdentity
from fdn.services.log.reply_cache import LogReplyCache
from fdn.services.partitions.tenant import REPLY_CACHE_PREFIX, OutboxEntry
from fdn.services.tasks import messages
from fdn.services.tasks.decisions import reindexing
from fdn.services.tasks.part import TasksPart
from fdn.services.tasks.requests import ListTasks
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.task_leader import TaskLeader
from fdn.services.tasks.worker.run_state import RunnerHost
from fdn.services.tasks.worker.task_runner import TaskRunner
from fdn.system_requests.typed import Port, Request, plain
from fdn.testing import Cluster

__all__ = ("World", "direct_world", "grant_numbers", "node_world")

_EPOCH_S: Final = 1_767_225_000.0
_SMALL_PAGE: Final = 3


class World(Protocol):
    """The product. `has_jitter` says whether it lengthens the pause before a retry at random."""

    tasks: fdn.Tasks
    has_jitter: bool

    def wall(self) -> float: ...

    async def start_worker(self, app: fdn.App) -> None: ...

    async def stop_worker(self) -> None: ...

    def fail_over(self) -> bool:
        """Replace the leader, and return whether this world can do that without a delay."""

    async def black_out(self, seconds: float) -> float:
        """Stop the cluster, whose worker has stopped, and return the time at which it works again."""


@contextlib.contextmanager
def grant_numbers() -> Iterator[dict[tuple[str, str], int]]:
    """Number the latest grant of each name and id. A run that loads large arguments calls its function later."""
    numbers: dict[tuple[str, str], int] = {}
    begin, counter = TaskRunner._begin, itertools.count()

    def numbered(runner: TaskRunner, grant: messages.TaskGrant, valid_at: float) -> None:
        numbers[runner._name, grant.id] = next(counter)
        begin(runner, grant, valid_at)

    with mock.patch.object(TaskRunner, "_begin", numbered):
        yield numbers


@contextlib.asynccontextmanager
async def node_world(seed: int) -> AsyncIterator[World]:
    """Run a state node and a worker node in virtual time, and use them through a client."""
    async with Cluster(1, seed=seed, drain_timeout_s=0.0) as cluster:
        world = _NodeWorld(cluster)
        await world.tasks.submit("first")  # creates the partitions
        yield world


class _NodeWorld:
    has_jitter = True

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.tasks = cluster.client(0).tasks

    def wall(self) -> float:
        return self._cluster.now.timestamp()

    async def start_worker(self, app: fdn.App) -> None:
        await self._cluster.start("worker", app, stateless=True, data_dir="")

    async def stop_worker(self) -> None:
        await self._cluster["worker"].stop()

    def fail_over(self) -> bool:
        return False

    async def black_out(self, seconds: float) -> float:
        self._cluster.kill(0)
        await asyncio.sleep(seconds)
        await self._cluster.start(0)
        self.tasks = self._cluster.client(0).tasks
        await self.tasks.counts()
        return self.wall()


@contextlib.asynccontextmanager
async def direct_world(seed: int) -> AsyncIterator[World]:
    """Run the real API, part, leader and runners over a table in memory. Bulk commands span many small pages."""
    world = _DirectWorld()
    world.tasks = fdn.Tasks(world) if seed % 4 != 1 else _PagedTasks(world)
    with mock.patch.object(reindexing, "_BATCH_MAX", _SMALL_PAGE):
        try:
            yield world
        finally:
            await world.close()


class _DirectWorld(Port):
    """Stands for a node, its partitions and their one table."""

    blocks = False
    is_local = True
    has_jitter = False
    refusal = None
    number = epoch = 0
    timeout_s = 5.0
    identity = NodeIdentity("w", "worker", generation=1)

    def __init__(self) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._rows: dict[str, bytes] = {}
        self._keys: list[str] = []
        self.reply_cache = LogReplyCache(REPLY_CACHE_PREFIX, (), 0)
        self._generation = 0
        self._runners: list[TaskRunner] = []
        self._leader = self._lead()
        self._part = _DirectPart(self)
        self.tasks = fdn.Tasks(self)

    async def start_worker(self, app: fdn.App) -> None:
        self._generation += 1
        boot = self._generation
        host = RunnerHost("w", "worker", lambda: boot, self.wall(), TaskSettings(), self.ask_leader, _NoJitter())
        self._runners = [TaskRunner(it, host) for it in app.tasks.values()]
        for runner in self._runners:
            runner.start()

    async def stop_worker(self) -> None:
        for runner in self._runners:
            runner.stop_pulling()
        await asyncio.sleep(1e-5)
        await asyncio.gather(*(it.leave(1.0) for it in self._runners))
        await asyncio.gather(*(it.close() for it in self._runners))

    def fail_over(self) -> bool:
        self._leader.close()
        self._leader = self._lead()
        return True

    async def black_out(self, seconds: float) -> float:
        self._leader.close()
        await asyncio.sleep(seconds)
        self._leader = self._lead()
        return self.wall()

    async def close(self) -> None:
        await asyncio.gather(*(it.close() for it in self._runners))
        self._leader.close()

    def _lead(self) -> TaskLeader:
        leader = TaskLeader(self, TaskSettings(), self.wall, lambda node: 0)
        leader.on_members(frozenset("w"))
        return leader

    async def ask_leader(self, message: messages.ToTaskLeader, timeout_s: float | None = None) -> bytes:
        while True:
            reply = self._leader.handle_request("w", msgspec.msgpack.encode(message))
            await asyncio.wait([reply])
            if not reply.cancelled():
                return reply.result()

    # -- as a port

    async def send_request(self, request: Request[Any], timeout: Any = None) -> Any:
        answer = await dispatch(type(request).from_client(request.to_payload()), self._part)
        return request.read_reply(plain(answer))

    async def send_once(self, request: Request[Any], timeout_s: float | None) -> Any:
        return await self.send_request(request)

    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        raise NotImplementedError

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def wall(self) -> float:
        return _EPOCH_S + self._loop.time()

    def steady(self) -> float:
        return self._loop.time()

    # -- as a table

    def get(self, key: str) -> bytes | None:
        return self._rows.get(key)

    def scan(self, start: str, end: str, limit: int, *, reverse: bool = False) -> list[tuple[str, bytes]]:
        keys = self._keys[bisect.bisect_left(self._keys, start) : bisect.bisect_left(self._keys, end)]
        return [(key, self._rows[key]) for key in (keys[::-1] if reverse else keys)[:limit]]

    def write(self, changes: Mapping[str, bytes | None], outbox: Iterable[OutboxEntry] = ()) -> "asyncio.Future[None]":
        for key, value in changes.items():
            if value is not None:
                if key not in self._rows:
                    bisect.insort(self._keys, key)
                self._rows[key] = value
            elif self._rows.pop(key, None) is not None:
                self._keys.remove(key)
        for entry in outbox:
            self._loop.call_soon(self._deliver, entry)
        commit = self._loop.create_future()
        commit.set_result(None)
        return commit

    def _deliver(self, entry: OutboxEntry) -> None:
        self._leader.handle_request("w", entry.request)


class _DirectPart(TasksPart):
    """The part's request handlers, without a node."""

    def __init__(self, world: _DirectWorld) -> None:
        self._world = world
        self.kernel: Any = world
        self._settings = TaskSettings()
        self._definitions = {}
        self._partitions: Any = types.SimpleNamespace(request_tenant=self._ask)

    async def _ask(self, number: int, tenant: str, request: bytes, **_: object) -> bytes:
        return await self._world.ask_leader(msgspec.msgpack.decode(request, type=messages.ToTaskLeader))

    async def _exists(self) -> bool:
        return True


class _PagedTasks(fdn.Tasks):
    def _query(self, name: Any, filters: Any, states: Any, limit: int) -> ListTasks:
        return super()._query(name, filters, states, _SMALL_PAGE)


class _NoJitter(random.Random):
    def random(self) -> float:
        return 0.0
