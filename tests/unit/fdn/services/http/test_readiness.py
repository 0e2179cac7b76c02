"""`/readyz` of a node that starts, in virtual time and without a listener."""

import asyncio

import pytest

import fdn
from fdn.runtime.membership.own_record import OFFERS_BYTES_MAX
from fdn.services.http.service import HttpService
from fdn.settings import DiscoverySettings
from fdn.testing import Cluster, virtual

HTTP = "127.0.0.1:0"


@pytest.fixture(autouse=True)
def without_listener(monkeypatch):
    monkeypatch.setattr(HttpService, "open", lambda self, endpoint: asyncio.sleep(0))


async def readiness(node):
    return (await node._parts.get("http_dns").handle_http("/readyz", None)).status


def app_of(name, set_up):
    app = fdn.App(name)

    @app.lifespan
    async def lifespan(node):
        await set_up.wait()
        yield

    return app


@pytest.mark.parametrize(("running", "status"), [("shop", 503), ("mail", 200)])
@virtual
async def test_a_lifespan_fails_readiness_only_beside_a_member_that_has_started_the_app(running, status):
    set_up = asyncio.Event()
    async with Cluster(1, app=fdn.App(running), http=HTTP) as cluster:
        node = cluster.make("new", app_of("shop", set_up))
        starting = asyncio.create_task(node.start())
        await cluster.advance(15)
        assert await readiness(node) == status
        set_up.set()
        await starting
        assert await readiness(node) == 200


@virtual
async def test_lifespans_that_wait_for_further_nodes_pass_readiness():
    set_up = asyncio.Event()
    async with Cluster(1, http=HTTP) as cluster:
        nodes = [cluster.make(name, app_of("shop", set_up)) for name in "ab"]
        starting = asyncio.gather(*(node.start() for node in nodes))
        await cluster.advance(15)
        assert [await readiness(node) for node in nodes] == [200, 200]
        set_up.set()
        await starting


@pytest.mark.parametrize("import_s", [0, 40])
@virtual
async def test_a_long_lifespan_passes_readiness_before_a_startup_probe_gives_up(import_s):
    set_up = asyncio.Event()
    async with Cluster(1, app=fdn.App("shop"), http=HTTP) as cluster:
        node = cluster.make("new", app_of("shop", set_up))
        node._import_s = import_s
        starting = asyncio.create_task(node.start())
        await cluster.advance(155 - import_s)
        assert await readiness(node) == 200
        set_up.set()
        await starting


@virtual
async def test_a_worker_is_not_ready_until_it_has_met_a_state_node(tmp_path):
    (file := tmp_path / "nodes").write_text("")
    async with Cluster(0, http=HTTP, discovery=DiscoverySettings(sources=(f"file://{file}",))) as cluster:
        worker = cluster.make("worker", stateless=True, join=(), join_timeout_s=300)
        starting = asyncio.create_task(worker.start())
        await cluster.advance(160)
        assert await readiness(worker) == 503
        await cluster.start("state", join=["memory://worker"])
        await starting
        assert await readiness(worker) == 200


def test_the_digest_of_the_apps_leaves_the_offers_their_released_space():
    assert OFFERS_BYTES_MAX >= 65_121


@virtual
async def test_a_draining_node_is_live_but_not_ready():
    app, released = fdn.App("shop"), asyncio.Event()

    @app.service("slow")
    async def slow():
        await released.wait()

    async with Cluster(1, app=app, http=HTTP) as cluster:
        node = cluster[0]
        assert await readiness(node) == 200
        calling = asyncio.create_task(node.call("slow"))
        await cluster.advance(0.1)
        stopping = asyncio.create_task(node.stop())
        await cluster.advance(0.1)
        assert (await node._parts.get("http_dns").handle_http("/livez", None)).status == 200
        assert await readiness(node) == 503
        released.set()
        await asyncio.gather(calling, stopping)
