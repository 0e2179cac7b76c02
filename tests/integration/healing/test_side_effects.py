"""A remedy must not make things worse, and its record must say what it did."""

import asyncio
import collections
import contextlib
from typing import Annotated

import pytest

import fdn
from fdn.testing import Cluster, virtual


class Shop(fdn.Config):
    fee: int = 1
    batch: int = 16
    is_on: Annotated[bool, fdn.option(never_take_back=True)] = True


@contextlib.asynccontextmanager
async def shop(count, handler, remedy, **healing):
    """Yield a cluster with one enabled remedy, whose last node calls `handler` steadily."""
    app = fdn.App("shop")
    app.service("pay")(handler)
    settings = {"services": {"pay": fdn.Policy(balance="round-robin")}, "parts": {"healing": healing}}
    async with Cluster(count, app=app, **settings) as cluster:
        caller = cluster.nodes[-1]
        await caller.healing.enable(remedy)

        async def call() -> None:
            while True:
                with contextlib.suppress(fdn.Error):
                    await caller.call("pay")
                await asyncio.sleep(0.08)

        calling = asyncio.create_task(call())
        try:
            yield cluster
        finally:
            calling.cancel()
            await asyncio.wait([calling])


async def reach(node, *outcomes):
    """Wait until the newest actions have these outcomes, the newest first."""
    for _ in range(150):
        actions = (await node.healing.history()).actions
        if tuple(it.outcome for it in actions[: len(outcomes)]) == outcomes:
            return
        await asyncio.sleep(1)
    raise AssertionError(actions)


async def slow_on_n2(node: fdn.Node) -> str:
    await asyncio.sleep(0.1 if node.name == "n2" else 0.002)
    return node.name


@virtual
async def test_an_ejected_instance_returns_without_a_majority_when_its_last_sibling_dies():
    async with shop(2, slow_on_n2, "eject", eject_s=600) as cluster:
        survivor = cluster["n2"]
        await reach(survivor, "helped")
        cluster.kill("n1")
        await cluster.advance(15)
        assert await survivor.call("pay", timeout=2) == "n2"


@pytest.mark.long
@virtual
async def test_an_ejection_stays_helped_when_the_slow_instance_returns_as_planned():
    async with shop(2, slow_on_n2, "eject", eject_s=40) as cluster:
        await reach(cluster[0], "helped", "helped")


@pytest.mark.long
@pytest.mark.parametrize("is_everywhere", [False, True])
@virtual
async def test_an_instance_is_not_ejected_for_siblings_that_refuse_more_calls(is_everywhere):
    calls = collections.Counter()

    async def pay(node: fdn.Node) -> None:
        calls[node.name] += 1
        await slow_on_n2(node)
        if calls[node.name] % 2 if is_everywhere else node.name == "n1":
            raise fdn.Denied("the token is not valid")

    async with shop(2, pay, "eject") as cluster:
        if is_everywhere:
            await reach(cluster[0], "helped")
            return
        await cluster.advance(40)
        assert not await cluster[0].healing.history()
        assert [it.obstacle for it in await cluster[0].healing.plan()] == ["its siblings refuse or fail more calls"]


async def deploy(cluster, folder, name, text):
    """Start or restart a node with this text in its file of values."""
    if name in [it.name for it in cluster.nodes]:
        await cluster.stop(name)
    (file := folder / f"{name}.toml").write_text(f"[config.shop]\n{text}")
    node = await cluster.start(name, parts={"config": {"values_file": str(file)}})
    return node.config(Shop)


@pytest.mark.long
@pytest.mark.parametrize("is_edited_later", [False, True])
@virtual
async def test_drift_leaves_a_kill_switch_in_one_file(tmp_path, is_edited_later):
    async with Cluster(2) as cluster:
        odd = await deploy(cluster, tmp_path, "n3", "" if is_edited_later else "is_on = false")
        assert [it.config(Shop).now.is_on for it in cluster.nodes] == [True, True, is_edited_later]
        (tmp_path / "n3.toml").write_text("[config.shop]\nis_on = false")
        await cluster[0].healing.enable("drift")
        await cluster.advance(45)
        assert not odd.now.is_on
        assert "config_drift:shop.is_on@n3" in [it.id for it in await cluster[0].problems.ls()]


@pytest.mark.long
@pytest.mark.parametrize(("fees", "wanted"), [((2, 2), 2), ((2, 3), 1)])
@virtual
async def test_a_drift_repair_is_drift_itself_once_no_node_has_its_value(tmp_path, fees, wanted):
    async with Cluster(0) as cluster:
        configs = [
            await deploy(cluster, tmp_path, f"w{number}", f"fee = {fee}") for number, fee in enumerate((1, 1, 9))
        ]
        assert [it.now.fee for it in configs] == [1, 1, 9]
        stray = cluster["w2"]
        await stray.ask("w0", "fdn.config.fix", {})
        for number, fee in enumerate(fees):
            assert not (await stray.ask("w2", "fdn.config.drift", {}))["drift"]
            await deploy(cluster, tmp_path, f"w{number}", f"fee = {fee}")
            await cluster.advance(25)
            assert configs[2].now.fee == 1  # no remedy is enabled
        assert len((await stray.ask("w2", "fdn.config.drift", {}))["drift"]) == 3
        await stray.healing.enable("drift")
        await cluster.advance(30)
        assert configs[2].now.fee == wanted
        assert ("config_drift:shop.fee@w0" in [it.id for it in await stray.problems.ls()]) == (wanted == 1)


@pytest.mark.long
@virtual
async def test_a_deployment_that_outdates_a_drift_repair_is_no_relapse(tmp_path):
    async with Cluster(0) as cluster:
        configs = [
            await deploy(cluster, tmp_path, f"w{number}", f"fee = {fee}") for number, fee in enumerate((9, 1, 1))
        ]
        assert [it.now.fee for it in configs] == [9, 1, 1]
        await cluster["w0"].healing.enable("drift")
        await reach(cluster["w0"], "helped")
        for name in ("w1", "w2"):
            await deploy(cluster, tmp_path, name, "fee = 2")
        await reach(cluster["w0"], "helped", "helped")
        assert configs[0].now.fee == 2


@pytest.mark.long
@virtual
async def test_a_drift_repair_that_breaks_its_node_is_undone_and_not_repeated(tmp_path):
    async def pay(node: fdn.Node) -> None:
        if (node.config(Shop).now.fee == 2) != (node.name == "n3"):
            raise OSError("the wrong schema")

    async with shop(2, pay, "drift") as cluster:
        canary = await deploy(cluster, tmp_path, "n3", "fee = 2")
        await reach(cluster[0], "undone")
        await cluster.advance(60)
        assert canary.now.fee == 2
        assert len(await cluster[0].healing.history()) == 1


@virtual
async def test_a_rollback_names_only_the_paths_that_it_takes_back():
    async def pay(node: fdn.Node) -> None:
        now = node.config(Shop).now
        if now.fee and now.batch and not now.is_on:
            raise OSError("switched off")

    async with shop(1, pay, "rollback") as cluster:
        await cluster.advance(10)
        await cluster[0].config(Shop).set(is_on=False, batch=99)
        await reach(cluster[0], "undone")
        assert {it.action.rpartition(" (")[2] for it in await cluster[0].healing.history()} == {"shop.batch)"}
