"""The way back, on a virtual clock: the east dials, and the west uses its services."""

import asyncio
from collections.abc import AsyncIterator
from unittest import mock

import pytest

import fdn
from fdn.errors import Denied, NotFound, RemoteError, Unreachable
from fdn.services.federation.reverse_tunnel import ReverseTunnel
from fdn.testing import until, virtual
from tests.unit.fdn.services.federation.bridges import World

app = fdn.App()


@app.service("math")
class Math:
    async def add(self, a: int, b: int) -> int:
        return a + b

    async def count(self, n: int) -> AsyncIterator[int]:
        for number in range(n):
            yield number

    async def total(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    async def fail(self) -> None:
        raise ValueError("no")

    async def slow(self) -> None:
        await asyncio.sleep(60)


@app.service("secret")
async def secret() -> str:
    return "nobody's business"


async def linked(world: World) -> fdn.Node:
    """A node of the west that has the services of the east."""
    west = await world.start("west", "w1", east={"exports": []})
    await world.start("east", "e1", app, west={"gateways": ["w1"], "exports": ["math"]})
    await until(lambda: west.registry.instances("east.math"), "the west has them")
    return west


@virtual
async def test_the_dialled_cluster_can_call_back(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        west = await linked(world)
        assert await west.call("east.math.add", [2, 3]) == 5
        assert [n async for n in west.stream("east.math.count", 5, returns=int)] == [0, 1, 2, 3, 4]
        assert await west.call("east.math.total", items=[1, 2, 3]) == 6
        await west.cast("east.math.add", [2, 3])
        with pytest.raises(RemoteError, match="no"):
            await west.call("east.math.fail")


@virtual
async def test_only_what_is_exported_gets_through(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        west = await linked(world)
        with pytest.raises(NotFound):
            await west.call("east.secret")
        for target in ("secret", "math.add@e1", "fdn.blobs.get"):
            with pytest.raises(Denied, match="is not exported"):
                await west.call("federation.east.ask", [target, None, {}, 1.0])
            with pytest.raises(Denied, match="is not exported"):
                async for _ in west.stream("federation.east.converse", [target, None, {}, 1.0, False], items=[]):
                    pass


@virtual
async def test_when_nobody_is_connected_any_more_the_link_is_cut(monkeypatch: pytest.MonkeyPatch):
    async with World(monkeypatch) as world:
        west = await linked(world)
        under_way = asyncio.create_task(west.call("east.math.slow", timeout=50))
        await asyncio.sleep(1)
        for name in ("federation.east.ask", "federation.east.converse"):
            await west.withdraw(name)
        with pytest.raises((Unreachable, fdn.Cancelled)):
            await under_way
        await until(lambda: west._parts.get("federation")._links["east"].state.state == "cut", "it is noticed")
        with pytest.raises(Unreachable, match="no gateway of cluster 'east' has a connection to this one"):
            await west.call("east.math.add", [2, 3])


@virtual
async def test_the_return_route_distinguishes_link_failures_from_remote_errors():
    here = mock.Mock(loop=asyncio.get_running_loop(), is_member=lambda node: False)
    way, remote = ReverseTunnel("west", here), NotFound("no such order")
    remote.node = "w1"

    async def abandoned(*args):
        await way.abandon(Unreachable("closed"))
        await asyncio.Event().wait()

    cases = (remote, NotFound), (NotFound("gate"), Unreachable), (TimeoutError, TimeoutError), (abandoned, Unreachable)
    for effect, wanted in cases:
        here.caller.call = mock.AsyncMock(side_effect=effect)
        with pytest.raises(wanted) as raised:
            await way.ask("a.b", None, 1.0, {})
    assert raised.value.facts["maybe_carried_out"]
