"""Twenty misuses, five on each face. Only mypy reads this file; each comment names the error that it must report."""

from typed_program import BlockingOrders, Order, Orders, Shop

import fdn
import fdn.sync


async def on_a_node(node: fdn.Node) -> None:
    fdn.Node(data_dirr="data")  # call-arg
    await node.kv.putt("k", "v")  # attr-defined
    await node.streams.update("orders", keeep="1d")  # call-arg
    node.config(Shop).now.pool.upper()  # attr-defined
    await node.proxy(Orders, "orders").get("one")  # arg-type


async def on_a_client(client: fdn.Client) -> None:
    await client.streams.craete("orders", "orders.>")  # attr-defined
    print((await client.call("orders.get", 1, returns=Order)).totl)  # attr-defined
    print((await client.kv.get("k")).value)  # union-attr
    print(client.config(Shop).now.pol)  # attr-defined
    async for event in await client.subscribe("orders.>", payload=Order, durable="billing"):
        print(event.payload.totl)  # attr-defined


async def on_a_blocking_node(node: fdn.sync.Node) -> None:
    node.lock("job", tll=3)  # call-arg
    await node.kv.put("k", "v")  # misc
    print(node.streams.info("orders").evnts)  # attr-defined
    node.config(Shop).rollback("3")  # arg-type
    node.proxy(Orders.get, "orders")("one")  # arg-type


def on_a_blocking_client(client: fdn.sync.Client) -> None:
    client.kv.get(5)  # call-overload
    client.streams.create("orders")  # call-arg
    client.proxy(BlockingOrders, "orders").get(1).total.upper()  # attr-defined
    with client.queue("jobs") as item:
        item.value.encode()  # attr-defined
    for event in client.replay("orders.>", payload=Order):
        print(event.payload.totl)  # attr-defined
