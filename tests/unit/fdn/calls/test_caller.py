"""The sending side, on whole nodes over the in-memory transport."""

import asyncio
import dataclasses
from typing import Any

import msgspec
import pytest

import fdn
from fdn.scopes.context import current_scope
from fdn.transports.channel import Channel
from tests.unit.fdn.handlers.apps import app
from tests.unit.fdn.harness import Recorder, World, until, virtual


class Add(msgspec.Struct):
    a: int
    b: int = 1


@dataclasses.dataclass
class Sum:
    total: int


class Math:
    def add(self, request: Add) -> Sum:
        return Sum(request.a + request.b)

    async def add_later(self, request: Add) -> Sum:
        await asyncio.sleep(0.1)
        return Sum(request.a + request.b)

    def parts(self, a: int, b: int = 2, *, c: int = 3) -> list[int]:
        return [a, b, c]

    def nothing(self) -> None: ...

    def echo(self, value: Any) -> Any:
        return value

    def who(self, context: fdn.Context) -> str:
        return context.node

    def about(self, context: fdn.Context, n: int) -> dict[str, Any]:
        return {
            "node": context.node,
            "caller": context.caller,
            "target": context.target,
            "trace": context.trace_id,
            "span": context.span_id,
            "left": context.remaining_s(),
            "n": n,
        }

    def fails(self) -> None:
        raise ZeroDivisionError("inline")

    async def fails_later(self) -> None:
        await asyncio.sleep(0.1)
        raise ZeroDivisionError("later")


# -- payloads


@virtual
async def test_typed_payloads_there_and_back():
    async with World() as world:
        await world.cluster(2, app(math=Math))
        node = world.nodes[1]
        for where in ("@n1", "@n2"):  # over the network, and to itself
            assert await node.call(f"math.add{where}", Add(2, 3), returns=Sum) == Sum(5)
            assert await node.call(f"math.add{where}", {"a": 2}) == {"total": 3}
            assert await node.call(f"math.add_later{where}", Add(2, 3), returns=Sum) == Sum(5)
            assert await node.call(f"math.parts{where}", {"a": 1, "c": 9}) == [1, 2, 9]
            assert await node.call(f"math.parts{where}", [7, 8]) == [7, 8, 3]
            assert await node.call(f"math.nothing{where}") is None
            for value in (None, b"raw", "text", [1, [2]], {"k": b"v"}, 1.5, 2**63, "", b"", [], {}):
                assert await node.call(f"math.echo{where}", value) == value


@virtual
async def test_an_invalid_payload_is_a_bad_request_on_either_side():
    async with World() as world:
        await world.cluster(2, app(math=Math))
        node = world.nodes[1]
        for where in ("@n1", "@n2"):
            with pytest.raises(fdn.BadRequest, match="Expected `int`, got `str`"):
                await node.call(f"math.add{where}", {"a": "two"})
            with pytest.raises(fdn.BadRequest, match="takes no payload"):
                await node.call(f"math.nothing{where}", 1)
            with pytest.raises(fdn.BadRequest, match="does not fit"):
                await node.call(f"math.add{where}", Add(1), returns=str)
            with pytest.raises(fdn.BadRequest, match="cannot be sent"):
                await node.call(f"math.echo{where}", object())
        with pytest.raises(fdn.BadRequest, match=r"returns=7: .* use plain types"):
            await node.call("math.nothing", returns=7)  # type: ignore[arg-type]
        with pytest.raises(fdn.BadRequest, match="cannot be sent"):
            await node.cast("math.echo", object())


@virtual
async def test_an_oversized_request_or_reply_body_is_refused_before_it_is_sent():
    settings = {"data": {"body_bytes_max": 2048}}
    async with World() as world:
        first, second = await world.cluster(2, app(math=Math, double=lambda data: data * 2), **settings)
        for where in ("@n1", "@n2"):
            assert len(await second.call(f"double{where}", b"x" * 1000)) == 2000
            with pytest.raises(fdn.BadRequest, match=r"exceeds data\.body_bytes_max=2048"):
                await second.call(f"double{where}", b"x" * 3000)
            with pytest.raises(fdn.BadRequest, match="a result of 4000 bytes"):
                await second.call(f"double{where}", b"x" * 2000)
            with pytest.raises(fdn.BadRequest, match=r"exceeds data\.body_bytes_max=2048"):
                await second.cast(f"double{where}", b"x" * 3000)
            assert await second.call(f"math.echo{where}", 1) == 1
        assert first._data.stats().handler_faults == 0


@virtual
async def test_the_context_names_the_caller_and_the_target():
    async with World() as world:
        _, second = await world.cluster(2, app(math=Math))
        about = await second.call("math.about@n1", 5, timeout=3.0)
        assert about["node"] == "n1"
        assert about["caller"] == second.id
        assert about["target"] == "math.about"
        assert 2.9 < about["left"] <= 3.0
        assert len(about["trace"]) == 32
        assert len(about["span"]) == 16
        assert about["n"] == 5


# -- whom it reaches


@virtual
async def test_calls_are_balanced_over_the_nodes_that_offer_the_service():
    async with World() as world:
        nodes = await world.cluster(3, app(math=Math))
        answers = [await nodes[0].call("math.who") for _ in range(9)]
        assert sorted(answers) == ["n1"] * 3 + ["n2"] * 3 + ["n3"] * 3


@virtual
async def test_a_call_to_a_service_that_no_node_offers_fails():
    async with World() as world:
        _, second = await world.cluster(2, app(math=Math))
        with pytest.raises(fdn.NotFound) as caught:
            await second.call("math.ad")
        assert "did you mean 'math.add'?" in str(caught.value)
        with pytest.raises(fdn.NotFound):
            await second.cast("math.ad")
        # Asked by name, the node itself answers, and knows its methods as well.
        with pytest.raises(fdn.NotFound, match="node 'n1' does not serve") as caught:
            await second.call("math.ad@n1")
        assert "did you mean 'math.add'?" in str(caught.value)
        assert caught.value.node == world.nodes[0].id


# -- deadlines


@virtual
async def test_a_deadline_shrinks_over_two_hops_and_cancels_the_last():
    recorder = Recorder()
    left: list[float] = []
    async with World() as world:
        hop: dict[str, fdn.Node] = {}

        class Relay:
            async def on(self, target: str) -> Any:
                scope = current_scope()
                assert scope is not None
                left.append(scope.deadline_at - asyncio.get_running_loop().time())
                await asyncio.sleep(1.0)
                return await hop["node"].call(target, 50.0)

            async def last(self, seconds: float, context: fdn.Context) -> Any:
                left.append(context.remaining_s())
                return await recorder.wait(seconds)

        hop["node"] = await world.start("n1", app(relay=Relay))
        await world.start("n2", app(relay=Relay))
        third = await world.start("n3")
        await world.settle()
        with fdn.deadline(3.0), pytest.raises(fdn.DeadlineExceeded):
            await third.call("relay.on@n1", "relay.last@n2", timeout=10.0)
        await until(lambda: recorder.log == ["begun", "cancelled"])
        assert left[0] == pytest.approx(3.0, abs=0.05)
        assert left[1] == pytest.approx(2.0, abs=0.05)


@virtual
async def test_a_deadline_that_has_passed_sends_nothing():
    recorder = Recorder()
    async with World() as world:
        _, second = await world.cluster(2, app(r=recorder))
        for where in ("@n1", "@n2"):
            with fdn.deadline(1.0):
                await asyncio.sleep(2.0)
                with pytest.raises(fdn.DeadlineExceeded):
                    await second.call(f"r.note{where}", "late")
        await asyncio.sleep(1)
        assert recorder.log == []


@virtual
async def test_timeouts_that_are_none():
    async with World() as world:
        node = await world.start("n1", app(math=Math))
        for timeout in (0, -1, float("nan"), "soon"):
            with pytest.raises(fdn.BadRequest, match="timeout="):
                await node.call("math.who", timeout=timeout)
        assert await node.call("math.who", timeout=86_400 * 300) == "n1"


@virtual
async def test_calls_have_a_default_timeout():
    recorder = Recorder()
    async with World() as world:
        await world.start("n1", app(r=recorder), calls={"timeout_s": 2.0})
        second = await world.start("n2", calls={"timeout_s": 2.0})
        began = asyncio.get_running_loop().time()
        with pytest.raises(fdn.DeadlineExceeded):
            await second.call("r.wait", 50.0)
        assert asyncio.get_running_loop().time() - began == pytest.approx(2.0, abs=0.1)


@virtual
async def test_a_call_that_expires_in_flight_is_dropped_before_it_is_dispatched():
    recorder = Recorder()
    made = fdn.App()
    made.service("r", concurrency=1)(recorder)
    async with World() as world:
        first, second = await world.cluster(2, made)
        slow = asyncio.create_task(second.call("r.wait@n1", 3.0))
        await until(lambda: recorder.log)
        with pytest.raises(fdn.DeadlineExceeded):
            await second.call("r.wait@n1", 3.0, timeout=1.0)
        assert await slow == "done"
        assert recorder.log == ["begun", "ended"]
        stats = first._dispatcher.stats()
        assert (stats.expired + stats.cancelled, stats.queued, stats.running) == (1, 0, 0)


# -- cancellation


@virtual
async def test_a_cancellation_reaches_a_handler_whose_link_was_closed_as_idle():
    recorder = Recorder()
    async with World() as world:
        _, second = await world.cluster(2, app(r=recorder), links={"idle_close_s": 1.0})
        call = asyncio.create_task(second.call("r.wait@n1", 500.0, timeout=600))
        await until(lambda: recorder.log)
        await asyncio.sleep(5)
        assert not [name for name in second._data.stats().links if name.endswith("data")]
        call.cancel()
        await until(lambda: recorder.log == ["begun", "cancelled"])


@virtual
async def test_a_reply_arrives_over_a_link_that_was_closed_as_idle():
    recorder = Recorder()
    async with World() as world:
        _, second = await world.cluster(2, app(r=recorder), links={"idle_close_s": 1.0})
        assert await second.call("r.wait@n1", 30.0, timeout=60) == "done"


# -- errors


@virtual
async def test_a_crash_comes_back_with_its_traceback():
    async with World() as world:
        first, second = await world.cluster(2, app(math=Math))
        for target, what in (("math.fails@n1", "inline"), ("math.fails_later@n1", "later")):
            with pytest.raises(fdn.RemoteError, match=what) as caught:
                await second.call(target)
            assert caught.value.remote_type == "ZeroDivisionError"
            assert f'raise ZeroDivisionError("{what}")' in caught.value.remote_traceback
            assert caught.value.node == first.id
            assert any(first.id in note for note in caught.value.__notes__)


@virtual
async def test_tracebacks_are_stitched_over_two_hops():
    async with World() as world:
        hop: dict[str, fdn.Node] = {}

        class Relay:
            async def on(self) -> Any:
                return await hop["node"].call("math.fails@n2")

        hop["node"] = first = await world.start("n1", app(relay=Relay))
        second = await world.start("n2", app(math=Math))
        third = await world.start("n3")
        await world.settle()
        with pytest.raises(fdn.RemoteError, match="inline") as caught:
            await third.call("relay.on")
        note = "\n".join(caught.value.__notes__)
        assert 'hop["node"].call("math.fails@n2")' in note
        assert 'raise ZeroDivisionError("inline")' in note
        assert second.id in note
        assert caught.value.node in (first.id, second.id)


@virtual
async def test_our_own_errors_keep_their_type_and_facts():
    made = fdn.App()

    @made.service("refuse")
    async def refuse(kind: str) -> None:
        raise getattr(fdn, kind)("not today", hint="tomorrow", until=5)

    async with World() as world:
        _, second = await world.cluster(2, made)
        for kind in ("NotFound", "Conflict", "Denied", "NoQuorum", "NotLeader", "Overloaded", "BadRequest"):
            with pytest.raises(getattr(fdn, kind), match="not today") as caught:
                await second.call("refuse@n1", kind)
            assert caught.value.hint == "tomorrow"
            assert caught.value.facts == {"until": 5}


@virtual
async def test_retries_by_setting_and_by_argument():
    tries: list[str] = []
    made = fdn.App()

    @made.service("flaky")
    def flaky(fails: int, context: fdn.Context) -> str:
        tries.append(context.node)
        if len(tries) <= fails:
            raise fdn.Overloaded("again")
        return context.node

    async with World() as world:
        await world.start("n1", made)
        await world.start("n2", made)
        third = await world.start("n3", calls={"retries": 1})
        await world.settle()
        await third.call("flaky", 1)
        assert len(set(tries)) == 2  # the second try goes elsewhere
        tries.clear()
        with pytest.raises(fdn.Overloaded):
            await third.call("flaky", 2)
        tries.clear()
        await third.call("flaky", 5, retry=5)
        assert len(tries) == 6
        tries.clear()
        with pytest.raises(fdn.Overloaded):
            await third.call("flaky", 99, retry=fdn.Retry(0))
        assert len(tries) == 1
        tries.clear()
        with pytest.raises((fdn.Overloaded, fdn.DeadlineExceeded)):
            await third.call("flaky", 99, retry=fdn.Retry(1000, pause_s=0.5, pause_max_s=0.5), timeout=2.0)
        assert 4 < len(tries) < 50


# -- casts


@virtual
async def test_casts_of_one_task_arrive_in_order():
    got: list[int] = []
    async with World() as world:
        _, second = await world.cluster(2, app(sink=got.append))
        for number in range(3000):
            await second.cast("sink@n1", number)
        await until(lambda: len(got) == 3000)
        assert got == list(range(3000))


@virtual
async def test_casts_that_leave_together_are_counted_and_nothing_between_them_is_overtaken():
    got: list[object] = []
    async with World() as world:
        _, second = await world.cluster(2, app(sink=got.append, other=got.append))
        sent: list[object] = []
        for number in range(100):
            for value in (number, -number, None):
                await second.cast("sink@n1", value)
                sent.append(value)
            await second.cast("other@n1", "other")
            with fdn.deadline(1.0):
                await second.cast("sink@n1", "in time")
            sent += ["other", "in time"]
        assert (await second.stats()).calls.casts == len(sent)
        await until(lambda: len(got) == len(sent))
        assert got == sent


@virtual
async def test_a_caller_that_only_casts_yields_to_the_loop():
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    async with World() as world:
        await world.start("n1", app(sink=lambda value: None))
        second = await world.start("n2", data={"sends_per_pass_max": 10})
        await second.cast("sink", b"")
        counting = asyncio.create_task(count())
        for _ in range(1000):
            await second.cast("sink", b"")
        assert 90 <= turns <= 110
        counting.cancel()


@virtual
async def test_casts_to_handlers_that_wait_begin_in_order():
    begun: list[int] = []
    made = fdn.App()

    @made.service("sink", concurrency=1)
    async def sink(number: int) -> None:
        begun.append(number)
        if number % 100 == 0:
            await asyncio.sleep(0.001)

    async with World() as world:
        _, second = await world.cluster(2, made)
        for number in range(2000):
            await second.cast("sink@n1", number)
        await until(lambda: len(begun) == 2000)
        assert begun == list(range(2000))


@virtual
async def test_a_sender_that_never_waits_leaves_the_loop_its_turns():
    turns = 0
    async with World() as world:
        _, second = await world.cluster(2, app(math=Math))
        done = asyncio.Event()

        async def flood() -> None:
            for _ in range(5000):
                await second.cast("math.nothing@n2")
            done.set()

        flooding = asyncio.create_task(flood())
        while not done.is_set():
            await asyncio.sleep(0)
            turns += 1
        assert turns >= 5
        await flooding


# -- traces


@virtual
async def test_one_trace_over_two_hops_and_a_cast():
    seen: list[tuple[str, str, str]] = []
    async with World() as world:
        hop: dict[str, fdn.Node] = {}

        class Relay:
            async def on(self, context: fdn.Context) -> None:
                seen.append(("on", context.trace_id, context.span_id))
                await hop["node"].call("relay.last@n2")
                await hop["node"].cast("relay.told@n2")

            async def last(self, context: fdn.Context) -> None:
                seen.append(("last", context.trace_id, context.span_id))

            def told(self, context: fdn.Context) -> None:
                seen.append(("told", context.trace_id, context.span_id))

        hop["node"] = await world.start("n1", app(relay=Relay))
        await world.start("n2", app(relay=Relay))
        third = await world.start("n3")
        await world.settle()
        await third.call("relay.on@n1")
        await until(lambda: len(seen) == 3)
        assert [what for what, _, _ in seen] == ["on", "last", "told"]
        assert len({trace for _, trace, _ in seen}) == 1
        assert len({span for _, _, span in seen}) == 3
        await third.call("relay.on@n1")
        await until(lambda: len(seen) == 6)
        assert len({trace for _, trace, _ in seen}) == 2


# -- hostile answers


# -- keys, priorities, names, and patience


@virtual
async def test_a_key_chooses_the_node_and_stays_with_it():
    async with World() as world:
        *_, last = await world.cluster(4, app(math=Math))
        for key in ("a", b"b", "c"):
            first = await last.call("math.who", key=key)
            assert {await last.call("math.who", key=key) for _ in range(8)} == {first}
        assert len({await last.call("math.who", key=f"k{number}") for number in range(32)}) == 4
        gone = next(node for node in world.nodes if node.name == first)
        if gone is not last:
            world.crash(gone)
            await world.settle()
            assert await last.call("math.who", key="c") != first


@virtual
async def test_an_invalid_call_is_refused_before_anything_is_sent():
    async with World() as world:
        (node,) = await world.cluster(1, app(math=Math))
        with pytest.raises(fdn.BadRequest, match="write key=str"):
            await node.cast("math.echo", 1, key=17)  # type: ignore[call-overload]
        with pytest.raises(fdn.BadRequest, match="from -4 to 4"):
            await node.call("math.echo", 1, priority=9)
        with pytest.raises(fdn.BadRequest, match="expected 'wait' or 'refuse'"):
            await node.publish("a", 1, when_full="drop")  # type: ignore[call-overload]
        with pytest.raises(fdn.BadRequest, match="latest"):
            await node.cast("math.echo", 1, latest="x" * 300)


@virtual
async def test_of_what_waits_the_urgent_go_first_and_the_newest_of_a_name_alone():
    async with World() as world:
        recorder = Recorder()
        server = await world.start("n1", app(log=recorder))
        sender = await world.start("n2")
        await world.settle()
        await sender.call("log.note", "begin")
        connection = sender._data.links.link(server.id, Channel.DATA).connection
        assert connection is not None
        window = connection._window  # type: ignore[attr-defined]
        window.limited, window.messages_granted = True, 0  # as if the credit were used up
        for number in range(3):
            await sender.cast("log.note", f"usual {number}")
            await sender.cast("log.note", f"speed {number}", latest="speed")
        await sender.cast("log.note", "low", priority=-1)
        await sender.cast("log.note", "urgent", priority=3)
        connection.grant(0, 0)
        await until(lambda: len(recorder.log) == 7)
        assert recorder.log == ["begin", "urgent", "speed 2", "usual 0", "usual 1", "usual 2", "low"]


@virtual
async def test_a_cancelled_call_is_cancelled_over_whichever_lane_it_went():
    async with World() as world:
        recorder = Recorder()
        await world.start("n1", app(slow=recorder), data={"parallelism": 4})
        sender = await world.start("n2", data={"parallelism": 4})
        await world.settle()
        for number in range(8):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(1):
                    await sender.call("slow.wait", 100.0, key=f"k{number}")
        await until(lambda: recorder.log == ["begun", "cancelled"] * 8)


class Spy(fdn.Interceptor):
    def __init__(self) -> None:
        self.keys: list[Any] = []

    async def on_send(self, outgoing: fdn.Outgoing, proceed: Any) -> Any:
        self.keys.append(None if outgoing.options is None else outgoing.options.key)
        return await proceed(outgoing)


@virtual
async def test_interceptors_see_the_call_options_and_pass_them_on():
    async with World() as world:
        recorder, spy = Recorder(), Spy()
        await world.start("n1", app(log=recorder))
        sender = await world.start("n2", interceptors=[spy])
        await world.settle()
        await sender.cast("log.note", 1, key="a")
        await sender.cast("log.note", 2)
        await sender.call("log.note", 3, key="b")
        await sender.publish("x", 4, key="c")
        assert [item async for item in sender.stream("log.note", 5, key="d")] == [None]
        assert spy.keys == ["a", None, "b", "c", "d"]
        assert recorder.log == [1, 2, 3, 5]


@virtual
async def test_calls_with_a_priority_go_to_all_nodes_too():
    async with World() as world:
        await world.cluster(2, app(math=Math))
        caller = await world.start("caller")
        await world.settle()
        assert {await caller.call("math.who", priority=1) for _ in range(4)} == {"n1", "n2"}
