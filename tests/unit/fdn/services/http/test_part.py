import asyncio
import builtins
import socket
from typing import Any

import aiohttp
import pytest

import fdn
from fdn.settings.config_file import load
from tests.unit.fdn.harness import World, virtual


@virtual
async def test_no_port_is_opened_unless_configured() -> None:
    async with World() as world:
        node = await world.start("n1")
        assert (node.http, node.dns) == ("", "")
        assert (await node.stats()).outside.http_requests == 0


async def _start(**settings: Any) -> None:
    async with fdn.Node(**settings):
        pass


def test_a_library_that_is_missing_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    real = builtins.__import__

    def without(name: str, *more: Any, **named: Any) -> Any:
        if name.startswith("fdn.services.http.dns."):
            raise ModuleNotFoundError("No module named 'dns'", name="dns")
        return real(name, *more, **named)

    monkeypatch.setattr(builtins, "__import__", without)
    with pytest.raises(fdn.ConfigError, match=r"dns needs dns, which is not installed.*clone\[http\]"):
        asyncio.run(_start(dns="127.0.0.1:0"))


@pytest.mark.parametrize(
    ("settings", "catalog", "metrics"),
    [({}, 403, 403), ({"parts": {"metrics": {"public": True}}}, 403, 200), ({"open_catalog": True}, 200, 200)],
)
def test_probes_beyond_loopback_do_not_open_the_catalog(settings: dict[str, Any], catalog: int, metrics: int) -> None:
    wanted = {"/livez": 200, "/readyz": 200, "/sd": catalog, "/v1/catalog/services": catalog, "/metrics": metrics}

    async def main() -> None:
        async with fdn.Node(http="0.0.0.0:0", **settings) as node, aiohttp.ClientSession() as session:
            for path, status in wanted.items():
                async with session.get(node.http.replace("0.0.0.0", "127.0.0.1") + path) as response:
                    assert (path, response.status) == (path, status)

    asyncio.run(main())


def test_dns_beyond_this_machine_must_be_explicit() -> None:
    def settings(address: str, **more: object) -> None:
        load({"dns": address, **more}, files=[])

    with pytest.raises(fdn.ConfigError, match="open_catalog = true"):
        settings("0.0.0.0:7480")
    settings("0.0.0.0:7480", open_catalog=True)
    settings("0.0.0.0:7480", insecure=True)
    with pytest.raises(fdn.ConfigError, match="expected HOST:PORT"):
        settings("http://127.0.0.1:7480")


def test_several_nodes_of_one_machine_take_the_next_port() -> None:
    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            port = taken.getsockname()[1]
            where = f"127.0.0.1:{port}+"
            async with fdn.Node(http=where, dns=where) as node:
                ports = [int(address.rpartition(":")[2]) for address in (node.http, node.dns)]
                assert port < ports[0] < ports[1]
            with pytest.raises(fdn.Conflict, match=f"http = 127.0.0.1:{port}: "):
                await _start(http=f"127.0.0.1:{port}")

    asyncio.run(main())
