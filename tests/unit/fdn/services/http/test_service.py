import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import aiohttp
import pytest

from fdn.errors import BadRequest, Conflict
from fdn.registry.instance import Instance
from fdn.services.http import service as service_module
from fdn.services.http.catalog import Catalog
from fdn.services.http.consul import ConsulApi
from fdn.services.http.service import HttpService
from fdn.transports.endpoint import Endpoint
from tests.unit.fdn.services.around import Held, instance

ANYWHERE = Endpoint("tcp", "127.0.0.1", 0)


class Registry(Held):
    """With what `/sd` asks for, too."""

    def instances(self, service: str, *, match: str | None = None) -> tuple[Instance, ...]:
        return self.services().get(service, ())

    def find(self, match: str) -> tuple[Instance, ...]:
        if match == "!":
            raise BadRequest("cannot be read")
        return tuple(one for found in self.services().values() for one in found if match in one.capabilities)


class World:
    """A service that answers, and a client of it."""

    def __init__(self, registry: Registry, service: HttpService, session: aiohttp.ClientSession) -> None:
        self.registry, self.service, self._session = registry, service, session

    async def get(self, path: str) -> tuple[int, Any, int]:
        """Status, answer, and index."""
        async with self._session.get(self.service.address + path) as answer:
            body = await (answer.json() if answer.content_type == "application/json" else answer.text())
            return answer.status, body, int(answer.headers.get("X-Consul-Index", "0"))

    def hold(self, *instances: Instance) -> None:
        self.registry.hold(*instances)
        self.service.on_change()


@contextlib.asynccontextmanager
async def world(*instances: Instance) -> AsyncIterator[World]:
    registry = Registry(*instances)
    catalog = Catalog(registry, 100)
    consul = ConsulApi(catalog, "fdn", "n1", "n1-id", "127.0.0.1")
    loop = asyncio.get_running_loop()

    async def load(part):
        return service

    service = HttpService(registry, catalog, consul, loop, load)  # type: ignore[arg-type]
    await service.open(ANYWHERE)
    async with aiohttp.ClientSession() as session:
        made = World(registry, service, session)
        try:
            yield made
        finally:
            await service.close()


def run(main: Callable[[], Awaitable[Any]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await main()

    asyncio.run(bounded())


def test_a_query_with_an_index_waits_for_a_change() -> None:
    async def main() -> None:
        async with world(instance(), instance("db")) as here:
            status, found, index = await here.get("/v1/health/service/web")
            assert (status, len(found)) == (200, 1)
            asking = asyncio.create_task(here.get(f"/v1/health/service/web?index={index}&wait=5m"))
            while not here.service.waiting:  # noqa: ASYNC110 - bounded by `run`
                await asyncio.sleep(0.001)
            here.hold(instance(load=0.5))  # db has gone, and nobody asked for that
            await asyncio.sleep(0.1)
            assert not asking.done()
            here.hold(instance(), instance(node="n2"))
            status, found, later = await asking
            assert (len(found), later > index, here.service.waiting) == (2, True, 0)
            # An index that is not ours, of a former life or of another node: answered at once.
            assert (await here.get("/v1/health/service/web?index=7"))[2] == later
            # Nothing new: the same after the time that was named.
            assert (await here.get(f"/v1/health/service/web?index={later}&wait=10ms"))[2] == later

    run(main)


def test_prometheus_service_discovery_lists_the_targets() -> None:
    async def main() -> None:
        gpu = instance("ml", endpoint="10.0.0.2:81", capabilities=frozenset({"gpu"}))
        async with world(instance(), gpu, instance("quiet", endpoint="")) as here:

            async def targets(query: str = "") -> list[str]:
                _, groups, _ = await here.get(f"/sd{query}")
                return [target for group in groups for target in group["targets"]]

            assert await targets() == ["10.0.0.2:81", "10.0.0.1:80"]
            assert await targets("?service=web") == ["10.0.0.1:80"]
            assert await targets("?match=gpu") == ["10.0.0.2:81"]
            assert await targets("?service=quiet") == []
            assert (await here.get("/sd?match=!"))[:2] == (400, "cannot be read\n")

    run(main)


def test_refused_requests_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with world(instance()) as here:
            index = (await here.get("/v1/catalog/services"))[2]
            monkeypatch.setattr(service_module, "_WAITING_MAX", 0)
            for path, status in (
                ("/v1/kv/a", 404),
                ("/v1/catalog/services?index=soon", 400),
                (f"/v1/catalog/services?index={index}&wait=long", 400),
                ("/v1/catalog/services?dc=other", 500),
                (f"/v1/catalog/services?index={index}", 429),
            ):
                assert (await here.get(path))[0] == status, path
            async with aiohttp.ClientSession() as session, session.put(f"{here.service.address}/v1/kv/a") as answer:
                assert answer.status == 405
            assert (here.service.requests, here.service.refused) == (7, 6)

    run(main)


def test_a_page_that_uses_dns_rebinding_gets_no_data() -> None:
    async def main() -> None:
        async with world(instance()) as here, aiohttp.ClientSession() as session:
            for host, status in (("evil.example.org", 421), ("[::1]:80", 200), ("localhost", 200), ("]", 421)):
                async with session.get(f"{here.service.address}/sd", headers={"Host": host}) as answer:
                    assert answer.status == status, host

    run(main)


def test_a_port_that_is_taken_is_named() -> None:
    async def main() -> None:
        async with world() as here:
            taken = Endpoint.parse(here.service.address.replace("http", "tcp"))
            other = HttpService(here.registry, None, None, asyncio.get_running_loop(), None)  # type: ignore[arg-type]
            with pytest.raises(Conflict, match=f"http = 127.0.0.1:{taken.port}: "):
                await other.open(taken)
            await other.close()

    run(main)


def test_wait_takes_go_durations():
    good = {"1m30s": 90, "5m0s": 300, "30s1m": 90, ".5s": 0.5, "1.s": 1, "+2s": 2, "7": 7, "1h": 600, "5\u00b5s": 5e-6}
    good |= {"1000ns": 1e-6, "10ms": 0.01, "": 300, "0": 0.25, "0s": 0.25, "-1s": 0.25}
    assert {text: service_module._parse_wait(text) for text in good} == pytest.approx(good)
    for text in ("s", ".", "1m30", "1d", "1..5s", "1e3s", "-"):
        with pytest.raises(service_module.ConsulRefusal, match="Invalid wait"):
            service_module._parse_wait(text)
