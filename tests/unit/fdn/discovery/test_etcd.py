"""Against a real etcd, where there is one."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

import fdn
from fdn.bench import etcd as real
from fdn.discovery import etcd as etcd_module
from fdn.discovery.etcd import Etcd
from fdn.discovery.strategy import DiscoveryContext, LookFailed
from fdn.settings import DiscoverySettings
from fdn.values.discovery_sources import parse_source
from tests.unit.fdn.discovery.around import AROUND


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    if real.skip_reason():
        pytest.skip(real.skip_reason())
    with real.cluster(tmp_path_factory.mktemp("etcd"), 1) as running:
        yield running


def run(main: Callable[[], Awaitable[Any]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(40):
            await main()

    asyncio.run(bounded())


def make(port: int, prefix: str, endpoint: str = "") -> Etcd:
    return Etcd(parse_source(f"etcd://127.0.0.1:{port}/{prefix}"), DiscoveryContext("fdn", endpoint, AROUND.rng))


def test_joining_and_leaving_nodes_are_discovered(port: int) -> None:
    async def main() -> None:
        looks, one, two = make(port, "shop"), make(port, "shop", "tcp://a:1"), make(port, "shop/", "tcp://b:1")
        other = make(port, "shopping", "tcp://c:1")
        await other.lookup()
        assert not (await looks.lookup()).nodes
        assert (await one.lookup()).nodes == {"tcp://a:1": "shop/tcp://a:1"}
        assert [*(await looks.lookup()).nodes] == ["tcp://a:1"]
        await two.lookup()
        assert [*(await looks.lookup()).nodes] == ["tcp://a:1", "tcp://b:1"]
        await one.close()
        assert [*(await looks.lookup()).nodes] == ["tcp://b:1"]
        for each in (looks, two, other):
            await each.close()

    run(main)


def test_a_lease_that_ran_out_is_taken_anew(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        monkeypatch.setattr(etcd_module, "_RENEW_INTERVAL_S", 0.05)
        one = make(port, "lost", "tcp://a:1")
        await one.lookup()
        lease = one._lease
        await one._post("/v3/lease/revoke", {"ID": lease}, dict[str, Any])
        while one._lease == lease:  # noqa: ASYNC110 - bounded by `run`
            await asyncio.sleep(0.01)
        while not (await one._read()).nodes:
            pass
        await one.close()

    run(main)


def test_an_etcd_that_is_away_is_an_error() -> None:
    async def main() -> None:
        strategy = make(1, "shop", "tcp://a:1")
        with pytest.raises(LookFailed, match=r"http://127.0.0.1:1"):
            await strategy.lookup()
        await strategy.close()

    run(main)


def test_nodes_find_each_other(port: int) -> None:
    async def main() -> None:
        discovery = DiscoverySettings(sources=(f"etcd://127.0.0.1:{port}/nodes",))
        async with fdn.Node(name="n1", discovery=discovery) as first, fdn.Node(name="n2", discovery=discovery):
            while [member.name for member in first.reachable()] != ["n1", "n2"]:  # noqa: ASYNC110 - bounded by `run`
                await asyncio.sleep(0.01)

    run(main)


@pytest.mark.parametrize("edit", ["deleterange", "put"])
def test_a_key_that_was_edited_by_hand_is_repaired(port, monkeypatch, edit):
    async def main():
        monkeypatch.setattr(etcd_module, "_RENEW_INTERVAL_S", 0.05)
        one = make(port, edit, "tcp://a:1")
        await one.lookup()
        await one._post(f"/v3/kv/{edit}", {"key": etcd_module._to_base64(f"{edit}/tcp://a:1")}, dict)
        while not (await one._read()).nodes:
            await one._wait_for_change()
        revision = one._revision
        await one._register()
        await one._read()
        assert one._revision == revision
        await one.close()

    run(main)
