"""A node says that there is none only if it can know."""

import asyncio
import itertools

import pytest

import fdn
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, virtual

app = fdn.App("shop")


@app.actor("cart")
class Cart:
    state: list[str]

    def add(self) -> None:
        self.state.append("pen")


@app.lifespan
async def slow_start(node):
    await asyncio.sleep(0.5)
    yield


@app.child("tail")
async def tail() -> None:
    await asyncio.Event().wait()


LOOKS = {
    "task": lambda it: it.tasks.run("mail", "m1").status(),
    "cancel": lambda it: it.tasks.run("mail", "m1").cancel(),
    "tasks": lambda it: it.tasks.list(),
    "counts": lambda it: it.tasks.counts(),
    "schedules": lambda it: it.tasks.schedules("mail"),
    "unschedule": lambda it: it.tasks.unschedule("mail", "daily"),
    "actor": lambda it: it.actors.show("cart", "a"),
    "actors": lambda it: it.actors.ls(),
    "call": lambda it: it.actor(Cart, "a").add(),
    "tree": lambda it: it.children.tree("crew").children(),
    "trees": lambda it: it.children.ls(),
    "scale": lambda it: it.children.tree("crew").scale("tail", 2),
    "stream": lambda it: it.streams.info("orders"),
    "streams": lambda it: it.streams.list(),
    "deletion": lambda it: it.streams.delete("orders"),
    "group": lambda it: it.streams.update_group("orders", "billing", pattern="orders.a"),
    "publish": lambda it: it.publish("orders.a", 1, id="e1"),
    "key": lambda it: it.kv.get("key"),
}


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("count", "absence"), [(3, "stopped"), (3, "cut off"), (5, "stopped")])
@virtual
async def test_a_minority_that_has_missed_everything_denies_nothing(count, absence):
    async with Cluster(count, expect=count, consensus=ConsensusSettings(voters_target=count)) as cluster:
        await cluster[0].kv.put("founded", "", timeout=30)
        node = await cluster.start("worker", stateless=True)
        await cluster.advance(3)
        absent = [it.name for it in cluster.nodes[count // 2 + 1 : count]]
        if absence == "stopped":
            for name in absent:
                await cluster[name].stop()
        else:
            cluster.partition(absent)
            await cluster.advance(20)
        await node.stop()
        node = await cluster.start("worker", app, join=(cluster[0].endpoint,))
        await node.submit("mail", id="m1", after="1h")
        await node.tasks.schedule("mail", id="daily", every="1d")
        await node.actor(Cart, "a").add()
        await node.spawn(tail, name="crew")
        await node.streams.create("orders", subjects=["orders.>"])
        await node.kv.put("key", "value")
        if absence == "stopped":
            for each in [*cluster.nodes[: count // 2 + 1], node]:
                cluster.kill(each)
            for name in absent:
                await cluster.start(name)
        await cluster.advance(30)
        looks = [*itertools.product(LOOKS, (cluster[absent[0]], cluster.client(absent[0], timeout=10)))]
        if absence == "cut off":  # a client would move to the larger side
            looks = looks[::2]
        answers = await asyncio.gather(*(LOOKS[name](face) for name, face in looks), return_exceptions=True)
        honest = fdn.Unreachable | fdn.NoQuorum | fdn.DeadlineExceeded
        assert [(*look, it) for look, it in zip(looks, answers, strict=True) if not isinstance(it, honest)] == []


@pytest.mark.long
@virtual
async def test_every_node_finds_the_first_task_as_soon_as_it_is_acknowledged():
    async with Cluster(3, expect=3) as cluster:
        worker = await cluster.start("worker", stateless=True)
        await cluster[0].kv.put("founded", "", timeout=30)
        cluster.network.delay_s = 0.002
        await cluster[0].submit("mail", id="m1", after="1h")
        assert await worker.tasks.run("mail", "m1").status() == "scheduled"


@pytest.mark.long
@virtual
async def test_a_stored_actor_is_not_denied_while_its_only_node_restarts():
    async with Cluster(3, expect=3) as cluster:
        await (await cluster.start("worker", app, stateless=True)).actor(Cart, "a").add()
        cluster.network.delay_s = 0.02

        async def call(face):
            while True:
                await face.actor(Cart, "a").add()
                await asyncio.sleep(0.1)

        async with asyncio.TaskGroup() as group:
            calling = [group.create_task(call(it)) for it in (cluster[0], cluster.client("worker"))]
            for is_killed, pause_s in itertools.product((True, False), (0, 1)):
                cluster.kill("worker") if is_killed else await cluster["worker"].stop()
                await asyncio.sleep(pause_s)
                await cluster.start("worker")
                await asyncio.sleep(2)
            for task in calling:
                task.cancel()
        await cluster["worker"].stop()
        await cluster.advance(1)
        with pytest.raises(fdn.Unreachable, match="no running node has the actor class"):
            await cluster[0].actors.stop(Cart, "a", delete=True)
