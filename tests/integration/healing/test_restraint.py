"""The healer restores no revoked value or secret, reverts no slow move, and repeats no futile experiment."""

import asyncio
import contextlib
import dataclasses
import random

import pytest

import fdn
from fdn.testing import Cluster, virtual


class Store(fdn.Config):
    cents: int = 1000
    host: str = "near"
    token: fdn.Secret = fdn.Secret("first")


@dataclasses.dataclass
class World:
    """The cluster, the share of the calls that fail on each node, and the values that calls have met."""

    cluster: Cluster | None = None
    failing: dict[str, float] = dataclasses.field(default_factory=dict)
    seen: set[tuple[int, str, str]] = dataclasses.field(default_factory=set)


@contextlib.asynccontextmanager
async def store(count, remedy="rollback"):
    app, world, rng = fdn.App("store"), World(), random.Random(1)

    @app.service("buy")
    async def buy(node: fdn.Node) -> None:
        now = node.config(Store).now
        world.seen.add((now.cents, now.host, now.token.reveal()))
        await asyncio.sleep(0.12 if now.host == "far" else 0.005)
        if now.host == "typo" or rng.random() < world.failing.get(node.name, 0):
            raise OSError("broken")

    async def call() -> None:
        while True:
            with contextlib.suppress(fdn.Error):
                await cluster[0].call("buy")
            await asyncio.sleep(0.2 / count)

    async with Cluster(count, app=app) as cluster, asyncio.TaskGroup() as group:
        await cluster[0].healing.enable(remedy)
        world.cluster = cluster
        calling = group.create_task(call())
        yield cluster[0], cluster[0].config(Store), world
        calling.cancel()


@virtual
async def test_an_outage_gets_one_experiment_and_no_revoked_price():
    async with store(1) as (node, config, world):
        await config.set(cents=10)
        await asyncio.sleep(10)
        await config.set(cents=1100)
        await config.set(cents=10)
        await config.rollback()
        await config.set(cents=1200)
        world.seen.clear()
        world.failing["n1"] = 0.5
        await asyncio.sleep(70)
        assert {cents for cents, _, _ in world.seen} == {1100, 1200}
        assert [it.outcome for it in await node.healing.history()] == ["undone"]
        assert "in vain" in (await node.healing.plan()).steps[0].obstacle


@pytest.mark.long
@virtual
async def test_a_new_healer_knows_the_revoked_price():
    async with store(3) as (node, config, world), asyncio.timeout(120):
        await config.set(cents=10, never_take_back=True)
        await config.set(cents=1000)
        await config.set(cents=1200)
        world.seen.clear()
        world.failing.update(n1=0.5, n2=0.5, n3=0.5)
        while len(world.seen) < 2:
            await world.cluster.advance(0.5)
        former = (await node.healing.plan()).healer
        world.cluster.partition([former], [it for it in world.failing if it != former])
        await asyncio.sleep(6)
        world.cluster.heal()
        await asyncio.sleep(40)
        assert (await node.healing.plan()).healer != former
        assert {cents for cents, _, _ in world.seen} == {1000, 1200}
        assert config.now.cents == 1200


@pytest.mark.parametrize("values", [{"host": "far", "cents": 5}, {"host": "typo", "token": "second"}])
@virtual
async def test_a_slow_move_or_a_new_secret_stays_whole_and_the_operator_gets_the_command(values):
    async with store(1) as (node, config, world):
        await asyncio.sleep(60)
        await config.set(values)
        world.seen.clear()
        await asyncio.sleep(45)
        assert len(world.seen) == 1
        assert [it.command for it in await node.healing.plan()] == ["fdn config rollback 0"]
        assert any("`fdn config rollback 0`" in it.sentence for it in await node.problems.ls())
        await config.rollback(0)
        await asyncio.sleep(25)
        assert "healing_stopped" not in [it.kind for it in await node.problems.ls()]
        assert not await node.healing.history()


@pytest.mark.long
@virtual
async def test_failing_text_is_taken_back_and_the_control_group_is_not_blamed():
    async with store(3) as (node, config, _):
        await asyncio.sleep(10)
        await config.set(host="typo")
        kinds = set()
        for _ in range(45):
            await asyncio.sleep(1)
            kinds.update(it.kind for it in await node.problems.ls())
        assert [it.outcome for it in await node.healing.history()] == ["helped"]
        assert "error_budget" in kinds
        assert "instance_worse" not in kinds


@pytest.mark.long
@virtual
async def test_two_bad_instances_get_one_ejection_each_with_both_sides_measured():
    async with store(3, "eject") as (node, _, world):
        world.failing.update(n2=0.5, n3=0.5)
        await asyncio.sleep(80)
        actions = (await node.healing.history()).actions
        assert sorted((it.target, it.outcome) for it in actions) == [("buy@n2", "undone"), ("buy@n3", "undone")]
        assert all(it.with_remedy.calls and it.without_remedy.calls for it in actions)


@pytest.mark.long
@virtual
async def test_a_correction_of_drift_that_is_rolled_back_stays_out(tmp_path):
    (tmp_path / "odd.toml").write_text("[config.store]\ncents = 1\n")
    async with Cluster(2, parts={"healing": {"drift_after_s": 0, "pause_s": 0}}) as cluster:
        await cluster.start("n3", parts={"config": {"values_file": str(tmp_path / "odd.toml")}})
        *_, config = [node.config(Store) for node in cluster.nodes]
        await cluster[0].healing.enable("drift")
        await asyncio.sleep(15)
        assert config.now.cents == 1000
        await config.rollback()
        await asyncio.sleep(30)
        assert config.now.cents == 1
        assert [it.obstacle for it in await cluster[0].healing.plan()] == ["an operator must choose the value"]
