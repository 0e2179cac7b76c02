"""The outcome of an iterator's event when its loop, its reader or its subscription ends."""

import asyncio
import contextlib

import pytest

from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import group, ordering
from tests.unit.fdn.threads import in_finished_thread


async def publish_keyed(node, count):
    for order in range(count):
        await node.publish("orders.new", order, key="customer")


@pytest.mark.parametrize("marks", [False, True])
@virtual
async def test_the_end_of_a_loop_over_next_warns_of_an_unmarked_event(marks, caplog):
    async with ordering(events=range(2)) as cluster, await cluster[0].subscribe("orders.>", durable="g") as events:
        while (await events.next(5)).payload != 1:
            pass
        if marks:
            events.mark_handled()
    assert ("loop_acknowledges" in caplog.text) != marks


@pytest.mark.parametrize("key", ["customer", None])
@virtual
async def test_an_idle_reader_holds_up_no_key_after_two_readers_have_overlapped(key, caplog):
    async with ordering() as cluster, await cluster[0].subscribe("orders.>", durable="g") as events:
        await asyncio.gather(events.next(1), events.next(1))
        for order in range(2):
            await cluster[0].publish("orders.new", order, key=key)
        await asyncio.create_task(anext(events))
        assert (await asyncio.create_task(events.next(30))).payload == 1
        await cluster.advance(30)
        assert (events.handled, "loop_acknowledges" in caplog.text) == ((1, True) if key else (0, False))


@pytest.mark.parametrize("marks", [False, True])
@pytest.mark.parametrize("closer", ["subscription", "client", "node"])
@virtual
async def test_a_drain_lets_the_loop_of_another_task_finish_its_event(closer, marks, caplog):
    async with ordering() as cluster:
        face = await cluster.start("worker", stateless=True) if closer == "node" else cluster.client()
        leaving, writes = await face.subscribe("orders.>", durable="g"), []

        async def write(events, seconds):
            async for event in events:
                await asyncio.sleep(seconds)
                writes.append(event.payload)
                if marks:
                    events.mark_handled()

        await publish_keyed(cluster[0], 2)
        first = asyncio.create_task(write(leaving, 3))
        await cluster.advance(0.5)
        async with await cluster[0].subscribe("orders.>", durable="g") as staying:
            second = asyncio.create_task(write(staying, 0))
            await (leaving if closer == "subscription" else face).drain()
            await cluster.advance(5)
        await asyncio.gather(first, second)
        assert (writes, "fdn warning" in caplog.text) == ([0, 1] if marks else [0, 0, 1], False)


@pytest.mark.parametrize("closer", ["reader", "helper", "node", "other task"])
@virtual
async def test_a_close_never_waits_for_its_own_reader_and_only_briefly_for_an_idle_one(closer, caplog):
    async with ordering(events=[1]) as cluster:
        worker = await cluster.start("worker", stateless=True)
        events, due = await worker.subscribe("orders.>", durable="g"), asyncio.Event()

        async def close_when_due():
            await due.wait()
            await events.close()

        other = asyncio.create_task(close_when_due())
        await anext(events)
        began = asyncio.get_running_loop().time()
        if closer == "other task":
            due.set()
            await other
        else:
            close = worker.stop if closer == "node" else events.close
            await (asyncio.create_task(close()) if closer == "helper" else close())
        has_waited = asyncio.get_running_loop().time() - began > 4
        assert has_waited == ("event_still_running" in caplog.text) == (closer == "other task")
        assert await group(cluster[0], "handled", "lag") == [0, 1]
        other.cancel()


@pytest.mark.parametrize(("ending", "counts"), [("timeout", [1, 0, 1]), ("mark", [1, 1, 0]), ("break", [2, 0, 0])])
@virtual
async def test_an_event_that_a_caught_timeout_has_interrupted_goes_back(ending, counts):
    async with ordering(events=range(2)) as cluster:
        async with await cluster[0].subscribe("orders.>", durable="g", retries=0) as events:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(15):
                    async for event in events:
                        if event.payload and ending == "break":
                            break
                        await asyncio.sleep(10)
            if ending == "mark":
                events.mark_failed(TimeoutError())
        assert await group(cluster[0], "handled", "dead", "lag") == counts


@pytest.mark.parametrize("kept", ["event", "payload", "nothing", "marked event"])
@virtual
async def test_a_failed_batch_of_acknowledged_events_warns(kept, caplog):
    async with ordering(events=[{"order": it} for it in range(3)]) as cluster:
        batch = []
        with contextlib.suppress(ConnectionError):
            async with await cluster[0].subscribe("orders.>", durable="g") as events:
                async for event in events:
                    batch.append({"nothing": None, "payload": event.payload}.get(kept, event))
                    if len(batch) == 3:
                        raise ConnectionError
                    if kept == "marked event":
                        events.mark_handled()
    assert ("batch_acknowledged" in caplog.text) == (kept in ("event", "payload"))


@virtual
async def test_a_mark_behind_a_queue_warns(caplog):
    async with ordering(events=range(2)) as cluster, await cluster[0].subscribe("orders.>", durable="g") as events:
        waiting = asyncio.Queue()

        async def work():
            await waiting.get()
            events.mark_handled()

        worker = asyncio.create_task(work())
        waiting.put_nowait(await anext(events))
        await worker
        assert "batch_acknowledged" in caplog.text


@pytest.mark.parametrize("ending", ["break", "continue", "raise", "new loop"])
@pytest.mark.parametrize("has_block", [False, True])
@virtual
async def test_a_loop_that_abandons_its_event_at_a_close_gives_it_back(has_block, ending, caplog):
    async with ordering(events=[1]) as cluster:
        events = await cluster[0].subscribe("orders.>", durable="g", retries=0)

        async def read():
            async with events if has_block else contextlib.nullcontext():
                async for _ in events:
                    await asyncio.sleep(2)
                    if ending == "raise":
                        raise ConnectionError
                    if ending != "continue":
                        break
                if ending == "new loop":
                    assert [it async for it in events] == []

        reader = asyncio.create_task(read())
        await cluster.advance(1)
        await events.close()
        with contextlib.suppress(ConnectionError):
            await reader
        assert await group(cluster[0], "handled", "dead", "lag") == [0, 0, 1]
        assert "fdn warning" not in caplog.text


@virtual
async def test_a_mark_during_a_close_spares_the_event_that_another_task_has_abandoned():
    async with ordering(events=range(2)) as cluster:
        events = await cluster[0].subscribe("orders.>", durable="g")

        async def read(seconds):
            await anext(events)
            await asyncio.sleep(seconds)
            if seconds == 3:
                events.mark_handled()

        readers = asyncio.gather(read(2), read(3))
        await cluster.advance(1)
        await events.close()
        await readers
        assert events.handled == 1


@virtual
async def test_the_result_of_aiter_works_as_the_subscription():
    async with ordering(events=[1]) as cluster:
        async with aiter(await cluster[0].subscribe("orders.>", durable="g")) as events:
            await anext(events)
        assert (events.closed, events.handled) == (True, 1)


@virtual
async def test_a_stopping_node_does_not_wait_for_a_task_that_has_left_its_loop(caplog):
    async with ordering(events=[1]) as cluster:
        worker, has_left = await cluster.start("worker", stateless=True), asyncio.Event()

        async def read_one():
            async for _ in await worker.subscribe("orders.>", durable="g"):
                break
            has_left.set()
            await asyncio.Event().wait()

        reader = asyncio.create_task(read_one())
        await has_left.wait()
        began = asyncio.get_running_loop().time()
        await worker.stop()
        assert asyncio.get_running_loop().time() - began < 4
        assert "event_still_running" not in caplog.text
        assert await group(cluster[0], "handled", "lag") == [0, 1]
        reader.cancel()


@pytest.mark.parametrize("then", ["reads", "leaves", "loops again"])
@pytest.mark.parametrize("fails", [False, True])
@virtual
async def test_a_threads_mark_counts_before_the_loop_has_run_again(fails, then, caplog):
    async with ordering(events=range(2)) as cluster:
        async with await cluster[0].subscribe("orders.>", durable="g", retries=0) as events:
            async for _ in events:
                in_finished_thread(lambda: events.mark_failed(ValueError()) if fails else events.mark_handled())
                if then == "reads":
                    await anext(events)
                    events.mark_handled()
                break
            if then == "loops again":
                async for _ in events:
                    events.mark_handled()
                    break
        assert (events.failed, events.handled) == (fails, (not fails) + (then != "leaves"))
    assert "fdn warning" not in caplog.text
