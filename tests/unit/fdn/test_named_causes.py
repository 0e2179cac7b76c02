"""Errors and logs name the cause of a refusal or a timeout, and values keep their meaning."""

import asyncio
import datetime

import numpy
import pytest

import fdn
from fdn.client.partition_failover import _Side
from fdn.settings import ReplicaSettings
from fdn.testing import Cluster, until, virtual
from fdn.values.arrays import listed


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_timeout_names_a_nested_lock_and_a_barriers_parties(is_client):
    async with Cluster(1) as cluster, cluster.client() as client:
        user = client if is_client else cluster[0]
        async with user.lock("a"):
            with pytest.raises(fdn.DeadlineExceeded, match="not reentrant"):
                await user.lock("a").acquire(timeout=1)
        with pytest.raises(fdn.DeadlineExceeded, match="have arrived are driver"):
            await user.barrier("b", 2, party="driver").wait(timeout=1)


@pytest.mark.parametrize("concurrency", [1, 3])
@virtual
async def test_a_full_service_that_calls_itself_is_named(concurrency, caplog):
    async def count(depth: int, node: fdn.Node) -> int:
        return depth and await node.call("count", depth - 1)

    async with Cluster(2) as cluster:
        cluster[0].serve("count", count, concurrency=concurrency)
        await asyncio.sleep(1)
        with pytest.raises(fdn.DeadlineExceeded):
            await cluster[1].call("count", concurrency)
        await asyncio.sleep(1)
    assert caplog.text.count("service count calls itself") == 1


@virtual
async def test_full_registers_refuse_at_once():
    async with Cluster(3, replicas=ReplicaSettings(registers_max=1)) as cluster:
        carts = cluster[0].quorum("carts", ("n1", "n2", "n3"))
        await carts.write("a", b"")
        with pytest.raises(fdn.Overloaded, match="no room on"):
            await asyncio.wait_for(carts.write("b", b"", timeout=60), 1)


@virtual
async def test_an_oversized_value_gets_no_advice_about_streams():
    async with Cluster(1) as cluster, cluster.client() as client:
        with pytest.raises(fdn.BadRequest, match="split the value"):
            await client.kv.put("a", bytes(20_000_000))


@virtual
async def test_a_handler_changes_only_its_own_headers():
    seen = []

    async def take(_: int, context: fdn.Context) -> None:
        seen.append(context.headers.pop("user", None))

    async with Cluster(1) as cluster:
        for pattern in ("a.b", "a.*"):
            await cluster[0].subscribe(pattern, take)
        with fdn.headers({"user": "ann"}):
            await cluster[0].publish("a.b", 1)
        await until(lambda: len(seen) == 2)
    assert seen == ["ann", "ann"]


@virtual
async def test_a_time_span_never_arrives_as_an_integer():
    async def seconds(span: datetime.timedelta) -> float:
        return span.total_seconds()

    async with Cluster(1) as cluster, cluster.client() as client:
        cluster[0].serve("seconds", seconds)
        for caller in (cluster[0], client):
            assert await caller.call("seconds", numpy.timedelta64(2 * 10**9, "ns")) == 2
            for unit in ("ns", "M", "Y"):
                with pytest.raises(fdn.BadRequest, match="no timedelta equals"):
                    await caller.call("seconds", numpy.timedelta64(5, unit))
    assert listed(numpy.array([[1000, 5]], "m8[ns]")) == [[datetime.timedelta(microseconds=1), "5 nanoseconds"]]


@pytest.mark.parametrize(("voters", "lost"), [(2, 0), (1, 1)])
@virtual
async def test_a_leaderless_side_with_the_majority_delays_no_event(voters, lost):
    async with Cluster(1) as cluster, cluster.client() as client:
        client._core.failover._own_side = _Side(True, (voters, 2), {"n3": ""}, frozenset(), frozenset())
        assert bool(client._core.failover.on_one_way(1.0, 1.0)) == bool(lost)
