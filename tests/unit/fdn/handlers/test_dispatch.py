"""The receiving side, on whole nodes over the in-memory transport."""

import asyncio
import contextvars
import copy
import logging
import math
from typing import Any

import msgspec
import pytest

import fdn
from fdn.handlers.services import Service
from fdn.scopes.context import scope_var
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from fdn.transports.wire.handshake import Identity
from tests.unit.fdn.calls.streaming import Streams
from tests.unit.fdn.calls.streaming import app as streaming_app
from tests.unit.fdn.handlers.apps import app
from tests.unit.fdn.harness import Mallory, Recorder, World, body, until, virtual

VARIABLE: contextvars.ContextVar[str] = contextvars.ContextVar("variable", default="clean")


# -- bounds


@virtual
async def test_no_more_than_the_concurrency_run_at_once():
    running = most = 0

    async def job() -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0.1)
        running -= 1

    async with World() as world:
        _, second = await world.cluster(2, app(concurrency=3, job=job))
        await asyncio.gather(*(second.call("job@n1") for _ in range(20)))
        assert most == 3


# -- whose work it is


@virtual
async def test_a_client_that_takes_a_nodes_name_cannot_end_its_calls():
    recorder = Recorder()
    async with World() as world:
        first, second = await world.cluster(2, app(r=recorder))
        call = asyncio.create_task(second.call("r.wait@n1", 3.0, timeout=60))
        await until(lambda: recorder.log)
        mallory = Mallory(world, node=second.id)
        line = await mallory.dial(first, role="client", identity=Identity(second.id))
        line.connection.send_exempt(Envelope(Kind.BYE, body=body({})))
        await until(lambda: first._data.stats().sessions.open == 1)
        assert await call == "done"
        assert len(second.reachable()) == 2


# -- handlers


@virtual
async def test_context_variables_do_not_leak_between_messages():
    seen: list[str] = []

    def inline(value: str) -> None:
        seen.append(VARIABLE.get())
        VARIABLE.set(value)

    async def later(value: str) -> None:
        seen.append(VARIABLE.get())
        VARIABLE.set(value)
        await asyncio.sleep(0)
        assert VARIABLE.get() == value

    async def deep(value: str, context: fdn.Context) -> None:
        await later(value)

    async with World() as world:
        first, second = await world.cluster(2, app(concurrency=1, inline=inline, later=later, deep=deep))
        for _ in range(2):
            for target in ("inline", "later"):
                await second.call(f"{target}@n1", "call")
                await second.call(f"{target}@n2", "call to itself")
                await second.cast(f"{target}@n1", "cast")
                await second.cast(f"{target}@n2", "cast to itself")
            await second.call("deep@n1", "call")
        await until(lambda: len(seen) == 18)
        assert set(seen) == {"clean"}
        assert VARIABLE.get() == "clean"
        assert scope_var.get() is None
        assert first._dispatcher.stats().failed == 0


@virtual
async def test_a_scope_does_not_leak_between_messages():
    scopes: list[Any] = []

    async def look(wait: bool) -> None:
        scopes.append(copy.copy(scope_var.get()))
        if wait:
            await asyncio.sleep(0.01)

    async with World() as world:
        first, second = await world.cluster(2, app(concurrency=1, look=look))
        await second.call("look@n1", True, timeout=1.0)
        await second.cast("look@n1", False)
        await until(lambda: len(scopes) == 2)
        assert scopes[0].deadline_at > 0
        assert scopes[0].trace_id
        assert scopes[1] is None or not scopes[1].deadline_at
        assert first._dispatcher.stats().failed == 0


# -- what comes from the network


async def member(world: World, node: fdn.Node) -> tuple[Mallory, Any]:
    """Somebody who is believed to be a member, and a line to `node` on which it may say anything."""
    mallory = Mallory(world)
    mallory.listen()
    await mallory.dial(node, Channel.COORDINATION)
    return mallory, await mallory.dial(node)


GARBAGE = [
    b"\xa1\xff",  # no UTF-8
    b"\x91" * 100 + b"\x01",  # deep
    msgspec.msgpack.encode({"a": {"b": [None] * 100}}),
    msgspec.msgpack.encode("text"),
    msgspec.msgpack.encode(-1),
    msgspec.msgpack.encode(2**64 - 1),
    b"\xc7\x01\x05\x00",  # an extension
    b"\x81\x90\x01",  # a map with an array for a key
]


@virtual
async def test_garbage_for_handlers_of_every_kind_stops_no_worker():
    got: list[Any] = []

    async def typed(value: int) -> None:
        got.append(value)

    async def text(value: str) -> None:
        got.append(value)

    async def several(a: int, b: str) -> None:
        got.append((a, b))

    async def waits(value: dict[str, int], context: fdn.Context) -> None:
        await asyncio.sleep(0)
        got.append(value)

    def inline(value: str) -> None:
        got.append(value)

    services: dict[str, Any] = {"typed": typed, "text": text, "several": several, "waits": waits, "inline": inline}
    async with World() as world:
        first = await world.start("n1", app(concurrency=1, **services))
        mallory, line = await member(world, first)
        number = 0
        for name in services:
            for garbage in GARBAGE:
                for kind in (Kind.CALL, Kind.CAST):
                    number += 1
                    line.connection.send(Envelope(kind, name, number, 0, None, msgspec.Raw(garbage)))
                    odd = {1: b"no trace", 99: None}
                    line.connection.send(Envelope(kind, name, number, 1, odd, msgspec.Raw(garbage)))
        await asyncio.sleep(1)
        assert first._data.stats().handler_faults == 0
        answered = [e for e in mallory.heard["data"].envelopes if e.kind in (Kind.REPLY, Kind.ERROR)]
        assert len(answered) > number / 2 * 0.8
        for name, value in (("typed", 1), ("text", "t"), ("several", [1, "b"]), ("waits", {"a": 1}), ("inline", "i")):
            assert await first.call(name, value) is None
        assert first._dispatcher.stats().running == 0
        assert first._dispatcher._unfinished == 0


@virtual
async def test_invalid_targets_get_a_reply_and_are_counted():
    async with World() as world:
        first = await world.start("n1", app(ok=lambda: 1))
        mallory, line = await member(world, first)
        targets = ["", "nothing", "fdn.node.leave", "ok.", "ok@n1", "x" * 1024, "\0", "ok\n"]
        for number, target in enumerate(targets, start=1):
            line.connection.send(Envelope(Kind.CALL, target, number))
            line.connection.send(Envelope(Kind.CAST, target, 0))
        await until(lambda: len([e for e in mallory.heard["data"].envelopes if e.kind == Kind.ERROR]) == len(targets))
        assert first._dispatcher.stats().not_found == 2 * len(targets)
        assert await first.call("ok") == 1


@virtual
async def test_a_dispatcher_replies_to_pings_without_any_service():
    async with World() as world:
        first = await world.start("n1")
        mallory, line = await member(world, first)
        line.connection.send(Envelope(Kind.CALL, "fdn.node.ping", 3))
        await until(lambda: [e.id for e in mallory.heard["data"].envelopes if e.kind == Kind.REPLY] == [3])


def test_ten_thousand_casts_are_dispatched_while_the_log_stays_quiet(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.WARNING)
    got: list[int] = []

    async def sink(number: int) -> None:
        got.append(number)

    async def main() -> None:
        async with World() as world:
            _, second = await world.cluster(2, app(sink=sink))
            for number in range(10_000):
                await second.cast("sink@n1", number)
            await until(lambda: len(got) == 10_000, timeout_s=20)

    asyncio.run(main())
    assert got == list(range(10_000))
    assert not caplog.records


# -- streams, of a caller that says what it likes


def said_to(mallory: Mallory, number: int, *kinds: Kind) -> list[Envelope]:
    return [e for e in mallory.heard["data"].envelopes if e.id == number and e.kind in (kinds or tuple(Kind))]


def values(envelopes: list[Envelope]) -> list[Any]:
    return [msgspec.msgpack.decode(e.body) for e in envelopes]


def ask(line: Any, target: str, number: int, payload: Any = None, deadline_ms: int = 100_000, **meta: Any) -> None:
    packed: dict[int, Any] = {int(MetaKey[key.upper()]): value for key, value in meta.items()}
    line.connection.send(Envelope(Kind.CALL, target, number, deadline_ms, packed, body(payload)))


@virtual
async def test_a_request_stream_past_its_credit_is_refused_counted_and_cancelled():
    streams = Streams()
    async with World() as world:
        first = await world.start("n1", streaming_app(streams), calls={"stream_window_items": 4})
        mallory, line = await member(world, first)
        ask(line, "s.sum", 7, request_stream=True)
        await until(lambda: said_to(mallory, 7, Kind.CREDIT))
        assert values(said_to(mallory, 7, Kind.CREDIT))[0][0] == 4
        for number in range(100):
            line.connection.send(Envelope(Kind.ITEM, "request", 7, 0, None, body(number)))
        line.connection.send(Envelope(Kind.END, "request", 7))
        await until(lambda: said_to(mallory, 7, Kind.ERROR))
        await until(lambda: first._dispatcher.stats().running == 0)
        assert streams.log == ["begun", "CancelledError"]
        assert values(said_to(mallory, 7, Kind.ERROR))[0]["code"] == "bad_request"
        assert len(said_to(mallory, 7, Kind.ERROR, Kind.REPLY)) == 1
        assert first._dispatcher.stats().overruns == 1


@virtual
async def test_a_cast_to_what_has_streams_is_a_failed_cast(caplog: pytest.LogCaptureFixture):
    streams = Streams()
    async with World() as world:
        first, second = await world.cluster(2, streaming_app(streams))
        for target in ("s.forever@n1", "s.sum@n1"):
            await second.cast(target)
        await until(lambda: first._dispatcher.stats().failed == 2)
        assert "it has streams, and so needs a call" in caplog.text
        assert streams.log == []


@virtual
async def test_a_streamed_reply_keeps_to_the_callers_window():
    streams = Streams()
    async with World() as world:
        first = await world.start("n1", streaming_app(streams))
        mallory, line = await member(world, first)
        ask(line, "s.forever", 7, window=[3, 1000])
        ask(line, "s.big", 8, [100, 50], window=[1000, 104])
        ask(line, "s.count", 9, 700)  # no window: as fast as the connection takes it
        ask(line, "s.forever", 10, window=[0, 1000])
        await until(lambda: said_to(mallory, 9, Kind.END))
        await asyncio.sleep(0.1)
        assert values(said_to(mallory, 7, Kind.ITEM)) == [0, 1, 2]
        assert len(said_to(mallory, 8, Kind.ITEM)) == 2  # each 52 bytes
        assert values(said_to(mallory, 9, Kind.ITEM)) == list(range(700))
        assert said_to(mallory, 10) == []
        for granted in (None, "text", [5], (2, 1000), (4, 1000), (4, 0)):
            line.connection.send_exempt(Envelope(Kind.CREDIT, "reply", 7, 0, None, body(granted)))
        await until(lambda: len(said_to(mallory, 7, Kind.ITEM)) == 4)
        for number in (7, 8, 10):
            line.connection.send_exempt(Envelope(Kind.CANCEL, "", number))
            line.connection.send_exempt(Envelope(Kind.CANCEL, "", number))
        await until(lambda: first._dispatcher.stats().running == 0)
        assert streams.log == ["closed", "closed"]
        assert first._dispatcher.stats().cancelled == 3
        await asyncio.sleep(0.1)
        assert said_to(mallory, 7, Kind.END, Kind.ERROR) == []
        assert first._data.stats().handler_faults == 0


# -- casts that come together


@virtual
async def test_casts_that_come_together_are_handled_in_order_each_in_a_context_of_its_own():
    log: list[Any] = []

    def plain(number: int) -> None:
        log.append((number, VARIABLE.get(), scope_var.get()))
        if number % 10 == 0:
            VARIABLE.set("dirty")

    async def waits(number: int) -> None:
        plain(number)
        if number % 7 == 0:
            await asyncio.sleep(0.01)

    async with World() as world:
        first, second = await world.cluster(2, app(plain=plain, waits=waits))
        for target in ("plain@n1", "waits@n1"):
            log.clear()
            for number in range(100):
                await second.cast(target, number)
            await until(lambda: len(log) == 100)
            assert log == [(number, "clean", None) for number in range(100)]
        await until(lambda: first._dispatcher.unfinished == 0)
        assert first._dispatcher.stats().casts == 200


@virtual
async def test_an_invalid_message_does_not_affect_other_messages(caplog: pytest.LogCaptureFixture):
    log: list[int] = []

    def plain(number: int) -> None:
        log.append(number)

    async def other(number: int) -> None:
        log.append(number)

    async with World() as world:
        first, second = await world.cluster(2, app(plain=plain, other=other))
        for target in ("plain@n1", "other@n1"):
            log.clear()
            for number in range(10):
                await second.cast(target, "five" if number == 5 else number)
            await until(lambda: len(log) == 9)
            assert log == [0, 1, 2, 3, 4, 6, 7, 8, 9]
        assert first._dispatcher.stats().failed == 2
        assert "payload does not fit" in caplog.text


@virtual
async def test_only_messages_that_overflow_the_mailbox_are_dropped():
    log: list[int] = []
    go = asyncio.Event()

    async def slow(number: int) -> None:
        await go.wait()
        log.append(number)

    async with World() as world:
        first, second = await world.cluster(2, app(concurrency=1, mailbox_max=5, slow=slow))
        for number in range(20):
            await second.cast("slow@n1", number)
        await until(lambda: first._dispatcher.stats().overloaded > 0)
        go.set()
        await until(lambda: first._dispatcher.unfinished == 0)
        assert len(log) + first._dispatcher.stats().overloaded == 20
        assert log == sorted(log)


@virtual
async def test_a_plain_handler_may_end_its_service_in_the_middle():
    log: list[int] = []
    endings: list[Any] = []

    def plain(number: int) -> None:
        log.append(number)
        if number == 5:
            endings.append(first._dispatcher.remove("plain"))

    async with World() as world:
        first, second = await world.cluster(2, app(plain=plain))
        for number in range(10):
            await second.cast("plain@n1", number)
        await until(lambda: first._dispatcher.stats().not_found == 4)
        assert log == [0, 1, 2, 3, 4, 5]
        await endings[0]


@pytest.mark.parametrize("verb", ["call", "cast"])
@pytest.mark.parametrize("burst", [10, 11, 15])
@virtual
async def test_a_burst_fills_the_workers_before_the_mailbox(verb, burst):
    done = []

    async def job(number: int) -> None:
        await asyncio.sleep(0.1)
        done.append(number)

    async with World() as world:
        for node in await world.cluster(2, app(concurrency=10, mailbox_max=1, job=job)):
            done.clear()
            await asyncio.gather(*(getattr(node, verb)("job@n1", n) for n in range(burst)), return_exceptions=True)
            await asyncio.sleep(1)
            assert len(done) == min(burst, 11)


@virtual
async def test_the_remaining_time_is_right_on_a_thread_and_without_a_deadline():
    left = []

    def job(context: fdn.Context) -> None:
        left.append(context.remaining_s())

    async with World() as world:
        (node,) = await world.cluster(1, app(job=job))
        node.serve("thread", job, threads=1)
        await node.subscribe("news", job)
        await node.call("thread@n1", timeout=3)
        await node.cast("job")
        await node.publish("news")
        assert left == [pytest.approx(3, abs=0.01), math.inf, math.inf]


# -- replaceable services


@virtual
async def test_a_refused_service_does_not_remove_the_replaceable_one():
    class Shop:
        def order(self) -> str:
            return "own"

    async with World() as world:
        (node,) = await world.cluster(1)
        imported = Service("shop", lambda: "imported", concurrency=1, mailbox_max=1, yields=True)
        node._dispatcher.add(imported)
        node.serve("shop.order", lambda: "other")
        with pytest.raises(fdn.ConfigError, match=r"served by this node already \(shop\.order\)"):
            node.serve("shop", Shop)
        assert node._dispatcher.service("shop") is imported

        await node.withdraw("shop.order")
        node.serve("shop", Shop)
        assert await node.call("shop.order") == "own"
