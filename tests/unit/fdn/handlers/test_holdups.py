"""A handler that holds up waiting messages is named, and `handler_timeout` ends its run."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Iterator

import pytest

import fdn
from fdn.client.backlog_reports import BacklogReports
from fdn.messages.holdups import HoldupClock
from fdn.settings import EventSettings
from fdn.testing import Cluster, virtual
from tests.contract.stage import blocks, call, opened

KINDS = ("Node", "sync.Node", "Client", "sync.Client")


class Hang:
    """A handler in both forms, which waits for `end` on the payload "hang"."""

    def __init__(self):
        self._loop = asyncio.get_running_loop()
        self._for_tasks = asyncio.Event()
        self._for_threads = threading.Event()
        self.begun = asyncio.Event()
        self.handled = asyncio.Queue()

    async def awaiting(self, value):
        if getattr(value, "payload", value) == "hang":
            self.begun.set()
            await self._for_tasks.wait()
        self.handled.put_nowait(getattr(value, "payload", value))

    def blocking(self, value):
        if getattr(value, "payload", value) == "hang":
            self._loop.call_soon_threadsafe(self.begun.set)
            self._for_threads.wait()
        with contextlib.suppress(RuntimeError):  # an abandoned thread may outlive the loop
            self._loop.call_soon_threadsafe(self.handled.put_nowait, getattr(value, "payload", value))

    def of(self, kind):
        return self.blocking if blocks(kind) else self.awaiting

    def line(self, kind):
        code = self.of(kind).__code__
        number = "" if blocks(kind) else code.co_firstlineno + 3  # a thread may not have reached its wait
        return f"{code.co_qualname} ({__file__}:{number}"

    def end(self):
        self._for_tasks.set()
        self._for_threads.set()


async def receive(kind, api, verb, handler, **options):
    if verb == "serve" and kind == "Node":
        return api.serve("work", handler, **options)
    return await call(kind, lambda: getattr(api, verb)("work", handler, **options))


async def stuck(node):
    return [it for it in await node.problems.ls() if it.kind == "handler_stuck"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("verb", "options"),
    [("subscribe", {}), ("subscribe", {"concurrency": 4, "ordered_by": lambda _: 0}), ("serve", {"concurrency": 1})],
    ids=["subscription", "one key", "service"],
)
@virtual
async def test_a_handler_is_named_with_its_line_only_while_it_holds_up_messages(
    kind, verb, options, caplog, monkeypatch
):
    hang = Hang()
    now, measure = 0, HoldupClock.measure  # virtual time passes at real speed while a thread blocks
    monkeypatch.setattr(HoldupClock, "measure", lambda clock, holdup, _: measure(clock, holdup, now))

    async def problems_after(seconds):
        nonlocal now
        for _ in range(seconds // 5):
            now += 5
            await node._holdups.close()
            node._holdups._poll()
            for _ in range(2 * kind.endswith("Client")):  # the second ping follows the client's answer
                await call(kind, api.ping, "data" if verb == "serve" else "events")
        return list(node._holdups.problems())

    async with Cluster(1) as cluster, opened(kind, cluster, cluster[0]) as api:
        node = cluster[0]
        send = node.cast if verb == "serve" else node.publish
        receiver = await receive(kind, api, verb, hang.of(kind), **options)
        try:
            await send("work", "hang")
            await hang.begun.wait()
            assert not await problems_after(60)
            await send("work", "next")
            # These polls are not 5 s apart, so all could fall between the reader's taking and holding of the event.
            while kind == "sync.Client" and "ordered_by" in options and not receiver._consumer.order.held_by(0):
                await call(kind, api.ping, "events")
            # A thread may need a moment to take the message.
            while not (problems := await problems_after(5)):  # noqa: ASYNC110
                await asyncio.sleep(0)
            (problem,) = problems
            assert problem.numbers["held_s"] <= 25
            assert problem.subject.startswith("work@")
            assert hang.line(kind) in problem.sentence
            assert problem.numbers["waiting_messages"] == 1
            assert any(hang.line(kind) in it.getMessage() for it in caplog.records)
        finally:
            hang.end()
        assert [await hang.handled.get(), await hang.handled.get()] == ["hang", "next"]
        assert not await problems_after(15)


@pytest.mark.parametrize("kind", ["Node", "Client"])
@pytest.mark.parametrize("verb", ["subscribe", "serve"])
@virtual
async def test_a_long_run_is_not_blamed_for_a_backlog_that_other_runs_work_on(kind, verb):
    hang = Hang()

    async def work(value):
        await hang.awaiting(value)
        await asyncio.sleep(1)

    async with Cluster(1) as cluster, opened(kind, cluster, cluster[0]) as api:
        await receive(kind, api, verb, work, concurrency=2)
        for value in ("hang", *range(100)):
            await (cluster[0].cast if verb == "serve" else cluster[0].publish)("work", value)
        await cluster.advance(60)
        assert not await stuck(cluster[0])
        hang.end()


@virtual
async def test_an_iterating_subscriber_is_named_once_it_makes_publishers_wait():
    async def read(events):
        async for _ in events:
            await asyncio.Event().wait()

    async with Cluster(1) as cluster:
        node = cluster[0]
        reading = asyncio.create_task(read(await node.subscribe("work", queue_max=2)))
        for expected in (0, 0, 1):
            await node.publish("work")
            await cluster.advance(40)
            assert len(found := await stuck(node)) == expected
        assert f"{__file__}:{read.__code__.co_firstlineno + 2}" in found[0].sentence
        reading.cancel()


@virtual
async def test_a_silent_client_is_named_while_messages_wait_for_it():
    async with Cluster(1) as cluster:
        client = cluster.client()
        await client.subscribe("work", lambda _: None)
        client._core._on_backlog_request = lambda *_: None  # as a blocked event loop, whose heartbeats go on
        for expected in (0, 1):
            await cluster[0].publish("work")
            await cluster.advance(45)
            assert len(found := await stuck(cluster[0])) == expected
        assert "its event loop is blocked" in found[0].sentence


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("verb", ["subscribe", "serve"])
@virtual
async def test_handler_timeout_ends_a_run_and_the_next_message_is_handled(kind, verb):
    hang = Hang()
    async with Cluster(1) as cluster, opened(kind, cluster, cluster[0]) as api:
        node = cluster[0]
        await receive(kind, api, verb, hang.of(kind), handler_timeout="200ms")
        try:
            if verb == "serve":
                with pytest.raises(fdn.WorkerTimeout):
                    await node.call("work", "hang", timeout=1e6)
            else:
                await node.publish("work", "hang")
            await (node.cast if verb == "serve" else node.publish)("work", "next")
            assert await hang.handled.get() == "next"
        finally:
            hang.end()


@pytest.mark.parametrize("kind", ["Node", "Client", "sync.Client"])
@virtual
async def test_handler_timeout_covers_a_whole_stream(kind):
    hang = Hang()

    async def awaiting() -> AsyncIterator[int]:
        yield 1
        await hang.awaiting("hang")

    def blocking() -> Iterator[int]:
        yield 1
        hang.blocking("hang")

    async with Cluster(1) as cluster, opened(kind, cluster, cluster[0]) as api:
        await receive(kind, api, "serve", blocking if blocks(kind) else awaiting, handler_timeout=0.5)
        stream = cluster[0].stream("work", timeout=1e6)
        assert await anext(stream) == 1
        with pytest.raises(fdn.WorkerTimeout):
            await anext(stream)
        hang.end()


@pytest.mark.parametrize("kind", ["Node", "Client"])
@pytest.mark.parametrize("verb", ["subscribe", "serve"])
@pytest.mark.parametrize(("limit", "message"), [(1, "plain `def`"), (0, "above 0")])
@virtual
async def test_a_limit_that_cannot_work_is_refused(kind, verb, limit, message):
    async with Cluster(1) as cluster, opened(kind, cluster, cluster[0]) as api:
        with pytest.raises(fdn.ConfigError, match=message):
            await receive(kind, api, verb, lambda value: None, handler_timeout=limit)


@pytest.mark.parametrize("kind", ["Node", "Client"])
@virtual
async def test_a_durable_handler_is_named_only_while_events_wait_for_it(kind, caplog):
    hang = Hang()
    app = fdn.App("shop")
    app.stream("work", "work")
    async with Cluster(1, app=app) as cluster, opened(kind, cluster, cluster[0]) as api:
        await api.subscribe("work", hang.awaiting, durable="billing")
        for payload in ("hang", "next"):
            await cluster[0].publish("work", payload)
            await cluster.advance(45)
            assert any(hang.line(kind) in it.getMessage() for it in caplog.records) == (payload == "next")
        assert len(await stuck(cluster[0])) == (kind == "Node")
        hang.end()
        await cluster.advance(10)
        assert not await stuck(cluster[0])


@virtual
async def test_a_holdup_is_named_although_the_clients_first_report_has_missed_it(monkeypatch):
    hang = Hang()
    missed = iter([(0, 0.0, "")])
    report = BacklogReports.report_holdup
    monkeypatch.setattr(BacklogReports, "report_holdup", lambda *given: next(missed, None) or report(*given))
    async with Cluster(1) as cluster, opened("Client", cluster, cluster[0]) as api:
        await api.subscribe("work", hang.awaiting)
        for value in ("hang", "next"):
            await cluster[0].publish("work", value)
        await cluster.advance(60)
        assert await stuck(cluster[0])
        hang.end()


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("other", ["none", "here", "elsewhere"])
@virtual
async def test_a_slow_client_is_named_while_it_holds_up_other_subscribers(other, monkeypatch, caplog):
    async def publish():
        while True:
            await cluster[1].publish("orders", delivery="at_least_once")
            await asyncio.sleep(0.02)

    async def slow_ones():
        return [it for it in await cluster[0]._kernel.problems("data") if it.kind == "subscriber_slow"]

    monkeypatch.setattr("fdn.forwarding.client_window._EVENTS_MAX", 32)
    async with Cluster(2, events=EventSettings(queue_max=32)) as cluster, cluster.client("n1") as monitor:
        slow = await monitor.subscribe(">", lambda _: asyncio.sleep(0.2))
        if other != "none":
            await cluster[other == "elsewhere"].subscribe("orders", lambda _: None, queue="billing")
        publishing = asyncio.create_task(publish())
        await asyncio.sleep(40)
        named = await slow_ones()
        publishing.cancel()
        assert len(named) == caplog.text.count("makes the publishers of orders wait") == (other != "none")
        assert all(it.subject.startswith(">@") for it in named)
        await slow.close()
        await asyncio.sleep(6)
        assert not await slow_ones()


@virtual
async def test_a_lone_event_costs_two_queries(monkeypatch):
    queries, report = [], BacklogReports.report_holdup
    monkeypatch.setattr(BacklogReports, "report_holdup", lambda *given: queries.append(given) or report(*given))
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.subscribe("work", lambda event: None)
        await cluster[0].publish("work", 1)
        await cluster.advance(60)
        assert len(queries) == 2
