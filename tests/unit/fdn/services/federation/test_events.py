"""Events and casts across a link, with real clients on a virtual clock."""

import asyncio
import collections
from collections.abc import Sequence
from typing import Any

import pytest

import fdn
from fdn.client.memory_socket import MemoryClientSocket
from fdn.runtime.membership.identity import NodeIdentity
from fdn.services.federation.event_forwarder import EventForwarder
from fdn.testing import until, virtual
from tests.unit.fdn.services.backup.test_restore import backed_up, restored
from tests.unit.fdn.services.federation.bridges import World

ORDERS = {"events": ["orders.>"]}


class Wire:
    """The connections of all clients. While `is_cut`, they lose every frame, or with `is_one_way` only the replies."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_cut = self.is_one_way = False
        send, on_frame = MemoryClientSocket.send, MemoryClientSocket.on_frame

        def send_unless_cut(socket: MemoryClientSocket, *frame: Any) -> object:
            return (self.is_cut and not self.is_one_way) or send(socket, *frame)

        def deliver_unless_cut(socket: MemoryClientSocket, *frame: Any) -> None:
            if not self.is_cut:
                on_frame(socket, *frame)

        monkeypatch.setattr(MemoryClientSocket, "send", send_unless_cut)
        monkeypatch.setattr(MemoryClientSocket, "on_frame", deliver_unless_cut)


def forwarder(gateway: fdn.Node, link: str = "west") -> EventForwarder:
    return gateway._parts.get("federation")._links[link].events


async def listen(node: fdn.Node, pattern: str = ">", **options: Any) -> list[Any]:
    """Return a list to which the payload of each event is appended."""
    heard: list[Any] = []

    def hear(payload: Any) -> None:
        heard.append(payload)

    await node.subscribe(pattern, hear, **options)
    await asyncio.sleep(1)  # the links come up
    return heard


async def publish_slowly(node: fdn.Node, numbers: Sequence[int], **options: Any) -> None:
    for number in numbers:
        await node.publish("orders.new", number, **options)
        await asyncio.sleep(0.1)


async def publish_through_a_cut(node: fdn.Node, wire: Wire, **options: Any) -> None:
    """Publish the numbers below 100. The link is cut for 8 s of that time."""
    await publish_slowly(node, range(10), **options)
    wire.is_cut = True
    await publish_slowly(node, range(10, 90), **options)
    wire.is_cut = False
    await publish_slowly(node, range(90, 100), **options)
    await asyncio.sleep(15)


def with_stream() -> fdn.App:
    app = fdn.App()
    app.stream("orders", ["orders.>"], keep="1d")
    return app


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("how", ["kill", "stop"])
@virtual
async def test_events_go_on_through_the_other_remote_gateway(how: str):
    async with World() as world:
        subscriber = await world.start("west", "w3")
        for name in ("w1", "w2"):
            await world.start("west", name, east={})
        east = await world.start("east", "e1", west={"gateways": ["w1", "w2"], **ORDERS})
        heard = await listen(subscriber)
        publishing = asyncio.create_task(publish_slowly(east, range(100)))
        await until(lambda: len(heard) > 10, "events cross")
        used = "w1" if "w1" in east._parts.get("federation")._links["west"].state.gateway else "w2"
        if how == "kill":
            world.kill("west", used)
        else:
            await world["west"][used].stop()
        await publishing
        assert heard == sorted(set(heard))
        assert heard[-50:] == list(range(50, 100))
        assert 100 - len(heard) <= forwarder(east).lost <= (50 if how == "kill" else 0)


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("options", [{}, {"delivery": "at_least_once"}])
@virtual
async def test_two_gateways_keep_the_order_across_patterns_and_keys(options: dict[str, Any]):
    async with World() as world:
        west = await world.start("west", "w1", east={})
        link = {"gateways": ["w1"], "events": ["orders.>", "users.>"]}
        gateways = [await world.start("east", name, west=link) for name in ("e1", "e2")]
        publisher = await world.start("east", "e3")
        heard = await listen(west)
        for number in range(60):
            key = str(number) if number > 30 else None
            await publisher.publish("orders.new" if number % 3 else "users.new", number, key=key, **options)
        await asyncio.sleep(1)
        assert heard == list(range(60))
        used, _ = sorted(gateways, key=lambda it: -forwarder(it).forwarded)
        assert forwarder(used).forwarded == 60
        world.kill("east", used.name)
        await publish_slowly(publisher, range(60, 160), **options)
        assert heard[-20:] == list(range(140, 160))


@virtual
async def test_each_event_that_a_cut_loses_is_counted(monkeypatch: pytest.MonkeyPatch):
    wire = Wire(monkeypatch)
    async with World() as world:
        west = await world.start("west", "w1", east={})
        east = await world.start("east", "e1", west={"gateways": ["w1"], **ORDERS})
        heard = await listen(west)
        await publish_through_a_cut(await world.start("east", "e2"), wire)
        assert heard == sorted(set(heard))
        assert forwarder(east).lost == 100 - len(heard) >= 70
        assert forwarder(east).forwarded == len(heard)


@virtual
async def test_at_least_once_events_cross_after_a_cut(monkeypatch: pytest.MonkeyPatch):
    wire = Wire(monkeypatch)
    async with World() as world:
        west = await world.start("west", "w1", east={})
        await world.start("east", "e1", west={"gateways": ["w1"], **ORDERS})
        heard = await listen(west)
        await publish_through_a_cut(await world.start("east", "e2"), wire, delivery="at_least_once")
        assert heard == list(range(100))


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("is_one_way", [False, True])
@virtual
async def test_stored_events_cross_once_after_a_cut(monkeypatch: pytest.MonkeyPatch, is_one_way: bool):
    wire = Wire(monkeypatch)
    wire.is_one_way = is_one_way
    async with World() as world:
        west = await world.start("west", "w1", with_stream(), east={})
        east = await world.start("east", "e1", with_stream(), west={"gateways": ["w1"], **ORDERS})
        heard = await listen(west, "orders.>", durable="billing")
        await publish_through_a_cut(east, wire)
        assert heard == list(range(100))


@virtual
async def test_the_backlog_of_a_cut_link_is_bounded(monkeypatch: pytest.MonkeyPatch):
    wire = Wire(monkeypatch)
    async with World() as world:
        west = await world.start("west", "w1", east={})
        east = await world.start("east", "e1", west={"gateways": ["w1"], **ORDERS})
        heard = await listen(west)
        wire.is_cut = True
        await asyncio.sleep(5)
        for number in range(40):
            await east.publish("orders.new", [number, bytes(2**19)], delivery="at_least_once")
        await asyncio.sleep(1)
        wire.is_cut = False
        await asyncio.sleep(15)
        assert forwarder(east).lost == 9
        assert [number for number, _ in heard] == list(range(9, 40))


@pytest.mark.parametrize("is_mesh", [False, True])
@virtual
async def test_an_event_arrives_once_over_a_direct_link_and_a_hub(is_mesh: bool):
    async with World() as world:
        hub = {"transit": True, **ORDERS}
        south = await world.start("south", "s1", east={}, west={"gateways": ["w1"], **hub} if is_mesh else {})
        west = await world.start("west", "w1", east={}, south={"gateways": ["s1"], **hub})
        direct = {"gateways": ["s1"], "events": ["orders.new"]}
        east = await world.start("east", "e1", west={"gateways": ["w1"], **ORDERS}, south=direct)
        await asyncio.sleep(5)
        heard = [await listen(south), await listen(west)]
        await east.publish("orders.new", "both routes")
        await east.publish("orders.paid", "only the hub")
        await asyncio.sleep(1)
        assert [collections.Counter(it) for it in heard] == [{"both routes": 1, "only the hub": 1}] * 2


@pytest.mark.long
@pytest.mark.parametrize("how", ["at_most_once", "at_least_once", "stored"])
@virtual
async def test_an_event_arrives_once_over_two_hubs_and_two_gateways(how: str):
    async with World() as world:
        apps = [with_stream()] if how == "stored" else []
        south = [await world.start("south", name, *apps, north={}, west={}) for name in ("s1", "s2")]
        await world.start("west", "w1", *apps, east={}, south={"gateways": ["s1"], "transit": True, **ORDERS})
        await world.start("north", "n1", east={}, south={"gateways": ["s2"], "transit": True, **ORDERS})
        east = await world.start("east", "e1", *apps, west={"gateways": ["w1"], **ORDERS})
        await world.start("east", "e2", north={"gateways": ["n1"], **ORDERS})
        await asyncio.sleep(5)
        plain = [await listen(it, "orders.>") for it in south]
        group = [await listen(it, "orders.>", queue="billing") for it in south]
        await publish_slowly(east, range(20), delivery=None if apps else how)
        await asyncio.sleep(2)
        assert [*plain, sorted(group[0] + group[1])] == [list(range(20))] * 3
        if apps:
            assert [it.payload async for it in south[0].replay("orders.>")] == list(range(20))


@pytest.mark.parametrize("dies", ["w1", "w2"])
@virtual
async def test_an_at_least_once_event_outlives_the_remote_member_that_runs_it(dies: str):
    async with World() as world:
        nodes = {name: await world.start("west", name, east={}) for name in ("w1", "w2", "w3")}
        east = await world.start("east", "e1", west={"gateways": ["w1", "w3"], **ORDERS})
        await asyncio.sleep(2)
        if "w3" in east._parts.get("federation")._links["west"].state.gateway:
            nodes["w1"], nodes["w3"] = nodes["w3"], nodes["w1"]
        begun = asyncio.Event()

        async def hang(payload: int) -> None:
            begun.set()
            await asyncio.sleep(1000)

        await nodes[dies].subscribe("orders.>", hang, queue="billing")
        await east.publish("orders.new", 1, delivery="at_least_once")
        await begun.wait()
        heard = await listen(nodes["w3"], "orders.>", queue="billing")
        world.kill("west", nodes[dies].name)
        await until(lambda: heard == [1], "another member gets the event")


@virtual
async def test_effectively_once_events_cross_once_although_confirmations_are_lost(monkeypatch: pytest.MonkeyPatch):
    wire = Wire(monkeypatch)
    wire.is_one_way = True
    async with World() as world:
        west = await world.start("west", "w1", east={"gateways": ["e1"], **ORDERS})
        east = await world.start("east", "e1", west={"gateways": ["w1"], **ORDERS})
        await asyncio.sleep(5)
        heard = [await listen(west), await listen(east)]
        await publish_through_a_cut(east, wire, delivery="effectively_once")
        assert heard == [list(range(100))] * 2
        assert not forwarder(east).lost


@pytest.mark.long
@virtual
async def test_stored_events_outlive_all_gateways_in_order_and_do_not_return():
    async with World() as world:
        link = {"gateways": ["w1"], "events": ["orders.new", "orders.paid"]}
        east = await world.start("east", "e1", with_stream(), west={})
        west = await world.start("west", "w1", with_stream(), east={"gateways": ["e1"], **ORDERS})
        for name in ("e2", "e3"):
            await world.start("east", name)
        await east.publish("orders.new", "before the link")
        await asyncio.sleep(1)
        await world.start("east", "e4", west=link)
        heard = await listen(west)
        for number in range(40):
            if number == 10:
                world.kill("east", "e4")
            await east.publish("orders.new" if number % 3 else "orders.paid", number, key=str(number % 4))
            await asyncio.sleep(0.1)
        await world.start("east", "e5", west=link)
        await until(lambda: len(heard) >= 40, "the next gateway sends the events")
        await asyncio.sleep(2)
        assert heard == list(range(40))
        assert len([it async for it in east.replay("orders.>")]) == 41


@virtual
async def test_a_gateway_that_stops_sends_its_last_stored_event():
    async with World() as world:
        west = await world.start("west", "w1", east={})
        east = await world.start("east", "e1", with_stream(), west={"gateways": ["w1"], **ORDERS})
        heard = await listen(west)
        await east.publish("orders.new", 1)
        await world["east"]["e1"].stop()
        assert heard == [1]


@virtual
async def test_stored_events_cross_before_and_after_an_upgrade_is_confirmed(monkeypatch: pytest.MonkeyPatch):
    may_write, unconfirmed = NodeIdentity.may_write, {"link_positions"}
    monkeypatch.setattr(NodeIdentity, "may_write", lambda me, name: name not in unconfirmed and may_write(me, name))
    async with World() as world:
        west = await world.start("west", "w1", east={})
        east = await world.start("east", "e1", with_stream(), west={"gateways": ["w1"], **ORDERS})
        heard = await listen(west)
        await publish_slowly(east, range(30))
        unconfirmed.clear()
        await world.start("east", "e2")  # a confirmation changes the view too
        await publish_slowly(east, range(30, 60))
        await asyncio.sleep(1)
        assert set(heard) == set(range(60))
        assert (heard.count(0), heard.count(59)) == (1, 1)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "count", "size"), [("cast", 3000, 0), ("publish", 400, 2**18)])
@virtual
async def test_a_burst_slows_its_sender(kind: str, count: int, size: int):
    heard, app = [], fdn.App()

    @app.service("orders", concurrency=1)
    @app.subscribe("west.orders")
    async def hear(payload: tuple[int, bytes]) -> None:
        heard.append(payload[0])
        await asyncio.sleep(size and 0.01)

    async with World() as world:
        await world.start("west", "w1", app, east={"exports": ["orders"]})
        east = await world.start("east", "e1", west={"gateways": ["w1"], "events": ["west.>"]})
        await until(lambda: east.registry.instances("west.orders"), "the link is up")
        for number in range(count):
            await getattr(east, kind)("west.orders", [number, bytes(size)])
        await until(lambda: len(heard) == count, "all arrive")
        assert heard == list(range(count))


@virtual
async def test_a_stuck_remote_subscriber_does_not_stop_the_publishers():
    async with World() as world:
        west = await world.start("west", "w1", east={})
        east = await world.start("east", "e1", west={"gateways": ["w1"], **ORDERS})
        await west.subscribe("orders.>", queue_max=1)
        await asyncio.sleep(1)
        for _ in range(200):
            await east.publish("orders.new", bytes(2**19))
        assert forwarder(east).lost


@virtual
async def test_at_least_once_casts_are_handled_beyond_a_cut(monkeypatch: pytest.MonkeyPatch):
    wire, handled = Wire(monkeypatch), set()
    async with World() as world:
        west = await world.start("west", "w1", east={"exports": ["mail"]})
        west.serve("mail", lambda number: handled.add(number))
        east = await world.start("east", "e1", west={"gateways": ["w1"]})
        await until(lambda: east._dispatcher.service("west.mail"), "the service is imported")
        for number in range(30):
            wire.is_cut = 10 <= number < 20
            await east.cast("west.mail", number, delivery="at_least_once")
            await asyncio.sleep(1)
        await asyncio.sleep(30)
        assert handled == set(range(30))


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("is_declared", [False, True])
@virtual
async def test_a_link_goes_on_from_its_position_after_a_restore(is_declared: bool):
    link = {"gateways": ["w1"], **ORDERS}
    async with World() as world:
        west = await world.start("west", "w1", east={})
        east = await world.start("east", "e1", with_stream(), west=link)
        heard = await listen(west)
        await publish_slowly(east, range(5))
        await asyncio.sleep(1)
        assert heard == list(range(5))
        blocks = await backed_up(east)
    async with World() as world:
        west = await world.start("west", "w1", east={})
        heard = await listen(west)
        east = await world.start("east", "e1", *[with_stream()] * is_declared, west=link)
        await asyncio.sleep(10)
        await restored(east, blocks)
        await publish_slowly(east, range(5, 8))
        await asyncio.sleep(5)
        assert heard == [5, 6, 7]
