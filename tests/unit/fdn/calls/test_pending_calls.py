import asyncio

import msgspec
import pytest

import fdn
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind
from tests.unit.fdn.calls.test_caller import Math
from tests.unit.fdn.handlers.apps import app
from tests.unit.fdn.harness import Mallory, Recorder, World, body, until, virtual


@virtual
async def test_calls_in_flight_fail_when_the_node_dies_and_a_retry_goes_elsewhere():
    recorders = {}

    def service(name: str) -> Recorder:
        recorders[name] = Recorder()
        return recorders[name]

    async with World() as world:
        for name in ("n1", "n2", "n3"):
            node = await world.start(name, app(r=service(name)) if name != "n3" else fdn.App())
        await world.settle()
        plain = asyncio.create_task(node.call("r.wait@n2", 10.0, timeout=60))
        retried = [asyncio.create_task(node.call("r.wait", 10.0, timeout=60, retry=fdn.Retry(2))) for _ in range(4)]
        await until(lambda: len(recorders["n2"].log) == 3)
        world.crash(world.nodes[1])
        with pytest.raises(fdn.Unreachable, match="was lost while a call to it was under way") as caught:
            await plain
        assert caught.value.facts["maybe_carried_out"] is True
        assert await asyncio.gather(*retried) == ["done"] * 4
        assert recorders["n1"].log.count("begun") == 4
        assert (await node.stats()).calls.retried == 2


@virtual
async def test_a_timeout_cancels_the_work_over_there():
    recorder = Recorder()
    async with World() as world:
        first, second = await world.cluster(2, app(r=recorder))
        for where in ("@n1", "@n2"):
            recorder.log.clear()
            with pytest.raises(fdn.DeadlineExceeded) as caught:
                await second.call(f"r.wait{where}", 50.0, timeout=1.0)
            assert isinstance(caught.value, TimeoutError)
            await until(lambda: recorder.log == ["begun", "cancelled"])
        assert first._dispatcher.stats().running == 0
        assert (await second.stats()).calls.deadline_exceeded == 2
        assert (await second.stats()).calls.in_flight == 0


@virtual
async def test_leaving_the_await_cancels_the_work_over_there():
    recorder = Recorder()
    async with World() as world:
        _, second = await world.cluster(2, app(r=recorder))
        for where in ("@n1", "@n2"):
            recorder.log.clear()
            call = asyncio.create_task(second.call(f"r.wait{where}", 50.0, timeout=60))
            await until(lambda: recorder.log)
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call
            await until(lambda: recorder.log == ["begun", "cancelled"])
        assert (await second.stats()).calls.cancelled == 2


@virtual
async def test_too_many_calls_at_once_are_refused_here():
    recorder = Recorder()
    async with World() as world:
        _, second = await world.cluster(2, app(r=recorder), calls={"in_flight_max": 3})
        calls = [asyncio.create_task(second.call("r.wait", 5.0, timeout=20)) for _ in range(3)]
        await until(lambda: len(recorder.log) == 3)
        with pytest.raises(fdn.Overloaded, match=r"calls\.in_flight_max"):
            await second.call("r.wait", 5.0)
        assert await asyncio.gather(*calls) == ["done"] * 3


@virtual
async def test_replies_from_other_nodes_or_to_no_call_are_counted_and_ignored():
    recorder = Recorder()
    async with World() as world:
        _, second = await world.cluster(2, app(r=recorder))
        mallory = Mallory(world)
        line = await mallory.dial(second)
        call = asyncio.create_task(second.call("r.wait@n1", 2.0))
        await until(lambda: recorder.log)
        (call_id,) = second._caller._pending
        for kind in (Kind.REPLY, Kind.ERROR):
            line.connection.send_exempt(Envelope(kind, "", call_id, body=body("forged")))
            line.connection.send_exempt(Envelope(kind, "", call_id + 1, body=body("forged")))
        await until(lambda: second._caller.stats().stray_answers == 4)
        assert await call == "done"


@virtual
async def test_a_member_that_replies_with_garbage_harms_one_call():
    async with World() as world:
        first = await world.start("n1", app(math=Math))
        mallory = Mallory(world)
        mallory.listen()
        await mallory.dial(first, Channel.COORDINATION)
        line = await mallory.dial(first)
        await until(lambda: len(first.reachable()) == 2)
        for kind, garbage in (
            (Kind.REPLY, b"\xa1\xff"),
            (Kind.REPLY, b"\xc1"),
            (Kind.REPLY, b"\x91" * 2000),
            (Kind.ERROR, b"\xa1\xff"),
            (Kind.ERROR, b"\x91" * 2000),
            (Kind.ERROR, msgspec.msgpack.encode({"code": 7, "message": [], "traceback": {}, "details": 5})),
            (Kind.ERROR, b"\xc0"),
        ):
            call = asyncio.create_task(first.call("any@mallory", timeout=0.05))
            seen = len(mallory.heard["data"].entries)
            await until(lambda seen=seen: len(mallory.heard["data"].entries) > seen)  # type: ignore[misc]
            await until(lambda: first._caller._pending)
            (call_id,) = first._caller._pending
            line.connection.send_exempt(Envelope(kind, "", call_id, body=msgspec.Raw(garbage)))
            with pytest.raises(fdn.Error):
                await call
        assert first._data.stats().handler_faults == 0
        assert await first.call("math.who@n1") == "n1"


@virtual
async def test_a_reply_that_meets_a_cancellation_is_dropped_quietly():
    async with World() as world:
        caller = (await world.start("n1", app(r=Recorder())))._caller
        call = asyncio.create_task(world.nodes[0].call("r.wait", 1.0))
        await until(lambda: caller._pending)
        (call_id,) = caller._pending
        call.cancel()
        caller.loopback.reply(Envelope(Kind.REPLY, "", call_id))
        with pytest.raises(asyncio.CancelledError):
            await call
        assert (caller.stats().in_flight, caller.stats().stray_answers) == (0, 0)
