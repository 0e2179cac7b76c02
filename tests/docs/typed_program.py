# mypy: disallow-any-expr
"""A correct program on all four faces, in which no expression has the type `Any`. Only mypy reads it."""

from collections.abc import AsyncIterator
from typing import Protocol, assert_type

import msgspec

import fdn
import fdn.sync


class Order(msgspec.Struct):
    total: int


class Shop(fdn.Config):
    pool: int = 1


class Orders(Protocol):
    async def get(self, number: int) -> Order: ...
    def since(self, number: int) -> AsyncIterator[Order]: ...


class BlockingOrders(Protocol):
    def get(self, number: int) -> Order: ...


def doubled(order: Order) -> Order:
    return Order(2 * order.total)


async def on_asyncio(node: fdn.Node, client: fdn.Client) -> None:
    for face in (node, client):
        assert_type(await face.call("orders.get", 1, returns=Order), Order)
        assert_type(await face.proxy(Orders, "orders").get(1), Order)
        assert_type(await face.kv.put("k", "v"), int)
        assert_type(await face.kv.get("k", returns=Order), Order | None)
        assert_type(await face.kv.update("k", Order, doubled, default=Order(1)), Order)
        if row := await face.kv.get("k"):
            assert_type(row.value, bytes)
        assert_type(face.config(Shop).now.pool, int)
        assert_type(await face.config(Shop).get(), Shop)
        assert_type(await face.streams.create("orders", "orders.>"), fdn.StreamInfo)
        assert_type(await face.streams.list(), list[fdn.StreamInfo])
        assert_type(await face.counter("orders").add(), int)
        assert_type(await face.eventual.set("s").elements(), set[str])
        assert_type(await face.quorum("q", ["n1"]).read("k"), fdn.QuorumRow | None)
        async for replayed in face.replay("orders.>", payload=Order):
            assert_type(replayed.payload, Order)
        async for event in await face.subscribe("orders.>", payload=Order, durable="billing"):
            assert_type(event.payload, Order)
        async with face.queue("jobs") as item:
            assert_type(item.value, bytes)
    assert_type(await node.call("orders.find", 1, returns=Order | None), Order | None)
    assert_type(await client.call("orders.find", 1, returns=Order | None), Order | None)
    assert_type(await client.members(), tuple[fdn.Member, ...])


def on_threads(node: fdn.sync.Node, client: fdn.sync.Client) -> None:
    for face in (node, client):
        assert_type(face.call("orders.get", 1, returns=Order), Order)
        assert_type(face.proxy(BlockingOrders, "orders").get(1), Order)
        assert_type(face.proxy(Orders.get, "orders", timeout=3)(1), Order)
        assert_type(next(face.proxy(Orders.since, "orders")(1)), Order)
        assert_type(face.kv.put("k", "v"), int)
        assert_type(face.kv.get("k", returns=Order), Order | None)
        assert_type(face.kv.update("k", Order, doubled, default=Order(1)), Order)
        if row := face.kv.get("k"):
            assert_type(row.value, bytes)
        for change in face.kv.watch("k"):
            assert_type(change.key, str)
        assert_type(face.config(Shop).now.pool, int)
        assert_type(face.config(Shop).set(pool=2), fdn.ConfigRelease)
        assert_type(face.streams.create("orders", "orders.>"), fdn.StreamInfo)
        assert_type(face.streams.list(), list[fdn.StreamInfo])
        assert_type(face.counter("orders").add(), int)
        assert_type(face.eventual.set("s").elements(), set[str])
        assert_type(face.quorum("q", ["n1"]).read("k"), fdn.QuorumRow | None)
        assert_type(face.members(), tuple[fdn.Member, ...])
        for replayed in face.replay("orders.>", payload=Order):
            assert_type(replayed.payload, Order)
        with face.subscribe("orders.>", payload=Order, durable="billing") as events:
            assert_type(next(events).payload, Order)
            assert_type(events.handled, int)
        with face.rwlock("catalogue").shared() as hold:
            face.kv.put("k", "v", guard=hold)
        with face.lock("job") as lock:
            assert_type(lock.token, int)
            face.kv.put("k", "v", guard=lock)
    assert_type(node.registry.instances("orders"), tuple[fdn.Instance, ...])
    node.metrics.counter("orders").inc()
