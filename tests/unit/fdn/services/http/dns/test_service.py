import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import dns.asyncquery
import dns.flags
import dns.message
import pytest

from fdn.errors import Conflict
from fdn.services.http.dns import server as service_module
from fdn.services.http.dns.server import DnsService
from fdn.services.http.dns.zone import DnsZone
from fdn.transports.endpoint import Endpoint
from tests.unit.fdn.services.around import catalog, instance

QUERY = dns.message.make_query("web.service.fdn", "A")


@contextlib.asynccontextmanager
async def serving(instances: int = 1) -> AsyncIterator[tuple[DnsService, int]]:
    """A service with so many instances to name, and its port."""
    held = catalog(*(instance(node=f"n{number}", endpoint=f"10.0.0.{number}:80") for number in range(instances)))
    service = DnsService(held, DnsZone(held, random.Random(1)), asyncio.get_running_loop())
    await service.open(Endpoint("tcp", "127.0.0.1", 0))
    try:
        yield service, int(service.address.rpartition(":")[2])
    finally:
        await service.close()


def run(main: Callable[[], Awaitable[Any]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await main()

    asyncio.run(bounded())


def test_a_truncated_answer_is_requested_again_by_tcp() -> None:
    async def main() -> None:
        async with serving(200) as (service, port):
            cut = await dns.asyncquery.udp(QUERY, "127.0.0.1", port=port, timeout=5)
            assert cut.flags & dns.flags.TC
            response, by_tcp = await dns.asyncquery.udp_with_fallback(QUERY, "127.0.0.1", port=port, timeout=5)
            assert (by_tcp, len(response.answer[0])) == (True, 200)
            assert (service.answered, service.dropped) == (3, 0)

    run(main)


def test_an_invalid_query_is_dropped_and_the_next_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with serving() as (service, port):
            loop = asyncio.get_running_loop()
            hostile, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, remote_addr=("127.0.0.1", port))
            hostile.sendto(b"x" * 9000)
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"\0\4junk")
            assert await reader.read() == b""  # it hung up
            writer.close()
            while service.dropped < 2:  # noqa: ASYNC110 - bounded by `run`
                await asyncio.sleep(0.001)
            hostile.close()
            assert (await dns.asyncquery.udp(QUERY, "127.0.0.1", port=port, timeout=5)).answer

            monkeypatch.setattr(service_module, "_CONNECTIONS_MAX", 1)
            _, idle = await asyncio.open_connection("127.0.0.1", port)
            while not service._connections:  # noqa: ASYNC110 - bounded by `run`
                await asyncio.sleep(0.001)
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            assert await reader.read() == b""
            writer.close()
            idle.close()

    run(main)


def test_a_port_that_is_taken_is_named() -> None:
    async def main() -> None:
        async with serving() as (_, port):
            other = DnsService(catalog(), DnsZone(catalog(), random.Random(1)), asyncio.get_running_loop())
            with pytest.raises(Conflict, match=f"dns = 127.0.0.1:{port}: "):
                await other.open(Endpoint("tcp", "127.0.0.1", port))

    run(main)


def test_host_names_are_resolved_without_holding_up_other_queries(monkeypatch):
    async def addresses_of(host):
        if host == "silent.test":
            await asyncio.Event().wait()
        if host == "gone.test":
            raise OSError(host)
        return ("10.0.0.7", "fd00::7") if host == "db.test" else (host,)

    async def main():
        monkeypatch.setattr(service_module, "addresses_of", addresses_of)
        hosts = {"gone": "web", "db": "web", "silent": "slow"}
        held = catalog(*(instance(name, node=host, endpoint=f"{host}.test:80") for host, name in hosts.items()))
        service = DnsService(held, DnsZone(held, random.Random(1)), asyncio.get_running_loop())
        await service.open(Endpoint("tcp", "127.0.0.1", 0))

        async def ask(name, kind):
            query = dns.message.make_query(f"{name}.service.fdn", kind)
            response = await dns.asyncquery.udp(query, "127.0.0.1", port=int(service.address.rpartition(":")[2]))
            return [record.to_text() for records in response.answer for record in records]

        monkeypatch.setattr(service_module, "_LOOKUP_S", 0)
        assert await ask("slow", "A") == ["silent.test."]
        monkeypatch.setattr(service_module, "_LOOKUP_S", 600)
        waiting = asyncio.create_task(ask("slow", "A"))
        for kind, address in 3 * [("A", "10.0.0.7"), ("AAAA", "fd00::7")]:
            assert await ask("web", kind) == ["db.test.", address]
        await service.close()
        assert waiting.cancel()

    run(main)
