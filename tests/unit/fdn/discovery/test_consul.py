"""Faults that only the emulator can script. `test_consul_servers.py` compares it with a real agent."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from fdn.discovery import consul_agent as agent_module
from fdn.discovery.consul import Consul
from fdn.discovery.strategy import LookFailed
from fdn.values.discovery_sources import parse_source
from tests.doubles.consul import ConsulAgent, instance
from tests.doubles.serving import serving
from tests.unit.fdn.discovery.around import AROUND


@pytest.fixture(autouse=True)
def _hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_module, "_REQUERY_DELAY_S", 0.001)


@contextlib.asynccontextmanager
async def asking(agent: ConsulAgent, options: str = "") -> AsyncIterator[Consul]:
    async with serving(agent.handle) as address:
        strategy = Consul(parse_source(f"consul://{address.removeprefix('http://')}/fdn{options}"), AROUND)
        try:
            yield strategy
        finally:
            await strategy.close()


def run(main: Callable[[], Awaitable[Any]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await main()

    asyncio.run(bounded())


def test_a_change_ends_the_blocking_query() -> None:
    async def main() -> None:
        agent = ConsulAgent()
        shop = ("shop",)
        await agent.hold(
            instance("10.0.0.1", tags=shop),
            instance("10.0.0.2", 7500, own_address="fd00::2", tags=shop),
            instance("10.0.0.3"),
        )
        async with asking(agent, "?dc=dc1&tag=shop") as strategy:
            assert (await strategy.lookup()).nodes == {
                "tcp://10.0.0.1:7400": "on m-10.0.0.1",
                "tcp://[fd00::2]:7500": "on m-10.0.0.2",
            }
            looking = asyncio.create_task(strategy.lookup())
            while len(agent.asked) < 2:  # noqa: ASYNC110 - bounded by `run`
                await asyncio.sleep(0.001)
            await agent.hold(instance("10.0.0.1", tags=shop))
            assert [*(await looking).nodes] == ["tcp://10.0.0.1:7400"]
        assert agent.asked == [
            {"stale": "", "dc": "dc1", "tag": "shop"},
            {"stale": "", "dc": "dc1", "tag": "shop", "index": "8", "wait": "300s"},
        ]

    run(main)


def test_an_index_that_goes_back_begins_anew() -> None:
    async def main() -> None:
        agent = ConsulAgent()
        await agent.hold(instance("10.0.0.1"), index=1000)
        async with asking(agent) as strategy:
            await strategy.lookup()
            await agent.hold(instance("10.0.0.1"), index=3)  # a restored snapshot
            looking = asyncio.create_task(strategy.lookup())
            while agent.asked[-1].get("index") != "3":  # noqa: ASYNC110 - bounded by `run`
                await asyncio.sleep(0.001)
            assert [query.get("index") for query in agent.asked] == [None, "1000", None, "3"]
            await agent.hold(instance("10.0.0.2"))
            assert [*(await looking).nodes] == ["tcp://10.0.0.2:7400"]

    run(main)


def test_errors_are_no_empty_catalog(tmp_path: Path) -> None:
    async def main() -> None:
        agent = ConsulAgent()
        await agent.hold(instance("10.0.0.1"))
        agent.rights, agent.marks_filtered = {"good": {"service:read", "node:read"}, "weak": set()}, True
        token = tmp_path / "token"
        token.write_text("weak\n")
        async with asking(agent, f"?token_file={token}") as strategy:
            with pytest.raises(LookFailed, match=r'ACLs hide instances of service "fdn": .*policy = "read"'):
                await strategy.lookup()
            token.write_text("good\n")
            agent.unhealthy_reason = 500
            with pytest.raises(LookFailed, match="500 No cluster leader"):
                await strategy.lookup()
            agent.unhealthy_reason = 0
            assert [*(await strategy.lookup()).nodes] == ["tcp://10.0.0.1:7400"]

    run(main)


def test_a_node_that_fails_its_checks_is_dialled_and_one_in_maintenance_is_not() -> None:
    async def main() -> None:
        agent = ConsulAgent()
        await agent.hold(
            instance("10.0.0.1", 7400, "service:fdn"),
            instance("10.0.0.2", 7400, "_service_maintenance:fdn"),
            instance("10.0.0.3", 7400, "_node_maintenance"),
            instance("10.0.0.4", 0),
        )
        async with asking(agent) as strategy:
            found = await strategy.lookup()
            assert [*found.nodes] == ["tcp://10.0.0.1:7400"]
            assert found.notes[:2] == ("10.0.0.2:7400 is in maintenance", "10.0.0.3:7400 is in maintenance")
            assert "port 0" in found.notes[2]

    run(main)
