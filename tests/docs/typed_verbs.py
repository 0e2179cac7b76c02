# mypy: disable-error-code="ignore-without-code"
# ruff: noqa: PGH003
"""The types that verbs return. test_types.py has mypy read this file; it never runs."""

from typing import Any, assert_type

import fdn
import fdn.sync
from fdn.assembly.kernel import KernelNode
from fdn.workers.map_node import MapNode


async def types_of_subscriptions(node: fdn.Node) -> None:
    assert_type(await node.subscribe("a", payload=int), fdn.Subscription[fdn.Event[int]])
    assert_type(await node.subscribe("a"), fdn.Subscription[fdn.Event[Any]])
    dropping = await node.subscribe("a", payload=int, policy="drop_oldest")
    assert_type(dropping, fdn.Subscription[fdn.Event[int] | fdn.Gap])


def types_of_blocking_subscriptions(node: fdn.sync.Node) -> None:
    for event in node.subscribe("a", payload=int):
        assert_type(event, fdn.Event[int])
    assert_type(next(node.subscribe("a", payload=int, policy="drop_oldest")), fdn.Event[int] | fdn.Gap)


async def types_of_what_a_node_gives(node: fdn.Node) -> None:
    assert_type(await node.call("a.b", returns=int), int)
    assert_type(await node.call("a.b"), Any)
    assert_type(node.stream("a.b", returns=int), fdn.Stream[int])
    assert_type(node.stream("a.b"), fdn.Stream[Any])


async def types_of_call_all(
    node: fdn.Node, client: fdn.Client, blocking_node: fdn.sync.Node, blocking_client: fdn.sync.Client
) -> None:
    assert_type(await node.call_all("a.b", returns=int), dict[str, int | fdn.Error])
    assert_type(await client.call_all("a.b", returns=list[int]), dict[str, list[int] | fdn.Error])
    assert_type(blocking_node.call_all("a.b", returns=int), dict[str, int | fdn.Error])
    assert_type(blocking_client.call_all("a.b", returns=int), dict[str, int | fdn.Error])
    assert_type(await node.call_all("a.b"), dict[str, Any | fdn.Error])
    assert_type(blocking_client.call_all("a.b"), dict[str, Any | fdn.Error])


async def types_of_the_newest_events(node: fdn.Node, client: fdn.sync.Client) -> None:
    async for event in await node.subscribe("a", payload=int, latest=True):
        assert_type(event.payload, int)
    assert_type(next(client.subscribe("a", payload=int, latest=True)).payload, int)
    client.subscribe("a", latest="name")  # type: ignore[call-overload]


def durations_in_settings() -> None:
    assert_type(fdn.Policy(try_timeout_s="250ms").try_timeout_s, float)
    assert_type(fdn.Settings(join_timeout_s="5s", drain_timeout_s=3).join_timeout_s, float)


async def types_of_client_verbs(client: fdn.Client, blocking: fdn.sync.Client) -> None:
    assert_type(client.rwlock("a"), fdn.RwLock)
    assert_type(client.semaphore("a", 2), fdn.Semaphore)
    assert_type(client.election("a"), fdn.Election)
    assert_type(client.barrier("a", 2), fdn.Barrier)
    assert_type(client.queue("a"), fdn.Queue)
    assert_type(client.counter("a"), fdn.Counter)
    assert_type(client.sequence("a"), fdn.Sequence)
    assert_type(client.latch("a", 2), fdn.Latch)
    assert_type(client.gate("a"), fdn.Gate)
    assert_type(await client.once("a", bytes), bytes)
    assert_type(await client.members(), tuple[fdn.Member, ...])
    assert_type(blocking.members(), tuple[fdn.Member, ...])
    with blocking.semaphore("a", 2):
        blocking.semaphore("a", "two")  # type: ignore[arg-type]


async def types_of_tasks(app: fdn.App, client: fdn.Client, blocking: fdn.sync.Node) -> None:
    @app.task(retries=2)
    def shrink(image: bytes, size: int = 256) -> bytes:
        return image[:size]

    @app.task
    async def count(text: str, task: fdn.TaskContext, node: fdn.Node) -> int:
        return len(text)

    assert_type(await client.submit(shrink, b"", id="photo-7", after="1h"), fdn.TaskRun[bytes])
    assert_type(await client.submit(shrink, b"", size=3), fdn.TaskRun[bytes])
    assert_type(await (await client.submit(count, "a", priority=1)).result(), int)
    assert_type(blocking.submit(count, "a").result(), int)
    assert_type(blocking.tasks.run(shrink, "photo-7").result(), bytes)
    await client.submit(shrink, "text")  # type: ignore[arg-type]
    await client.submit(shrink, b"", sise=3)  # type: ignore
    assert_type(await client.submit(shrink, b"", size=3, id="x"), fdn.TaskRun[bytes])
    assert_type(await client.submit(count, text="a"), fdn.TaskRun[int])
    assert_type(shrink(b"", size=3), bytes)
    assert_type(shrink.delay(b"", size=3).get(), bytes)
    assert_type(await count.delay("a").aget(), int)
    assert_type(shrink.apply_async((b"",), countdown=3).get(timeout=1), bytes)
    assert_type(count.apply_async(kwargs={"text": "a"}).get(), int)
    shrink.delay("text")  # type: ignore[arg-type]
    shrink.apply_async((b"",), queue="images")  # type: ignore
    for task in (shrink, count):
        await client.tasks.counts(task)
    for task_of_list in [shrink, count]:
        await client.tasks.counts(task_of_list)
    await client.tasks.counts(shrink.__name__)


async def types_of_workflows(client: fdn.Client, blocking: fdn.sync.Client, flow: fdn.Flow, anything: Any) -> None:
    def add(a: int, b: int) -> int:
        return a + b

    async def charge(user: str, task: fdn.TaskContext, cents: int = 1) -> str:
        return user

    async def order(flow: fdn.Flow, user: str) -> bytes:
        return b""

    assert_type(await client.submit(add, a=1, b=2, id="x"), fdn.TaskRun[int])
    assert_type(blocking.submit(add, 1, b=2, after="1h").result(), int)
    assert_type(await client.submit(order, user="ann"), fdn.TaskRun[bytes])
    assert_type(await client.submit(order, "ann", id="x"), fdn.TaskRun[bytes])
    assert_type(await flow.step(add, 1, anything, retries=3), int)
    assert_type(await flow.step(add, 1, b=2, timeout="1s"), int)
    assert_type(await flow.step(charge, "ann", undo=print, raises=KeyError), str)
    assert_type(await flow.step(charge, "ann", cents=2), str)
    assert_type(await flow.step(anything, 1), Any)
    assert_type(await flow.step(lambda: 1.5), float)
    assert_type(await flow.child(order, "ann", undo=print), bytes)
    assert_type(await flow.child("order", 1, b=2), Any)
    assert_type(await flow.signal("paid", type=list[int]), list[int])
    assert_type(await flow.signal("paid"), Any)
    ended = await flow.race(flow.signal("paid", type=int), flow.step(charge, "ann"), flow.sleep("1h"))
    assert_type(ended[1], int | str | None)
    if ended[0] == 1:
        assert_type(ended[1], str)
    if (untyped := await flow.race(flow.signal("paid"), flow.child(order, "ann")))[0] == 1:
        assert_type(untyped[1], bytes)
    assert_type(await flow.race(*(flow.step(add, 1, it) for it in range(9))), tuple[int, int])
    # Each of these is an error, or mypy would report the comment as unused.
    await client.submit(add, 1, 2, afterr="1h")  # type: ignore
    await client.submit(add, a="1", b=2)  # type: ignore
    await client.submit(add, 1, id="x")  # type: ignore
    await flow.step(add, 1, "2")  # type: ignore
    await flow.step(add, 1, 2, retries="3")  # type: ignore
    await flow.step(add, 1, 2, retrys=3)  # type: ignore
    await flow.step(charge, 7, retries=3)  # type: ignore
    await flow.step(charge)  # type: ignore
    await flow.child(order, 7)  # type: ignore


async def spawns(node: fdn.Node, blocking: fdn.sync.Client) -> None:
    async def crawl(site: str, depth: int = 1) -> None: ...

    async def feed(site: str, me: fdn.ChildContext, node: fdn.Node) -> None: ...

    def poll(me: fdn.ChildContext, every: float = 1.0) -> None: ...

    assert_type(await node.spawn(crawl, "shop", on="n1"), fdn.ChildTree)
    await node.spawn(feed, "shop", restart="transient")
    await node.spawn(fdn.Supervisor("crew", poll), change=True)
    await node.spawn("crawl", "shop", 2)
    blocking.spawn(poll).scale("poll", 2)
    blocking.spawn(poll, 2.0)
    # Each of these is an error, or mypy would report the comment as unused.
    await node.spawn(crawl, 7)  # type: ignore
    await node.spawn(crawl)  # type: ignore
    await node.spawn(feed, "shop", 2)  # type: ignore
    await node.spawn(crawl, "shop", restart="always")  # type: ignore
    blocking.spawn(poll, "often")  # type: ignore


def what_parts_see(node: fdn.Node) -> KernelNode:
    return node


def what_a_map_sees(node: fdn.Node) -> MapNode:
    return node
