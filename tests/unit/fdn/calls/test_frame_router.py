import asyncio

import pytest

from fdn.transports.channel import Channel
from fdn.transports.transport import EventKind
from fdn.transports.wire.envelope import Envelope, Kind
from tests.unit.fdn.calls.streaming import Streams
from tests.unit.fdn.calls.streaming import app as streaming_app
from tests.unit.fdn.handlers.apps import app
from tests.unit.fdn.handlers.test_dispatch import ask, member, said_to, values
from tests.unit.fdn.harness import Recorder, World, body, until, virtual


@virtual
async def test_the_end_of_a_request_stream_may_be_an_error():
    streams = Streams()
    async with World() as world:
        first = await world.start("n1", streaming_app(streams))
        mallory, line = await member(world, first)
        for number, error in enumerate(({"code": "denied", "message": "mine"}, "text", [1]), start=7):
            ask(line, "s.sum", number, request_stream=True)
            await until(lambda number=number: said_to(mallory, number, Kind.CREDIT))  # type: ignore[misc]
            line.connection.send(Envelope(Kind.ITEM, "request", number, 0, None, body(1)))
            line.connection.send(Envelope(Kind.END, "request", number, 0, None, body(error)))
            await until(lambda number=number: said_to(mallory, number, Kind.ERROR))  # type: ignore[misc]
        assert streams.log == ["begun", "Denied", "begun", "RemoteError", "begun", "RemoteError"]
        assert values(said_to(mallory, 7, Kind.ERROR))[0]["message"] == "mine"


@virtual
async def test_items_and_credit_for_what_takes_none_are_ignored():
    recorder = Recorder()
    async with World() as world:
        first = await world.start("n1", app(r=recorder))
        mallory, line = await member(world, first)
        ask(line, "r.wait", 7, 0.2)
        ask(line, "r.wait", 8, 0.2, request_stream=False)
        for number in (7, 8, 1000):
            for kind, to in ((Kind.ITEM, "request"), (Kind.END, "request"), (Kind.CREDIT, "reply")):
                line.connection.send(Envelope(kind, to, number, 0, None, body((5, 5))))
        await until(lambda: said_to(mallory, 7, Kind.REPLY) and said_to(mallory, 8, Kind.REPLY))
        ask(line, "r.wait", 9, 0.2, request_stream=True)
        await until(lambda: said_to(mallory, 9, Kind.ERROR))
        assert "takes no request stream" in values(said_to(mallory, 9, Kind.ERROR))[0]["message"]
        assert first._data.stats().handler_faults == 0


@virtual
@pytest.mark.parametrize("target", ["s.forever", "s.guarded", "s.sum", "s.quiet"])
async def test_when_the_return_path_is_lost_the_stream_ends_on_both_sides(target: str):
    streams = Streams()
    async with World() as world:
        first = await world.start("n1", streaming_app(streams))
        mallory, line = await member(world, first)
        sums = {"request_stream": True} if target == "s.sum" else {}
        ask(line, target, 7, 100.0 if target == "s.quiet" else None, window=[4, 1000], **sums)
        await until(lambda: first._dispatcher.stats().running == 1)
        link = first._data.links.first[mallory.node, Channel.DATA]
        await until(lambda: link.connection is not None)
        await asyncio.sleep(0.1)
        link._lost(EventKind.CLOSED, "torn")
        await until(lambda: first._dispatcher.stats().running == 0)
        assert streams.log[-1] in ("closed", "CancelledError")
        await until(lambda: said_to(mallory, 7, Kind.ERROR))  # on a new connection
        assert values(said_to(mallory, 7, Kind.ERROR))[0]["code"] == "unreachable"
        assert len(said_to(mallory, 7, Kind.ERROR, Kind.END)) == 1
