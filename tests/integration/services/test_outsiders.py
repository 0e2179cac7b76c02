"""Programs that speak no fdn find its services as they always do: Traefik, Prometheus, vmagent, dig, py-consul."""

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import consul
import pytest
from aiohttp import web

import fdn
from tests.doubles.serving import serving
from tests.integration.node.test_life import run
from tests.integration.outsiders import ROOT, prometheus, traefik, until, vmagent
from tools.testing import components


@asynccontextmanager
async def pair() -> AsyncIterator[tuple[fdn.Node, fdn.Node]]:
    """The first answers those outside, the second has the services."""
    first = fdn.Node(name="n1", http="127.0.0.1:0", dns="127.0.0.1:0")
    async with first, fdn.Node(name="n2", join=[first.endpoint]) as second:
        yield first, second


async def known(node: fdn.Node, service: str) -> None:
    while not node.registry.instances(service):  # noqa: ASYNC110 - bounded by `run`
        await asyncio.sleep(0.01)


async def _greet(request: web.BaseRequest) -> web.Response:
    return web.Response(text=f"hello {request.host}")


def test_traefik_sends_requests_to_a_service(tmp_path: Path) -> None:
    async def main() -> None:
        async with pair() as (first, second), serving(_greet) as backend, traefik(tmp_path, first.http) as page:
            await until(lambda: page("shop.test"), lambda said: said.startswith("404"))
            rule = {"traefik.http.routers.shop.rule": "Host(`shop.test`)"}
            second.registry.register("shop.web", endpoint=backend.removeprefix("http://"), labels=rule)
            await until(lambda: page("shop.test"), lambda said: said == "200 hello shop.test")
            second.registry.hold("shop.web")  # it takes no new work: nobody may be sent there
            await until(lambda: page("shop.test"), lambda said: not said.startswith("200"))
            second.registry.resume("shop.web")
            await until(lambda: page("shop.test"), lambda said: said.startswith("200"))
            await second.stop()
            await until(lambda: page("shop.test"), lambda said: said.startswith("404"))

    run(main)


@pytest.mark.parametrize("way", ["http_sd", "consul_sd"])
def test_vmagent_scrapes_what_there_is(way: str, tmp_path: Path) -> None:
    async def main() -> None:
        async with pair() as (first, second):
            looks = {
                "http_sd": {"http_sd_configs": [{"url": f"{first.http}/sd"}]},
                "consul_sd": {"consul_sd_configs": [{"server": first.http.removeprefix("http://")}]},
            }
            second.registry.register("web", endpoint="127.0.0.1:81", labels={"zone": "eu"})
            async with vmagent(tmp_path, **looks[way]) as targets:
                found = await until(targets, lambda found: "127.0.0.1:81" in found)
                labels = found["127.0.0.1:81"]
                if way == "http_sd":
                    assert (labels["__meta_fdn_service"], labels["__meta_fdn_label_zone"]) == ("web", "eu")
                else:
                    assert (labels["__meta_consul_service"], labels["__meta_consul_tags"]) == ("web", ",zone=eu,")
                second.registry.register("db", endpoint="127.0.0.1:82")
                await until(targets, lambda found: {*found} == {"127.0.0.1:81", "127.0.0.1:82"})
                second.registry.deregister("web")
                await until(targets, lambda found: {*found} == {"127.0.0.1:82"})

    run(main)


def test_prometheus_scrapes_what_there_is(tmp_path: Path) -> None:
    async def main() -> None:
        async with pair() as (first, second):
            second.registry.register("web", endpoint="127.0.0.1:81")
            await known(first, "web")
            async with prometheus(tmp_path, http_sd_configs=[{"url": f"{first.http}/sd"}]) as targets:
                found = await until(targets, lambda found: "127.0.0.1:81" in found)  # takes over what is new every 5 s
                assert found["127.0.0.1:81"]["__meta_fdn_node"] == "n2"

    run(main)


def test_dig_is_answered() -> None:
    missing = components.missing_program("dig", ROOT)
    if missing:
        pytest.skip(missing)

    async def main() -> None:
        async with pair() as (first, second):
            port = first.dns.rpartition(":")[2]

            async def dig(*asked: str) -> list[str]:
                command = ["dig", "@127.0.0.1", "-p", port, "+short", "+tries=5", *asked]
                done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=True)
                return sorted(done.stdout.splitlines())

            second.registry.register("web", endpoint="10.0.0.5:80", weight=7)
            await known(first, "web")
            srv = ["1 7 80 0a000005.addr.fdn."]
            assert await dig("SRV", "web.service.fdn") == srv
            assert await dig("SRV", "_web._tcp.service.fdn", "+tcp") == srv
            assert await dig("A", "web.service.fdn") == ["10.0.0.5"]
            assert await dig("A", "0a000005.addr.fdn") == ["10.0.0.5"]
            second.registry.hold("web")
            while await dig("A", "web.service.fdn"):
                pass
            assert await dig("A", "none.service.fdn") == []

    run(main)


def test_py_consul_reads_the_catalog_and_waits_for_changes() -> None:
    async def main() -> None:
        async with pair() as (first, second):
            client = consul.Consul(port=int(first.http.rpartition(":")[2]))
            assert (await asyncio.to_thread(client.agent.self))["Config"]["NodeName"] == "n1"
            index, services = await asyncio.to_thread(client.catalog.services)
            assert services == {}
            waiting = asyncio.create_task(asyncio.to_thread(client.catalog.services, index=index, wait="30s"))
            second.registry.register("web", endpoint="10.0.0.5:80", labels={"zone": "eu"})
            assert (await waiting)[1] == {"web": ["zone=eu"]}
            _, (found,) = await asyncio.to_thread(client.health.service, "web", passing=True)
            assert (found["Node"]["Node"], found["Service"]["Port"]) == ("n2", 80)
            (flat,) = (await asyncio.to_thread(client.catalog.service, "web"))[1]
            assert flat["ServiceAddress"] == "10.0.0.5"
            assert (await first.stats()).outside.http_refused == 0

    run(main)
