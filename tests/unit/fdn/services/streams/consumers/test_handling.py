import contextvars
import sys

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.streams.consumers.orders import group


@virtual
async def test_a_handler_gets_its_own_context_and_may_exit_or_close():
    seen, user = [], contextvars.ContextVar("user", default=None)

    class Watching(fdn.Interceptor):
        async def on_dispatch(self, incoming, proceed):
            seen.append(incoming.target)
            return await proceed(incoming)

    async def bill(order: int, context: fdn.Context):
        seen.append((context.stream, context.sequence, context.headers, user.get()))
        user.set(order)
        if order == 1:
            sys.exit(3)
        await subscription.close()

    async with Cluster() as cluster:
        node = await cluster.start(interceptors=(Watching(),))
        await node.streams.create("orders", ["orders.>"])
        subscription = await node.subscribe("orders.>", bill, durable="billing", retries=0)
        await node.publish("orders.a", 1, headers={"tenant": "blue"})
        await node.publish("orders.b", 2)
        await subscription.wait_closed()
        assert seen == ["orders.a", ("orders", 1, {"tenant": "blue"}, None), "orders.b", ("orders", 2, {}, None)]
        assert await group(node, "handled", "dead") == [1, 1]
