"""The way back, on a virtual clock: the east dials, and the west uses its services."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from unittest import mock

import pytest

import fdn
from fdn.client.memory_socket import MemoryClientSocket
from fdn.errors import Denied, NotFound, RemoteError, Unreachable
from fdn.services.federation.federation_link import FederationLink
from fdn.services.federation.reverse_tunnel import ReverseTunnel
from fdn.testing import Cluster, until, virtual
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

    async def size(self, data: bytes) -> int:
        return len(data)

    async def fail(self) -> None:
        raise ValueError("no")

    async def slow(self, seconds: float = 60) -> None:
        await asyncio.sleep(seconds)


@app.service("secret")
async def secret() -> str:
    return "nobody's business"


async def linked(world: World) -> fdn.Node:
    """A node of the west that has the services of the east."""
    west = await world.start("west", "w1", east={"exports": []})
    await world.start("east", "e1", app, west={"gateways": ["w1"], "exports": ["math"]})
    await until(lambda: west.registry.instances("east.math"), "the west has them")
    return west


def delay_frames_to_clients(
    monkeypatch: pytest.MonkeyPatch, delay_s: Callable[[MemoryClientSocket, int], float]
) -> None:
    """Delay each frame by a function of its socket and size. Later frames of that connection wait behind it."""
    deliver, free_at = MemoryClientSocket.on_frame, {}

    def on_frame(socket: MemoryClientSocket, frame: bytes, attachments: Sequence[memoryview] = ()) -> None:
        loop = asyncio.get_running_loop()
        size = len(frame) + sum(map(len, attachments))
        free_at[socket] = max(loop.time(), free_at.get(socket, 0.0)) + delay_s(socket, size)
        loop.call_at(free_at[socket], deliver, socket, frame, attachments)

    monkeypatch.setattr(MemoryClientSocket, "on_frame", on_frame)


def link_of(gateway: fdn.Node, name: str) -> FederationLink:
    return gateway._parts.get("federation")._links[name]


async def with_two_gateways(world: World) -> tuple[fdn.Node, list[str]]:
    """Return a caller in the west, and the gateways of the west, beginning with the one that the east uses."""
    caller = await world.start("west", "w3")
    for name in ("w1", "w2"):
        await world.start("west", name, east={})
    east = await world.start("east", "e1", app, west={"gateways": ["w1", "w2"], "exports": ["math"]})
    await until(lambda: len(caller.registry.instances("east.math")) == 2, "both gateways offer it")
    return caller, sorted(["w1", "w2"], key=lambda name: name not in link_of(east, "west").state.gateway)


@pytest.mark.parametrize("fault", [Cluster.kill, Cluster.pause])
@virtual
async def test_the_gate_moves_away_from_a_dead_or_frozen_gateway(fault: Callable[[Cluster, str], None]):
    async with World() as world:
        caller, (used, _) = await with_two_gateways(world)
        fault(world["west"], used)
        await asyncio.sleep(10)
        assert await caller.call("east.math.add", [2, 3]) == 5


@virtual
async def test_the_gate_returns_after_a_reset_of_its_connections():
    async with World() as world:
        west = await linked(world)
        for cable in list(world["west"].network.cables):
            cable.reset("the NAT has a new address")
        await asyncio.sleep(10)
        assert await west.call("east.math.add", [2, 3]) == 5


@virtual
async def test_a_rolling_restart_of_the_dialled_gateways_fails_no_call():
    async with World() as world:
        caller, gateways = await with_two_gateways(world)

        async def restart() -> None:
            for name in gateways:
                await world["west"].stop(name)
                await world["west"].start(name)
                await asyncio.sleep(2)

        restarting = asyncio.create_task(restart())
        while not restarting.done():
            await caller.call("east.math.slow", 0.1)
        await restarting


@virtual
async def test_the_stop_of_one_dialling_gateway_fails_no_call():
    async with World() as world:
        west = await world.start("west", "w1", east={})
        await world.start("east", "e3", app)
        for name in ("e1", "e2"):
            await world.start("east", name, west={"gateways": ["w1"], "exports": ["math"]})
        await asyncio.sleep(5)
        calls = asyncio.gather(*(west.call("east.math.slow", 1.5) for _ in range(4)))
        await asyncio.sleep(0.1)
        await world["east"].stop("e1")
        await calls
        assert await west.call("east.math.add", [2, 3]) == 5


@virtual
async def test_a_large_call_on_a_thin_link_does_not_cut_it(monkeypatch: pytest.MonkeyPatch):
    delay_frames_to_clients(monkeypatch, lambda socket, size: size / 100_000)
    async with World() as world:
        west = await linked(world)
        assert await west.call("east.math.size", bytes(500_000), timeout=60) == 500_000


@virtual
async def test_a_link_comes_up_although_a_handshake_outlasts_a_poll(monkeypatch: pytest.MonkeyPatch):
    greeted = set()

    def delay_s(socket: MemoryClientSocket, size: int) -> float:
        is_first = socket not in greeted
        greeted.add(socket)
        return 2.0 if is_first else 0.3

    delay_frames_to_clients(monkeypatch, delay_s)
    async with World() as world:
        west = await linked(world)
        assert await west.call("east.math.add", [2, 3]) == 5


@virtual
async def test_a_passive_link_calls_no_missing_gate():
    async with World() as world:
        west = await world.start("west", "w1", app, east={"exports": ["math"]})
        east = await world.start("east", "e1", west={"gateways": ["w1"]})
        await asyncio.sleep(5)
        assert await east.call("west.math.add", [2, 3]) == 5
        assert [problem.id for problem in await west.problems.ls()] == []


@virtual
async def test_the_dialled_cluster_can_call_back():
    async with World() as world:
        west = await linked(world)
        assert await west.call("east.math.add", [2, 3]) == 5
        assert [n async for n in west.stream("east.math.count", 5, returns=int)] == [0, 1, 2, 3, 4]
        assert await west.call("east.math.total", items=[1, 2, 3]) == 6
        await west.cast("east.math.add", [2, 3])
        with pytest.raises(RemoteError, match="no"):
            await west.call("east.math.fail")


@virtual
async def test_only_what_is_exported_gets_through():
    async with World() as world:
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
async def test_when_nobody_is_connected_any_more_the_link_is_cut():
    async with World() as world:
        west = await linked(world)
        under_way = asyncio.create_task(west.call("east.math.slow", timeout=50))
        await asyncio.sleep(1)
        world.kill("east", "e1")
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
