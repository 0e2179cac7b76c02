"""Nodes on addresses of their own find each other through a real name server, whose records change meanwhile."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import dns.asyncresolver
import pytest

import fdn
from fdn.discovery import dns as dns_module
from fdn.hosting.processes.ports import free_port
from fdn.runtime.diagnostics.facts import DiscoveryFailed, Fact, NodesFound
from fdn.settings import DiscoverySettings
from fdn.transports.endpoint import Endpoint
from fdn.values.discovery_sources import parse_source
from tests.integration.discovery.dnsmasq import NameServer
from tests.integration.node.test_life import run
from tests.unit.fdn.discovery.around import AROUND

HOSTS = tuple(f"127.0.1.{number}" for number in range(1, 4))


@pytest.fixture(autouse=True, scope="module")
def _addresses() -> None:
    with socket.socket() as probe:
        try:
            probe.bind((HOSTS[0], 0))
        except OSError:
            pytest.skip(f"{HOSTS[0]} is no address of this machine")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[NameServer]:
    with NameServer(tmp_path) as running:
        yield running


@contextlib.asynccontextmanager
async def cluster(port: int, *sources: tuple[str, ...], **settings: Any) -> AsyncIterator[list[fdn.Node]]:
    """n1, n2, ... each on its own address and the same port, each with its sources."""
    async with contextlib.AsyncExitStack() as stack:
        nodes = []
        for number, (host, own) in enumerate(zip(HOSTS, sources, strict=False), start=1):
            discovery = DiscoverySettings(sources=own, interval_s=0.1, **settings)
            node = fdn.Node(name=f"n{number}", bind=f"tcp://{host}:{port}", discovery=discovery)
            nodes.append(await stack.enter_async_context(node))
        yield nodes


async def seen(node: fdn.Node, *names: str) -> None:
    while [member.name for member in node.reachable()] != [*names]:  # noqa: ASYNC110 - bounded by `run`
        await asyncio.sleep(0.01)


async def told(facts: AsyncIterator[Fact], which: Callable[[NodesFound], tuple[str, ...]], *hosts: str) -> None:
    """Return when a node has told of all these, one by one or together."""
    left = {*hosts}
    async for fact in facts:
        if isinstance(fact, NodesFound):
            left -= {Endpoint.parse(node).host for node in which(fact)}
            if not left:
                return


def test_new_records_are_followed_and_removed_records_disconnect_nothing(server: NameServer) -> None:
    # libcluster 86: a record that went took the connection with it, in the middle of a graceful stop.
    async def main() -> None:
        port = free_port(8, HOSTS[0])
        server.hold(fdn=[HOSTS[0]])
        by_name = (f"dns://fdn.test:{port}?resolver={server.resolver}",)
        async with cluster(port, by_name, by_name, (), misses_max=1) as (first, second, third):
            await seen(second, "n1", "n2")  # n1 was the only record
            facts = first.facts()
            server.hold(fdn=HOSTS)
            await seen(third, "n1", "n2", "n3")  # it looks for nobody: it was found
            await told(facts, lambda fact: fact.found, *HOSTS[1:])
            server.hold()
            await told(facts, lambda fact: fact.gone, *HOSTS)
            await seen(first, "n1", "n2", "n3")

    run(main)


def test_a_name_server_that_dies_takes_nobody_along(server: NameServer) -> None:
    async def main() -> None:
        port = free_port(8, HOSTS[0])
        server.hold(fdn=HOSTS[:2])
        by_name = (f"dns://fdn.test:{port}?resolver={server.resolver}",)
        async with cluster(port, by_name, by_name, misses_max=0) as (first, second):
            await seen(second, "n1", "n2")
            facts = first.facts()
            server.stop()
            async for fact in facts:
                assert not (isinstance(fact, NodesFound) and fact.gone)
                if isinstance(fact, DiscoveryFailed):
                    assert "no answer from 127.0.0.1" in fact.reason
                    break
            await seen(first, "n1", "n2")

    run(main)


def test_srv_records_name_ports_of_their_own(tmp_path: Path) -> None:
    async def main() -> None:
        ports = free_port(8, HOSTS[0]), free_port(8, HOSTS[1])
        services = [f"_fdn._tcp.fdn.test,n{number}.test,{port}" for number, port in enumerate(ports, start=1)]
        with NameServer(tmp_path, services) as server:
            server.hold(n1=HOSTS[:1], n2=HOSTS[1:2])
            discovery = DiscoverySettings(sources=(f"srv://_fdn._tcp.fdn.test?resolver={server.resolver}",))
            async with (
                fdn.Node(name="n1", bind=f"tcp://{HOSTS[0]}:{ports[0]}", discovery=discovery) as first,
                fdn.Node(name="n2", bind=f"tcp://{HOSTS[1]}:{ports[1]}", discovery=discovery),
            ):
                await seen(first, "n1", "n2")

    run(main)


def test_the_search_list_applies_to_the_service_and_not_to_its_targets(tmp_path, monkeypatch):
    services = ["_fdn._tcp.shop.test,n1.test,7400", "_fdn._tcp.shop.test"]  # the second has the target "."
    options = ["--address=/wild.test/127.0.1.66", "--host-record=n1.test,127.0.1.1"]
    (tmp_path / "resolv.conf").write_text("search wild.test shop.test\noptions ndots:5\n")
    monkeypatch.setattr(dns_module, "_RESOLV_CONF", tmp_path / "resolv.conf")
    with NameServer(tmp_path, services, options=options) as server:

        def on_its_port(resolver, configure=dns_module._configure):
            resolver.port = server.port
            configure(resolver)

        monkeypatch.setattr(dns_module, "_configure", on_its_port)
        found = asyncio.run(dns_module.Services(parse_source("srv://_fdn._tcp"), AROUND).lookup())
    assert [*found.nodes] == ["tcp://127.0.1.1:7400"]
    assert found.notes == ('_fdn._tcp has the target ".": the service is not available',)


def test_a_service_with_a_host_name_resolves_through_a_forwarder(tmp_path):
    async def main():
        async with fdn.Node(dns="127.0.0.1:0") as node:
            node.registry.register("by.name", endpoint="localhost:80")
            while not node.registry.instances("by.name"):  # noqa: ASYNC110 - bounded by `run`
                await asyncio.sleep(0.01)
            with NameServer(tmp_path, options=[f"--server=/fdn/{node.dns.replace(':', '#')}"]) as server:
                stub = dns.asyncresolver.Resolver(configure=False)
                stub.port, stub.nameservers = server.port, ["127.0.0.1"]
                for tcp in (False, True):
                    answer = await stub.resolve("by.name.service.fdn.", "A", tcp=tcp, lifetime=20)
                    assert "127.0.0.1" in [record.address for record in answer]

    run(main)
