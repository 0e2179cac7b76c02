"""Events along trees, between whole nodes on the in-memory twin."""

import asyncio
from typing import Any

import msgspec
import pytest

import fdn
from fdn.events.broadcast_trees import EVENT_TREES
from fdn.settings import EventSettings, OverlaySettings
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind
from tests.unit.fdn.harness import Mallory, World, until, virtual

FEW: dict[str, Any] = {
    "topology": "hyparview",
    "overlay": OverlaySettings(active_max=3),
    "events": EventSettings(direct_max=2),
}
COUNT = 12


async def links(node: fdn.Node) -> int:
    """Nodes that it is connected to for events."""
    return sum("events" in link for link in (await node.stats()).data.links)


async def heard_by_all(nodes: list[fdn.Node], subject: str) -> dict[str, list[tuple[str, Any]]]:
    """Has all subscribe; returns what each hears, by its name: publisher and payload."""
    heard: dict[str, list[tuple[str, Any]]] = {node.name: [] for node in nodes}

    def hearing(name: str) -> Any:
        return lambda payload: heard[name].append((payload[0], payload[1]))

    for node in nodes:
        subscription = await node.subscribe(subject, hearing(node.name))
        assert subscription.unaware == ()
    await until(lambda: all(len(node._events.publisher.route(subject).nodes) == COUNT for node in nodes))
    return heard


@pytest.mark.long
@virtual
async def test_all_hear_all_once_in_order_and_nobody_connects_to_everybody():
    async with World() as world:
        nodes = await world.cluster(COUNT, **FEW)
        heard = await heard_by_all(nodes, "news")
        for number in range(30):
            for node in nodes:
                assert await node.publish("news", (node.name, number)) == COUNT
        await until(lambda: all(len(each) == COUNT * 30 for each in heard.values()))
        for each in heard.values():
            for node in nodes:
                assert [number for name, number in each if name == node.name] == list(range(30))
        assert max([await links(node) for node in nodes]) <= 2 * 3  # both ends of a link dial


@pytest.mark.long
@virtual
async def test_one_member_of_a_group_gets_it():
    async with World() as world:
        nodes = await world.cluster(COUNT, **FEW)
        heard = await heard_by_all(nodes, "news")
        worked: list[int] = []
        for node in nodes[:4]:
            await node.subscribe("news", lambda payload: worked.append(payload[1]), queue="workers")
        await until(lambda: [len(group.nodes) for group in nodes[-1]._events.publisher.route("news").groups] == [4])
        for number in range(8):
            assert await nodes[-1].publish("news", ("last", number)) == COUNT
        await until(lambda: len(worked) >= 8 and all(len(each) >= 8 for each in heard.values()))
        assert sorted(worked) == list(range(8))
        assert all(len(each) == 8 for each in heard.values())


@pytest.mark.long
@virtual
async def test_a_node_that_dies_costs_the_others_nothing():
    async with World() as world:
        nodes = await world.cluster(COUNT, **FEW)
        heard = await heard_by_all(nodes, "news")
        first, *others = nodes
        await first.publish("news", ("n1", 0))
        await until(lambda: all(len(each) == 1 for each in heard.values()))
        died = next(node for node in others if node.name in {member.name for member in first.neighbours()})
        world.crash(died)
        del heard[died.name]
        for number in range(1, 20):
            await first.publish("news", ("n1", number))
        await until(lambda: all(len(each) == 20 for each in heard.values()))
        assert all([number for _, number in each] == list(range(20)) for each in heard.values())


@virtual
async def test_a_malformed_tree_message_is_counted():
    async with World() as world:
        node = await world.start("n1", **FEW)
        mallory = Mallory(world)
        mallory.listen()
        dialled = await mallory.dial(node, Channel.EVENTS)
        dialled.connection.send_exempt(Envelope(Kind.CORE, EVENT_TREES, body=msgspec.Raw(b"\xc0")))
        while not (await node.stats()).events.trees.malformed:  # noqa: ASYNC110 - bounded by the test
            await asyncio.sleep(0.01)
