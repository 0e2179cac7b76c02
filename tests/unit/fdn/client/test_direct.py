"""A client with `direct=True` calls members past its own node."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

import fdn
from fdn.client.memory_socket import MemoryClientSocket
from fdn.settings import DataSettings
from fdn.testing import Cluster, virtual


def serve(node: fdn.Node, runs: list[Any], name: str = "job") -> None:
    async def job(value: Any = None) -> str:
        runs.append(value)
        if value == "hangs":
            await asyncio.Future()
        return node.name

    node.serve(name, job)


async def goes_directly(client: fdn.Client, cluster: Cluster, target: str = "job") -> bool:
    """Let the client look up and dial. Return whether its node then misses a call."""

    def forwarded() -> int:
        return sum(it.read().count for it in cluster[0]._dispatcher.recorder.meters() if it.activity == "call.out")

    for _ in range(3):
        await asyncio.sleep(0.2)
        before = forwarded()
        await client.call(target, timeout=0.1)
    return forwarded() == before


@contextlib.asynccontextmanager
async def scene() -> AsyncIterator[tuple[Any, Cluster, list[Any]]]:
    runs: list[Any] = []
    async with Cluster(3) as cluster, cluster.client(cluster[0], direct=True) as client:
        serve(cluster[1], runs)
        await asyncio.sleep(2)
        yield client, cluster, runs


@virtual
async def test_a_second_instance_gets_its_share_before_and_after_the_next_lookup():
    async with scene() as (client, cluster, runs):
        assert await goes_directly(client, cluster)
        serve(cluster[2], runs)
        for is_direct in (True, False):
            await asyncio.sleep(1 if is_direct else 10)
            assert await goes_directly(client, cluster) == is_direct
            assert sorted([await client.call("job") for _ in range(10)]) == ["n2"] * 5 + ["n3"] * 5
        assert await goes_directly(client, cluster, "job@n3")


@virtual
async def test_no_call_overtakes_a_cast():
    async with scene() as (client, cluster, runs):
        assert await goes_directly(client, cluster)
        runs.clear()
        for number in range(30):
            await (client.call if number % 3 else client.cast)("job", number)
        assert runs == list(range(30))
        assert await goes_directly(client, cluster)


@virtual
async def test_no_call_overtakes_a_large_cast_that_a_call_to_another_service_has_passed():
    runs: list[Any] = []
    slow = DataSettings(bulk_bytes_per_s=1e6)
    async with Cluster(2, data=slow) as cluster, cluster.client(cluster[0], direct=True) as client:
        serve(cluster[1], runs)
        serve(cluster[1], [], "other")
        await asyncio.sleep(2)
        assert await goes_directly(client, cluster)
        runs.clear()
        await client.cast("job", bytes(2_000_000))
        await client.call("other")
        await client.call("job", b"")
        assert [*map(len, runs)] == [2_000_000, 0]


@virtual
async def test_a_broken_connection_repeats_no_sent_call_and_fails_no_later_call():
    async with scene() as (client, cluster, runs):
        assert await goes_directly(client, cluster)
        call = asyncio.create_task(client.call("job", "hangs"))
        await asyncio.sleep(0.1)
        (shortcut,) = client._direct._connections.values()
        shortcut.access.client._sockets._open["data"].on_listener_closed()
        with pytest.raises(fdn.Unreachable) as lost:
            await call
        assert lost.value.facts["maybe_carried_out"]
        assert not await goes_directly(client, cluster)
        await asyncio.sleep(2)
        assert await goes_directly(client, cluster)
        assert runs.count("hangs") == 1


@virtual
async def test_a_silent_member_delays_no_call(monkeypatch):
    async with scene() as (client, cluster, _):
        await client.call("job")
        monkeypatch.setattr(MemoryClientSocket, "connect", lambda _: None)
        assert not await goes_directly(client, cluster)
        assert client._direct._connections


@virtual
async def test_calls_go_on_while_the_member_stops():
    async with scene() as (client, cluster, runs):
        assert await goes_directly(client, cluster)
        serve(cluster[2], runs)
        await asyncio.sleep(1)
        runs.clear()
        stopping = asyncio.create_task(cluster.stop(cluster[1]))
        for number in range(50):
            await client.call("job", number)
            await asyncio.sleep(0.01)
        await stopping
        assert runs == list(range(50))


@virtual
async def test_connections_are_bounded_and_an_idle_one_makes_room(monkeypatch):
    monkeypatch.setattr("fdn.client.direct._MEMBERS_MAX", 1)
    async with scene() as (client, cluster, runs):
        serve(cluster[2], runs, "other")
        await asyncio.sleep(2)
        assert await goes_directly(client, cluster)
        assert not await goes_directly(client, cluster, "other")
        await asyncio.sleep(70)
        assert await goes_directly(client, cluster, "other")
        (shortcut,) = client._direct._connections.values()
        await client.close()
        assert not shortcut.access.client._sockets._open
