"""The blocking node: the verbs of `fdn.Node` from any thread; real sockets on loopback."""

import asyncio
import contextlib
import os
import signal
import threading
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

import fdn
import fdn.sync

pytestmark = pytest.mark.timeout(60)
app = fdn.App("test")


@app.service("math")
class Math:
    async def add(self, a: int, b: int) -> int:
        return a + b

    async def count(self, n: int) -> AsyncIterator[int]:
        for number in range(n):
            yield number

    async def total(self, items: AsyncIterator[int]) -> int:
        return sum([item async for item in items])

    async def fails(self) -> None:
        raise ValueError("no")

    async def hangs(self, context: fdn.Context) -> None:
        await fdn_never()


async def fdn_never() -> None:
    await asyncio.Event().wait()


@app.service("headers")
def headers(context: fdn.Context) -> dict[str, str]:
    return dict(context.headers)


@app.service("sum")
def total_of(array: Any) -> int:
    return int(array.sum())


@app.service("same")
def same(blob: fdn.Blob) -> fdn.Blob:
    return blob


@pytest.fixture(scope="module")
def nodes() -> Iterator[tuple[fdn.sync.Node, fdn.sync.Node]]:
    with fdn.sync.Node(app, name="n1") as first, fdn.sync.Node(name="n2", join=[first.endpoint]) as second:
        yield first, second


Nodes = tuple[fdn.sync.Node, fdn.sync.Node]


def test_many_threads_at_once(nodes: Nodes):
    _, node = nodes
    found: list[int] = []
    threads = [
        threading.Thread(target=lambda number=number: found.append(node.call("math.add", [number, 1])))
        for number in range(20)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    assert sorted(found) == list(range(1, 21))


def test_an_iterator_that_blocks_blocks_nobody_else(nodes: Nodes):
    _, node = nodes
    go = threading.Event()

    def slowly() -> Iterator[int]:
        yield 1
        go.wait(20)
        yield 2

    found: list[int] = []
    thread = threading.Thread(target=lambda: found.append(node.call("math.total", items=slowly(), timeout=20.0)))
    thread.start()
    assert node.call("math.add", [1, 1]) == 2
    go.set()
    thread.join(20)
    assert found == [3]


def test_items_that_fail(nodes: Nodes):
    _, node = nodes

    def broken() -> Iterator[int]:
        yield 1
        raise ValueError("no more")

    with pytest.raises(Exception, match="no more"):
        node.call("math.total", items=broken())


def test_events(nodes: Nodes):
    first, second = nodes
    with second.subscribe("a.>", payload=int) as subscription:
        assert (subscription.pattern, subscription.unaware) == ("a.>", ())
        for number in range(500):
            assert first.publish("a.b", number) == 1
        found = [subscription.next(20.0) for _ in range(500)]
        assert [event.payload for event in found if isinstance(event, fdn.Event)] == list(range(500))
        assert subscription.next(0.01) is None
        first.publish("a.b", 7)
        event = next(subscription)
        assert isinstance(event, fdn.Event)
        assert event.payload == 7
        assert subscription.next(-1) is None
    assert list(subscription) == []


def test_acknowledged_publishes_are_delivered(nodes: Nodes):
    first, second = nodes
    with second.subscribe("sure.*", payload=int) as subscription:
        assert first.publish("sure.a", 1, delivery="effectively_once", key="k", confirm=True) == 1
        assert first.publish("sure.a", 2, causal="label", confirm=True) == 1
        assert first.flush() == 0
        with next(subscription.batches(2, within=20)) as found:
            assert [event.payload for event in found if isinstance(event, fdn.Event)] == [1, 2]
        with pytest.raises(fdn.BadRequest, match="delivery='never'"):
            first.cast("math.add", [1, 2], delivery="never")  # type: ignore[arg-type]  # the point of the test


def test_a_handler_of_events_may_block(nodes: Nodes, caplog: pytest.LogCaptureFixture):
    first, second = nodes
    heard: list[Any] = []
    enough = threading.Event()

    def handler(event: Any) -> None:
        heard.append((event.payload, second.call("math.add", [event.payload, 1])))
        if event.payload == 0:
            raise ValueError("not this one")
        enough.set()

    subscription = second.subscribe("b", handler)
    first.publish("b", 0)
    first.publish("b", 1)
    assert enough.wait(20)
    subscription.close()
    assert heard == [(0, 1), (1, 2)]
    assert "not this one" in caplog.text


def test_serving_a_function_that_blocks(nodes: Nodes):
    _, second = nodes
    together = threading.Barrier(2)

    def meet(name: str) -> str:
        together.wait(20)
        return name

    second.serve("meet", meet)
    found: list[str] = []
    threads = [threading.Thread(target=lambda: found.append(second.call("meet", "a", timeout=20.0))) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    assert found == ["a", "a"]
    second.withdraw("meet")
    with pytest.raises(fdn.NotFound):
        second.withdraw("meet")


def test_a_blocking_node_exposes_members_offers_and_endpoints(nodes: Nodes):
    first, second = nodes
    assert [member.name for member in second.members()] == ["n1", "n2"]
    assert [member.name for member in second.reachable()] == ["n1", "n2"]
    assert "math" in {offer.name for offer in second.offers()[first.id]}
    assert (first.name, first.endpoints["coordination"]) == ("n1", first.endpoint)
    assert 0 < second.ping("n1") < 20
    assert second.ask("n1", "fdn.node.info")["name"] == "n1"
    assert second.stats().calls is not None


def test_the_registry(nodes: Nodes):
    first, second = nodes
    first.registry.register("db", endpoint="10.0.0.5:5432", labels={"role": "primary"})
    for change in second.registry.watch("db"):
        assert change.after.endpoint == "10.0.0.5:5432"
        break
    assert [instance.node for instance in second.registry.find("role=primary")] == [first.id]
    assert second.registry.revision > 0
    first.registry.deregister("db")
    assert second.call("math.add", {"a": 2, "b": 3}, match="service=math") == 5
    with pytest.raises(fdn.NotFound, match="none of the"):
        second.call("math.add", {"a": 2, "b": 3}, match="gpu")


def test_a_blocking_method_on_its_own_loop_is_refused(nodes: Nodes):
    first, _ = nodes
    first.serve("deadlock", lambda: first.call("math.add", [1, 2]), threads=0)
    with pytest.raises(fdn.Error, match="would wait for itself"):
        first.call("deadlock")
    first.withdraw("deadlock")


def test_a_node_is_not_stopped_from_its_own_loop(nodes: Nodes):
    first, _ = nodes
    first.serve("goodbye", first.stop, threads=0)
    with pytest.raises(fdn.Error, match="would wait for itself"):
        first.call("goodbye")
    first.withdraw("goodbye")
    assert first.call("math.add", [1, 2]) == 3


def test_a_method_called_while_the_node_stops_does_not_wait_forever():
    node, begun, cancelled, ended = fdn.sync.Node(), threading.Event(), threading.Event(), threading.Event()

    async def block() -> None:  # the end of a loop waits for its threads
        asyncio.get_running_loop().run_in_executor(None, ended.wait)

    async def watch() -> None:
        begun.set()
        try:
            await fdn_never()
        finally:
            cancelled.set()

    node.start()
    node._do(block)

    def wait() -> None:
        with contextlib.suppress(fdn.Error):
            node._do(watch)

    threads = [threading.Thread(target=wait), threading.Thread(target=node.stop)]
    threads[0].start()
    assert begun.wait(30)
    threads[1].start()
    try:
        assert cancelled.wait(30)  # as all that was there; nobody would cancel what comes now
        with pytest.raises(fdn.Error, match="does not run"):
            node._do(fdn_never, 5.0)
    finally:
        ended.set()
    for thread in threads:
        thread.join(30)


def test_the_lifecycle_of_a_blocking_node():
    node = fdn.sync.Node(name="n3")
    with pytest.raises(fdn.Error, match="does not run"):
        node.call("x")
    node.start()
    with pytest.raises(fdn.Error, match="once"):
        node.start()
    stopped = threading.Thread(target=node.wait_stopped)
    stopped.start()
    subscription, stream = node.subscribe("a"), node.stream("x")
    assert node.drain()
    node.stop()
    node.stop()
    stopped.join(20)
    assert not stopped.is_alive()
    subscription.close()
    stream.close()
    with pytest.raises(fdn.Error, match="does not run"):
        node.call("x")
    assert not [thread for thread in threading.enumerate() if thread.name == "fdn-sync-node" and not nodes_run(thread)]


def nodes_run(thread: threading.Thread) -> bool:
    """Whether it belongs to a node of another test."""
    return any(node._thread == thread.ident for node in list(fdn.node._running))


def test_a_start_that_fails_leaves_nothing():
    before = set(threading.enumerate())
    with pytest.raises(fdn.Unreachable):
        fdn.sync.Node(join=["tcp://127.0.0.1:1"], join_timeout_s=0.2).start()
    assert set(threading.enumerate()) <= before


def test_ctrl_c_interrupts_a_wait(nodes: Nodes):
    _, node = nodes
    before = signal.signal(signal.SIGINT, signal.default_int_handler)

    def interrupt() -> None:
        while not node._node._caller.stats().in_flight:
            time.sleep(0.001)
        os.kill(os.getpid(), signal.SIGINT)

    try:
        thread = threading.Thread(target=interrupt)
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            node.call("math.hangs", timeout=20.0)
        thread.join(20)
        assert node.call("math.add", [1, 2]) == 3
    finally:
        signal.signal(signal.SIGINT, before)


def test_a_forked_child_makes_its_own(nodes: Nodes):
    _, node = nodes
    child = os.fork()
    if child == 0:
        status = 1
        try:
            node.call("math.add", [1, 2])
        except fdn.Error as error:
            status = 0 if "before a fork" in str(error) else 2
        finally:
            node.stop()
            os._exit(status)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert node.call("math.add", [1, 2]) == 3


def test_blobs_are_made_passed_and_fetched(nodes: Nodes, tmp_path):
    first, second = nodes
    data = os.urandom(100_000)
    blob = first.blob(data)
    passed = second.call("same@n1", blob, returns=fdn.Blob)
    told: list[int] = []
    assert second.read_blob(passed) == data
    second.save_blob(passed, tmp_path / "copy", progress=lambda done, size: told.append(done))
    assert (tmp_path / "copy").read_bytes() == data
    assert told[-1] == len(data)
    blob.release()
    with pytest.raises(fdn.NotFound):
        second.read_blob(passed)


def test_shared_memory_is_filled_by_any_thread(nodes: Nodes):
    _, node = nodes
    array = node.shared_array((100, 1000), "int64")
    array[:] = 3
    assert node.call("sum@n1", array) == 300_000
    buffer = node.shared_buffer(10)
    buffer[:] = bytes(10)
    assert len(buffer) == 10


def test_a_subscription_runs_an_async_handler_on_its_thread():
    handled = threading.Event()

    async def handler(event: Any) -> None:
        await asyncio.sleep(0)
        handled.set()

    with fdn.sync.Node(bind="tcp://127.0.0.1:0") as node:
        node.subscribe("e", handler)
        node.publish("e", 1)
        assert handled.wait(30)
