import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.config.shop import Shop, ask, journal, loaded, started


async def outcome(config):
    async with asyncio.timeout(60):
        while (release := (await config.history(1))[0]).state == "trial":  # noqa: ASYNC110
            await asyncio.sleep(0.5)
    return release


@pytest.mark.long
@virtual
async def test_a_harmful_value_is_reverted_and_a_harmless_one_stays():
    async with started() as (cluster, configs):
        async with loaded(cluster.nodes):
            for values, state in (
                ({"share": 0.3}, "reverted"),
                ({"batch": 5}, "reverted"),
                ({"open": False}, "stable"),
            ):
                before = configs[0].now
                await configs[0].set(values, first=0.2, watch="3s")
                assert sum(it.now != before for it in configs) == 1
                with pytest.raises(fdn.Conflict, match="on trial"):
                    await configs[1].set(values)
                ended = await outcome(configs[0])
                await cluster.advance(0.2)
                assert (ended.state, {it.now == before for it in configs}) == (state, {state == "reverted"})
                assert "p99" in ended.evidence
                assert ended.evidence in await journal(cluster[0])
        (name,) = (await configs[0].set(batch=3, watch="10m")).nodes
        cluster.kill(name)
        assert "does not answer" in (await outcome(configs[name == "n1"])).evidence


def check(node):
    if node.config(Shop).now.batch == 5:
        raise ValueError("the batch is too large")


def app_with(kind, work_s=lambda node: 0.05):
    """Return an app whose work fails under `batch=5`, and a function that starts some of that work."""
    app = fdn.App("shop")

    async def work(node: fdn.Node) -> None:
        await asyncio.sleep(work_s(node))
        check(node)

    if kind == "task":
        app.task(name="work", retries=0, slots=1)(work)
        return app, lambda node, _: node.submit("work")
    if kind == "step":

        @app.workflow(name="flow", slots=1)
        async def flow(flow: fdn.Flow) -> None:
            with contextlib.suppress(Exception):
                await flow.step(work, retries=0)

        return app, lambda node, _: node.submit("flow")
    if kind in ("actor", "alarm"):

        @app.actor("cart")
        class Cart:
            state: int = 0
            node: fdn.Node
            me: fdn.ActorContext

            async def pack(self) -> None:
                await work(self.node)

            def pack_later(self) -> None:
                self.me.alarm("pack", after=0.01)

        method = "pack" if kind == "actor" else "pack_later"
        return app, lambda node, number: getattr(node.actor(Cart, f"{number}"), method)()
    if kind == "durable event":
        app.stream("orders", subjects=["orders.>"])

        @app.subscribe("orders.new", durable="packers")
        async def pack(number: int, node: fdn.Node) -> None:
            await work(node)

        return app, lambda node, number: node.publish("orders.new", number, key=f"{number}")
    app.every(0.1)(work)
    return app, lambda *_: asyncio.sleep(0)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("kind", ["task", "step", "actor", "alarm", "durable event", "timer"])
@virtual
async def test_a_trial_that_fails_work_is_reverted(kind):
    app, begin = app_with(kind)
    async with Cluster(2, app=app, expect=2) as cluster:
        configs = [node.config(Shop) for node in cluster.nodes]
        await cluster[0].kv.put("begun", "", timeout=30)
        await configs[0].set(batch=5, first=0.5, watch="1m")
        for number in range(80):
            await asyncio.gather(begin(cluster[0], number), asyncio.sleep(0.03), return_exceptions=True)
        ended = await outcome(configs[0])
        assert (ended.state, "100.0 % errors" in ended.evidence) == ("reverted", True)


@pytest.mark.parametrize(
    ("kind", "trial_s", "stable_s", "state"),
    [
        *((kind, 40, 0.05, "trial") for kind in ("task", "step", "alarm", "timer")),
        ("task", 40, 40, "stable"),
        ("task", 2.5, 2.5, "stable"),
        ("timer", 0.05, 40, "stable"),
    ],
)
@virtual
async def test_a_trial_halts_if_work_hangs_on_its_node_alone(kind, trial_s, stable_s, state):
    app, begin = app_with(kind, lambda node: stable_s if node.config(Shop).now.open else trial_s)
    app.service("ping")(lambda: None)
    async with Cluster(2, app=app, expect=2, drain_timeout_s=0.1) as cluster:
        config, _ = (node.config(Shop) for node in cluster.nodes)
        await cluster[0].kv.put("begun", "", timeout=30)
        await config.set(open=False, first=0.5, watch="4s")
        await asyncio.gather(*(begin(cluster[0], number) for number in range(8)))
        await asyncio.gather(*(cluster[0].call(f"ping@n{it}") for it in (1, 2) * 25))
        await cluster.advance(5)
        (release,) = await config.history(1)
        assert (release.state, "unfinished" in release.evidence) == (state, state == "trial")


@pytest.mark.parametrize("ending", ["promote", "rollback", "failures"])
@virtual
async def test_an_unmeasured_trial_halts_until_an_operator_decides_or_it_fails(ending):
    async with started(2) as (cluster, configs):
        await configs[0].set(share=1.0, first=0.5, watch="2s")
        await cluster.advance(65)
        (release,) = await configs[0].history(1)
        assert (release.state, release.evidence[:12]) == ("trial", "not measured")
        assert sorted(it.now.share for it in configs) == [0, 1]
        assert "config_halted:release 1" in [it.id for it in await cluster[0].problems.ls()]
        assert "release 1 has halted" in await journal(cluster[0])
        if ending == "failures":
            async with loaded(cluster.nodes):
                await outcome(configs[0])
        else:
            await getattr(configs[0], ending)()
        await cluster.advance(0.5)
        assert [it.now.share for it in configs] == [ending == "promote"] * 2


@virtual
async def test_a_trial_halts_if_work_fails_that_only_its_node_runs():
    async with started(2) as (cluster, configs), loaded(cluster.nodes):
        (canary,) = (await configs[0].set(open=False, first=0.5, watch="3s")).nodes
        cluster[canary].serve("report", lambda: 1 / 0)
        await asyncio.gather(cluster[canary].call("report"), cluster.advance(4), return_exceptions=True)
        (release,) = await configs[0].history(1)
        assert (release.state, "report: 100.0 % errors" in release.evidence) == ("trial", True)


@virtual
async def test_learning_keeps_what_is_better_and_suggest_changes_nothing():
    async with started(2) as (cluster, (config, _)), loaded(cluster.nodes):
        assert ((await ask(cluster[0], "suggest", path="shop.batch"))["next"], await config.history()) == (2, [])
        await ask(cluster[0], "learn", path="shop.batch", watch_s=1)
        await cluster.advance(7)
        found = await ask(cluster[1], "suggest", path="shop.batch")
        assert [(it["tried"], it["kept"]) for it in found["experiments"]] == [(2, True), (3, False)]
        assert (found["next"], found["best"], config.now.batch) == (None, [{"load": 16, "value": 2}], 2)
        await config.set(batch=4)
        assert not (await ask(cluster[0], "status"))["learning"]


@virtual
async def test_a_worse_version_gets_a_warning():
    async def slow(number):
        await asyncio.sleep(0.03)

    async with fdn.testing.Cluster(2, parts={"config": {"deployment_watch_s": 10}}) as cluster:
        cluster[0].serve("pay", lambda number: None, version="1")
        await cluster.settle()
        cluster[1].serve("pay", slow, version="2")
        async with loaded(cluster.nodes, "pay"):
            await cluster.advance(3)
        assert "pay 2 on n2 is worse than 1; call.in pay" in await journal(cluster[0])
