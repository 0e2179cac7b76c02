"""Against a double that py-consul takes for Consul; never run against a real agent."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import fdn
from fdn.discovery import consul_agent as agent_module
from fdn.discovery import consul_sessions as sessions_module
from fdn.discovery.consul_sessions import ConsulSessions
from fdn.discovery.strategy import DiscoveryContext
from fdn.settings import DiscoverySettings
from fdn.values.discovery_sources import parse_source
from tests.doubles.consul import ConsulAgent
from tests.doubles.serving import serving
from tests.unit.fdn.discovery.around import AROUND


@pytest.fixture(autouse=True)
def _hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_module, "_REQUERY_DELAY_S", 0.001)
    monkeypatch.setattr(sessions_module, "_RENEW_INTERVAL_S", 0.01)


def run(main: Callable[[], Awaitable[Any]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await main()

    asyncio.run(bounded())


def make(address: str, endpoint: str = "", prefix: str = "shop") -> ConsulSessions:
    source = parse_source(f"{address.replace('http', 'consul')}/{prefix}?of=sessions")
    return ConsulSessions(source, DiscoveryContext("fdn", endpoint, AROUND.rng))


async def until_seen(address: str, node: str) -> None:
    while True:
        looks = make(address)
        found = await looks.lookup()
        await looks.close()
        if node in found.nodes:
            return


def test_joining_and_leaving_nodes_are_discovered() -> None:
    async def main() -> None:
        async with serving(ConsulAgent().handle) as address:
            looks, one, two = make(address), make(address, "tcp://a:1"), make(address, "tcp://b:1")
            assert not (await looks.lookup()).nodes
            assert (await one.lookup()).nodes == {"tcp://a:1": "shop/a_1"}
            assert [*(await looks.lookup()).nodes] == ["tcp://a:1"]
            await two.lookup()
            assert [*(await looks.lookup()).nodes] == ["tcp://a:1", "tcp://b:1"]
            await one.close()
            assert [*(await looks.lookup()).nodes] == ["tcp://b:1"]
            for each in (looks, two):
                await each.close()

    run(main)


def test_a_session_that_ran_out_is_begun_anew() -> None:
    async def main() -> None:
        agent = ConsulAgent()
        async with serving(agent.handle) as address:
            one = make(address, "tcp://a:1")
            await one.lookup()
            (session,) = agent.sessions
            await agent.end_session(session)
            await until_seen(address, "tcp://a:1")
            assert session not in agent.sessions
            await one.close()
            assert not agent.sessions

    run(main)


def test_a_killed_node_leaves_its_key_to_its_next_incarnation() -> None:
    async def main() -> None:
        agent = ConsulAgent()
        async with serving(agent.handle) as address:
            former = make(address, "tcp://a:1")
            await former.lookup()
            (killed,) = agent.sessions
            former._session = ""  # it says no goodbye
            await former.close()
            again = make(address, "tcp://a:1")
            assert [*(await again.lookup()).nodes] == ["tcp://a:1"]
            await agent.end_session(killed)
            await until_seen(address, "tcp://a:1")
            await again.close()

    run(main)


def test_missing_prerequisites_are_named() -> None:
    async def main() -> None:
        agent = ConsulAgent()
        agent.rights = {}
        async with serving(agent.handle) as address:
            one = make(address, "tcp://a:1")
            assert 'needs key_prefix "shop/" and session_prefix' in (await one.lookup()).fault
            await one.close()

    run(main)


def test_nodes_find_each_other() -> None:
    async def main() -> None:
        async with serving(ConsulAgent().handle) as address:
            discovery = DiscoverySettings(sources=(f"{address.replace('http', 'consul')}/nodes?of=sessions",))
            async with fdn.Node(name="n1", discovery=discovery) as first, fdn.Node(name="n2", discovery=discovery):
                while [member.name for member in first.reachable()] != ["n1", "n2"]:  # noqa: ASYNC110 - bounded by `run`
                    await asyncio.sleep(0.01)

    run(main)


def test_a_refused_node_finds_others_and_registers_after_its_session_expired():
    async def main():
        agent = ConsulAgent()
        async with serving(agent.handle) as address:
            other, late = make(address, "tcp://a:1"), make(address, "tcp://[fd00::1]:7400")
            await other.lookup()
            agent.rights = {"": {"key:read", "session:write"}}
            for _ in range(2):
                found = await late.lookup()
                assert ([*found.nodes], "key_prefix" in found.fault) == (["tcp://a:1"], True)
            _, session = agent.sessions
            await agent.end_session(session)
            agent.rights = None
            found = await late.lookup()
            assert ([*found.nodes], found.fault) == (["tcp://a:1", "tcp://[fd00::1]:7400"], "")
            await other.close()
            await late.close()

    run(main)


def test_only_a_deleted_key_is_written_again():
    async def main():
        agent = ConsulAgent()
        async with serving(agent.handle) as address:
            one = make(address, "tcp://a:1")
            await one.lookup()
            index = agent.index
            await one._register()
            assert agent.index == index
            agent.keys.clear()
            await until_seen(address, "tcp://a:1")
            await one.close()

    run(main)
