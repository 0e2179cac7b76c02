"""The plain messages of clients pass a node without tasks, and keep every promise of the general path."""

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

import fdn
from fdn.client import connection
from fdn.client.codec import Kind, Meta
from fdn.scopes.context import current_scope
from fdn.testing import Cluster, virtual
from tests.doubles.plain_clients import send_no_runs
from tests.unit.fdn.calls.streaming import no_streams_left
from tests.unit.fdn.harness import until

PLACES = ("its node", "another node", "a client of its node", "a client of another node")
everywhere = pytest.mark.parametrize("place", PLACES)


@contextlib.asynccontextmanager
async def scene(place: str, handler: Callable[..., Any]) -> AsyncIterator[tuple[fdn.Client, Any, Cluster]]:
    """Yield a client, the side that serves `job`, and the cluster. A first call with None has opened the way."""
    async with Cluster(2) as cluster:
        node = cluster[1 if "another" in place else 0]
        async with cluster.client(cluster[0]) as client, cluster.client(node) as other:
            side: Any = other if "client" in place else node
            if side is other:
                await other.serve("job", handler)
            else:
                node.serve("job", handler)
            await asyncio.sleep(2)
            await client.call("job")
            yield client, side, cluster
            await asyncio.sleep(0.1)
            assert no_streams_left(cluster[0], cluster[1])


@contextlib.contextmanager
def started_tasks() -> Iterator[list[object]]:
    """Collect the coroutines that get a task, except the test's own calls."""
    started: list[object] = []

    def factory(loop: Any, work: Any, **options: Any) -> Any:
        if work.__qualname__ != "Client.call":
            started.append(work)
        return former(loop, work, **options) if former else asyncio.Task(work, loop=loop, **options)

    loop = asyncio.get_running_loop()
    former = loop.get_task_factory()
    loop.set_task_factory(factory)
    yield started
    loop.set_task_factory(former)


async def echo(value: Any = None) -> Any:
    return value


@everywhere
@virtual
async def test_plain_messages_cost_no_task_and_are_counted(place):
    async with scene(place, echo) as (client, _, cluster):
        with started_tasks() as started:
            assert await asyncio.gather(*(client.call("job", it) for it in range(500))) == list(range(500))
            await client.cast_many("job", range(500))
            await client.call("job")
        assert len(started) < 50
        server = cluster[1 if "another" in place else 0]
        for node, way in ((cluster[0], "out"), (server, "in")):
            counts = {it.activity: it.read().count for it in node._dispatcher.recorder.meters() if it.target == "job"}
            assert (counts[f"call.{way}"], counts[f"cast.{way}"]) == (502, 500)


@pytest.mark.long(keep_one_in=3)
@everywhere
@pytest.mark.parametrize("options", [{"key": "k"}, {"retry": 3}, {"key": b"k", "retry": 0, "headers": {"a": "b"}}])
@virtual
async def test_a_key_and_retries_cost_no_task(place, options):
    async def job(value: Any = None, *, context: fdn.Context) -> Any:
        return [value, context.key]

    async with scene(place, job) as (client, _, _):
        with started_tasks() as started:
            replies = await asyncio.gather(*(client.call("job", it, **options) for it in range(500)))
        assert replies == [[it, options.get("key")] for it in range(500)]
        assert len(started) < 100


@pytest.mark.parametrize("place", PLACES[2:])
@virtual
async def test_a_serving_client_gets_new_calls_when_half_of_its_slots_are_free(place, monkeypatch):
    batches, decode = [], connection.decode

    def counting(*arguments: Any) -> Any:
        envelopes = decode(*arguments)
        batches.append(sum(it.kind == Kind.CALL for it in envelopes))
        return envelopes

    async with scene(place, echo) as (client, _, _):
        monkeypatch.setattr(connection, "decode", counting)
        assert await asyncio.gather(*(client.call("job", it) for it in range(500))) == list(range(500))
    assert max(batches[3:]) == 32  # the first three batches fill the 64 slots


@everywhere
@virtual
async def test_no_plain_message_overtakes_one_with_a_task(place):
    seen = []

    async def job(number: Any = None) -> None:
        seen.append(number)

    async with scene(place, job) as (client, _, _):
        ways: list[Callable[[int], Any]] = [
            lambda it: client.cast("job", it),
            lambda it: client.call("job", it, match="!gpu"),
            lambda it: client.call("job", it),
            lambda it: client.cast("job", it, headers={"a": "b"}),
        ]
        await asyncio.gather(*(ways[it // 3 % 4](it) for it in range(300)))
        await client.call("job", 300)
        assert seen == [None, *range(301)]


@everywhere
@pytest.mark.parametrize("end", ["deadline", "cancellation", "goodbye"])
@virtual
async def test_the_end_of_a_switched_call_reaches_its_handler(place, end):
    begun, cancelled = asyncio.Event(), asyncio.Event()

    async def job(waits: Any = None) -> None:
        if waits:
            begun.set()
            try:
                await asyncio.Future()
            finally:
                cancelled.set()

    async with scene(place, job) as (client, _, cluster):
        call = asyncio.create_task(client.call("job", True, timeout=1 if end == "deadline" else 100))
        await begun.wait()
        assert cluster[0]._streams.switch.calls
        assert sum(it._dispatcher.stats().running for it in cluster.nodes) == 1
        if end == "cancellation":
            call.cancel()
        elif end == "goodbye":
            await client.close()
        await asyncio.wait_for(cancelled.wait(), 2)
        await asyncio.gather(call, return_exceptions=True)


@pytest.mark.parametrize("place", PLACES[2:])
@virtual
async def test_a_serving_client_that_leaves_fails_its_sent_and_its_waiting_calls_at_once(place):
    async def job(seconds: Any = None) -> None:
        await asyncio.sleep(seconds or 0)

    async with scene(place, job) as (client, side, _):
        calls = asyncio.gather(*(client.call("job", 50, timeout=100) for _ in range(70)), return_exceptions=True)
        await asyncio.sleep(1)
        await side.close()
        errors = await asyncio.wait_for(calls, 1)
        assert [*map(type, errors[:64])] == [fdn.Unreachable] * 64
        # The retry of a waiting call finds the client gone, or still listed as draining.
        assert {*map(type, errors[64:])} <= {fdn.NotFound, fdn.Unreachable}
        assert [bool(it.facts.get("maybe_carried_out")) for it in errors] == [True] * 64 + [False] * 6


@everywhere
@virtual
async def test_an_error_a_trace_and_headers_pass(place):
    async def job(fails: Any = None) -> Any:
        if fails:
            raise ZeroDivisionError("over there")
        scope = current_scope()
        return scope and [scope.trace_id.hex(), scope.headers]

    async with scene(place, job) as (client, _, _):
        with pytest.raises(fdn.RemoteError, match="over there"):
            await client.call("job", True)
        with fdn.trace(f"00-{'ab' * 16}-{'cd' * 8}-01"):
            assert await client.call("job", headers={"a": "b"}) == ["ab" * 16, {"a": "b"}]


@everywhere
@pytest.mark.parametrize("has_runs", [True, False])
@virtual
async def test_events_keep_their_order_and_headers_with_and_without_runs(place, has_runs, monkeypatch):
    if not has_runs:
        send_no_runs(monkeypatch)
    sent = [(f"a.{it // 70 % 2}", it, {"h": "1"} if it % 100 == 50 else {}) for it in range(700)]
    async with scene(place, echo) as (client, side, _):
        events = await side.subscribe("a.*")
        for _ in range(2):  # the first turn opens the way
            for subject, payload, headers in sent:
                await client.publish(subject, payload, headers=headers)
            received = [await events.next(1) for _ in sent]
            assert [(it.subject, it.payload, it.headers) for it in received] == sent
            assert {it.node_name for it in received} == {"n1"}


@pytest.mark.parametrize(
    ("has_runs", "count", "handler_s", "stall_s"),
    [(True, 2500, 0.002, 0), (True, 2000, 0.008, 0), (False, 5000, 0.002, 0), (False, 2000, 0.002, 0.2)],
)
@virtual
async def test_a_burst_of_casts_waits_for_a_handler_that_suspends(has_runs, count, handler_s, stall_s, monkeypatch):
    if not has_runs:  # as a plain client, which never pauses its reading
        send_no_runs(monkeypatch)
        monkeypatch.setattr("fdn.client.core_jobs._READ_PAUSE_MESSAGES", 10**9)
    seen = []

    async def job(number: Any = None) -> None:
        seen.append(number)
        await asyncio.sleep(handler_s)

    async with scene(PLACES[2], job) as (client, side, _):
        side._run_now(setattr, side._core, "reads_paused_until", side._clock() + stall_s)
        for first in range(0, count, 100):
            await client.cast_many("job", range(first, first + 100))
            await asyncio.sleep(stall_s / 25)  # even a slow sender's casts pile up for a stalled client
        await asyncio.sleep(1)
        assert seen == [None, *range(count)]


@virtual
async def test_handlers_that_share_a_task_share_no_variable_and_no_cancellation():
    variable = contextvars.ContextVar("variable", default="unset")

    async def job(act: Any = None) -> str:
        found = variable.get()
        if act == "sets":
            variable.set("set")
        elif act == "times out":
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await asyncio.Future()
        ended.append(act)
        return found

    ended: list[Any] = []
    async with scene(PLACES[2], job) as (client, _, _):
        for act in ("sets", "times out"):
            calls = (client.call("job", it) for it in [*range(5), act, *range(5)])
            assert set(await asyncio.gather(*calls)) == {"unset"}
        assert ended[-1] == "times out"


@virtual
async def test_a_keyed_call_does_not_overtake_one_that_waits_for_its_link():
    seen = []

    async def job(number: Any = None) -> None:
        seen.append(number)

    async with scene("another node", job) as (client, _, cluster):
        connection, gateway = (
            cluster[0]._caller.links[cluster[1].id].connection,
            cluster[0]._dispatcher.client_forwarder,
        )
        forward = gateway.forward

        def forward_as_the_link_empties(*arguments: Any) -> None:
            connection._clear_full()
            forward(*arguments)

        connection.full = True
        first = asyncio.create_task(client.call("job", 1, key="k"))
        await until(lambda: cluster[0]._caller.waiting_senders)
        gateway.forward = forward_as_the_link_empties
        await asyncio.gather(first, client.call("job", 2, key="k"))
        assert seen == [None, 1, 2]


@virtual
async def test_a_promoted_call_to_a_client_of_its_node_has_a_window_for_a_streamed_reply():
    async def job(seconds: float = 0.0) -> None:
        await asyncio.sleep(seconds)

    async with scene("a client of its node", job) as (client, _, cluster):
        dispatcher = cluster[0]._dispatcher
        streams = dispatcher.client_forwarder._streams
        call = asyncio.create_task(client.call("job", 1.0))
        await until(lambda: streams.switch.calls)
        assert not dispatcher.calls
        streams.switch.promote(lambda _: True)
        assert [it.envelope.meta[Meta.WINDOW] for it in dispatcher.calls.values()] == [streams.window]
        await call
