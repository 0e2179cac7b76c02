"""A request that its client has given up undoes none of that client's later requests."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, until, virtual

REPLICAS = ["n1", "n2", "n3"]


async def move(cluster, client):
    await until(lambda: client.node_name in ("n2", "n3"), timeout_s=30)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("stale", ["write", "delete"])
@pytest.mark.parametrize("fault", ["frozen", "frozen midway", "cut", "cut midway", "frozen briefly"])
@virtual
async def test_a_former_node_does_not_undo_a_newer_write(stale, fault):
    async with Cluster(3) as cluster, cluster.client(0, timeout=30) as client:
        registers, keys = client.quorum("stock", replicas=REPLICAS), [f"k{it}" for it in range(8)]
        for key in keys:
            await registers.write(key, b"first")
        if fault.startswith("cut") and "midway" not in fault:
            cluster.cut(0, 1)
            cluster.cut(0, 2)
        elif "midway" in fault:
            cluster.slow(0, 1, "100ms")
            cluster.slow(0, 2, "100ms")
        else:
            cluster.pause(0)
        timeout = 1 if "briefly" in fault else None
        requests = [
            asyncio.ensure_future(
                registers.write(key, b"stale", timeout=timeout)
                if stale == "write"
                else registers.delete(key, timeout=timeout)
            )
            for key in keys
        ]
        await asyncio.sleep(0.25 if fault == "cut midway" else 0.05)
        if fault == "frozen midway":
            cluster.pause(0)
        elif fault.startswith("cut"):
            cluster.partition([0], [1, 2, client])
        await asyncio.sleep(1.5)
        if "briefly" in fault:
            asyncio.get_running_loop().call_later(0.1, cluster.resume, 0)
        else:
            await move(cluster, client)
        for request in requests:
            request.cancel()
        await asyncio.gather(*requests, return_exceptions=True)
        await asyncio.gather(*(registers.write(key, b"newer") for key in keys))
        cluster.heal()
        if fault in ("frozen", "frozen midway"):
            cluster.resume(0)
        await asyncio.sleep(35)
        everywhere = client.quorum("stock", replicas=REPLICAS, r=3)
        assert [(await everywhere.read(key)).value for key in keys] == [b"newer"] * 8


@virtual
async def test_a_thawed_node_drops_a_moved_clients_change():
    async with Cluster(3) as cluster, cluster.client(0, timeout=2) as client:
        states = client.eventual.map("states")
        await states.put("order", b"created")
        cluster.pause(0)
        with pytest.raises(fdn.DeadlineExceeded):
            await states.put("order", b"paid")
        await move(cluster, client)
        await states.put("order", b"shipped")
        cluster.resume(0)
        await asyncio.sleep(30)
        assert [await it.eventual.map("states").get("order") for it in (client, cluster[0])] == [b"shipped"] * 2


@virtual
async def test_watches_use_no_capacity_of_writes_and_locks(monkeypatch):
    monkeypatch.setattr("fdn.runtime.control.control_requests._HANDLERS_RUNNING_MAX", 16)
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.kv.put("a", b"0")
        watch = {"key": "idle", "prefix": False, "since": 0, "wait_s": 4}
        watch["since"] = (await client.call("fdn.kv.watch", watch | {"wait_s": 0}, channel="coordination"))["next"]
        polls = [asyncio.ensure_future(client.call("fdn.kv.watch", watch, channel="coordination")) for _ in range(9)]
        await asyncio.sleep(0.1)
        with pytest.raises(fdn.Overloaded):
            await polls.pop()
        async with asyncio.timeout(1), client.lock("till"):
            await client.kv.put("a", b"1")
        await asyncio.gather(*polls)


@virtual
async def test_a_release_whose_reply_is_lost_for_longer_than_the_lease_returns_true():
    async with Cluster(3) as cluster, cluster.client(0, timeout=30) as client:
        lock = client.lock("till", ttl=2)
        await lock.acquire()
        cluster.cut(0, client, one_way=True)
        assert await lock.release()
        assert client.node_name != "n1"
