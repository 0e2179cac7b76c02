"""A client whose node is cut off moves to the larger side, unless the move would break something that works."""

import asyncio

import pytest

import fdn
import fdn.sync
from fdn.client.memory_socket import MemoryClientSocket
from fdn.testing import Cluster, virtual

shop, local = fdn.App("shop"), fdn.App("local")
shop.stream("orders", ["orders.>"])
remote = fdn.App("remote")


@remote.service("echo")
async def echo(value: int) -> int:
    return value


@local.service("wait")
async def wait(seconds: float) -> float:
    await asyncio.sleep(seconds)
    return seconds


@local.service("ticks")
async def ticks():
    while True:
        yield 1
        await asyncio.sleep(1)


@shop.task()
async def double(value: int) -> int:
    return 2 * value


@shop.actor("tally")
class Tally:
    state: int

    async def add(self) -> int:
        self.state += 1
        return self.state


async def start(cluster: Cluster, *apps: list[fdn.App]) -> None:
    for number, each in enumerate(apps):
        await cluster.start(f"n{number}", *each)
    await cluster.settle()
    await cluster[0].kv.put("first", "value")
    while any(each.raft_status.role not in ("leader", "voter") for each in cluster[0].members()):
        await cluster.advance(1)


@pytest.mark.long
@virtual
async def test_repeatable_work_goes_on_at_the_larger_side_and_runs_once():
    async with Cluster() as cluster:
        await start(cluster, [shop], [shop, remote], [shop, remote])
        client = cluster.client(0, timeout=15)

        async def work(number: int) -> int:
            await asyncio.sleep(number)
            answer, _, receipt, run, count = await asyncio.gather(
                client.call("echo", number, retry=3),
                client.kv.put(f"key/{number}", "value"),
                client.publish("orders.created", number, id=str(number)),
                client.submit(double, number),
                client.actor(Tally, "one").add(),
            )
            assert (answer, await run.result()) == (number, 2 * number)
            assert receipt is not None
            return count

        events = await client.subscribe("news")
        await work(0)
        async with client.lock("job"):
            cluster.partition([0])
            assert sorted(await asyncio.gather(*map(work, range(1, 9)))) == list(range(2, 10))
            await cluster.advance(20)
            assert await cluster[1].lock("job").try_acquire() is None
        assert {row.version for row in await client.kv.list("key/")} == {1}
        await cluster[1].publish("news", 1)
        assert (await anext(events)).missed == -1
        assert client.connections == 2


@pytest.mark.long
@virtual
async def test_a_client_moves_only_for_a_request_that_needs_it():
    async with Cluster() as cluster:
        await start(cluster, [], [remote], [remote])
        early, fixed = cluster.client(0), cluster.client(0, reconnect=False)
        await early.connect()
        cluster.partition([0])
        await cluster.advance(30)
        assert early.node_name == "n0"
        assert await early.call("echo", 1) == await cluster.client(0).call("echo", 1) == 1
        with pytest.raises(fdn.NotFound):
            await fixed.call("echo", 1, retry=3)
        blocking = fdn.sync.Client(cluster[0].endpoint, timeout=60)
        assert await asyncio.to_thread(blocking.call, "echo", 2) == 2
        await asyncio.to_thread(blocking.close)


@pytest.mark.long
@virtual
async def test_a_new_client_moves_when_the_refusal_overtakes_the_list_of_members(monkeypatch: pytest.MonkeyPatch):
    on_frame = MemoryClientSocket.on_frame

    def delay_coordination(wire, *message):
        delay_s = 0.2 if wire.endpoint.endswith("coordination") else 0
        asyncio.get_running_loop().call_later(delay_s, on_frame, wire, *message)

    async with Cluster() as cluster:
        await start(cluster, [], [remote], [remote])
        cluster.partition([0])
        await cluster.advance(30)
        monkeypatch.setattr(MemoryClientSocket, "on_frame", delay_coordination)
        assert await cluster.client(0).call("echo", 1) == 1


@pytest.mark.long(keep_one_in=5)
@virtual
@pytest.mark.parametrize("reason", ["own service", "two nodes", "majority died", "voters"])
async def test_a_client_stays_where_a_move_would_lose_something(reason: str):
    async with Cluster() as cluster:
        await start(cluster, [local] if reason == "own service" else [])
        for number in range(1, 2 if reason == "two nodes" else 3):
            await cluster.start(f"n{number}", remote, stateless=reason == "voters")
        await cluster.settle()
        await cluster.advance(5)
        client = cluster.client(0, timeout=60)
        await client.kv.put("key", "value")
        if reason == "majority died":
            cluster.kill(1)
            cluster.kill(2)
        else:
            cluster.partition([0])
        await cluster.advance(20)
        began = cluster.now
        for _ in range(3):
            with pytest.raises(fdn.NotFound):
                await client.call("echo", 1, retry=3)
        assert (cluster.now - began).total_seconds() < 5
        assert client.connections == 1


@virtual
async def test_a_move_waits_for_a_call_that_cannot_be_repeated():
    async with Cluster() as cluster:
        await start(cluster, [local], [local, remote], [local, remote])
        client = cluster.client(0, timeout=60)
        slow = asyncio.ensure_future(client.call("wait@n0", 30))
        cluster.partition([0])
        await cluster.advance(20)
        assert await asyncio.gather(slow, client.call("echo", 1)) == [30, 1]


@pytest.mark.long(keep_one_in=2)
@virtual
@pytest.mark.parametrize("heals", [False, True])
async def test_a_refused_call_waits_behind_a_call_with_a_later_deadline(heals: bool):
    async with Cluster() as cluster:
        await start(cluster, [local], [local, remote], [local, remote])
        client = cluster.client(0, timeout=200)
        slow = asyncio.ensure_future(client.call("wait@n0", 60))
        cluster.partition([0])
        await cluster.advance(20)
        refused = asyncio.ensure_future(client.call("echo", 1, timeout=100))
        await cluster.advance(10)
        if heals:
            cluster.heal()
        assert await asyncio.gather(slow, refused) == [60, 1]
        assert client.connections == 2 - heals


@pytest.mark.long
@virtual
async def test_the_request_whose_refusal_allows_the_move_goes_on():
    class Postage(fdn.Config):
        cents: int = 0

    async with Cluster() as cluster:
        await start(cluster, [], [remote], [remote])
        client = cluster.client(0, timeout=60)
        await client.connect()
        cluster[1].config(Postage)
        cluster.partition([0])
        change = asyncio.ensure_future(client.config(Postage).set(cents=1))
        assert await client.call("echo", 1, retry=3) == 1
        assert (await change).number == 1


@virtual
async def test_a_refused_call_does_not_wait_for_an_open_stream():
    async with Cluster() as cluster:
        await start(cluster, [local], [local, remote], [local, remote])
        client = cluster.client(0, timeout=60)
        async with client.stream("ticks@n0") as stream:
            await anext(stream)
            cluster.partition([0])
            await cluster.advance(20)
            began = cluster.now
            with pytest.raises(fdn.NotFound):
                await client.call("echo", 1)
            assert (cluster.now - began).total_seconds() < 5


@pytest.mark.long(keep_one_in=4)
@virtual
@pytest.mark.parametrize("need", ["set", "get", "match", "stream"])
async def test_a_client_queries_the_larger_side_when_its_node_lacks_the_information(need: str):
    capable = fdn.App("capable")
    capable.service("echo", capabilities=["gpu"])(echo)
    async with Cluster() as cluster:
        await start(cluster, [remote], [capable, local], [capable, local])
        client = cluster.client(0, timeout=30)
        await client.connect()
        cluster.partition([0])
        await cluster.advance(20)
        if need == "match":
            assert await client.call("echo", 1, match="gpu") == 1
        elif need == "stream":
            with pytest.raises(fdn.NotFound):
                await anext(client.stream("ticks"))
            await cluster.advance(3)
            async with client.stream("ticks") as stream:
                assert await anext(stream) == 1
        else:
            asked = {"values": {"prices.cents": 1}} if need == "set" else {"path": "prices.cents"}
            with pytest.raises(fdn.NotFound) as refused:
                await client.call(f"fdn.config.{need}", asked, channel="coordination")
            assert refused.value.node in (cluster[1].id, cluster[2].id)
        assert client.connections == 2


@virtual
async def test_a_client_does_not_move_between_equal_sides():
    async with Cluster() as cluster:
        await start(cluster, [], [], [])
        client = cluster.client(timeout=30)
        await client.kv.put("key", "value")
        cluster.partition([0], [1], [2])
        with pytest.raises((fdn.DeadlineExceeded, fdn.NoQuorum)):
            await client.kv.put("key", "other")
        assert client.connections == 1


@virtual
async def test_a_handler_whose_own_call_finds_no_match_runs_once():
    forwarding, runs = fdn.App("forwarding"), []

    @forwarding.service("render")
    async def render(value: int, node: fdn.Node) -> int:
        runs.append(value)
        return await node.call("render", value, match="gpu")

    async with Cluster() as cluster:
        await start(cluster, [forwarding], [forwarding], [forwarding])
        client = cluster.client(0, timeout=30)
        await client.connect()
        cluster.partition([0])
        await cluster.advance(20)
        with pytest.raises(fdn.NotFound):
            await client.call("render", 1)
        assert runs == [1]
