"""A closed client stays closed until its program makes a new request."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.receiving.on_threads import run_at_once
from fdn.runner.thread_pool import WorkerThreads
from fdn.services.config.clients import _RetryingConfigPort
from fdn.services.streams.consumers.blocking import _ThreadedPort
from fdn.testing import Cluster, virtual

pytestmark = pytest.mark.timeout(60)
app = fdn.App("closing")


@app.service("busy")
async def busy() -> None:
    raise fdn.Overloaded("busy")


def test_a_late_renewal_of_a_released_lock_does_not_reconnect(agreeing, monkeypatch):
    renewals = []
    with contextlib.closing(fdn.sync.Client(agreeing.endpoint)) as client:
        monkeypatch.setattr(client, "_in_background", renewals.append)
        with client, client.lock("closing"):
            assert renewals
        run_at_once(renewals[0])  # the thread of the renewals gets its turn only after the close
        assert client.connections == 1


def test_a_release_in_the_background_does_not_reconnect(agreeing, monkeypatch):
    spawned = []
    with contextlib.closing(fdn.sync.Client(agreeing.endpoint)) as client:
        monkeypatch.setattr(client, "_in_background", spawned.append)
        with pytest.raises(fdn.NoQuorum), client, client.semaphore("closing", 1):
            raise fdn.NoQuorum("planted")
        run_at_once(spawned[1])
        assert client.connections == 1


def test_a_late_request_of_a_watch_or_consumer_does_not_reconnect(agreeing):
    threads = WorkerThreads("closing")
    with fdn.sync.Client(agreeing.endpoint) as client:
        ports = _RetryingConfigPort(client), _ThreadedPort(client, threads)
    for port in ports:
        with contextlib.closing(client), pytest.raises(fdn.Error, match="closed"):
            asyncio.run(port.send("fdn.node.ping", None))
    threads.end()
    assert client.connections == 1


@virtual
@pytest.mark.parametrize("waits_for", ["its connection", "its retry"])
async def test_a_waiting_call_ends_with_its_client(waits_for):
    async with Cluster(1, app=app) as cluster:
        async with cluster.client(timeout=600) as client:
            if waits_for == "its connection":
                cluster.kill(0)
                await cluster.advance(30)
            call = asyncio.create_task(client.call("busy", retry=50))
            await cluster.advance(3)
        with pytest.raises(fdn.Error, match="closed meanwhile"):
            await call
        assert client.connections == 1


@virtual
async def test_the_wait_for_a_service_returns_when_its_client_closes():
    async with Cluster(1) as cluster:
        async with cluster.client() as client:
            service = await client.serve("echo", lambda text: text)
            waiting = asyncio.create_task(service.wait())
            await cluster.advance(1)
        assert await waiting is None


class Prices(fdn.Config):
    rate: int = 1


WATCHES = {
    "kv": lambda client: client.kv.watch("key"),
    "election": lambda client: client.election("leader").observe(),
    "config": lambda client: client.config(Prices).watch(),
    "problems": lambda client: client.problems.watch(),
}


@virtual
@pytest.mark.parametrize("kind", WATCHES)
async def test_a_watch_ends_quietly_when_its_client_closes(kind):
    async def read(watch):
        return [it async for it in watch]

    async with Cluster(1) as cluster:
        cluster[0].config(Prices)
        async with cluster.client() as client:
            reading = asyncio.create_task(read(WATCHES[kind](client)))
            await cluster.advance(12)
            await client.kv.put("key", b"value")
            await cluster.advance(1.5)
        assert await reading
        assert client.connections == 1
