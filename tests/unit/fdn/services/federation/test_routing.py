"""Which instance gets a call when a link is involved: matches, health, refusals and unknown services."""

import asyncio

import pytest

import fdn
from fdn.errors import NotFound
from fdn.testing import until, virtual
from tests.unit.fdn.services.federation.bridges import World


def app(*, is_healthy: bool = True, **options: object) -> fdn.App:
    made = fdn.App()

    @made.service("stock", checks=[fdn.Check("call:ping", every=0.5, fall=1)], **options)
    class Stock:
        async def ping(self) -> bool:
            return is_healthy

        async def where(self, context: fdn.Context) -> str:
            return context.node

    return made


async def nodes_of(caller: fdn.Node, target: str, **options: object) -> set[str]:
    return {await caller.call(target, **options) for _ in range(6)}


@pytest.mark.parametrize("is_reverse", [False, True])
@virtual
async def test_a_match_and_a_key_select_among_the_remote_instances(is_reverse: bool):
    async with World() as world:
        to_east = {"exports": ["stock"], "gateways": ["e1"] if is_reverse else []}
        await world.start("west", "w1", app(version="1"), east=to_east)
        await world.start("west", "w2", app(version="2", capabilities=["gpu"]))
        east = await world.start("east", "e1", west={"gateways": [] if is_reverse else ["w1"]})
        await asyncio.sleep(10)
        for match, wanted in {
            "version>=2": {"w2"},
            "version=1": {"w1"},
            "!gpu": {"w1"},
            "gpu?": {"w2"},
            "node=e1 & service=west.stock": {"w1", "w2"},
            "node!=e1 | gpu": {"w2"},
        }.items():
            assert await nodes_of(east, "west.stock.where", match=match) == wanted, match
        with pytest.raises(NotFound):
            await east.call("west.stock.where", match="version=1 & gpu")
        assert len(await nodes_of(east, "west.stock.where", key="tea")) == 1


async def with_same_names(world: World, west: fdn.App, east: fdn.App) -> fdn.Node:
    """Return the gateway of the east. Each cluster has an instance, and imports the other one."""
    both = {"exports": ["stock"], "same_names": True}
    await world.start("west", "w1", east=both)
    await world.start("west", "w2", west)
    gateway = await world.start("east", "e1", west={**both, "gateways": ["w1"]})
    await world.start("east", "e2", east)
    await asyncio.sleep(5)
    return gateway


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(
    ("is_west_healthy", "is_east_healthy", "wanted"), [(True, True, "e2"), (True, False, "w2"), (False, False, "w2")]
)
@virtual
async def test_a_call_leaves_critical_instances_once(is_west_healthy: bool, is_east_healthy: bool, wanted: str):
    async with World() as world:
        east = await with_same_names(world, app(is_healthy=is_west_healthy), app(is_healthy=is_east_healthy))
        assert await nodes_of(east, "stock.where") == {wanted}


@virtual
async def test_an_actors_calls_stay_with_a_critical_local_instance():
    async with World() as world:
        east = await with_same_names(world, app(), app(is_healthy=False, capabilities=["actor"]))
        assert east._directory.route("stock.where").nodes == (world["east"]["e2"].id,)


@virtual
async def test_a_call_that_cannot_dial_a_local_instance_crosses_the_link():
    async with World() as world:
        east = await with_same_names(world, app(), app())
        world.kill("east", "e2")
        assert await nodes_of(east, "stock.where") == {"w2"}


@virtual
async def test_a_gateway_that_starts_in_a_cut_names_the_link():
    async with World() as world:
        await world.start("east", "e1", west={"gateways": ["w1"]})
        caller = await world.start("east", "e2")
        await asyncio.sleep(5)
        (problem,) = await caller.problems.ls()
        assert "the link to cluster west is cut" in problem.sentence
        with pytest.raises(NotFound, match="the link to cluster west is cut"):
            await caller.call("west.stock.where")
        await world.start("west", "w1", app(), east={"exports": ["stock"]})
        await until(lambda: caller.registry.instances("west.stock"), "the link is up")
        await asyncio.sleep(5)
        assert not await caller.problems.ls()
