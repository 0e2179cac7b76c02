import asyncio
import contextlib
import contextvars
import functools

import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import ask, collect, group, ordering, refuse


@virtual
async def test_a_stuck_consumer_holds_up_one_event_and_keeps_it():
    seen, go = [], asyncio.Event()

    async def bill(order):
        if order == 50:
            await go.wait()
        seen.append(order)

    async with ordering(events=range(200), consumers={"timeout_s": 1}) as cluster:
        stuck = await cluster[0].subscribe("orders.>", bill, durable="billing")
        await cluster.advance(0.5)
        assert stuck.pending > 1
        await cluster[0].subscribe("orders.>", collect(seen), durable="billing")
        await cluster.advance(5)
        assert set(range(200)) - set(seen) == {50}
        go.set()
        await stuck.close()
        assert (len(seen), await group(cluster[0], "lag", "redelivered")) == (200, [0, 0])


@virtual
async def test_an_iterator_acknowledges_fails_or_returns_each_event():
    async with ordering(events=[1, "misfit", 3, 4]) as cluster:
        async with await cluster[0].subscribe("orders.>", payload=int, durable="billing", retries=0) as events:
            for order in (1, 3):
                with await asyncio.wait_for(anext(events), 1) as event:
                    assert event.payload == order
        events = await cluster[0].subscribe("orders.>", durable="billing")
        assert (await anext(events)).payload == 4
        await events.close()
        events = await cluster[0].subscribe("orders.>", durable="billing", retries=0)
        with pytest.raises(ValueError, match="no card for 4"):
            async with events:
                refuse((await anext(events)).payload)
        assert await group(cluster[0], "handled", "dead", "lag") == [2, 2, 0]


@virtual
async def test_a_subscription_follows_its_streams_and_reports_when_it_stops(caplog):
    async with ordering(events=[1]) as cluster:
        node, seen = cluster[0], []
        subscription = await node.subscribe("*.new", collect(seen), durable="audit")
        await node.streams.create("users", ["users.>"])
        await node.publish("users.old", 0)
        await node.publish("users.new", 2)
        await cluster.advance(11)
        await node.streams.delete("users")
        await node.publish("orders.new", 3)
        await cluster.advance(1)
        assert (seen, subscription.closed) == ([1, 2, 3], False)
        await ask(node, "group.delete", group="audit")
        with pytest.raises(fdn.NotFound, match="was removed"):
            await subscription.wait_closed()
        assert "durable subscription audit to *.new has stopped" in caplog.text


@virtual
async def test_a_slow_link_does_not_shrink_the_batches():
    async with ordering(events=range(500)) as cluster:
        part = await cluster[0]._parts.load("consumers")
        ask = part.port.send_request

        async def ask_slowly(*request):
            await asyncio.sleep(0.5)
            return await ask(*request)

        part.port.send_request = ask_slowly
        subscription = await cluster[0].subscribe("orders.>", collect([]), durable="billing")
        await cluster.advance(6)
        assert subscription.handled == 500


@virtual
async def test_a_reader_that_dies_or_names_no_exception_does_not_keep_its_event():
    async with ordering(events=[1, 2]) as cluster:
        events = await cluster[0].subscribe("orders.>", durable="billing", retries=0)

        async def read():
            async for event in events:
                refuse(event.payload)

        await asyncio.gather(read(), return_exceptions=True)
        await cluster.advance(0.1)
        assert await group(cluster[0], "dead") == [1]
        await anext(events)
        for wrong in (None, "no card", ValueError):
            with pytest.raises(TypeError, match="takes an exception"):
                events.mark_failed(wrong)
        events.mark_failed(ValueError())
        await events.close()
        assert await group(cluster[0], "handled", "dead") == [0, 2]


@virtual
async def test_a_task_that_reads_through_wait_for_keeps_its_event():
    async with ordering(events=range(4)) as cluster:
        events = await cluster[0].subscribe("orders.>", durable="billing")

        async def read():
            while (await asyncio.wait_for(anext(events), 300)).payload:
                events.mark_handled()
            await asyncio.Event().wait()

        readers = [asyncio.create_task(read()) for _ in range(3)]
        await cluster.advance(2)
        assert (events.handled, events.pending) == (3, 1)
        for reader in readers:
            reader.cancel()
        await asyncio.wait(readers)
        assert (await asyncio.wait_for(anext(events), 30)).payload == 0

        async def help_out():
            events.mark_handled()

        await asyncio.create_task(help_out())
        assert (events.handled, events.pending) == (4, 0)


@pytest.mark.parametrize("marks", [False, True])
@virtual
async def test_a_waiting_task_gets_the_unmarked_event_of_one_that_returns(marks):
    async with ordering() as cluster, await cluster[0].subscribe("orders.>", durable="billing") as events:
        leave = asyncio.Event()

        async def read():
            event = await asyncio.create_task(anext(events))
            await leave.wait()
            if marks:
                events.mark_handled()
            return event.payload

        for order in range(2):
            await cluster[0].publish("orders.new", order, key="customer")
        first = asyncio.create_task(read())
        await cluster.advance(1)
        second = asyncio.create_task(read())
        await cluster.advance(5)
        assert events.handled == 0
        leave.set()
        assert await asyncio.wait_for(asyncio.gather(first, second), 30) == [0, marks]


HELPERS = {
    "task": lambda mark: asyncio.create_task(run(mark)),
    "wait_for": lambda mark: asyncio.wait_for(run(mark), 300),
    "to_thread": asyncio.to_thread,
}


async def run(function):
    function()


@pytest.mark.parametrize("helper", HELPERS)
@pytest.mark.parametrize("read", [anext, lambda events: asyncio.create_task(anext(events))])
@virtual
async def test_a_helper_marks_only_the_event_of_the_task_that_has_started_it(helper, read):
    async with ordering(events=range(2)) as cluster:
        events, seen = await cluster[0].subscribe("orders.>", durable="billing", retries=0), []

        async def work(mark):
            seen.append((await read(events)).payload)
            await asyncio.sleep(len(seen))
            await HELPERS[helper](mark)
            seen.append((events.handled, events.failed))
            await asyncio.sleep(5)

        await asyncio.gather(work(lambda: events.mark_failed(ValueError("no card"))), work(events.mark_handled))
        assert seen[2:] in ([(0, 1), (1, 1)], [(1, 0), (1, 1)])
        await events.close()


@virtual
async def test_a_thread_without_the_context_fails_the_only_event_and_a_late_helper_fails_no_later_one():
    async with (
        ordering(events=range(2)) as cluster,
        await cluster[0].subscribe("orders.>", durable="billing", retries=0) as events,
    ):
        fail = functools.partial(events.mark_failed, ValueError("no card"))
        await anext(events)
        late = contextvars.copy_context()
        await asyncio.to_thread(contextvars.Context().run, fail)
        assert events.failed == 1
        await anext(events)
        await asyncio.to_thread(late.run, fail)
        assert events.failed == 1


@pytest.mark.parametrize("has_context", [False, True])
@pytest.mark.parametrize("read", [anext, lambda events: asyncio.create_task(anext(events))])
@virtual
async def test_a_late_thread_acknowledges_no_later_event(read, has_context):
    async with (
        ordering(events=range(2)) as cluster,
        await cluster[0].subscribe("orders.>", durable="billing", retries=0) as events,
    ):
        await read(events)
        late = contextvars.copy_context() if has_context else contextvars.Context()
        events.mark_failed(TimeoutError())
        await read(events)
        with contextlib.nullcontext() if has_context else pytest.raises(fdn.BadRequest, match="has read none"):
            await asyncio.to_thread(late.run, events.mark_handled)
        events.mark_failed(ValueError("no card"))
        assert (events.handled, events.failed) == (0, 2)
