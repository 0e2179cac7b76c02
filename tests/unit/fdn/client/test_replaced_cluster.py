"""A running client meets a cluster with another id at its addresses."""

import asyncio

import pytest

import fdn
from fdn.cli.root import run
from fdn.client.known_cluster import KnownCluster
from fdn.coordination.founding.split_brain import new_cluster_id
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import three_voters
from tests.unit.fdn.services.backup.test_restore import backed_up, restored

app = fdn.App("bank")
app.service("echo")(lambda text: text)
app.task(name="bill")(lambda: None)


@app.actor("account")
class Account:
    state: int = 0

    def add(self, cents: int) -> int:
        self.state += cents
        return self.state


REQUESTS = {
    "get": lambda client: client.kv.get("paid"),
    "put": lambda client: client.kv.put("paid", "again"),
    "counter": lambda client: client.counter("visits").add(1),
    "queue": lambda client: client.queue("jobs").put("a"),
    "task": lambda client: client.submit("bill"),
    "actor": lambda client: client.actor(Account, "ann").add(1),
}


async def restart(cluster, data_dir):
    await cluster.advance(1)
    cluster.kill("n1")
    await cluster.advance(1)
    return await cluster.start("n1", app, data_dir=str(data_dir))


@pytest.mark.parametrize("first", ["get", "put", "actor"])
@virtual
async def test_an_emptied_cluster_refuses_stored_state_until_the_data_is_back(first, tmp_path):
    async with Cluster() as cluster:
        client = cluster.client(await cluster.start("n1", app, data_dir=str(tmp_path / "first")))
        await client.kv.put("paid", "yes")
        node = await restart(cluster, tmp_path / "empty")
        for request in (REQUESTS[first], *REQUESTS.values()):
            with pytest.raises(fdn.ConfigError, match=r"has replaced cluster .* open a new client"):
                await request(client)
        assert (await node.kv.get("paid"), await node.tasks.list()) == (None, [])
        assert await node.actor(Account, "ann").add(0) == 0
        assert await cluster.client(node).kv.get("paid") is None
        await restart(cluster, tmp_path / "first")
        assert (await client.kv.get("paid")).value == b"yes"
        assert await REQUESTS["actor"](client) == 1


@virtual
async def test_a_node_that_has_founded_no_cluster_yet_refuses_too():
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.kv.put("paid", "yes")
        await cluster.advance(1)
        cluster.kill("n1")
        await cluster.advance(1)
        await cluster.start("n1", data_dir=":temp:")
        with pytest.raises(fdn.ConfigError, match="has replaced cluster"):
            await client.kv.get("paid")


@virtual
async def test_calls_and_events_go_on_while_watches_and_holds_end(tmp_path):
    async with Cluster() as cluster:
        client = cluster.client(await cluster.start("n1", app, data_dir=str(tmp_path / "first")))
        events, change = await client.subscribe("news"), asyncio.ensure_future(anext(client.kv.watch("paid")))
        with pytest.raises(fdn.Error, match="lost"):  # noqa: PT012
            async with client.lock("books"):
                await restart(cluster, tmp_path / "empty")
                await cluster.advance(30)
        with pytest.raises(fdn.Compacted):
            await change
        await client.publish("news", 1)
        assert (await client.call("echo", "a"), (await anext(events)).payload) == ("a", 1)
        async with client.lock("books"):
            pass


@pytest.mark.parametrize("data_dir", ["", ":temp:"])
@virtual
async def test_a_cluster_that_has_stored_nothing_may_be_replaced(data_dir, tmp_path):
    async with Cluster() as cluster:
        client = cluster.client(await cluster.start("n1", app, data_dir=data_dir))
        async with client.lock("books"):
            pass
        await restart(cluster, tmp_path)
        assert await client.kv.get("paid") is None


@virtual
async def test_a_client_goes_on_once_its_data_is_restored(tmp_path):
    async with Cluster() as cluster:
        node = await cluster.start("n1", app, data_dir=str(tmp_path / "first"))
        client = cluster.client(node)
        await client.kv.put("paid", "yes")
        backup = await backed_up(node)
        await restored(await restart(cluster, tmp_path / "empty"), backup)
        assert (await client.kv.get("paid")).value == b"yes"
        assert await REQUESTS["actor"](client) == 1


@pytest.mark.parametrize("write", ["put", "queue", "ephemeral"])
@pytest.mark.parametrize("after", ["restore", "restart", "outage"])
@virtual
async def test_the_first_write_to_a_successor_works(after, write, tmp_path):
    request = REQUESTS.get(write, lambda client: client.kv.put("here", "", ephemeral=True))
    async with Cluster() as cluster:
        node = await cluster.start("n1", app, data_dir=str(tmp_path / "first") if after == "restore" else ":temp:")
        client = cluster.client(node)
        await request(client)
        if after == "restore":
            backup = await backed_up(node)
            await restored(await restart(cluster, tmp_path / "empty"), backup)
        elif after == "restart":
            await restart(cluster, ":temp:")
            await client.call("echo", "connected")
        else:
            restarting = asyncio.create_task(restart(cluster, ":temp:"))
            await cluster.advance(1.5)
        await request(client)
        if after == "outage":
            await restarting


@virtual
async def test_a_client_of_a_recovered_cluster_avoids_the_lost_voters():
    async with three_voters() as cluster:
        client = cluster.client(*cluster.nodes)
        await client.kv.put("balance", "0")
        await cluster.advance(1)
        for node in cluster.nodes:
            cluster.kill(node)
        await cluster.advance(1)
        assert run(["raft", "recover", cluster["n3"].settings.data_dir, "--yes"]) == 0
        survivor = await cluster.start("n3", join=())
        await client.kv.put("balance", "100", timeout=30)
        await survivor.stop()
        await cluster.start("n1", join=())
        await cluster.start("n2", join=["memory://n1"])
        await until(lambda: cluster["n1"].kv.get("balance", timeout=30), "the lost voters serve")
        await cluster.advance(5)
        await cluster.start("n3", join=())
        assert (await client.kv.get("balance", timeout=30)).value == b"100"


@pytest.mark.parametrize(
    ("known", "met", "is_avoided"),
    [
        ((200, True), (100, False), True),
        ((200, True), (100, True), True),
        ((200, True), (300, True), False),
        ((200, True), (300, False), False),
        ((200, False), (100, False), False),
    ],
)
def test_a_client_avoids_a_cluster_from_before_its_recovery_for_a_minute(known, met, is_avoided):
    known, met = (new_cluster_id(at, recovered=is_recovered) for at, is_recovered in (known, met))
    cluster = KnownCluster(lambda text: None)
    cluster.on_welcome({"cluster_id": known, "identity": {}})
    assert [cluster.refusal("there", met, now) is not None for now in (5, 64, 66)] == [is_avoided, is_avoided, False]
