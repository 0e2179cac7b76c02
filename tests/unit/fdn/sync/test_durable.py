import asyncio
import contextlib
import functools
import itertools
import queue
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import fdn.sync
from fdn.sync.loop_calls import LoopCall
from tests.unit.fdn.cli.stream_shop import stream_shop

FINISH_S = "fdn.receiving.cursor._FINISH_S"


def test_blocking_nodes_and_clients_consume_and_replay(capsys, tmp_path):
    seen = queue.SimpleQueue()

    def bill(event):
        if not event.redelivered:
            raise StopIteration
        seen.put(event.payload)

    with stream_shop(capsys, tmp_path) as (typed, node), fdn.sync.Client(node.endpoint, timeout=60) as client:
        for name, reader in {"node": node, "client": client}.items():
            assert [it.payload for it in reader.replay("orders.>", since="1h", speed=1000)] == [71, 72, 73]
            with reader.subscribe("orders.>", bill, durable=name, retries=1, backoff=0):
                assert {seen.get(timeout=60) for _ in range(3)} == {71, 72, 73}
            events = reader.subscribe("orders.>", durable=name, since="now")
            typed(f"stream consumer rm orders {name} --yes")
            with pytest.raises(fdn.NotFound, match="was removed"):
                list(events)
        left_open = [reader.subscribe("orders.>", durable="open") for reader in (node, client)]
    assert [list(each) for each in left_open] == [[], []]


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with fdn.sync.Node(data_dir=str(tmp_path_factory.mktemp("shop"))) as node:
        node.streams.create("orders", "orders")
        for order in range(4):
            node.publish("orders", order, durable=True)
        yield node


@pytest.mark.timeout(120)
def test_threads_that_loop_side_by_side_keep_their_own_events(shop, monkeypatch):
    seen, fail = queue.SimpleQueue(), threading.Event()
    monkeypatch.setattr(threading, "excepthook", lambda _: None)

    def read():
        for event in events:
            seen.put((event.payload, event.attempt))
            if (event.payload, event.attempt) == (0, 1):
                fail.wait()
                raise ValueError("no card")

    with shop.subscribe("orders", durable="threads", retries=1, backoff=0) as events:
        readers = [threading.Thread(target=read, daemon=True) for _ in range(2)]
        readers[0].start()
        assert seen.get() == (0, 1)
        readers[1].start()
        assert {seen.get()[0] for _ in range(3)} == {1, 2, 3}
        fail.set()
        assert seen.get() == (0, 2)
    for reader in readers:
        reader.join()


@pytest.mark.timeout(120)
def test_the_threads_of_pools_may_take_turns_at_reading_and_marking(shop):
    events = shop.subscribe("orders", durable="turns", retries=0)
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other, events:
        first, second = (pool.submit(next, events).result() for pool in (one, other))
        assert (first.payload, second.payload, events.handled) == (0, 1, 0)
        other.submit(first.mark_handled).result()
        events.mark_failed(ValueError("no card"))
        assert (events.handled, events.failed) == (1, 1)


@pytest.mark.timeout(120)
@pytest.mark.parametrize("then", ["reads", "closes"])
@pytest.mark.parametrize("read", [next, lambda events: next(events.batches(2))], ids=["next", "batch"])
def test_an_event_that_an_interrupted_read_has_not_returned_goes_back(shop, monkeypatch, request, read, then):
    def interrupt(call, timeout_s):
        monkeypatch.undo()
        call.wait(timeout_s)
        raise KeyboardInterrupt

    group = f"signals-{request.node.callspec.id}"
    with shop.subscribe("orders", durable=group, retries=0) as events:
        monkeypatch.setattr(LoopCall, "wait", interrupt)
        with pytest.raises(KeyboardInterrupt) as kept:  # its traceback refers to the read's result
            read(events)
        if then == "reads":
            with next(events.batches(4, within=30)) as batch:
                assert {event.payload for event in batch} == {0, 1, 2, 3}
        monkeypatch.setattr(FINISH_S, 1000)
    assert (events.failed, bool(kept.value)) == (0, True)


@pytest.mark.timeout(120)
@pytest.mark.parametrize("overlaps", [False, True])
def test_a_thread_gets_the_event_of_an_idle_one_that_has_left_its_loop(shop, overlaps):
    name, inside, leave = f"keyed-{overlaps}".lower(), threading.Event(), threading.Event()
    shop.streams.create(name, name)
    for order in range(6):
        shop.publish(name, order, key="customer", durable=True)

    def first_job():
        for event in itertools.islice(events, 2):
            if event.payload == 1 and overlaps:
                inside.set()
                leave.wait()

    def job():
        return [event.payload for event in itertools.islice(events, 2)]

    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other, shop.subscribe(name, durable="turns") as events:
        first = one.submit(first_job)
        if overlaps:
            inside.wait()
            assert other.submit(events.next, 0.01).result() is None
        else:
            first.result()
        second = other.submit(job)
        leave.set()
        assert second.result(20) == [1, 2]
        assert one.submit(job).result(20) == [2, 3]


@pytest.mark.timeout(120)
@pytest.mark.parametrize("kind", ["generator", "coroutine"])
def test_a_handler_whose_body_has_not_run_fails_its_event(shop, kind):
    called = threading.Event()

    def generate(event):
        yield event

    @functools.wraps(generate if kind == "generator" else print)
    def handle(event):
        called.set()
        return generate(event) if kind == "generator" else asyncio.sleep(0)

    with shop.subscribe("orders", handle, durable=kind) as events:
        called.wait()
    assert (events.handled, events.failed > 0) == (0, True)


@pytest.mark.timeout(120)
def test_a_handler_that_returns_a_generator_after_its_work_has_handled_its_event(shop):
    called = threading.Event()

    def handle(event):
        called.set()
        return (it for it in [event])

    with shop.subscribe("orders", handle, durable="rows") as events:
        called.wait()
    assert (events.handled > 0, events.failed) == (True, 0)


@pytest.mark.timeout(120)
def test_the_event_of_a_pools_job_that_raises_comes_again(shop):
    def read():
        for _ in events:
            raise ValueError("no card")

    with ThreadPoolExecutor(1) as pool, shop.subscribe("orders", durable="jobs") as events:
        assert (job := pool.submit(read)).exception()
        with next(events.batches(4, within=30)) as batch:
            assert ({event.payload for event in batch}, events.handled) == ({0, 1, 2, 3}, 0)
        assert job.done()


@pytest.mark.timeout(120)
def test_a_close_in_a_signal_handler_lets_the_interrupted_loop_finish_its_event(shop, monkeypatch):
    monkeypatch.setattr(FINISH_S, 1000)
    events = shop.subscribe("orders", durable="terminated")
    before = signal.signal(signal.SIGUSR1, lambda *_: events.close())
    try:
        for _ in events:
            signal.raise_signal(signal.SIGUSR1)
            events.mark_handled()
    finally:
        signal.signal(signal.SIGUSR1, before)
    events.wait_closed()
    assert events.handled == 1


@pytest.mark.timeout(120)
def test_a_blocking_node_does_not_wait_for_the_reader_that_stops_it(tmp_path, monkeypatch):
    monkeypatch.setattr(FINISH_S, 1000)
    with fdn.sync.Node(data_dir=str(tmp_path), drain_timeout_s=1000) as node:
        node.streams.create("orders", "orders")
        node.publish("orders", 1, durable=True)
        event = next(events := node.subscribe("orders", durable="left"))
    assert (event.payload, events.handled) == (1, 0)


@pytest.mark.timeout(120)
def test_a_client_that_closes_beside_a_stuck_handler_gives_its_event_back(shop):
    began, finish = threading.Event(), threading.Event()
    with fdn.sync.Client(shop.endpoint) as client:
        client.subscribe("orders", lambda _: (began.set(), finish.wait()), durable="undrained")
        began.wait()
    with shop.subscribe("orders", durable="undrained") as events, next(events.batches(4, within=30)) as batch:
        assert {event.payload for event in batch} == {0, 1, 2, 3}
    finish.set()


@pytest.mark.timeout(120)
def test_a_client_does_not_wait_for_the_reader_that_closes_it(shop, monkeypatch):
    monkeypatch.setattr(FINISH_S, 1000)
    with fdn.sync.Client(shop.endpoint, timeout=1000) as client:
        event = next(events := client.subscribe("orders", durable="closer"))
    assert (event.payload, events.handled, events.closed) == (0, 0, True)


@pytest.mark.timeout(120)
def test_a_later_subscription_gets_the_event_of_an_interrupted_loop_that_stays_open(shop):
    with shop.subscribe("orders", durable="again") as earlier:
        with contextlib.suppress(KeyboardInterrupt):
            for _ in earlier:
                raise KeyboardInterrupt
        with shop.subscribe("orders", durable="again") as later, next(later.batches(4, within=30)) as batch:
            assert {event.payload for event in batch} == {0, 1, 2, 3}
