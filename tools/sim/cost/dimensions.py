"""The dimensions of `sim cost`: kinds of object that fill a cluster, each with an operation that must stay cheap."""

import asyncio
import dataclasses
import datetime
import itertools
from collections.abc import Awaitable, Callable
from typing import Any, Final

import fdn
from fdn.testing import Cluster

__all__ = ("DIMENSIONS", "Dimension", "Operation")

Operation = Callable[[], Awaitable[object]]
_FAR: Final = "30d"
_WAIT_S: Final = 60.0
_BATCH: Final = 100


@dataclasses.dataclass(frozen=True)
class Dimension:
    """One way to fill a cluster.

    Attributes:
        fill: Adds that number of things to three state nodes, and returns one operation.
        size: The usual number of things.
        connects: Whether each thing is a connection, and so may have a heartbeat.
        visits_all: Whether the operation's answer depends on each thing.
    """

    fill: Callable[[Cluster, int], Awaitable[Operation]]
    size: int
    connects: bool = False
    visits_all: bool = False


def _task_app(names: int, **options: Any) -> fdn.App:
    app = fdn.App("cost")
    for number in range(names):

        async def job(key: int = 0) -> int:
            return key

        app.task(name=f"job{number}", **options)(job)
    return app


def _one_task(node: fdn.Node) -> Operation:
    async def run() -> object:
        return await (await node.submit("job0", 1)).result(timeout=_WAIT_S)

    return run


async def _worker(cluster: Cluster, app: fdn.App, name: str = "w", **settings: Any) -> fdn.Node:
    node = await cluster.start(name, app, stateless=True, **settings)
    await cluster.settle()
    return node


async def _each(count: int, make: Callable[[int], Awaitable[object]]) -> None:
    for start in range(0, count, _BATCH):
        await asyncio.gather(*map(make, range(start, min(count, start + _BATCH))))


async def _task_names(cluster: Cluster, count: int) -> Operation:
    return _one_task(await _worker(cluster, _task_app(count)))


async def _workers(cluster: Cluster, count: int, names: int = 1) -> Operation:
    nodes = [await _worker(cluster, _task_app(names), f"w{number}") for number in range(count)]
    return _one_task(nodes[0])


async def _workers_and_names(cluster: Cluster, count: int) -> Operation:
    for number in range(3):
        await _worker(cluster, _task_app(count), f"v{number}")
    return await _workers(cluster, 1, count)


async def _clients(cluster: Cluster, count: int) -> Operation:
    node = await _worker(cluster, _task_app(1))
    for _ in range(count):
        await cluster.client(node).connect()
    return _one_task(node)


async def _schedules(cluster: Cluster, count: int) -> Operation:
    node = await _worker(cluster, _task_app(1))
    await _each(count, lambda number: node.tasks.schedule("job0", [number], id=f"s{number}", every=_FAR))
    return _one_task(node)


async def _waiting_workflows(cluster: Cluster, count: int) -> Operation:
    app = fdn.App("cost")

    @app.workflow(name="job0")
    async def wait(flow: fdn.Flow, key: int) -> None:
        if not key:
            await flow.sleep(_FAR)

    node = await _worker(cluster, app)
    await node.tasks.submit_many("job0", [(0,)] * count)
    return _one_task(node)


async def _parked_tasks(cluster: Cluster, count: int) -> Operation:
    @fdn.task_stub
    def job0(key: int, language: str) -> int:
        raise NotImplementedError

    node = await _worker(cluster, _task_app(1))
    await node.tasks.submit_many(job0, [(number, "en") for number in range(count)])
    return _one_task(node)


async def _blocked_key(cluster: Cluster, count: int) -> Operation:
    app = fdn.App("cost")

    @app.task(name="job0", per="key", concurrency=1)
    async def hold(key: int) -> None:
        if not key:
            await asyncio.Event().wait()

    node = await _worker(cluster, app)
    await node.submit("job0", 0)
    await cluster.advance(1)

    await node.tasks.submit_many("job0", [(0,)] * count)
    return _one_task(node)


async def _listed_names(cluster: Cluster, count: int) -> Operation:
    node = await _worker(cluster, _task_app(1))
    for number in range(count):
        await node.tasks.submit_many(f"other{number}", [(it,) for it in range(30)], after=_FAR)
    return lambda: node.tasks.list(error="no such text", limit=20)


def _actor_app() -> tuple[fdn.App, type[Any]]:
    app = fdn.App("cost")

    @app.actor("cart", idle=_FAR)
    class Cart:
        state: int
        me: fdn.ActorContext

        async def add(self, at: float = 0.0) -> None:
            self.state += 1
            if at:
                self.me.alarm(self.add, at=datetime.datetime.fromtimestamp(at, datetime.UTC))

    return app, Cart


async def _actors(cluster: Cluster, count: int, alarm_at: float = 0.0) -> Operation:
    app, cart = _actor_app()
    node = await _worker(cluster, app)
    await _each(count, lambda key: node.actor(cart, key).add(alarm_at))
    return lambda: node.actor(cart, 0).add()


async def _alarms(cluster: Cluster, count: int) -> Operation:
    return await _actors(cluster, count, cluster.now.timestamp() + 1e6)


async def _overdue_alarms(cluster: Cluster, count: int) -> Operation:
    """The class has no node. Each partition needs an alarm at the small size too."""
    await _actors(cluster, count + 40, cluster.now.timestamp() + 20)
    await cluster.stop("w")
    await cluster.advance(count / 4)  # the first probe of each actor removes its former holder, with one write
    return _one_task(await _worker(cluster, _task_app(1), "v"))


def _one_event(node: fdn.Node, handled: "asyncio.Queue[int]") -> Operation:
    async def run() -> object:
        await node.publish("tenant.t0.g0", 1, durable=True)
        return await asyncio.wait_for(handled.get(), _WAIT_S)

    return run


async def _events(cluster: Cluster, streams: int, groups: int, subscribers: int = 1) -> Operation:
    node, handled = await _worker(cluster, fdn.App("cost")), asyncio.Queue[int]()

    async def handle(number: int) -> None:
        handled.put_nowait(number)

    for number in range(streams):
        await node.streams.create(f"t{number}", [f"tenant.t{number}.>"])
    for number, _ in itertools.product(range(groups), range(subscribers)):
        await node.subscribe(f"tenant.t0.g{number}", handle, durable=f"g{number}")
    return _one_event(node, handled)


async def _watches(cluster: Cluster, count: int) -> Operation:
    node, seen = await _worker(cluster, fdn.App("cost")), asyncio.Queue[object]()

    async def watch(key: str) -> None:
        async for change in node.kv.watch(key):
            seen.put_nowait(change)

    await node.kv.put("founded", b"")
    watchers = [asyncio.create_task(watch(f"key{number}")) for number in range(count)]

    async def run() -> object:
        assert not any(it.done() for it in watchers), "a watch has ended"
        await node.kv.put("key0", b"1")
        return await asyncio.wait_for(seen.get(), _WAIT_S)

    return run


DIMENSIONS: Final = {
    "task-names": Dimension(_task_names, 40),
    "workers": Dimension(_workers, 2, connects=True),
    "clients": Dimension(_clients, 5, connects=True),
    "schedules": Dimension(_schedules, 100),
    "waiting-workflows": Dimension(_waiting_workflows, 100),
    "parked-tasks": Dimension(_parked_tasks, 200),
    "blocked-key": Dimension(_blocked_key, 200),
    "actors": Dimension(_actors, 100),
    "alarms": Dimension(_alarms, 100),
    "streams": Dimension(lambda cluster, count: _events(cluster, count, 1), 10),
    "groups": Dimension(lambda cluster, count: _events(cluster, 1, count), 20),
    "subscriptions": Dimension(lambda cluster, count: _events(cluster, 1, 1, count), 20),
    "watches": Dimension(_watches, 20),
    # The pairs
    "workers-and-names": Dimension(_workers_and_names, 40),
    "subscriptions-and-streams": Dimension(lambda cluster, count: _events(cluster, count, count), 10),
    "alarms-without-a-class": Dimension(_overdue_alarms, 100),
    "list-of-all-names": Dimension(_listed_names, 10, visits_all=True),
}
