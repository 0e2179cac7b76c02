"""What every topology promises, on real sockets: all know, call and hear each other, and a change loses nothing."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

import pytest

import fdn
from fdn.bench.switching import switch_under_traffic
from fdn.settings import OverlaySettings
from tests.integration.node.test_life import run

COUNT = 5
RING = tuple(f"n{one}:n{one % COUNT + 1}" for one in range(1, COUNT + 1))


async def until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 - bounded by the test
        await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def cluster(topology: str) -> AsyncIterator[list[fdn.Node]]:
    """n1 to n5; n1 is a server, and static links are a ring."""
    async with contextlib.AsyncExitStack() as stack:
        nodes: list[fdn.Node] = []
        for number in range(1, COUNT + 1):
            node = fdn.Node(
                name=f"n{number}",
                topology=topology,
                tags=("server",) if number == 1 else (),
                join=(nodes[0].endpoint,) if nodes else (),
                overlay=OverlaySettings(links=RING, active_max=2),
            )
            nodes.append(await stack.enter_async_context(node))
        await until(lambda: all(len(node.reachable()) == COUNT for node in nodes))
        yield nodes


@pytest.mark.parametrize("topology", ["full-mesh", "hyparview", "client-server", "static"])
@pytest.mark.long(keep_one_in=2)
def test_all_call_all_and_hear_all(topology: str):
    async def main() -> None:
        async with cluster(topology) as nodes:
            heard: list[tuple[str, str]] = []

            def hearing(me: str) -> Callable[[str], None]:
                def hear(by: str) -> None:
                    heard.append((by, me))

                return hear

            for node in nodes:
                node.serve("who", lambda name=node.name: name)
                await node.subscribe("news", hearing(node.name))
            await until(lambda: all(len(node.offers()) == COUNT and all(node.offers().values()) for node in nodes))
            for node in nodes:
                for other in nodes:
                    assert await node.call(f"who@{other.name}") == other.name
                await node.publish("news", node.name)
            await until(lambda: len(heard) == COUNT * COUNT)
            assert len(set(heard)) == COUNT * COUNT
            await nodes[2].stop()
            staying = [node for node in nodes if node is not nodes[2]]
            await until(lambda: all(len(node.reachable()) == COUNT - 1 for node in staying))

    run(main)


@pytest.mark.long
def test_a_change_under_traffic_loses_nothing():
    async def main() -> None:
        async with cluster("full-mesh") as nodes:
            found = await switch_under_traffic(nodes, rounds=1, rate=50.0)
            assert [switch["why_not"] for switch in found["switches"]] == ["", "", ""]
            assert found["sent"] == found["received"] > 0
            assert (found["lost"], found["duplicated"], found["reordered"], found["errors"]) == (0, 0, 0, 0)

    run(main)
