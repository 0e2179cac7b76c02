"""A failed handler of an at-least-once message runs again: in order, after its pause, and not beside its thread."""

import asyncio
import contextlib
import functools
import queue
import threading

import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, virtual

ACKED = {"delivery": "at_least_once"}


def now() -> float:
    return asyncio.get_running_loop().time()


def in_form(form, work):
    """Return a handler of one number that calls `work`, and its options."""

    def plain(number: int) -> None:
        work(number)

    async def awaited(number: int) -> None:
        work(number)

    def with_context(number: int, context: fdn.Context) -> None:
        work(number)

    def returning(number: int):
        return awaited(number)

    forms = {
        "inline": (plain, {}),
        "context": (with_context, {}),
        "returning": (returning, {}),
        "async": (awaited, {"concurrency": 1}),
        "threads": (plain, {"threads": 1}),
    }
    return forms[form]


async def receive(node, verb, handler, **options):
    if verb == "publish":
        return await node.subscribe("work", handler, **options)
    options.pop("queue", None)
    return node.serve("work", handler, **options)


FORMS = [(verb, form) for verb in ("publish", "cast") for form in ("inline", "context", "async", "threads")]


@pytest.mark.parametrize("sender", [0, 1])
@pytest.mark.parametrize(("verb", "form"), [*FORMS, ("publish", "returning")])
@virtual
async def test_only_an_at_least_once_message_runs_again_and_before_later_ones(verb, form, sender, caplog):
    runs = []

    def work(number):
        runs.append(number)
        if number in (1, 4) or (number == 2 and runs.count(2) < 3):
            raise OSError(f"no {number}")

    handler, options = in_form(form, work)
    async with Cluster(2) as cluster:
        subscription = await receive(cluster[0], verb, handler, **options)
        await cluster.advance(2)
        send = functools.partial(getattr(cluster[sender], verb), "work")
        key = {"key": "a"} if verb == "cast" else {}
        for number in (1, 2, 3):
            await send(number, **ACKED, **key)
        await cluster.advance(10)
        await send(4)
        await send(5, **ACKED)
        await cluster.advance(10)
        assert runs == [1] * 6 + [2] * 3 + [3, 4, 5]
        assert verb == "cast" or subscription.failed == 2
        assert "no 1" in caplog.text
        assert "no 2" not in caplog.text


@pytest.mark.parametrize(("verb", "form"), FORMS)
@virtual
async def test_no_retry_follows_an_invalid_payload_or_retries_0(verb, form):
    runs = []

    def work(number):
        runs.append(number)
        raise OSError

    handler, options = in_form(form, work)
    async with Cluster(1) as cluster:
        await receive(cluster[0], verb, handler, retries=0, **options)
        await getattr(cluster[0], verb)("work", 1, **ACKED)
        subscription = await cluster[0].subscribe("other", handler, **options)
        await cluster[0].publish("other", "text", **ACKED)
        await cluster.advance(0.05)
        assert subscription.failed == 1
        await cluster.advance(10)
        assert runs == [1]


@virtual
async def test_a_declared_plain_handler_runs_inline_again_after_its_retry():
    app, runs = fdn.App(), []

    @app.subscribe("work")
    def work(number: int) -> None:
        runs.append(number)
        if len(runs) == 1:
            raise OSError

    async with Cluster(1, app=app) as cluster:
        await cluster[0].publish("work", 1, **ACKED)
        await cluster[0].publish("work", 2)
        await cluster.advance(1)
        await cluster[0].publish("work", 3)
        assert runs == [1, 1, 2, 3]


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("kind", ["publish", "cast", "durable", "durable on a new leader"])
@virtual
async def test_retry_after_sets_the_pause(kind):
    began = {1: [], 2: []}

    async def work(number: int) -> None:
        began[number].append(now())
        if len(began[number]) < 3:
            raise fdn.RetryAfter("6m") if number == 1 else OSError()

    async with Cluster(3) as cluster:
        node, options = cluster[0], {}
        if kind.startswith("durable"):
            await node.streams.create("work", ["work"])
            leader = (await node.streams.info("work")).leader
            node, options = next(it for it in cluster.nodes if it.name != leader), {"durable": "group"}
        await receive(node, "cast" if kind == "cast" else "publish", work, concurrency=2, **options)
        for number in (1, 2):
            await (node.cast if kind == "cast" else node.publish)("work", number, **ACKED)
        await cluster.advance(5)
        if "leader" in kind:
            cluster.kill(leader)
        await cluster.advance(780)
    first, second, third = began[1]
    assert 360 <= second - first < 390
    assert 360 <= third - second < 361
    assert began[2][2] - began[2][0] < 2


@pytest.mark.parametrize("error", [OSError(), fdn.RetryAfter("10m")], ids=["backoff", "requested"])
@pytest.mark.parametrize("form", ["inline", "async"])
@pytest.mark.parametrize(
    ("verb", "end"),
    [("cast", "stop"), ("cast", "drain"), *(("publish", it) for it in ("stop", "drain", "close", "unsubscribe"))],
)
@virtual
async def test_an_end_during_a_pause_hands_the_key_over_in_order(verb, end, form, error):
    failed, done = [], []

    def fail(number):
        failed.append(number)
        raise error

    async with Cluster(3) as cluster:
        handler, options = in_form(form, fail)
        subscription = await receive(cluster[0], verb, handler, queue="group", **options)
        await cluster.advance(2)
        for number in (1, 2, 3):
            await getattr(cluster[2], verb)("work", number, key="a", **ACKED)
        await receive(cluster[1], verb, in_form(form, done.append)[0], queue="group", **options)
        await cluster.advance(1)
        began = now()
        ends = {"stop": lambda: cluster.stop(0), "drain": cluster[0].drain}
        await ends.get(end, lambda: subscription.close() if end == "close" else subscription.drain())()
        assert now() - began < 2
        await cluster.advance(5)
        assert set(failed) == {1}
        assert done == [1, 2, 3]


@pytest.mark.parametrize("options", [{}, {"concurrency": 2, "ordered_by": lambda number: "all"}], ids=["one", "two"])
@pytest.mark.parametrize("closer", ["handler", "other"])
@pytest.mark.parametrize("fails", [False, True])
@virtual
async def test_a_close_hands_a_key_over_after_its_running_event(fails, closer, options):
    done, may_begin = [], asyncio.Event()

    async def handle(number: int) -> None:
        if number == 0:
            await may_begin.wait()
            return
        if closer == "handler":
            await subscription.close()
        await asyncio.sleep(3)
        if fails:
            raise OSError
        done.append(number)

    async with Cluster(3) as cluster:
        subscription = await cluster[0].subscribe("work", handle, queue="group", **options)
        for number, key in enumerate("aaaab"):
            await cluster[2].publish("work", number, key=key, confirm=True, **ACKED)
        await cluster[1].subscribe("work", in_form("async", done.append)[0], queue="group")
        may_begin.set()
        await cluster.advance(1)
        await subscription.close()
        await cluster.advance(10)
        assert done == [4, 1, 2, 3]


@pytest.mark.parametrize(("error", "expected"), [(OSError(), [1, 1, 2]), (fdn.RetryAfter("10m"), [1, 2])])
@virtual
async def test_a_drain_without_a_group_awaits_only_a_short_pause(error, expected):
    runs = []

    async def work(number: int) -> None:
        runs.append(number)
        if len(runs) == 1:
            raise error

    async with Cluster(1) as cluster:
        subscription = await cluster[0].subscribe("work", work)
        for number in (1, 2):
            await cluster[0].publish("work", number, **ACKED)
        assert await cluster[0].drain()
        assert runs == expected
        assert subscription.failed == (expected == [1, 2])


@pytest.mark.parametrize("kind", ["at_most_once", "at_least_once", "expired", "durable", "cast"])
def test_an_overdue_thread_keeps_its_key(kind):
    log, released = [], threading.Event()

    def work(key: str, number: int) -> None:
        log.append((key, number))
        if len(log) == 1:
            released.wait(30)
            log.append("ended")

    async def until(condition) -> None:
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def main() -> None:
        async with asyncio.timeout(30), fdn.Node(bind="tcp://127.0.0.1:0", data_dir=":temp:") as node:
            options = {"threads": 3, "handler_timeout": None if kind == "expired" else 0.1}
            if kind == "durable":
                await node.streams.create("work", ["work"])
                options |= {"durable": "group", "backoff": 0}
            if kind == "cast":
                node.serve("work", work, **options)
            else:
                await node.subscribe("work", work, ordered_by="key", **options)
            acked = ACKED if kind in ("at_least_once", "cast") else {}
            send = functools.partial(node.cast if kind == "cast" else node.publish, "work", **acked)
            with fdn.deadline(0.2 if kind == "expired" else 1000):
                await send({"key": "a", "number": 1})
            if kind != "cast":
                await send({"key": "a", "number": 2})
            await until(lambda: node._runner.abandoned)
            await asyncio.sleep(0.3)  # beyond the first pause
            await send({"key": "b", "number": 1})
            await until(lambda: ("b", 1) in log)
            released.set()
            later = [("a", 1)] * (bool(acked) or kind == "durable") + [("a", 2)] * (kind != "cast")
            await until(lambda: len(log) >= 3 + len(later))
            assert log == [("a", 1), ("b", 1), "ended", *later]

    try:
        asyncio.run(main())
    finally:
        released.set()


@virtual
async def test_a_last_run_that_awaits_a_cancelled_future_counts_as_failed():
    async def work(number: int) -> None:
        (lookup := asyncio.Future()).cancel()
        await lookup

    async with Cluster(1) as cluster, cluster.client() as client:
        subscriptions = [await it.subscribe("work", work, retries=1) for it in (cluster[0], client)]
        await cluster[0].publish("work", 1, **ACKED)
        await cluster.advance(5)
        assert [it.failed for it in subscriptions] == [1, 1]


@virtual
async def test_a_generator_is_refused_as_a_handler():
    def work(number: int):
        yield number

    async with Cluster(1) as cluster, cluster.client() as client:
        for receiver in (cluster[0], client):
            with pytest.raises(fdn.ConfigError, match="is a generator"):
                await receiver.subscribe("work", work)


@contextlib.contextmanager
def embedded():
    with fdn.sync.Node(bind="tcp://127.0.0.1:0", data_dir=":temp:") as node, fdn.sync.Client(node.endpoint) as client:
        yield node, client


@pytest.mark.parametrize("kind", ["sync.Node", "sync.Client"])
@pytest.mark.parametrize(
    ("sent", "options"),
    [
        ({}, {"ordered_by": "key"}),
        ({}, {"ordered_by": "key", "concurrency": 2}),
        ({}, {}),
        ({}, {"queue": "group"}),
        (ACKED, {}),
        (ACKED, {"queue": "group"}),
        ({}, {"durable": "group", "backoff": 0}),
    ],
)
def test_an_overdue_thread_of_a_blocking_class_keeps_its_key(kind, sent, options):
    log, released = queue.SimpleQueue(), threading.Event()

    def work(key: str, number: int) -> None:
        log.put((key, number))
        if key == "a" and number == 1:
            released.wait(30)

    with embedded() as (node, client):
        if "durable" in options:
            node.streams.create("work", ["work"])
        (node if kind == "sync.Node" else client).subscribe("work", work, handler_timeout=0.2, **options)
        try:
            for key, number in (("a", 1), ("a", 2), ("b", 1)):
                node.publish("work", {"key": key, "number": number}, key=key, **sent)
            assert {log.get(timeout=10), log.get(timeout=10)} == {("a", 1), ("b", 1)}
            with pytest.raises(queue.Empty):
                log.get(timeout=0.5)  # beyond the timeout and the first pause
        finally:
            released.set()
        later = [("a", 1)] * bool(sent or "durable" in options) + [("a", 2)]
        assert [log.get(timeout=10) for _ in later] == later


@pytest.mark.parametrize("sent", [{}, ACKED])
def test_an_overdue_thread_of_a_blocking_client_keeps_the_key_of_its_cast(sent):
    log, released = queue.SimpleQueue(), threading.Event()

    def work(name: str) -> None:
        log.put(name)
        if name == "a1":
            released.wait(30)

    with embedded() as (node, client):
        client.serve("work", work, handler_timeout=0.2, concurrency=1, retries=0)
        try:
            for name in ("a1", "b1", "a2"):
                node.cast("work", name, key=name[0], **sent)
            assert [log.get(timeout=10), log.get(timeout=10)] == ["a1", "b1"]
            with pytest.raises(queue.Empty):
                log.get(timeout=0.3)
        finally:
            released.set()
        assert log.get(timeout=10) == "a2"


@pytest.mark.parametrize("group", ["", "group"])
@pytest.mark.parametrize("kind", ["Client", "sync.Node", "sync.Client"])
def test_a_drain_of_the_other_classes_awaits_no_long_pause(kind, group):
    log = queue.SimpleQueue()

    def work(number: int) -> None:
        log.put(number)
        if number == 1:
            raise fdn.RetryAfter("10m")

    def send() -> None:
        for number in (1, 2):
            node.publish("work", number, key="a", **ACKED)
        assert log.get(timeout=10) == 1

    async def on_loop() -> None:
        async with fdn.Client(node.endpoint) as api:
            subscription = await api.subscribe("work", work, queue=group)
            await asyncio.to_thread(send)
            await asyncio.wait_for(subscription.drain(), 10)

    with embedded() as (node, client):
        if kind == "Client":
            asyncio.run(on_loop())
        else:
            subscription = (node if kind == "sync.Node" else client).subscribe("work", work, queue=group)
            send()
            subscription.drain()
        if group:
            node.subscribe("work", lambda event: log.put(-event.payload), queue=group)
        expected = [-1, -2] if group else [2]
        assert [log.get(timeout=10) for _ in expected] == expected


@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("end", ["drain", "close"])
@virtual
async def test_a_leaving_client_gives_a_failing_event_to_its_group(end, concurrency):
    runs, handled = [], []

    async def fail(number: int) -> None:
        runs.append(number)
        if number == 1:
            raise ValueError("no database")

    async with Cluster(1) as cluster:
        node, client = cluster[0], cluster.client()
        options = {"concurrency": concurrency, "ordered_by": lambda event: "a"} if concurrency > 1 else {}
        subscription = await client.subscribe("work", fail, queue="group", **options)
        for number in (1, 2):
            await node.publish("work", number, key="a", **ACKED)
        await node.publish("work", 3, key="a")
        await cluster.advance(0.05)
        await node.subscribe("work", lambda number: handled.append(number), queue="group")
        await (subscription.drain() if end == "drain" else client.close())
        await cluster.advance(5)
        assert handled == [1, 2]
        assert runs == [1] * runs.count(1) + [3]
        assert (runs.count(1) < 5) is ((end, concurrency) == ("drain", 1))


def test_a_stopping_blocking_node_gives_a_failing_event_to_its_group():
    runs, handled = queue.SimpleQueue(), queue.SimpleQueue()

    def fail(number: int) -> None:
        runs.put(number)
        raise ValueError("no database")

    with embedded() as (node, _):
        with fdn.sync.Node(join=[node.endpoint]) as leaving:
            leaving.subscribe("work", fail, queue="group")
            for number in (1, 2):
                node.publish("work", number, key="a", **ACKED)
            assert runs.get(timeout=10) == 1
            node.subscribe("work", lambda event: handled.put(event.payload), queue="group")
        assert [handled.get(timeout=10), handled.get(timeout=10)] == [1, 2]
