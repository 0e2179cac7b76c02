"""Clients in `fdn.testing.Cluster`, and the arguments that a client takes from the environment."""

import asyncio
from unittest import mock

import fastapi
import httpx
import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, virtual

app = fdn.App()


@app.service("slow")
async def slow(seconds: float) -> float:
    await asyncio.sleep(seconds)
    return seconds


@pytest.mark.long
@virtual
async def test_a_web_front_runs_in_virtual_time():
    async with Cluster(3, app=app) as cluster, fdn.Client(cluster[0].endpoint, timeout=60) as client:
        blocking = fdn.sync.Client(cluster[1].endpoint)
        front = fastapi.FastAPI()

        @front.get("/async")
        async def on_loop(seconds: float) -> float:
            return await client.call("slow", seconds, returns=float)

        @front.get("/def")
        def on_thread() -> float:
            return blocking.call("slow", 0, returns=float)

        async with httpx.AsyncClient(transport=httpx.ASGITransport(front), base_url="http://front") as web:
            assert (await web.get("/def")).json() == 0
            assert (await web.get("/async?seconds=50")).json() == 50
            with pytest.raises(fdn.DeadlineExceeded):
                await web.get("/async?seconds=70")
        await asyncio.to_thread(blocking.kv.put, "k", "v")
        with pytest.raises(fdn.Error, match="to_thread"):
            blocking.call("slow", 0)
        await asyncio.to_thread(blocking.close)


@pytest.mark.long
@virtual
async def test_a_client_keeps_its_lock_and_subscription_when_its_node_is_killed():
    async with Cluster(3, cluster="shop") as cluster:
        client = cluster.client(2)
        events = await client.subscribe("news")
        async with client.lock("job", timeout=30):
            await cluster.advance(20)
            cluster.kill(2)
            await cluster.advance(40)
            assert await cluster[0].lock("job").try_acquire() is None
        await cluster[0].publish("news", 1)
        assert (await anext(events)).payload == 1
        assert client.connections == 2
        assert await events.next("10s") is None


@virtual
async def test_a_variable_does_not_part_a_program_from_its_own_node(monkeypatch, caplog):
    monkeypatch.setenv("FDN_CLUSTER", "shop")
    async with Cluster(1) as cluster:
        async with fdn.Client(cluster[0].endpoint) as client:
            assert await client.ping() >= 0
        assert "FDN_CLUSTER=shop is ignored" in caplog.text
        other = await cluster.start("other", cluster="other", join=())
        with pytest.raises(fdn.ConfigError, match="'shop'"):
            await fdn.Client(other.endpoint).connect()


@virtual
async def test_a_client_reads_the_variables_that_its_hints_name(monkeypatch: pytest.MonkeyPatch):
    async with Cluster(2, cluster="shop") as cluster:
        monkeypatch.setenv("FDN_JOIN", f"memory://gone, {cluster[0].endpoint},{cluster[1].endpoint}")
        with pytest.raises(fdn.Error, match=r"3 nodes were tried.*cluster=.*FDN_CLUSTER$"):
            await fdn.Client().connect()
        monkeypatch.setenv("FDN_CLUSTER", ' "shop"\r')
        async with fdn.Client() as client:
            assert client.node_name == "n1"
        monkeypatch.setenv("FDN_KEY_FILE", "missing.key")
        with pytest.raises(fdn.ConfigError, match=r"missing\.key"):
            fdn.sync.Client()
        await fdn.Client(cluster[0].endpoint).close()  # a node of this process, which has not read the variable
        assert fdn.Client(cluster="other", key_file="").cluster == "other"


@virtual
async def test_a_client_keeps_its_watch_and_its_place_in_line_when_a_long_call_holds_it_at_a_stopping_node():
    async with Cluster(3, app=app) as cluster:
        client = cluster.client(0)
        async with cluster[1].lock("job"):
            change = asyncio.ensure_future(anext(client.kv.watch("k")))
            turn = asyncio.ensure_future(client.lock("job", timeout=60).acquire())
            call = asyncio.ensure_future(client.call("slow", 3))
            await cluster.advance(1)
            await cluster[0].stop()
            await cluster.advance(5)
            await cluster[1].kv.put("k", b"v")
        assert ((await change).key, bool(await turn), await call) == ("k", True, 3)


@virtual
async def test_a_plain_call_to_a_node_that_dies_reports_that_it_may_have_run():
    async with Cluster(3, app=app) as cluster:
        call = asyncio.ensure_future(cluster.client(0).call("slow@n2", 50, timeout=60))
        await cluster.advance(1)
        cluster.kill(1)
        with pytest.raises(fdn.Unreachable, match="the call may have been carried out"):
            await call


@virtual
async def test_a_wait_for_a_lock_outlasts_an_unanswered_poll():
    async with Cluster(1) as cluster:
        async with cluster[0].lock("job", ttl=60):
            turn = asyncio.ensure_future(cluster.client(timeout=1).lock("job", ttl=60, timeout=60).acquire())
            await cluster.advance(1)
            with mock.patch.dict(cluster[0]._control.requests.handlers, {"fdn.line.wait": lambda _: asyncio.sleep(20)}):
                await cluster.advance(12)
        assert await turn


@virtual
async def test_an_actor_call_outlasts_the_stop_of_a_lone_node(tmp_path):
    actors = fdn.App()

    @actors.actor("tally")
    class Tally:
        state: int

        async def add(self) -> int:
            self.state += 1
            return self.state

    async with Cluster(app=actors) as cluster:
        node = await cluster.start("lone", data_dir=tmp_path)
        tally = cluster.client(timeout=60).actor(Tally, "a")
        assert await tally.add() == 1
        await node._parts.get("actors").hosts["tally"].close()  # a stopping node does so before its goodbye
        call = asyncio.ensure_future(tally.add())
        await cluster.advance(1)
        await node.stop()
        await cluster.start("lone")
        assert await call == 2
