import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.coordination.voters import three_voters

app = fdn.App("shop")


@app.service("shop")
class Shop:
    def __init__(self, node: fdn.Node):
        self._lock, self._counter, self._kv = node.lock("l"), node.counter("c"), node.kv
        self._numbers, self._queue, self._gate = node.sequence("s"), node.queue("q"), node.gate("g")

    async def use(self, what: str) -> None:
        await {
            "lock": self._lock.acquire,
            "counter": self._counter.add,
            "sequence": self._numbers.next,
            "gate": self._gate.wait,
            "read": lambda: self._kv.get("k"),
            "queue": lambda: self._queue.put("x"),
        }[what]()

    async def locked(self) -> None:
        async with self._lock:
            await asyncio.sleep(1)
            await self._counter.add()


@virtual
async def test_the_caller_hears_of_missing_voters_before_its_deadline():
    async with three_voters(app) as cluster:
        locked = asyncio.ensure_future(cluster[0].call("shop.locked@n1"))
        await cluster.advance(0.1)
        waiting = asyncio.ensure_future(cluster[0].call("shop.use@n1", "lock"))
        await cluster.advance(0.4)
        cluster.kill(1)
        cluster.kill(2)
        for call in (locked, waiting):
            with pytest.raises(fdn.NoQuorum, match="n2, n3 of the voters"):
                await call
        for timeout in (None, 0.5):
            for what in ("lock", "counter", "sequence", "gate", "read", "queue"):
                with pytest.raises(fdn.NoQuorum, match="n2, n3 of the voters"):
                    await cluster[0].call("shop.use@n1", what, timeout=timeout)
        for timeout in (1, 2, 5, 30):
            with pytest.raises(fdn.NoQuorum, match="n2, n3 of the voters"):
                await cluster[0].call("shop.use@n1", "read", timeout=timeout, retry=9)


@virtual
async def test_a_write_waits_for_a_majority_that_comes_back():
    async with three_voters(app) as cluster:
        cluster.kill(1)
        cluster.kill(2)
        write = asyncio.ensure_future(cluster[0].call("shop.use@n1", "counter"))
        await cluster.advance(2)
        await cluster.start("n2")
        await write


@virtual
async def test_a_task_that_outlives_its_deadline_still_writes():
    async with Cluster(1) as cluster:
        cluster.network.delay_s = 0.05
        other = await cluster.start()
        with fdn.deadline(1):
            await cluster.advance(2)
            await other.kv.put("k", "v")


@pytest.mark.parametrize("form", ["plain", "coroutine", "late"])
@virtual
async def test_background_work_loses_the_deadline_with_the_reply(form):
    async def background():
        await asyncio.sleep(2)
        async with node.lock("l"):
            return await node.call("echo")

    def plain() -> None:
        tasks.append(asyncio.create_task(background()))

    async def coroutine() -> None:
        plain()
        await asyncio.sleep(9 if form == "late" else 0.1)

    async with Cluster(1) as cluster:
        node, tasks = cluster[0], []
        node.serve("echo", lambda: "done")
        node.serve("start", plain if form == "plain" else coroutine)
        await asyncio.gather(node.call("start", timeout=1), return_exceptions=True)
        [result] = await asyncio.gather(*tasks, return_exceptions=True)
        assert isinstance(result, fdn.Error) if form == "late" else result == "done"
