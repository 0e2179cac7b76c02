"""Real datagrams on loopback: a group, and a broadcast."""

import asyncio
import socket
from pathlib import Path
from unittest import mock

import pytest

import fdn
from fdn.discovery import gossip as gossip_module
from fdn.discovery.announcement import Announcement, encode_announcement, secret_key
from fdn.discovery.gossip import MulticastDiscovery
from fdn.discovery.strategy import DiscoveryContext, LookFailed
from fdn.errors import ConfigError
from fdn.hosting.processes.ports import free_port
from fdn.settings import DiscoverySettings, Settings
from fdn.testing import virtual
from fdn.values.discovery_sources import parse_source
from tests.unit.fdn.discovery.around import AROUND

GROUP = "239.192.74.99"


@pytest.fixture
def port() -> int:
    return free_port()


def around(endpoint: str, cluster: str = "fdn") -> DiscoveryContext:
    return DiscoveryContext(cluster, endpoint, AROUND.rng)


async def until_heard(gossip: MulticastDiscovery, *endpoints: str) -> None:
    async with asyncio.timeout(20):
        while [*(await gossip.lookup()).nodes] != [*endpoints]:
            pass


@pytest.mark.parametrize("where", [f"{GROUP}:%d?interface=127.0.0.1", "127.255.255.255:%d"])
def test_nodes_of_one_cluster_discover_each_other(where: str, port: int) -> None:
    # libcluster 94, 184, 187, 189: two nodes of one machine, and the interface that is meant.
    async def main() -> None:
        source = parse_source(f"gossip://{where % port}")
        stranger = MulticastDiscovery(source, around("", "nobody's"))
        one, two, other = (
            MulticastDiscovery(source, each)
            for each in (around("tcp://a:1"), around("tcp://b:1"), around("tcp://c:1", "other"))
        )
        try:
            await asyncio.gather(one.lookup(), other.lookup())
            await until_heard(two, "tcp://a:1")
            await until_heard(one, "tcp://b:1")
            assert not (await stranger.lookup()).nodes
        finally:
            for each in (one, two, other, stranger):
                await each.close()

    asyncio.run(main())


def test_a_node_that_falls_silent_is_gone(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        source = parse_source(f"gossip://127.255.255.255:{port}")
        one, two = MulticastDiscovery(source, around("tcp://a:1")), MulticastDiscovery(source, around("tcp://b:1"))
        await one.lookup()
        await until_heard(two, "tcp://a:1")
        await one.close()
        monkeypatch.setattr(gossip_module, "_SILENT_S", 0.01)
        await until_heard(two)
        await two.close()

    asyncio.run(main())


def test_without_the_secret_nobody_is_believed(port: int, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"0123456789abcdef0123\n")
    secret.chmod(0o600)

    async def main() -> None:
        text = f"gossip://127.255.255.255:{port}"
        knows = MulticastDiscovery(parse_source(f"{text}?key_file={secret}"), around("tcp://a:1"))
        other = MulticastDiscovery(parse_source(text), around("tcp://b:1"))
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as friend:
            friend.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            await knows.lookup()
            await other.lookup()
            said = encode_announcement(Announcement("fdn", "tcp://c:1"), secret_key(b"0123456789abcdef0123"))
            friend.sendto(said, ("127.255.255.255", port))
            async with asyncio.timeout(20):
                found = await knows.lookup()
        assert [*found.nodes] == ["tcp://c:1"]
        assert "with another secret" in found.notes[0]
        await knows.close()
        await other.close()

    asyncio.run(main())


def test_an_error_is_reported_with_a_remedy(port: int, tmp_path: Path) -> None:
    async def failure(options: str) -> str:
        with pytest.raises(LookFailed) as caught:
            await MulticastDiscovery(parse_source(f"gossip://{GROUP}:{port}?{options}"), AROUND).lookup()
        return str(caught.value)

    open_secret = tmp_path / "secret"
    open_secret.write_text("0123456789abcdef0123")
    open_secret.chmod(0o644)
    short = tmp_path / "short"
    short.touch(0o600)
    said = asyncio.run(failure("interface=192.0.2.7"))
    assert f"cannot join the group {GROUP} on the interface with the address 192.0.2.7: " in said
    assert "an address of this machine" in said
    assert "chmod 600" in asyncio.run(failure(f"interface=127.0.0.1&key_file={open_secret}"))
    assert "shorter than" in asyncio.run(failure(f"interface=127.0.0.1&key_file={short}"))
    assert "cannot be read" in asyncio.run(failure(f"interface=127.0.0.1&key_file={tmp_path}/none"))


def test_without_a_secret_it_stays_on_this_machine() -> None:
    with pytest.raises(ConfigError, match=r"lets any host on the network make this node dial any .*key_file=PATH"):
        Settings(discovery=DiscoverySettings(sources=("gossip://",)))
    for source in ("gossip://?key_file=k", "gossip://?interface=127.0.0.1", "gossip://127.255.255.255"):
        Settings(discovery=DiscoverySettings(sources=(source,)))
    Settings(discovery=DiscoverySettings(sources=("gossip://",)), insecure=True)


def test_nodes_find_each_other(port: int) -> None:
    async def main() -> None:
        discovery = DiscoverySettings(sources=(f"gossip://{GROUP}:{port}?interface=127.0.0.1",))
        async with (
            asyncio.timeout(30),
            fdn.Node(name="n1", discovery=discovery) as first,
            fdn.Node(name="n2", discovery=discovery),
        ):
            while [member.name for member in first.reachable()] != ["n1", "n2"]:  # noqa: ASYNC110 - it is bounded
                await asyncio.sleep(0.01)

    asyncio.run(main())


@virtual
async def test_look_counts_strangers_and_reports_send_failures():
    discovery = MulticastDiscovery(mock.Mock(is_loopback_only=True), AROUND)
    discovery._key = secret_key(b"")
    transport = discovery._transport = mock.Mock()
    for port, sender in [(7100, "127.0.0.1"), (7100, "127.0.0.1"), (7200, "192.0.2.1")]:
        said = Announcement(AROUND.cluster, f"tcp://127.0.0.9:{port}", False)
        discovery.datagram_received(encode_announcement(said, discovery._key), (sender, 1))
    discovery.error_received(ConnectionRefusedError())
    found = repr(await discovery.lookup())
    assert ":7100" in found
    assert ":7200" not in found
    assert "1 datagrams of others" in found
    discovery.error_received(OSError(101, "no route"))
    with pytest.raises(LookFailed, match="no route"):
        await discovery.lookup()
    discovery._announce(wants_replies=True)
    assert transport.mock_calls == [mock.call.close()]
