"""Arrays of structures and of text on each route, and the arrays of an actor's state."""

import asyncio
import collections
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import numpy
import pydantic
import pytest

import fdn
from fdn.client import bodies
from fdn.messages.encoding import encode_inline
from fdn.services.actors.state_codec import StateCodec
from fdn.testing import Cluster, virtual
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Identity, Role
from tests.unit.fdn.harness import Mallory, World

ROW = numpy.dtype([("flag", "?"), ("at", [("x", ">f8", (2,))]), ("name", "U3"), ("id", "<i4")], align=True)


def rows(count: int, number: int = 1) -> numpy.recarray:
    return numpy.full(count, number, ROW).view(numpy.recarray)


def assert_same(arrived, sent):
    assert (type(arrived), arrived.dtype) == (type(sent), sent.dtype)
    assert numpy.array_equal(arrived, sent)


def echoes() -> fdn.App:
    app = fdn.App()

    @app.service("echo")
    async def echo(value: numpy.ndarray) -> numpy.ndarray:
        return value

    @app.service("items")
    async def items(values: AsyncIterator[Any]):
        async for value in values:
            yield value

    @app.task(name="keep")
    async def keep(value: numpy.ndarray) -> numpy.ndarray:
        return value

    @app.actor("box")
    class Box:
        state: list[numpy.ndarray]

        async def put(self, value: numpy.ndarray) -> None:
            self.state[:] = [value]

        async def get(self) -> numpy.ndarray:
            return self.state[0]

    return app


@pytest.mark.parametrize("count", [3, 20_000])
@virtual
async def test_structures_and_text_arrive_equal_on_each_route(count):
    async with Cluster() as cluster:
        server = await cluster.start("n1", echoes())
        await server.streams.create("stored", "stored", copies=1)
        for caller in (await cluster.start("n2"), cluster.client()):
            events = await caller.subscribe("live")
            for sent in (
                rows(count),
                numpy.asarray(rows(count))[::2],
                numpy.full(count, "José"),
                numpy.full(count, b"x"),
            ):
                assert_same(await caller.call("echo", sent), sent)
                [item] = [it async for it in caller.stream("items", items=[sent])]
                assert_same(item, sent)
                assert_same(await (await caller.submit("keep", sent)).result(), sent)
                await server.publish("live", sent)
                assert_same((await anext(events)).payload, sent)
                await caller.actor("box", "a").put(sent)
                await caller.actors.stop("box", "a")
                assert_same(await caller.actor("box", "a").get(), sent)
        await server.publish("stored", rows(count))
        for number, reader in enumerate((server, caller)):
            events = await reader.subscribe("stored", durable=f"reader{number}")
            assert_same((await anext(events)).payload, rows(count))


@pytest.mark.parametrize("count", [3, 20_000])
@virtual
async def test_a_refilled_record_array_arrives_as_it_was_sent(count):
    app, array = fdn.App(), rows(count)

    @app.service("fill")
    async def fill(number: int) -> numpy.recarray:
        array.id = number
        return array

    async with Cluster() as cluster:
        sender, receiver = await cluster.start("n1", app), await cluster.start("n2")
        subscriptions = [await it.subscribe("rows") for it in (sender, receiver)]
        for number in range(5):
            await sender.publish("rows", await fill(number))
        for node, events in zip((sender, receiver), subscriptions, strict=True):
            assert [{*(await anext(events)).payload.id} for _ in range(5)] == [{it} for it in range(5)]
            replies = await asyncio.gather(*(node.call("fill", it, returns=numpy.recarray) for it in range(5)))
            assert [{*it.id} for it in replies] == [{it} for it in range(5)]


@virtual
async def test_a_task_with_an_id_is_repeated_whatever_lies_between_its_fields():
    other = numpy.full(3 * ROW.itemsize, 255, "u1").view(ROW)
    for name in ROW.names:
        other[name] = rows(3)[name]
    async with Cluster() as cluster:
        await cluster.start("n1", echoes())
        for sent in (rows(3), other.view(numpy.recarray)):
            assert_same(await (await cluster[0].submit("keep", sent, id="one")).result(), rows(3))


@virtual
async def test_a_client_without_the_feature_gets_an_error():
    async with World() as world:
        node = await world.start("n1", echoes())
        peer = Mallory(world)
        dialled = await peer.dial(node, role=Role.CLIENT, identity=Identity("c-1"), features=("attachments",))
        dialled.connection.send_exempt(Envelope(Kind.CALL, "echo", 1, 0, None, msgspec.Raw(encode_inline(rows(1)))))
        refusal = (await dialled.inbox.count(2))[-1]
        assert refusal.kind == Kind.ERROR
        assert b"upgrade the receiving client" in bytes(refusal.body)


@virtual
async def test_an_older_subscriber_misses_only_the_events_that_it_cannot_read(monkeypatch):
    monkeypatch.setattr("fdn.client.handshake.DTYPES", "another")
    async with Cluster(1) as cluster:
        events = await cluster.client().subscribe("mixed")
        lookalike = encode_inline(rows(1))
        for publisher in (cluster[0], cluster.client()):
            for payload in (1, 2, rows(1), rows(1), lookalike, 3):
                await publisher.publish("mixed", payload)
            received = [await anext(events) for _ in range(4)]
            assert [(it.payload, it.missed) for it in received] == [(1, 0), (2, 0), (lookalike, 2), (3, 0)]


def test_a_client_reports_a_broken_description():
    broken = encode_inline(rows(1)).replace(b"<i4", b"|O8")
    with pytest.raises(fdn.BadRequest, match=r"\|O8"):
        bodies.plain(broken)


class Hidden(pydantic.BaseModel, arbitrary_types_allowed=True):
    shown: numpy.ndarray
    excluded: Any = pydantic.Field(None, exclude=True)


class Totals(msgspec.Struct):
    typed: numpy.recarray
    loose: dict[str, Any]
    recent: collections.deque[numpy.ndarray]
    model: Hidden


@pytest.mark.parametrize("version", [1, 2])
def test_each_array_of_an_actors_state_is_writable_after_a_load(version):
    def migrate(old):
        old["loose"]["a"][0] += 0
        return old

    square = numpy.asfortranarray(numpy.ones((200, 200)))
    model = Hidden(shown=square, excluded=numpy.ones(2))
    writer = StateCodec(Totals, 1, {})
    state = writer.load("a", encode_inline(Totals(rows(2), {}, [], Hidden(shown=square))), 1)
    state.value = Totals(rows(2), {"a": square.copy("F")}, collections.deque([square.copy("F")]), model)
    stored, notes = writer.save("a", state)
    reader = StateCodec(Totals, version, {1: migrate})
    loaded = reader.load("a", stored, 1, notes)
    value = loaded.value
    arrays = [value.typed, value.loose["a"], value.recent[0], value.model.shown, value.model.excluded]
    assert [it.flags.writeable for it in arrays] == [True] * 5
    assert loaded.encoded == stored
    value.typed.id[1] += 1
    assert reader.save("a", loaded)[0] != stored
