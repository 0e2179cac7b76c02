"""Our stand-in for a Consul agent, held to account by clients that know real ones: Traefik, vmagent, py-consul."""

import asyncio
from pathlib import Path

import consul
from aiohttp import web

from tests.doubles.consul import ConsulAgent, instance
from tests.doubles.serving import serving
from tests.integration.node.test_life import run
from tests.integration.outsiders import traefik, until, vmagent


async def _greet(request: web.BaseRequest) -> web.Response:
    return web.Response(text=f"hello from {request.host}")


def test_traefik_sends_requests_to_what_is_registered(tmp_path: Path) -> None:
    async def main() -> None:
        agent = ConsulAgent()
        async with (
            serving(agent.handle) as catalog,
            serving(_greet) as backend,
            traefik(tmp_path, catalog) as page,
        ):
            await until(lambda: page("web.test"), lambda said: said.startswith("404"))
            port = int(backend.rpartition(":")[2])
            tags = ("traefik.http.routers.web.rule=Host(`web.test`)",)
            await agent.hold(instance("127.0.0.1", port, service="web", tags=tags))
            await until(lambda: page("web.test"), lambda said: said == "200 hello from web.test")
            await agent.hold()
            await until(lambda: page("web.test"), lambda said: said.startswith("404"))

    run(main)


def test_vmagent_finds_what_is_registered_and_loses_what_has_gone(tmp_path: Path) -> None:
    async def main() -> None:
        agent = ConsulAgent()
        await agent.hold(instance("10.0.0.1", 80, service="web", tags=("eu",)), instance("10.0.0.2", 81, service="db"))
        async with serving(agent.handle) as catalog:
            server = catalog.removeprefix("http://")
            async with vmagent(tmp_path, consul_sd_configs=[{"server": server}]) as targets:
                found = await until(targets, lambda found: {*found} == {"10.0.0.1:80", "10.0.0.2:81"})
                labels = found["10.0.0.1:80"]
                assert labels["__meta_consul_service"] == "web"
                assert labels["__meta_consul_tags"] == ",eu,"
                assert labels["__meta_consul_dc"] == "dc1"
                await agent.hold(instance("10.0.0.2", 81, service="db"))
                await until(targets, lambda found: [*found] == ["10.0.0.2:81"])

    run(main)


def test_py_consul_registers_queries_and_locks() -> None:
    async def main() -> None:
        agent = ConsulAgent()
        async with serving(agent.handle) as catalog:
            port = int(catalog.rpartition(":")[2])
            await asyncio.to_thread(_talk, consul.Consul(port=port))

    run(main)


def _talk(client: consul.Consul) -> None:
    assert client.agent.self()["Config"]["Datacenter"] == "dc1"
    assert client.agent.service.register("web", address="10.0.0.1", port=80, tags=["eu"])
    index, services = client.catalog.services()
    assert services == {"consul": [], "web": ["eu"]}
    _, (web_instance,) = client.health.service("web", passing=True, tag="eu")
    assert (web_instance["Service"]["Address"], web_instance["Service"]["Port"]) == ("10.0.0.1", 80)
    assert client.health.service("web", tag="us")[1] == []
    assert client.health.service("web", index=index, wait="10ms") == (index, [web_instance])  # nothing new

    session = client.session.create(ttl=15, behavior="delete", lock_delay=0)
    other = client.session.create(ttl=15, behavior="delete", lock_delay=0)
    assert client.kv.put("shop/n1", "tcp://a:7400", acquire=session)
    assert not client.kv.put("shop/n1", "tcp://b:7400", acquire=other)
    index, (pair,) = client.kv.get("shop/", recurse=True)
    assert (pair["Key"], pair["Value"], pair["Session"]) == ("shop/n1", b"tcp://a:7400", session)
    client.session.renew(session)
    client.session.destroy(session)
    assert client.kv.get("shop/", recurse=True)[1] is None
    client.agent.service.deregister("web")
    assert client.catalog.services()[1] == {"consul": []}
