"""A burst of actor calls waits in its caller, and shares messages and commits. The window is made small."""

import asyncio

import pytest

import fdn
from fdn.services.actors.actor_host import ActorHost
from fdn.services.partitions.partition_leader import PartitionLeader
from fdn.testing import Cluster, virtual

app = fdn.App()


@app.actor("log")
class Log:
    state: list[int]

    async def add(self, number: int) -> int:
        self.state.append(number)
        return len(self.state)

    async def nap(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


@pytest.fixture
def small_window(monkeypatch):
    monkeypatch.setattr("fdn.services.actors.call_window._SIZE", 8)


@pytest.fixture
def begun(monkeypatch):
    """Share one processor among all calls that a node has received: each takes ten slices of 0.5 ms."""
    keys, processor, call = [], asyncio.Lock(), ActorHost.call

    async def slowly(self, method, request, context):
        keys.append(request.key)
        for _ in range(10):
            async with processor:
                await asyncio.sleep(0.0005)
        return await call(self, method, request, context)

    monkeypatch.setattr(ActorHost, "call", slowly)
    return keys


@pytest.mark.long
@pytest.mark.parametrize("face", ["client", "node"])
@virtual
async def test_a_burst_beyond_the_capacity_keeps_the_rate_and_refuses_the_rest_unsent(small_window, begun, face):
    async with Cluster(1, app=app) as cluster:
        caller = cluster.client() if face == "client" else cluster[0]
        await caller.actor(Log, 0).nap(0)
        calls = (caller.actor(Log, it % 8, timeout=3).add(it) for it in range(1500))
        ends = await asyncio.gather(*calls, return_exceptions=True)
    refused = sum(isinstance(it, fdn.DeadlineExceeded) and "refused_early" in it.facts for it in ends)
    assert sum(isinstance(it, int) for it in ends) >= 0.7 * 600
    assert refused == 1501 - len(begun) > 800


@virtual
async def test_waiting_calls_keep_their_order_and_a_cancelled_one_is_not_sent(small_window):
    async with Cluster(1, app=app) as cluster:
        log = cluster.client().actor(Log, "a")
        await log.add(-1)
        calls = [asyncio.create_task(log.add(it)) for it in range(100)]
        await asyncio.sleep(0)
        calls.pop(50).cancel()
        await calls[20]
        await asyncio.gather(log.add(100), *calls)
        assert (await cluster[0].actors.show(Log, "a")).state == [*range(-1, 50), *range(51, 101)]


@pytest.mark.parametrize("naps_s", [[4.0], [0.0, 4.0, 4.0]])
@virtual
async def test_slow_methods_run_at_once_and_hold_up_no_later_call(small_window, naps_s):
    async with Cluster(1, app=app) as cluster:
        client = cluster.client()
        await client.actor(Log, "quick").nap(0)
        slow = asyncio.gather(*(client.actor(Log, it).nap(naps_s[it % len(naps_s)]) for it in range(256)))
        await asyncio.sleep(1)
        assert await client.actor(Log, "quick", timeout=0.05).add(1) == 1
        await slow


@virtual
async def test_the_waiting_calls_of_a_closed_client_fail_and_do_not_connect_it_again(small_window, begun):
    async with Cluster(1, app=app) as cluster:
        client = cluster.client()
        await client.actor(Log, 0).nap(0)
        calls = asyncio.gather(*(client.actor(Log, it).nap(3) for it in range(60)), return_exceptions=True)
        await asyncio.sleep(0.01)
        await client.close()
        assert "closed meanwhile" in str((await calls)[-1])
        assert len(begun) < 30


@virtual
async def test_the_calls_of_many_actors_share_their_commits(monkeypatch):
    async def call_often(key):
        return [await client.actor(Log, key).add(it) for it in range(5)][-1]

    commits, append = [], PartitionLeader._append
    async with Cluster(1, app=app) as cluster:
        client = cluster.client()
        await asyncio.gather(*map(call_often, range(100)))
        monkeypatch.setattr(PartitionLeader, "_append", lambda self: commits.append(1) or append(self))
        assert await asyncio.gather(*map(call_often, range(100))) == [10] * 100
        assert len(commits) <= 100
