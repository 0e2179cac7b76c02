"""Messages above the frame limit pass between Python clients, in chunks."""

import asyncio
from collections.abc import AsyncIterator

import numpy
import pytest

import fdn
from fdn.client.chunks import SizeLimits
from fdn.client.client_send_queue import ClientSendQueue, ConnectionCredit, QueuedEnvelope
from fdn.client.codec import Kind, encode
from fdn.settings import DataSettings
from fdn.testing import Cluster, virtual
from tests.unit.fdn.client.virtual import decode_whole

SMALL_FRAMES = DataSettings(frame_bytes_max=256 * 1024, body_bytes_max=4_000_000, bulk_window_bytes=2**20)
FRAME = bytes(range(250)) * 4000
LIMITS = {"frame_bytes_max": 10, "body_bytes_max": 100, "bulk": 30}


@pytest.mark.parametrize("server_at", [0, 1], ids=["one node", "two nodes"])
@virtual
async def test_every_method_carries_a_message_above_the_frame_limit_in_order(server_at):
    values = [FRAME, b"a", {"array": numpy.frombuffer(FRAME, "u1")}, b"b", FRAME, FRAME]
    casts = []

    async def echo_items(items: AsyncIterator[object]):
        async for item in items:
            yield item

    async with Cluster(2, data=SMALL_FRAMES) as cluster:
        server, client = cluster.client(cluster[server_at]), cluster.client(cluster[0])
        await server.serve("echo", lambda value: value)
        await server.serve("echo_items", echo_items)
        await server.serve("keep", lambda value: casts.append(value))
        events = aiter(await server.subscribe("frames"))
        replies = await asyncio.gather(*(client.call("echo", value) for value in values))
        items = [item async for item in client.stream("echo_items", items=values)]
        for value in values:
            await client.cast("keep", value)
            await client.publish("frames", value)
        published = [(await anext(events)).payload for _ in values]
        await client.call("keep", None)
        for received in (replies, items, published, casts[:-1]):
            assert encode(received) == encode(values)


@virtual
async def test_a_message_above_the_nodes_limit_fails_at_its_sender():
    async with Cluster(1, data=SMALL_FRAMES) as cluster, cluster.client() as client:
        await client.serve("make", lambda size: bytes(size))
        for send in (client.call, client.cast, client.publish):
            with pytest.raises(fdn.BadRequest, match="exceeds 4000000"):
                await send("make", bytes(4_000_000))
        with pytest.raises(fdn.BadRequest, match="exceeds 4000000"):
            await client.call("make", 4_000_000)
        assert await client.call("make", 1) == b"\0"


@virtual
async def test_a_transfer_that_the_node_refuses_is_reported():
    async with Cluster(1, data=SMALL_FRAMES) as cluster, cluster.client() as client:
        await client.serve("make", lambda size: bytes(size))
        memory = cluster[0]._data._bulk._pool
        memory.reserve(2**40)
        for payload in (FRAME, len(FRAME)):  # the request, and then the reply
            with pytest.raises(fdn.Overloaded, match="assembly_bytes_max"):
                await client.call("make", payload)
        await client.publish("frames", FRAME)
        with pytest.raises(fdn.Overloaded, match="assembly_bytes_max"):
            await client.flush()
        memory.release(2**40)
        assert len(await client.call("make", len(FRAME))) == len(FRAME)


def test_a_node_that_states_no_limit_takes_16_mib_in_one_frame():
    limits = SizeLimits({"features": ["chunks"], "bulk": 2**26})
    assert limits.frame_bytes_max == limits.body_bytes_max == 16 * 2**20


def drained(outbox: ClientSendQueue, credit: ConnectionCredit) -> list[object]:
    """The size of each chunk, and the body of each other envelope."""
    frames = iter(lambda: outbox.next_batch(credit, 0.0), None)
    return [len(each[1]) if isinstance(each, tuple) else decode_whole(each)[0].body for each in frames]


def test_chunks_keep_within_the_credit_and_the_window_and_hold_their_capacity():
    outbox, credit = ClientSendQueue(), ConnectionCredit((2, 1000), 1)
    outbox.on_welcome(LIMITS)
    for _ in range(2):
        outbox.put(QueuedEnvelope(Kind.CAST, "t", 0, bytes(35)))
    assert (drained(outbox, credit), len(outbox)) == ([10, 10], 2)
    credit.on_credit([1, 100, 1000])
    assert (drained(outbox, credit)[:-1], len(outbox), outbox.ready(credit)) == ([10, 5], 1, False)
    outbox.on_bulk_credit(0, 70)
    assert (drained(outbox, credit)[:-1], len(outbox)) == ([10, 10, 10, 5], 0)


def test_an_interrupted_transfer_begins_anew_and_an_abandoned_one_is_given_up():
    outbox, call = ClientSendQueue(), QueuedEnvelope(Kind.CALL, "t", 1, bytes(25))
    outbox.on_welcome(LIMITS)
    outbox.put(call)
    assert drained(outbox, ConnectionCredit((2, 1000), 1)) == [10, 10]
    outbox.on_lost()
    outbox.on_welcome(LIMITS)
    assert drained(outbox, ConnectionCredit((2, 1000), 2)) == [10, 10]
    call.dropped = True
    assert drained(outbox, ConnectionCredit((0, 0), 2)) == [None]


def test_a_queued_message_that_the_next_node_cannot_take_is_handed_back():
    outbox, cast = ClientSendQueue(), QueuedEnvelope(Kind.CAST, "t", 0, bytes(25))
    outbox.on_welcome(LIMITS)
    outbox.put(cast)
    [(refused, error)] = outbox.on_welcome({"frame_bytes_max": 10})
    assert (refused, type(error), drained(outbox, ConnectionCredit((0, 0), 1))) == (cast, fdn.BadRequest, [])
