"""Only the holder acknowledges: one set of programs on the four classes, with a queue group and a durable group."""

import asyncio
import contextlib
import copy
import functools
import gc
import itertools
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, until, virtual

KINDS = pytest.mark.parametrize("kind", ["queue", "durable"])
SIDES = pytest.mark.parametrize("side", ["node", "client"])
_names = itertools.count()


@contextlib.asynccontextmanager
async def orders(side, kind, count=3, **options):
    """Yield a subscription with `count` events of one key, and a function that returns what a successor gets."""
    async with Cluster(2) as cluster, cluster.client() as client:
        reader = cluster[1] if side == "node" else client
        if kind == "durable":
            await cluster[0].streams.create("orders", "orders")
        subscribe = functools.partial(reader.subscribe, "orders", **{kind: "billing"})
        events = await subscribe(**options)
        for order in range(count):
            await cluster[0].publish("orders", order, delivery="at_least_once", key="ann")

        async def rest():
            await events.close()
            found = []
            async with await subscribe() as successor:
                while event := await successor.next(20):
                    with event:
                        found.append(event.payload)
            return found

        await asyncio.sleep(1)
        yield events, rest


@SIDES
@KINDS
@virtual
async def test_an_error_that_is_caught_outside_the_loop_repeats_the_event_in_its_order(side, kind):
    seen = []
    async with orders(side, kind) as (events, rest):
        for _ in range(2):
            with contextlib.suppress(ConnectionError):
                async for event in events:
                    seen.append((event.payload, event.redelivered))
                    if seen[-1] == (1, False):
                        raise ConnectionError
                    if event.payload == 2:
                        break
        assert seen == [(0, False), (1, False), (1, True), (2, False)]
        assert await rest() == [2]


@SIDES
@KINDS
@virtual
async def test_an_event_that_ends_every_loop_uses_up_its_retries(side, kind):
    seen = []
    async with orders(side, kind, count=2) as (events, _):
        while seen[-1:] != [1]:
            async for event in events:
                seen.append(event.payload)
                break
        assert seen == [0] * 7 + [1]
        assert events.failed == (6 if kind == "durable" else 1)


@SIDES
@KINDS
@virtual
async def test_a_mark_just_after_the_loop_counts_and_an_idle_reader_holds_up_no_key(side, kind):
    async with orders(side, kind) as (events, rest):
        async for _ in events:
            break
        events.mark_handled()
        async for event in events:  # noqa: B007
            break
        await asyncio.sleep(5)
        event.mark_handled()
        assert await rest() == [1, 2]


@SIDES
@KINDS
@virtual
async def test_a_further_next_is_refused_without_effect_and_cannot_spin(side, kind):
    async with orders(side, kind) as (events, rest):
        await asyncio.wait_for(anext(events), 5)
        with pytest.raises(fdn.BadRequest, match=r"`with`.*`batches` or `acquire`"):
            await asyncio.wait_for(anext(events), 5)
        events.mark_handled()
        assert (await anext(events)).payload == 1
        with pytest.raises(fdn.BadRequest):
            await events.next(5)
        with pytest.raises(fdn.BadRequest):
            aiter(events)
        again = await events.next(5)
        assert (again.payload, again.attempt) == (1, 2)
        assert await rest() == [1, 2]


@SIDES
@KINDS
@virtual
async def test_a_loop_does_not_acknowledge_an_event_that_a_task_has_entered(side, kind):
    async def bill(event):
        async with event:
            await asyncio.sleep(1000)

    async def read():
        async with asyncio.TaskGroup() as tasks:
            async for event in events:
                tasks.create_task(bill(event))

    async with orders(side, kind) as (events, rest):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(read(), 10)
        assert await rest() == [0, 1, 2]


@SIDES
@KINDS
@virtual
async def test_a_loop_stops_when_the_program_uses_an_event_that_it_has_acknowledged(side, kind):
    async with orders(side, kind) as (events, rest):
        loop = aiter(events)
        first, _ = await anext(loop), await anext(loop)
        with pytest.raises(fdn.BadRequest, match="has acknowledged this event"):
            first.mark_failed(ValueError())
        with pytest.raises(fdn.BadRequest, match="still works on"):
            await anext(loop)
        assert await rest() == [1, 2]


@SIDES
@KINDS
@virtual
async def test_a_failed_batch_comes_again_whole_and_in_order(side, kind):
    written = []
    async with orders(side, kind, count=25) as (events, rest):
        async for batch in events.batches(10, within="1s"):
            with contextlib.suppress(ConnectionError), batch:
                if batch[0].payload == 10 and not batch[0].redelivered:
                    raise ConnectionError
                written.append([event.payload for event in batch])
            if batch[-1].payload == 24:
                break
        assert written == [[*range(10)], [*range(10, 20)], [*range(20, 25)]]
        assert await rest() == []


@SIDES
@KINDS
@virtual
async def test_batches_acknowledge_nothing_and_outlive_a_cancelled_read(side, kind):
    async with orders(side, kind) as (events, rest):
        batches = events.batches(10, within=5)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(batches), 2)
        assert [event.payload for event in await anext(batches)] == [0, 1, 2]
        with pytest.raises(fdn.BadRequest, match="neither entered nor marked"):
            await anext(batches)
        assert await rest() == [0, 1, 2]


@SIDES
@KINDS
@virtual
async def test_the_event_of_a_failed_task_and_a_dropped_event_come_again(side, kind):
    async def crash():
        _event = await anext(events)
        raise ConnectionError

    async with orders(side, kind, count=1) as (events, _):
        task = asyncio.create_task(crash())
        await asyncio.wait([task])
        assert (await events.acquire(10)).attempt == 2
        gc.collect()
        assert (await events.acquire(10)).attempt == 3


@SIDES
@KINDS
@virtual
async def test_a_handler_cannot_enter_its_event(side, kind):
    refusals = []

    async def bill(event: fdn.Event):
        with pytest.raises(fdn.BadRequest, match="belongs to its handler") as refused, event:
            pytest.fail("the block has begun")
        refusals.append(refused)

    async with orders(side, kind, count=1, handler=bill):
        await until(lambda: refusals)


@virtual
async def test_a_replayed_event_may_be_entered():
    async with Cluster(1) as cluster:
        await cluster[0].streams.create("orders", ["orders"])
        await cluster[0].publish("orders", 1)
        with await anext(cluster[0].replay("orders")) as event:
            assert event.payload == 1


@SIDES
@KINDS
@virtual
async def test_a_handler_cannot_fail_its_event_in_silence(side, kind):
    attempts = []

    async def bill(event: fdn.Event):
        attempts.append(event.attempt)
        if event.attempt == 1:
            event.mark_failed(ValueError())

    async with orders(side, kind, count=1, handler=bill, retries=1):
        await asyncio.sleep(5)
    assert attempts == [1, 2]


@pytest.mark.parametrize("retries", [1, 7])
@SIDES
@KINDS
@virtual
async def test_a_bad_event_takes_no_other_event_of_its_batch_with_it(side, kind, retries):
    written, tries = [], 0
    async with orders(side, kind, count=8, retries=retries) as (events, _):
        async for batch in events.batches(5, within=1):
            with contextlib.suppress(ValueError), batch:
                if 2 in (rows := [event.payload for event in batch]):
                    tries += 1
                    raise ValueError
                written += rows
            if 7 in written:
                break
    assert (written, tries) == ([0, 1, 3, 4, 5, 6, 7], retries + 1)


@pytest.mark.parametrize("closed", ["subscription", "owner"])
@SIDES
@KINDS
@virtual
async def test_a_close_lets_another_task_finish_its_batch(side, kind, closed):
    async with Cluster(2) as cluster, cluster.client() as client:
        await cluster[0].streams.create("orders", "durable")
        owner = await cluster.start("worker", stateless=True) if side == "node" else client
        events, has_begun = await owner.subscribe(kind, **{kind: "billing"}), asyncio.Event()

        async def write():
            async for batch in events.batches(5):
                with batch:
                    has_begun.set()
                    await asyncio.sleep(3 if (kind, closed) == ("queue", "subscription") else 8)

        writer = asyncio.create_task(write())
        await cluster[0].publish(kind, 1, delivery="at_least_once")
        await has_begun.wait()
        successor = await cluster[1].subscribe(kind, **{kind: "billing"})
        await (events if closed == "subscription" else owner).aclose()
        await writer
        assert await successor.acquire(30) is None


@SIDES
@KINDS
@virtual
async def test_a_failure_after_the_loops_step_is_counted_and_ends_the_loop_loudly(side, kind):
    async with orders(side, kind, count=1) as (events, _):
        loop = aiter(events)
        event, following = await anext(loop), asyncio.ensure_future(anext(loop))
        await asyncio.sleep(1)
        with contextlib.suppress(ValueError), event:
            raise ValueError
        assert events.failed == 1
        await events.close()
        with pytest.raises(fdn.BadRequest, match="still works on"):
            await following


@virtual
async def test_a_copy_for_another_process_refuses_to_settle():
    async with orders("client", "queue") as (events, _):
        with pytest.raises(fdn.BadRequest, match="a copy"), copy.deepcopy(await events.acquire(5)):
            pass


@pytest.mark.parametrize("is_batched", [False, True])
@SIDES
@virtual
async def test_two_loops_over_one_iterator_acknowledge_only_their_own_events(side, is_batched):
    async def work(seconds):
        async for taken in shared:
            await asyncio.sleep(seconds)
            if is_batched:
                taken.mark_handled()

    async with orders(side, "queue") as (events, rest):
        shared = events.batches(1) if is_batched else aiter(events)
        slow, quick = asyncio.create_task(work(1000)), asyncio.create_task(work(1))
        await asyncio.sleep(10)
        assert not quick.done()
        assert (await rest())[0] == 0
        slow.cancel()


@SIDES
@virtual
async def test_at_most_once_events_accept_the_explicit_form_and_need_none(side):
    async with Cluster(1) as cluster, cluster.client() as client:
        events = await (cluster[0] if side == "node" else client).subscribe("news")
        for number in range(5):
            await cluster[0].publish("news", number)
        await anext(events)
        (await anext(events)).mark_failed(ValueError())
        with await anext(events) as event:
            assert event.payload == 2
        assert [it.payload for it in await anext(events.batches(5))] == [3, 4]


@virtual
async def test_a_client_outside_a_group_repeats_only_at_least_once_events():
    runs = []

    def fail(event):
        runs.append(event.payload)
        raise ConnectionError

    async with Cluster(1) as cluster, cluster.client() as client:
        events = await client.subscribe("news", fail)
        await cluster[0].publish("news", "sure", delivery="at_least_once")
        await asyncio.sleep(10)
        await cluster[0].publish("news", "plain")
        await asyncio.sleep(10)
        assert (runs, events.failed) == (["sure"] * 6 + ["plain"], 2)


@pytest.mark.parametrize(("size", "within"), [(0, 1), (10_001, 1), (1.5, 1), (1, -1), (1, "soon")])
@virtual
async def test_batches_refuse_invalid_arguments(size, within):
    async with Cluster(1) as cluster, await cluster[0].subscribe("news") as events:
        with pytest.raises(fdn.BadRequest):
            events.batches(size, within=within)


@pytest.fixture(scope="module")
def blocking():
    with fdn.sync.Node(data_dir=":temp:") as node, fdn.sync.Client(node.endpoint, timeout=60) as client:
        node.streams.create("stored", "durable.>")
        yield {"node": node, "client": client}


@pytest.fixture
def threads(blocking, side, kind):
    """Return a blocking subscription with six events."""
    subject = f"{kind}.{next(_names)}"
    with blocking[side].subscribe(subject, **{kind: subject}) as events:
        for order in range(6):
            blocking["node"].publish(subject, order, delivery="at_least_once")
        yield events


@SIDES
@KINDS
def test_a_pool_settles_acquired_events(threads):
    billed = []

    def bill(event):
        with event:
            if event.payload % 2 and not event.redelivered:
                raise ConnectionError
            billed.append(event.payload)

    with ThreadPoolExecutor(3) as pool:
        for _ in range(9):
            pool.submit(bill, threads.acquire(60))
    assert sorted(billed) == [*range(6)]


@SIDES
@KINDS
def test_the_event_of_a_thread_that_has_died_reaches_the_waiting_thread(threads, monkeypatch):
    monkeypatch.setattr(threading, "excepthook", lambda _: None)

    def crash():
        for _ in threads:
            raise ConnectionError

    thread = threading.Thread(target=crash)
    thread.start()
    thread.join()
    written = []
    for batch in threads.batches(4, within=0):
        with batch:
            written += [event.payload for event in batch]
        if len(written) == 6:
            break
    assert sorted(written) == [*range(6)]


@SIDES
@KINDS
def test_another_threads_loop_over_an_iterator_leaves_the_first_loops_event_open(threads):
    def take_two():
        for number, event in enumerate(shared):
            event.mark_handled()
            if number:
                return

    shared = iter(threads)
    first = next(shared)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(take_two).result()
    assert first._deliveries[0].is_untouched


@SIDES
@KINDS
def test_only_the_reader_or_the_event_itself_acknowledges(threads):
    event = threads.next(60)
    with ThreadPoolExecutor(1) as pool:
        with pytest.raises(fdn.BadRequest, match="has read none"):
            pool.submit(threads.mark_handled).result()
        with pytest.raises(fdn.BadRequest, match="neither entered nor marked"):
            next(threads)
        pool.submit(event.mark_handled).result()
    assert next(threads).payload == 1


@pytest.mark.parametrize(
    ("side", "closed"), [*itertools.product(["node", "client"], ["subscription", "owner"]), ("node", "drain")]
)
@KINDS
def test_a_signal_handlers_close_lets_the_interrupted_loop_finish_its_event(blocking, side, kind, closed):
    node, subject = blocking["node"], f"{kind}.{next(_names)}"
    owner = fdn.sync.Node(join=[node.endpoint], stateless=True) if side == "node" else fdn.sync.Client(node.endpoint)
    with owner, owner.subscribe(subject, **{kind: subject}) as events:
        end = {"subscription": events.close, "owner": owner.close, "drain": owner.drain}[closed]
        former = signal.signal(signal.SIGUSR1, lambda *_: end())
        try:
            node.publish(subject, "finished", delivery="at_least_once")
            for _ in events:
                signal.raise_signal(signal.SIGUSR1)
                if (kind, closed) == ("queue", "drain"):  # a drain ends no live subscription
                    events.mark_handled()
                    break
        finally:
            signal.signal(signal.SIGUSR1, former)
    with node.subscribe(subject, **{kind: subject}) as successor:
        node.publish(subject, "later", delivery="at_least_once")
        with successor.next(60) as event:
            assert event.payload == "later"
