"""The healer on a virtual clock: each remedy, the dry run, and the shared limits."""

import asyncio
import contextlib
from typing import Annotated
from unittest.mock import AsyncMock

import pytest

import fdn
from fdn.services.healing.node_remedies import ReplaceRemedy
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, virtual

ROUND_ROBIN = {"pay": fdn.Policy(balance="round-robin")}


class Shop(fdn.Config):
    is_broken: bool = False
    batch: int = 16
    banner: str = ""
    is_on: Annotated[bool, fdn.option(never_take_back=True)] = True


def make_app(delays: dict[str, float], served: list[str]) -> fdn.App:
    app = fdn.App("shop")

    @app.service("pay")
    async def pay(node: fdn.Node) -> None:
        served.append(node.name)
        await asyncio.sleep(delays.get(node.name, 0.002))
        now = node.config(Shop).now
        if now.is_broken or not now.is_on or delays.get("database") or ("flaky" in delays and len(served) % 35 == 0):
            raise OSError("broken")

    @app.service("front")
    async def front(node: fdn.Node) -> str:
        return node.config(Shop).now.banner

    return app


@contextlib.asynccontextmanager
async def shop(count: int = 3, **settings):
    """Yield a cluster under steady calls, each node's delay, and the names of the nodes that have served."""
    delays, served = {}, []
    async with Cluster(count, app=make_app(delays, served), services=ROUND_ROBIN, **settings) as cluster:

        async def call() -> None:
            while True:
                with contextlib.suppress(fdn.Error):
                    await cluster[0].call("pay")
                await asyncio.sleep(0.08)

        calling = asyncio.create_task(call())
        try:
            yield cluster, delays, served
        finally:
            calling.cancel()
            await asyncio.wait([calling])


async def outcome(cluster: Cluster, wanted: str, node: int = 0):
    """Return the newest action, once it has the outcome `wanted`."""
    for _ in range(60):
        await cluster.advance(2)
        actions = (await cluster[node].healing.history()).actions
        if actions and actions[0].outcome == wanted:
            return actions[0]
    raise AssertionError((wanted, actions, await cluster[node].healing.plan(), await cluster[node].problems.ls()))


@pytest.mark.long
@virtual
async def test_a_slow_instance_is_first_only_planned_then_ejected_and_tried_again():
    async with shop(parts={"healing": {"eject_s": 20}}) as (cluster, delays, served):
        healing = cluster[0].healing
        assert not await healing.plan()
        delays["n2"] = 0.1
        await outcome(cluster, "right")
        (step,) = await healing.plan()
        assert (step.remedy, step.target, step.enabled, step.obstacle) == ("eject", "pay@n2", False, "")
        assert (await healing.history()).summary == "would have acted once, rightly once"
        assert "n2" in served[-5:]

        await healing.enable(" Eject,")
        action = await outcome(cluster, "helped")
        assert "n2" not in served[-50:]
        assert action.with_remedy.bad == 0 < action.without_remedy.bad
        journal = [it for node in cluster.nodes for it in node._journal.recent(("healing",), 0)]
        assert any(it.cause == action.why and "begins" in it.text for it in journal)
        delays.clear()
        await cluster.advance(35)
        assert "n2" in served[-5:]
        assert len(await healing.history()) == 2


@pytest.mark.long
@virtual
async def test_a_sudden_slowness_is_listed_before_a_batch_of_rare_calls_is_full():
    delays = {}
    async with Cluster(2, app=make_app(delays, []), services=ROUND_ROBIN) as cluster:
        for number in range(44):
            delays["n2"] = 0.002 if number < 26 else 0.2
            await cluster[0].call("pay")
            await cluster.advance(0.5)
            listed = await cluster[0].problems.ls()
        assert [it.id for it in listed] == ["instance_worse:pay@n2"]


@virtual
async def test_the_switch_ends_the_action_and_brings_an_ejected_instance_back():
    async with shop(parts={"healing": {"enable": "all"}}) as (cluster, delays, served):
        delays["n3"] = 0.1
        await outcome(cluster, "running")
        await cluster.advance(1)
        assert not (await cluster[1].healing.disable()).watching
        assert [it.outcome for it in await cluster[0].healing.history()] == ["stopped"]
        await cluster.advance(2)
        assert "n3" in served[-5:]
        assert not (await cluster[0].healing.plan()).policy.watching


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(
    ("values", "outages_s", "wanted"),
    [
        ({"is_broken": True}, (), "helped"),
        ({"is_broken": False}, (10,), "undone"),  # the errors end in time by chance
        ({"banner": "sale"}, (16,), ""),  # only another service reads that path
    ],
)
@virtual
async def test_a_release_stays_back_only_if_the_failing_code_reads_it_and_recovers(values, outages_s, wanted):
    async with shop(1, parts={"healing": {"enable": ["all"]}, "alerts": {"notify": "always"}}) as (cluster, delays, _):
        node, config = cluster[0], cluster[0].config(Shop)
        await cluster.advance(10)
        await config.set(**values, batch=99)
        await node.call("front")
        for index, seconds in enumerate(outages_s):
            delays["database"] = index % 2 == 0
            await cluster.advance(seconds)
        if not wanted:
            (step,) = await node.healing.plan()
            assert step.obstacle.endswith("no code of pay or its callers has read release 1")
        delays.clear()
        await cluster.advance((36 if wanted else 16) if outages_s else 50)
        assert [it.outcome for it in await node.healing.history()] == [wanted] * bool(wanted)
        assert config.now.batch == (16 if wanted == "helped" else 99)
        events = (await node.ask("n1", "fdn.alerts.history", {"match": "healing_action"}))["history"]
        told = [it["alert"]["subject"] for it in events if it["told"]]
        assert told[:1] + told[-1:] == ["1/begun", f"1/{wanted}"] * bool(wanted)
        assert not await node.problems.ls()


async def trial(cluster: Cluster) -> None:
    """Release a bad value, and return when the healer has taken it back on some nodes only."""
    await cluster[0].healing.enable("rollback")
    await cluster[0].config(Shop).set(is_broken=True)
    async with asyncio.timeout(30):
        while len(set(broken(cluster))) < 2:
            await cluster.advance(0.5)


def broken(cluster: Cluster) -> list[bool]:
    return [node.config(Shop).now.is_broken for node in cluster.nodes]


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize(
    ("order", "stays"),
    [
        (lambda node: node.config(Shop).set(is_broken=True, base=1), True),
        (lambda node: node.config(Shop).set(batch=1, first=0.5), True),
        (lambda node: node.config(Shop).rollback(), False),
        (lambda node: node.healing.disable(), True),
    ],
)
@virtual
async def test_an_operator_ends_the_healers_trial_at_once(order, stays):
    async with shop(2) as (cluster, _, _):
        await trial(cluster)
        await order(cluster[1])
        for _ in range(12):
            await cluster.advance(1)
            assert broken(cluster) == [stays] * 2
        assert [it.outcome for it in await cluster[0].healing.history()] == ["stopped"]


@pytest.mark.parametrize("values", [{"is_on": False}, {"is_broken": True, "never_take_back": True}])
@virtual
async def test_a_marked_field_or_release_is_never_touched(values):
    async with shop(1, parts={"healing": {"enable": ["all"]}}) as (cluster, _, _):
        await cluster[0].config(Shop).set(**values)
        await cluster.advance(20)
        assert [it.id for it in await cluster[0].problems.ls()] == ["error_budget:pay"]
        assert not await cluster[0].healing.history()


@pytest.mark.long
@virtual
async def test_a_new_healer_begins_the_experiment_again():
    async with shop(3) as (cluster, _, _):
        await trial(cluster)
        former = (await cluster[0].healing.plan()).healer
        others = [it.name for it in cluster.nodes if it.name != former]
        cluster.partition([former], others)
        await cluster.advance(6)
        cluster.heal()
        action = await outcome(cluster, "helped")
        assert (action.releases, broken(cluster)) == ((1,), [False] * 3)
        assert (await cluster[0].healing.plan()).healer != former
        await cluster[0].config(Shop).set(is_broken=True, base=1)
        await cluster.advance(14)
        assert broken(cluster) == [True] * 3


@virtual
async def test_a_problem_that_ends_by_itself_cancels_the_dry_runs_right():
    async with shop(1) as (cluster, delays, _):
        await cluster[0].healing.enable()
        await cluster[0].config(Shop).set(is_broken=False)
        delays["database"] = 1
        await outcome(cluster, "right")
        delays.clear()
        assert "ended by itself" in (await outcome(cluster, "needless")).result


@virtual
async def test_a_hot_actor_is_named_and_its_forwarded_calls_count_once():
    app = fdn.App("shop")

    @app.actor("cart")
    class Cart:
        async def add(self) -> None:
            await asyncio.sleep(0.15)

    async with Cluster(2, app=app) as cluster, asyncio.TaskGroup() as calls:
        for number in range(130):
            calls.create_task(cluster[number % 2].call(f"cart.add@n{1 + number % 2}", {"key": "sale"}, timeout=20))
            await asyncio.sleep(0.12)
        assert [(it.id, it.node) for it in await cluster[0].problems.ls()] == [("hot_key:cart/sale", "")]
        await asyncio.sleep(6)
        counts = await cluster[0].metrics.query("fdn_messages_total", where={"service": "cart"}, by=["direction"])
        assert [it.value for it in counts.series] == [130, 130]


@pytest.mark.long
@virtual
async def test_mild_errors_from_before_a_release_do_not_hide_its_regression():
    async with shop(1, parts={"healing": {"enable": ["rollback"]}}) as (cluster, delays, _):
        delays["flaky"] = 1
        await cluster.advance(30)
        assert [(it.id, it.level) for it in await cluster[0].problems.ls()] == [("error_budget:pay", "notice")]
        await cluster[0].config(Shop).set(is_broken=True)
        assert (await outcome(cluster, "helped")).target == "release 1"


@virtual
async def test_drift_is_corrected(tmp_path):
    async with Cluster(2) as cluster:
        (tmp_path / "odd.toml").write_text("[config.shop]\nbatch = 1\n")
        odd = await cluster.start("n3", parts={"config": {"values_file": str(tmp_path / "odd.toml")}})
        assert [node.config(Shop).now.batch for node in cluster.nodes] == [16, 16, 1]
        await cluster[0].healing.enable("drift")
        assert (await outcome(cluster, "helped")).problems == ("config_drift:shop.batch@n3",)
        assert odd.config(Shop).now.batch == 16


@pytest.mark.long
@virtual
async def test_a_dead_healers_vote_and_copy_are_replaced_and_its_late_order_is_refused():
    slow = {"streaming": {"repair_after_s": 3600}, "healing": {"enable": ["replace"]}}
    async with Cluster(4, parts=slow, consensus=ConsensusSettings(voters_target=3, dead_after_s=3600)) as cluster:
        await cluster[0].streams.create("orders", "orders.>")
        await cluster.advance(10)
        former = cluster[(await cluster[0].healing.plan()).healer]
        other = next(index for index, it in enumerate(cluster.nodes) if it is not former)
        cluster.kill(former)
        action = await outcome(cluster, "running", other)
        with pytest.raises(fdn.Conflict, match="not in force"):
            await cluster[other].ask(cluster[other].name, "fdn.heal.act", {"number": 1, "healer": former.id})
        assert "vote" in action.action
        await outcome(cluster, "helped", other)
        await cluster.advance(5)
        assert [it.id for it in await cluster[other].problems.ls()] == [f"node_gone:{former.name}"]


@virtual
async def test_replace_waits_while_a_supervisor_reports_the_start_of_its_node():
    slow = {"streaming": {"repair_after_s": 3600}, "healing": {"enable": ["replace"], "replace_after_s": 2}}
    async with Cluster(4, parts=slow, consensus=ConsensusSettings(voters_target=3, dead_after_s=3600)) as cluster:
        await cluster[0].streams.create("orders", "orders.>")
        await cluster.advance(10)
        victim = (await cluster[0].healing.plan()).healer
        other = next(index for index, it in enumerate(cluster.nodes) if it.name != victim)
        node = cluster[other]
        cluster.kill(victim)
        for _ in range(20):
            assert not await node.ask(node.name, "fdn.heal.frozen", {"name": victim, "is_starting": True})
            await cluster.advance(1)
        (step,) = await node.healing.plan()
        assert "its supervisor reports the start" in step.obstacle
        assert not (await node.healing.history()).actions
        assert (await outcome(cluster, "helped", other)).remedy == "replace"


@pytest.mark.long
@pytest.mark.parametrize(
    ("fourth", "given"),
    [({}, "vote and copies"), ({"stateless": True}, ""), ({"parts": {"streaming": {"stores": False}}}, "vote")],
)
@virtual
async def test_replace_needs_a_spare_that_stores_and_takes_no_credit_for_a_return(fourth, given, monkeypatch):
    has_spare = bool(given)
    monkeypatch.setattr(ReplaceRemedy, "act", AsyncMock())  # the copies are still missing when the node returns
    slow = {"streaming": {"repair_after_s": 3600}, "healing": {"enable": ["replace"], "replace_after_s": 2}}
    async with Cluster(3, parts=slow, consensus=ConsensusSettings(voters_target=3, dead_after_s=3600)) as cluster:
        await cluster[0].streams.create("orders", "orders.>")
        await cluster.advance(2)
        await cluster.start("w1", **fourth)
        await cluster.advance(3)
        cluster.partition(["n1", "n2", "w1"], ["n3"])
        await cluster.advance(20)
        plan = await cluster[0].healing.plan()
        assert [it.obstacle[:15] for it in plan] == ["no spare member"] * (not has_spare)
        cluster.heal()
        await cluster.advance(10)
        actions = (await cluster[0].healing.history()).actions
        assert [(it.outcome, it.result[:12]) for it in actions] == [("stopped", "n3 came back")] * has_spare
        assert all(it.action == f"give the {given} of n3 to other members" for it in actions)


@virtual
async def test_the_healer_stops_at_its_budget_and_reports_it():
    async with shop(parts={"healing": {"enable": ["all"], "actions_max": 0}}) as (cluster, delays, _):
        delays["n2"] = 0.1
        await cluster.advance(25)
        plan = await cluster[0].healing.plan()
        assert [it.obstacle[:23] for it in plan] == ["the budget of 0 actions"]
        assert "healing_stopped" in [it.id for it in await cluster[0].problems.ls()]
        assert not await cluster[0].healing.history()


@virtual
async def test_a_minority_plans_and_does_nothing():
    async with Cluster(3) as cluster:
        await cluster[0].healing.enable("all")
        await cluster.advance(10)
        cluster.partition(["n1"], ["n2"], ["n3"])
        await cluster.advance(30)
        assert (await cluster[0].healing.plan()).stopped == "consensus has no majority"
        cluster.heal()
        await cluster.advance(20)
        assert not await cluster[0].healing.history()
        with pytest.raises(fdn.BadRequest, match='did you mean "restart"'):
            await cluster[0].healing.enable("restrat")


@virtual
async def test_an_operator_cannot_promote_the_healers_trial():
    async with shop(3) as (cluster, _, _):
        await trial(cluster)
        with pytest.raises(fdn.NotFound, match="no release is on trial"):
            await cluster[0].config(Shop).promote()


@virtual
async def test_a_bad_release_is_tried_alone_although_an_earlier_suspect_has_set_its_field():
    async with shop(1, parts={"healing": {"enable": ["rollback"]}}) as (cluster, _, _):
        config = cluster[0].config(Shop)
        await config.set(is_broken=True, never_take_back=True)
        await cluster.advance(0.3)
        await config.set(is_broken=False)
        await cluster.advance(1)
        await config.set(is_broken=True)
        assert (await outcome(cluster, "helped")).releases == (3,)
