"""A node's id outlives its process. No process takes the answers, or the numbers, of another."""

import asyncio
import json
import shutil

import pytest

import fdn
from fdn.testing import Cluster, until, virtual

app = fdn.App("shop")
seen = []


@app.task
async def double(number: int) -> int:
    return 2 * number


@app.task
async def linger() -> None:
    await asyncio.sleep(10)


@app.child("tail")
async def tail() -> None:
    seen.append("child")
    await asyncio.Event().wait()


@app.subscribe("orders.>", durable="billing")
async def bill(order: int) -> None:
    seen.append(order)
    await asyncio.sleep(6)


@virtual
async def test_a_restarted_node_does_not_get_the_replies_of_its_former_process():
    async def wait_for(node, name):
        watching = asyncio.ensure_future(anext(node.kv.watch(f"{name}/")))
        return [watching, asyncio.create_task(node.lock(name, ttl=30).acquire())]

    async with Cluster(3, expect=3) as cluster:
        held = {name: await cluster[0].lock(name, ttl=30).acquire() for name in "ab"}
        former = await wait_for(await cluster.start("worker", stateless=True), "a")
        await cluster.advance(1)
        cluster.kill("worker")
        waits = await wait_for(await cluster.start("worker"), "b")
        await cluster.advance(1)
        await cluster[0].kv.put("a/1", "")
        await held["a"].release()
        await cluster.advance(2)
        assert not any(it.done() for it in waits)
        for task in former + waits:
            task.cancel()
        await asyncio.gather(*former, *waits, return_exceptions=True)


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("lost_boots", [1, 2])
@virtual
async def test_a_worker_with_an_older_copy_of_its_directory_works_on(lost_boots, tmp_path):
    async with Cluster(3, expect=3) as cluster:
        node, folder = cluster[0], tmp_path / "worker"
        await node.streams.create("orders", subjects=["orders.>"])
        await cluster.start("worker", app, stateless=True, data_dir=str(folder))
        await cluster.settle()
        await node.spawn(tail, name="crew")
        shutil.copytree(folder, tmp_path / "copy")
        for _ in range(lost_boots):
            cluster.kill("worker")
            await cluster.start("worker")
        for number in range(20):
            await (await node.submit(double, number)).result(timeout=10)
        await cluster.advance(3)
        cluster.kill("worker")
        shutil.rmtree(folder)
        (tmp_path / "copy").rename(folder)
        seen.clear()
        cluster.network.delay_s = 0.1
        await cluster.start("worker")
        assert await (await node.submit(double, 4)).result(timeout=3) == 8
        await until(lambda: "child" in seen, "the child runs again", 10)
        await node.publish("orders.new", 7)
        await cluster.advance(8)
        assert seen == ["child", 7]


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("is_remembered", [False, True])
@virtual
async def test_a_task_runs_again_whose_holder_returns_with_an_older_generation(is_remembered, tmp_path):
    async with Cluster(1, expect=1) as cluster:
        leader, folder = cluster[0].name, tmp_path / "worker"
        await cluster.start("worker", app, stateless=True, data_dir=str(folder))
        shutil.copytree(folder, tmp_path / "copy")
        for _ in range(4):
            cluster.kill("worker")
            await cluster.start("worker")
        await cluster.settle()
        task = (await cluster[0].submit(linger)).id
        await cluster.advance(1)
        cluster.kill("worker")
        shutil.rmtree(folder)
        (tmp_path / "copy").rename(folder)
        if is_remembered:
            await cluster.start("worker")
            await cluster.advance(1)
            cluster.kill("worker")
        cluster.kill(leader)
        node = await cluster.start(leader)
        await cluster.start("worker", join=[node.endpoint])
        await cluster.advance(60)
        assert (await node.tasks.get(task)).state == "succeeded"
        assert json.loads((folder / "identity.json").read_text())["generation"] == (6 if is_remembered else 2)
