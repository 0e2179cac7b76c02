"""Balancing in whole nodes, over the in-memory transport and on a virtual clock."""

import asyncio
import collections
import contextlib
from collections.abc import AsyncIterator, Mapping
from typing import Any

import pytest

import fdn
from fdn.runtime.diagnostics.facts import Fact, InstanceEjected, InstanceReturned
from fdn.testing import Cluster
from tests.unit.fdn.harness import World, until, virtual


class Who:
    """Says who it is, after a time of its own."""

    def __init__(self, node: fdn.Node) -> None:
        self.node = node

    async def name(self) -> str:
        await asyncio.sleep(DELAYS.get(self.node.name, 0.001))
        if self.node.name in BROKEN:
            raise ValueError("broken")
        return self.node.name


DELAYS: dict[str, float] = {}
BROKEN: set[str] = set()


def app() -> fdn.App:
    DELAYS.clear()
    BROKEN.clear()
    made = fdn.App()
    made.service("who")(Who)
    return made


async def started(
    world: World, policies: Mapping[str, fdn.Policy], tags: tuple[str, ...] = (), count: int = 3
) -> fdn.Node:
    """A caller and `count` instances."""
    served = app()
    for number in range(count):
        await world.start(f"s{number}", served, tags=(f"zone={'eu' if number else 'us'}",))
    caller = await world.start("caller", services=policies, tags=tags)
    await world.settle()
    return caller


async def answers(node: fdn.Node, count: int, pause_s: float = 0.002, **options: Any) -> collections.Counter[str]:
    """Calls that begin one after the other, whatever becomes of those before."""
    calls = []
    for _ in range(count):
        calls.append(asyncio.create_task(node.call("who.name", **options)))
        await asyncio.sleep(pause_s)
    got = await asyncio.gather(*calls, return_exceptions=True)
    return collections.Counter(one if isinstance(one, str) else type(one).__name__ for one in got)


async def told(facts: AsyncIterator[Fact]) -> Fact:
    """The next fact of ours."""
    return await anext(fact async for fact in facts if isinstance(fact, InstanceEjected | InstanceReturned))


@virtual
async def test_a_slow_instance_is_spared_by_a_policy_of_the_settings() -> None:
    async with World() as world:
        caller = await started(world, {"who": fdn.Policy(balance="peak-ewma")})
        DELAYS["s1"] = 0.2
        got = await answers(caller, 600)
        assert got["s1"] < 30
        assert got.total() == 600


@virtual
async def test_the_same_for_single_calls() -> None:
    async with World() as world:
        caller = await started(world, {})
        DELAYS["s1"] = 0.2
        assert (await answers(caller, 300))["s1"] == 100
        assert (await answers(caller, 300, policy=fdn.Policy(balance="least-loaded")))["s1"] < 30


@virtual
async def test_near_instances_come_first() -> None:
    async with World() as world:
        caller = await started(world, {"*": fdn.Policy(prefer="zone")}, tags=("zone=eu",))
        assert set(await answers(caller, 30)) == {"s1", "s2"}


@virtual
async def test_a_failing_instance_is_ejected_and_comes_back() -> None:
    async with World() as world:
        caller = await started(world, {"who": fdn.Policy(eject_after=3, eject_s=1.0)})
        facts = caller.facts()
        BROKEN.add("s2")
        got = await answers(caller, 300)
        assert got["RemoteError"] <= 4
        BROKEN.clear()
        await asyncio.sleep(1.0)
        assert (await answers(caller, 30))["s2"] >= 9
        one, other = await told(facts), await told(facts)
        assert isinstance(one, InstanceEjected)
        assert isinstance(other, InstanceReturned)
        assert (one.service, one.name, one.for_s) == ("who", "s2", 1.0)
        stats = (await caller.stats()).services.services["who"]
        assert {one.state for one in stats.instances.values()} == {"in"}


@virtual
async def test_without_a_policy_nothing_is_watched() -> None:
    async with World() as world:
        caller = await started(world, {})
        await answers(caller, 10)
        assert not (await caller.stats()).services.services


@virtual
async def test_casts_and_streams_use_the_same_balancing() -> None:
    async with World() as world:
        caller = await started(world, {"*": fdn.Policy(prefer="zone")}, tags=("zone=us",))
        for _ in range(5):
            assert [name async for name in caller.stream("who.name")] == ["s0"]


@virtual
async def test_instances_that_leave_are_forgotten() -> None:
    async with World() as world:
        caller = await started(world, {"who": fdn.Policy(balance="p2c")})
        await answers(caller, 30)
        await world.nodes[0].stop()
        await until(lambda: len(caller.reachable()) == 3)
        assert set(await answers(caller, 30)) == {"s1", "s2"}


@virtual
async def test_only_matching_instances_are_called() -> None:
    async with World() as world:
        for name, capabilities in (("cpu", ()), ("gpu-1", ("gpu",)), ("gpu-2", ("gpu",))):
            app = fdn.App()
            app.service("who", capabilities=capabilities)(Who)
            await world.start(name, app)
        caller = await world.start("caller")
        await world.settle()
        for policy in (None, fdn.Policy(balance="p2c"), fdn.Policy(retries=1)):
            assert set(await answers(caller, 20, match="gpu", policy=policy)) == {"gpu-1", "gpu-2"}
        assert [name[:3] async for name in caller.stream("who.name", match="gpu")] == ["gpu"]
        await caller.cast("who.name", match="gpu")
        with pytest.raises(fdn.NotFound, match="matches 'tpu'"):
            await caller.call("who.name", match="tpu", policy=fdn.Policy(retries=1))


@virtual
async def test_queue_groups_go_by_the_policy_of_their_name() -> None:
    async with World() as world:
        got: collections.Counter[str] = collections.Counter()
        app = fdn.App()

        @app.subscribe("orders.*", queue="billing")
        async def bill(number: int, node: fdn.Node) -> None:
            got[node.name] += 1

        for name, zone in (("near-1", "eu"), ("near-2", "eu"), ("far", "us")):
            await world.start(name, app, tags=(f"zone={zone}",))
        services = {"billing": fdn.Policy(prefer="zone")}
        publisher = await world.start("publisher", services=services, tags=("zone=eu",))
        await world.settle()
        for number in range(20):
            await publisher.publish("orders.new", number)
        await until(lambda: got.total() == 20)
        assert got == {"near-1": 10, "near-2": 10}


@virtual
async def test_a_call_policy_decides_ejection_where_the_settings_do_not() -> None:
    async with World() as world:
        caller = await started(world, {})
        BROKEN.add("s2")
        lenient, strict = fdn.Policy(eject_after=0), fdn.Policy(eject_after=1)
        assert (await answers(caller, 60, policy=lenient))["RemoteError"] == 20
        assert (await answers(caller, 60, policy=strict))["RemoteError"] <= 2


@virtual
async def test_streams_count_by_their_first_reply() -> None:
    async with World() as world:
        caller = await started(world, {"who": fdn.Policy(balance="peak-ewma", eject_after=2)})
        DELAYS["s1"] = 0.2
        BROKEN.add("s2")
        names = []
        for _ in range(40):
            with contextlib.suppress(fdn.RemoteError):
                names += [name async for name in caller.stream("who.name")]
        assert names.count("s0") > 30
        async with caller.stream("who.name"):
            pass  # left before anything was read
        await asyncio.sleep(0.01)  # whoever watches is told in the next turn of the loop
        seen = (await caller.stats()).services.services["who"].instances.values()
        assert [one.calls for one in seen] == [0, 0, 0]


@virtual
async def test_an_instance_that_comes_back_is_a_newcomer_with_a_clean_record() -> None:
    async with World() as world:
        caller = await started(world, {"who": fdn.Policy(slow_start_s=60.0, eject_after=3, eject_s=600.0)})
        BROKEN.add("s1")
        await answers(caller, 30)
        BROKEN.clear()
        again = world.nodes[1]
        await again.withdraw("who")
        await until(lambda: len(caller.registry.instances("who")) == 2)
        again.serve("who", Who(again))
        await until(lambda: len(caller.registry.instances("who")) == 3)
        assert 0 < (await answers(caller, 60))["s1"] < 10


@virtual
async def test_nothing_is_kept_of_a_service_that_is_gone() -> None:
    async with World() as world:
        caller = await started(world, {"*": fdn.Policy(balance="p2c")}, count=1)
        await answers(caller, 3)
        assert (await caller.stats()).services.services.keys() == {"who"}
        await world.nodes[0].withdraw("who")
        await until(lambda: not caller.registry.instances("who"))
        assert not (await caller.stats()).services.services


@virtual
async def test_a_node_without_the_service_reports_it_whatever_the_policy() -> None:
    async with World() as world:
        caller = await started(world, {"who": fdn.Policy(balance="hash")}, count=1)
        with pytest.raises(fdn.NotFound):
            await caller.call("who.name@caller", key="k")


@pytest.mark.parametrize("balance", ["least-loaded", "p2c"])
@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_stream_counts_as_load_until_it_ends(balance, is_client):
    made = fdn.App()

    @made.service("tokens")
    async def tokens(context: fdn.Context) -> AsyncIterator[str]:
        yield context.node
        await asyncio.sleep(60)

    async with Cluster(2, app=made, services={"tokens": fdn.Policy(balance=balance)}) as cluster:
        caller = cluster.client("n1") if is_client else cluster[0]
        held = [caller.stream("tokens@n1") for _ in range(6)]
        added = [caller.stream("tokens") for _ in range(6)]
        assert [await anext(it) for it in held + added] == ["n1"] * 6 + ["n2"] * 6
        for stream in held:
            await stream.aclose()
        await asyncio.sleep(1)
        later = [caller.stream("tokens") for _ in range(6)]
        assert [await anext(it) for it in later] == ["n1"] * 6
