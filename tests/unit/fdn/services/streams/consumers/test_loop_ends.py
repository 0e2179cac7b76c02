"""The outcome of an iterator's event when its loop, its reader or its subscription ends."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import group, ordering
from tests.unit.fdn.threads import in_finished_thread


async def publish_keyed(node, count):
    for order in range(count):
        await node.publish("orders.new", order, key="customer")


@pytest.mark.parametrize("marks", [False, True])
@virtual
async def test_a_clean_close_acknowledges_nothing(marks):
    async with ordering(events=[1]) as cluster:
        async with await cluster[0].subscribe("orders.>", durable="g", retries=0) as events:
            await events.next(5)
            if marks:
                events.mark_handled()
        assert await group(cluster[0], "handled", "dead", "lag") == [marks, 0, not marks]


@pytest.mark.parametrize("key", ["customer", None])
@virtual
async def test_the_event_of_an_idle_reader_stays_open_and_holds_up_only_its_key(key):
    async with ordering() as cluster, await cluster[0].subscribe("orders.>", durable="g") as events:
        for order in range(2):
            await cluster[0].publish("orders.new", order, key=key)
        first = await anext(events)
        other = asyncio.create_task(events.acquire())
        await cluster.advance(30)
        assert (events.handled, other.done()) == (0, not key)
        first.mark_handled()
        with await asyncio.wait_for(other, 5) as second:
            assert second.payload == 1


@pytest.mark.parametrize("marks", [False, True])
@pytest.mark.parametrize("closer", ["subscription", "client", "node"])
@virtual
async def test_a_drain_lets_the_loop_of_another_task_finish_its_event(closer, marks):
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
        first = asyncio.create_task(write(leaving, 8))
        await cluster.advance(0.5)
        async with await cluster[0].subscribe("orders.>", durable="g") as staying:
            second = asyncio.create_task(write(staying, 0))
            await (leaving if closer == "subscription" else face).drain()
            await cluster.advance(5)
        await asyncio.gather(first, second)
        assert writes == [0, 1]


@pytest.mark.parametrize("closer", ["reader", "helper", "node", "other task"])
@virtual
async def test_a_close_never_waits_for_its_own_reader_and_only_briefly_for_an_idle_one(closer):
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
        assert has_waited == (closer == "other task")
        assert await group(cluster[0], "handled", "lag") == [0, 1]
        other.cancel()


@pytest.mark.parametrize(("ending", "counts"), [("timeout", [1, 0, 1]), ("mark", [1, 1, 0]), ("break", [1, 0, 1])])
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


@pytest.mark.parametrize("end", ["cancel", "timeout"])
@virtual
async def test_a_close_does_not_wait_for_the_incomplete_batch_of_its_caller(end):
    async with ordering(events=range(2)) as cluster:

        async def read():
            async with await cluster[0].subscribe("orders.>", durable="g", retries=0) as events:
                batches = events.batches(3, within=60)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(anext(batches), 2 if end == "timeout" else 30)

        reader = asyncio.create_task(read())
        await cluster.advance(2)
        if end == "cancel":
            reader.cancel()
        assert not (await asyncio.wait([reader], timeout=1))[1]
        assert await group(cluster[0], "handled", "dead", "lag") == [0, 0, 2]


@pytest.mark.parametrize("keeps_errors", [False, True])
@pytest.mark.parametrize("is_durable", [False, True])
@virtual
async def test_the_incomplete_batches_of_cancelled_loops_use_no_retry(is_durable, keeps_errors):
    async with ordering() as cluster:
        options, errors = {"durable": "g", "retries": 0} if is_durable else {}, []
        async with await cluster[0].subscribe("orders.>", **options) as events:
            for order in range(2):
                await cluster[0].publish("orders.new", order, delivery="at_least_once", confirm=True)
            for _ in range(8):
                try:
                    await asyncio.wait_for(anext(events.batches(3, within=60)), 2)
                except TimeoutError as error:
                    errors += [error] * keeps_errors
            with await asyncio.wait_for(anext(events.batches(2, within=5)), 10) as batch:
                assert ([it.payload for it in batch], events.failed) == ([0, 1], 0)


@virtual
async def test_a_helper_marks_the_event_of_a_task_that_has_returned():
    async with ordering(events=[1]) as cluster, await cluster[0].subscribe("orders.>", durable="g") as events:

        async def work(event):
            await asyncio.sleep(5)
            events.mark_handled()

        async def read():
            return asyncio.create_task(work(await anext(events)))

        await (await asyncio.create_task(read()))
        assert events.handled == 1


@virtual
async def test_a_worker_behind_a_queue_marks_the_event_and_not_the_subscription():
    async with ordering(events=range(2)) as cluster, await cluster[0].subscribe("orders.>", durable="g") as events:
        waiting = asyncio.Queue()

        async def work():
            event = await waiting.get()
            with pytest.raises(fdn.BadRequest, match="has read none"):
                events.mark_handled()
            assert events.handled == 0
            event.mark_handled()

        worker = asyncio.create_task(work())
        waiting.put_nowait(await anext(events))
        await worker
        assert events.handled == 1


@pytest.mark.parametrize(
    ("ending", "counts"), [("break", [0, 0, 1]), ("new loop", [0, 0, 1]), ("continue", [1, 0, 0]), ("raise", [0, 1, 0])]
)
@pytest.mark.parametrize("has_block", [False, True])
@virtual
async def test_a_loop_ends_its_event_during_a_close_as_at_any_other_time(has_block, ending, counts):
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
        assert await group(cluster[0], "handled", "dead", "lag") == counts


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
async def test_a_stopping_node_does_not_wait_for_a_task_that_has_left_its_loop():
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
        assert await group(cluster[0], "handled", "lag") == [0, 1]
        reader.cancel()


@pytest.mark.parametrize("then", ["reads", "leaves", "loops again"])
@pytest.mark.parametrize("fails", [False, True])
@virtual
async def test_a_threads_mark_counts_before_the_loop_has_run_again(fails, then):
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


@pytest.mark.parametrize(("is_caught", "runs"), [(False, 2), (True, 5)])
@pytest.mark.parametrize("side", ["node", "client"])
@virtual
async def test_an_event_that_ends_each_run_of_its_program_becomes_a_dead_letter(side, is_caught, runs):
    async with ordering() as cluster:
        await publish_keyed(cluster[0], 2)
        seen = []

        async def program():
            owner = await cluster.start(f"worker{len(seen)}", stateless=True) if side == "node" else cluster.client()
            async with contextlib.AsyncExitStack() as stack:
                stack.push_async_exit(owner)
                with contextlib.suppress(*[ValueError] * is_caught):
                    async for event in await owner.subscribe("orders.>", durable="g", retries=1):
                        seen.append(event.payload)
                        raise ValueError

        for _ in range(runs + 1):
            await asyncio.gather(program(), return_exceptions=True)
        assert seen == [0] * runs + [1]
        assert await group(cluster[0], "dead") == [1]
