"""The cases that do not run against the last release: it lacks their option, or they need the cluster in memory."""

import gc
import queue
import threading
from asyncio import sleep
from contextlib import aclosing, suppress

import pytest

import fdn
from tests.contract.app import Point
from tests.contract.forms import PATIENCE_S, Inbox, resolved


async def case_a_subscriber_keeps_the_newest_event_of_each_subject(api, scene):
    seen = Inbox()
    may_end = Inbox()

    async def show(value):
        seen.put(getattr(value, "payload", value))
        await may_end.get()

    async with (
        await api.subscribe(f"{scene.name}.*", show, latest=True) as newest,
        await api.subscribe(f"{scene.name}.*") as every,
    ):
        await api.publish(f"{scene.name}.tea", "tea 0")
        assert await seen.get() == "tea 0"
        for price in range(1, 50):
            symbol = "tin" if price == 20 else "tea"
            await api.publish(f"{scene.name}.{symbol}", f"{symbol} {price}")
        assert [(await every.next(PATIENCE_S)).payload[4:] for _ in range(50)] == [*map(str, range(50))]
        for _ in range(2):
            await api.ping(*() if scene.is_client else ("n1",))
        for expected in ("tea 49", "tin 20"):
            may_end.put(None)
            assert await seen.get() == expected
        may_end.put(None)
        assert newest.pending == 0
    for options in ({"latest": "tea"}, {"latest": True, "durable": "group"}):
        with pytest.raises(fdn.ConfigError, match="latest="):
            await api.subscribe(scene.name, **options)


async def case_a_loop_over_a_job_queue_finishes_nothing(api, scene):
    queue = api.queue(scene.name)
    for value in "abc":
        await queue.put(value)

    async def collect(loop):
        async for each in loop:
            kept.append(each)  # noqa: PERF401

    for loop in (queue, queue.batches(2)):
        kept = []
        with pytest.raises(fdn.BadRequest) as refusal:
            await collect(loop)
        assert all(word in f"{refusal.value} {refusal.value.hint}" for word in ("with", "batches", "acquire"))
        (late,) = kept
        with pytest.raises(fdn.BadRequest, match="has returned"):
            await late.__aenter__()
        assert await (late if loop is queue else late[0]).release() is False
        assert await queue.size() == 3


async def case_end_settles_an_item_of_a_job_queue(api, scene):
    queue = api.queue(scene.name, tries=1)
    for error in (None, KeyError()):
        await queue.put("job")
        await queue.end(await queue.acquire(), error)
    assert (await queue.look(), await queue.failed().size()) == (None, 1)


async def case_a_dropped_item_returns_to_its_job_queue(api, scene):
    queue = api.queue(scene.name, ttl=600)
    await queue.put("job")
    await queue.acquire()
    gc.collect()
    async with await queue.acquire(timeout=PATIENCE_S) as item:
        assert (item.value, item.attempt) == (b"job", 2)


async def case_a_batch_of_a_job_queue_is_settled_as_one(api, scene):
    queue = api.queue(scene.name, tries=2)
    for value in "abc":
        await queue.put(value)
    seen = []
    async with aclosing(queue.batches(2, within=0)) as batches:
        async for batch in batches:
            assert isinstance(batch, list)
            seen.append([(item.value, item.attempt) for item in batch])
            with suppress(KeyError):
                async with batch as entered:
                    assert len(entered) == len(batch)
                    if batch.pop(0).value == b"a":
                        raise KeyError
            if len(seen) == 4:
                break
    assert seen == [[(b"a", 1), (b"b", 1)], [(b"a", 2)], [(b"b", 2)], [(b"c", 1)]]
    assert (await queue.look(), await queue.failed().size()) == (None, 1)


async def case_call_all_returns_each_instances_reply_or_error(api, scene):
    nodes = ["n1", "n2", "n3"]
    assert await api.call_all("shapes.about", headers={"a": "b"}) == {it: [it, {"a": "b"}] for it in nodes}
    assert await api.call_all("shapes.point", 1, returns=Point, match="zone=n2") == {"n2": Point(1)}
    for error, target, payload, options in [
        (fdn.RemoteError, "shapes.fail", None, {}),
        (fdn.BadRequest, "shapes.point", "text", {}),
        (fdn.BadRequest, "shapes.point", 1, {"returns": int}),
        (fdn.DeadlineExceeded, "shapes.hang", None, {"timeout": "200ms"}),
    ]:
        results = await api.call_all(target, payload, **options)
        assert {name: isinstance(it, error) for name, it in results.items()} == dict.fromkeys(nodes, True)
    for error, target, payload, options in [
        (fdn.NotFound, "shapes.pint", 1, {}),
        (fdn.NotFound, "shapes.point", 1, {"match": "zone=n9"}),
        (fdn.BadRequest, "shapes.point", 1, {"match": "zone=="}),
        (fdn.BadRequest, "shapes.point@n1", 1, {}),
        (fdn.BadRequest, 5, 1, {}),
        (fdn.BadRequest, "shapes.point", 1, {"headers": {"a": 1}}),
        (fdn.BadRequest, "shapes.point", object(), {}),
    ]:
        with pytest.raises(error):
            await api.call_all(target, payload, **options)
    await resolved(api.serve(scene.name, lambda: "own"))
    assert await api.call_all(scene.name) == {api.id if scene.is_client else api.node_name: "own"}


async def case_a_deletion_equals_its_count(api, scene):
    await api.kv.put(scene.name, "1")
    first, second = [await api.kv.delete(scene.name) for _ in range(2)]
    assert (first, bool(first), second, bool(second)) == (1, True, 0, False)


async def case_an_annotation_decides_what_a_subscriber_gets(api, scene):
    inbox = Inbox()

    async def payload(point: Point):
        inbox.put(point)

    async def arguments(x: int, z: int = 3):
        inbox.put((x, z))

    async def event(event: fdn.Event[Point]):
        inbox.put((isinstance(event, fdn.Event), event.payload, event.headers, len(event.trace_id)))

    async def client_event(event: fdn.ClientEvent[Point]):
        inbox.put((type(event), event.payload))

    async def context(point, context: fdn.Context):
        inbox.put((point["x"], context.target, context.headers, len(context.trace_id), context.node_id == api.id))

    for handler, expected in [
        (payload, Point(1)),
        (arguments, (1, 3)),
        (event, (True, Point(1), {"a": "b"}, 32)),
        (client_event, (fdn.ClientEvent, Point(1))),
        (context, (1, scene.name, {"a": "b"}, 32, True)),
    ]:
        for options in {}, {"queue": "group"}, {"concurrency": 2, "ordered_by": "x"}:
            async with await api.subscribe(scene.name, handler, **options):
                if handler is not context:
                    await api.publish(scene.name, "does not fit")
                with fdn.trace():
                    await api.publish(scene.name, Point(1), headers={"a": "b"})
                assert await inbox.get() == expected


async def case_each_run_of_a_handler_gets_a_fresh_payload(api, scene):
    inbox = Inbox()

    async def bare(given):
        await annotated(getattr(given, "payload", given))

    async def annotated(items: list[int]):
        inbox.put(items.pop())
        if items:
            raise ValueError("again")

    for handler in bare, annotated:
        async with await api.subscribe(scene.name, handler, retries=1):
            await api.publish(scene.name, [1, 2])
            assert [await inbox.get(), await inbox.get()] == [2, 2]


async def case_a_served_function_gets_its_context(api, scene):
    async def about(number: int, context: fdn.Context):
        has_deadline = context.deadline_at > 0
        return [number, context.target, context.headers, context.key, context.attempt, has_deadline]

    await resolved(api.serve(scene.name, about))
    reply = await api.call(scene.name, 2, headers={"a": "b"}, key="k", timeout=PATIENCE_S)
    assert reply == [2, scene.name, {"a": "b"}, "k", 1, True]


async def case_an_annotation_decides_what_a_durable_handler_gets(api, scene):
    name, inbox = scene.name, Inbox()

    async def payload(point: Point, context: fdn.Context):
        inbox.put((point, context.stream, context.sequence, (await api.call("shapes.about"))[1]))

    async def event(event: fdn.DurableEvent[Point]):
        inbox.put((event.payload, event.stream, event.sequence, event.headers))

    await api.streams.create(name, [name])
    await api.publish(name, Point(1), headers={"a": "b"}, durable=True)
    for group, handler in ("payload", payload), ("event", event):
        async with await api.subscribe(name, handler, durable=group):
            assert await inbox.get() == (Point(1), name, 1, {"a": "b"})
    await api.streams.delete(name)


async def case_a_served_function_forwards_headers_and_refuses_a_wrong_type(api, scene):
    async def twice(cents: int):
        return [2 * cents, (await api.call("shapes.about"))[1]]

    await resolved(api.serve(scene.name, twice))
    assert await api.call(scene.name, 50, headers={"tenant": "a"}) == [100, {"tenant": "a"}]
    with pytest.raises(fdn.BadRequest):
        await api.call(scene.name, "fifty")


async def case_a_class_is_served_without_await_until_it_ends(api, scene):
    class Doubler:
        def twice(self, cents: int) -> int:
            return 2 * cents

    for ending in ("drain", "withdraw"):
        service = api.serve(scene.name, Doubler, labels={"zone": "eu"}, weight=3, mailbox_max=5)
        assert await api.call(f"{scene.name}.twice", 4, match="zone=eu", when_full="refuse") == 8
        await (service.drain() if ending == "drain" else api.withdraw(scene.name))
        with pytest.raises(fdn.NotFound):
            await api.withdraw(scene.name)
    with pytest.raises(fdn.BadRequest):
        await api.cast("shapes.point", 1, when_full="drop")


async def case_a_subscription_runs_on_threads(api, scene):
    values = queue.SimpleQueue()

    def handler(value: int) -> None:
        values.put((value, threading.current_thread().name))

    async with await api.subscribe(scene.name, handler, threads=2):
        await api.publish(scene.name, 7)
        while values.empty():  # noqa: ASYNC110
            await sleep(0.01)
    value, thread = values.get()
    assert (value, thread.startswith("fdn-")) == (7, True)


async def case_acquire_returns_a_hold_and_readers_share_a_lock(api, scene):
    lock = api.lock(scene.name)
    first = await lock.acquire(5)
    token = first.token
    await first.release()
    async with await lock.acquire() as last:
        assert last.token > token
    await lock.end(await lock.acquire())
    async with api.lock(scene.name, shared=True), api.lock(scene.name, shared=True):
        assert await lock.try_acquire() is None


async def case_serve_returns_a_service_and_flush_a_count(api, scene):
    assert api.name
    async with await api.serve(scene.name, lambda: 1) as service:
        assert await api.call(service.name) == 1
    assert await api.flush() == 0


async def case_cas_keeps_the_owner_and_a_failed_transaction_is_false(api, scene):
    await api.kv.cas(scene.name, "1", revision=0, ephemeral=True)
    session = (await api.kv.get(scene.name)).session
    await api.kv.cas(scene.name, "2", expected="1")
    assert await api.kv.txn([{"key": scene.name, "value": "2"}], [{"op": "add", "key": scene.name}])
    assert not await api.kv.txn([{"key": scene.name, "value": "2"}])
    assert (await api.kv.get(scene.name)).session == session != 0
