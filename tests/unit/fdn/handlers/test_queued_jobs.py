import asyncio

import pytest

import fdn
from fdn.transports.wire.envelope import Envelope, Kind
from tests.unit.fdn.calls.streaming import Streams
from tests.unit.fdn.calls.streaming import app as streaming_app
from tests.unit.fdn.handlers.apps import app
from tests.unit.fdn.handlers.test_dispatch import ask, member
from tests.unit.fdn.harness import Mallory, Recorder, World, body, until, virtual


@virtual
async def test_a_full_mailbox_refuses_calls_and_drops_casts(caplog: pytest.LogCaptureFixture):
    recorder = Recorder()
    async with World() as world:
        first, second = await world.cluster(2, app(concurrency=1, mailbox_max=2, r=recorder))
        calls = [asyncio.create_task(second.call("r.wait@n1", 2.0, timeout=30)) for _ in range(3)]
        await until(lambda: first._dispatcher.stats().queued == 2)
        with pytest.raises(fdn.Overloaded, match="'r' on node 'n1' has 2 calls waiting") as caught:
            await second.call("r.wait@n1", 2.0)
        assert caught.value.retryable
        assert caught.value.facts["mailbox_max"] == 2
        await second.cast("r.note@n1", "inline, so it waits for nobody")
        await second.cast("r.wait@n1", 2.0)
        await until(lambda: first._dispatcher.stats().overloaded == 2)
        assert await asyncio.gather(*calls) == ["done"] * 3
        assert first._dispatcher.stats().failed == 0
        assert len(first.members()) == 2


@virtual
async def test_the_work_of_a_node_that_died_is_cancelled():
    recorder = Recorder()
    async with World() as world:
        first, second = await world.cluster(2, app(concurrency=1, r=recorder))
        third = await world.start("n3")
        await world.settle()
        lost = [asyncio.ensure_future(second.call("r.wait@n1", 300.0, timeout=600)) for _ in range(2)]
        await until(lambda: first._dispatcher.stats().queued == 1)
        kept = asyncio.create_task(third.call("r.wait@n1", 3.0, timeout=60))
        await until(lambda: first._dispatcher.stats().queued == 2)
        world.crash(second)
        assert await kept == "done"
        assert recorder.log == ["begun", "cancelled", "begun", "ended"]
        assert first._dispatcher.stats().running == 0
        for call in lost:
            call.cancel()
        await asyncio.gather(*lost, return_exceptions=True)


@virtual
async def test_calls_with_absurd_deadlines_and_repeated_ids():
    recorder = Recorder()
    async with World() as world:
        first = await world.start("n1", app(r=recorder))
        mallory, line = await member(world, first)
        for number, deadline_ms in enumerate((0, 2**31, 2**63 - 1), start=7):
            for _ in range(2):
                line.connection.send(Envelope(Kind.CALL, "r.wait", number, deadline_ms, None, body(0.01)))
        await asyncio.sleep(1)
        assert recorder.log.count("begun") == recorder.log.count("ended") == 3  # whose id is in use, is refused
        refused = [e.id for e in mallory.heard["data"].envelopes if e.kind == Kind.ERROR]
        assert sorted(refused) == [7, 8, 9]
        assert first._dispatcher.stats().running == 0
        line.connection.send_exempt(Envelope(Kind.CANCEL, "", 7))
        line.connection.send_exempt(Envelope(Kind.CANCEL, "", 2**64 - 1))
        assert await first.call("r.wait", 0.01) == "done"
        assert first._data.stats().handler_faults == 0


@virtual
async def test_a_stream_for_a_caller_without_a_reply_address_is_refused():
    streams = Streams()
    async with World() as world:
        first = await world.start("n1", streaming_app(streams))
        line = await Mallory(world).dial(first)  # it says of no address where it listens
        ask(line, "s.forever", 7, window=[4, 1000])
        await until(lambda: first._data.stats().unanswerable == 1)
        assert first._dispatcher.stats().running == 0
        assert streams.made == 0


@virtual
async def test_a_cleanup_that_awaits_is_not_cancelled_twice():
    streams = Streams()
    async with World() as world:
        first = await world.start("n1", streaming_app(streams))
        _, line = await member(world, first)
        ask(line, "s.tidy", 7, window=[4, 1000])
        await until(lambda: first._dispatcher.stats().running == 1)
        await asyncio.sleep(0.1)
        for _ in range(3):
            line.connection.send_exempt(Envelope(Kind.CANCEL, "", 7))
            await asyncio.sleep(0.1)
        await until(lambda: streams.log == ["cleaning", "clean"])
        assert first._dispatcher.stats().cancelled == 1
