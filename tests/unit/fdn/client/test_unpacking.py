"""One odd value affects only its own call, stream or event."""

import functools

import msgpack
import pytest

import fdn
from fdn.client.bodies import plain
from fdn.client.codec import Kind, array, batch, encode, encode_send_options, envelope
from fdn.testing import Cluster, virtual
from tests.unit.fdn.client.test_core import pending, stream
from tests.unit.fdn.client.virtual import World

BAD = {
    "a map as a key": b"\x81\x80\x01",
    "text that is not UTF-8": b"\xa1\xe9",
    "a date past the year 9999": msgpack.packb(msgpack.Timestamp(2**40)),
    "deep nesting": b"\x91" * 2000 + b"\x01",
}


def frame(*envelopes):
    return batch([envelope(kind, "x", number, 0, None, body) for kind, number, body in envelopes])


@pytest.fixture
def world():
    made = World()
    made.connect("data", "events")
    return made


def test_tuple_keys_arrive_as_tuples():
    value = [{(1, (2, "b")): [3]}]
    assert plain(encode(value)) == value


@pytest.mark.parametrize("bad", BAD.values(), ids=BAD)
def test_an_undecodable_value_spoils_only_itself(world, bad):
    spoilt, failed, good, items = pending(world), pending(world), pending(world), stream(world)
    data = frame(
        (Kind.REPLY, spoilt.number, bad),
        (Kind.ERROR, failed.number, bad),
        (Kind.CORE, 0, bad),
        (Kind.ITEM, items.number, b"\x01"),
        (Kind.REPLY, good.number, b"\x02"),
    )
    world.core.connection.on_frame("data", data, world.now)
    assert (plain(good.result()), plain(items.reply.take())) == (2, 1)
    for call in spoilt, failed:
        with pytest.raises(fdn.BadRequest, match="cannot decode"):
            plain(call.result())


@pytest.mark.parametrize("is_run", [False, True])
@pytest.mark.parametrize("bad", BAD.values(), ids=BAD)
@virtual
async def test_an_undecodable_event_costs_no_other(bad, is_run, caplog):
    async with Cluster(1) as cluster, cluster.client() as client, await client.subscribe("x") as events:
        number, bodies = events._inbox.number, (b"\x01", bad, bad, b"\x02")
        envelopes = [(Kind.RUN, number, array(bodies))] if is_run else [(Kind.EVENT, number, it) for it in bodies]
        client._core.connection.on_frame("events", frame(*envelopes), client._clock())
        assert [(it.payload, it.missed) for it in (await anext(events), await anext(events))] == [(1, 0), (2, 2)]
    assert "cannot decode" in caplog.text


@pytest.mark.parametrize(
    ("odd", "cause"),
    [
        ({"target": "caf\udce9"}, "UTF-8"),
        ({"target": "x" * 1025}, "1024"),
        ({"target": None}, "not a target"),
        ({"headers": {"file": "caf\udce9"}}, "UTF-8"),
        ({"payload": [2**70]}, "2**64"),
        ({"payload": functools.reduce(lambda inner, _: [inner], range(1000), 1)}, "cannot be sent"),
    ],
)
def test_an_unsendable_message_is_refused_before_it_is_queued(world, odd, cause):
    given = {"target": "x", "payload": 1, "headers": None} | odd
    for steps in (world.verbs.cast(**given), world.verbs.call(**given, timeout=1, retry=None, channel="data")):
        error = world.run(steps).error
        assert isinstance(error, fdn.BadRequest)
        assert cause in str(error)
    assert world.sent("data") == []


def test_a_key_must_be_utf8():
    with pytest.raises(fdn.BadRequest):
        encode_send_options("caf\udce9", 0)
