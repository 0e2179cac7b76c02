"""An actor that has left its node needs no garbage collection, which may be many minutes away."""

import asyncio
import gc
import weakref

import pytest

import fdn
from fdn.testing import Cluster, virtual


@virtual
@pytest.mark.parametrize("end", ["idle", "cancelled"])
async def test_an_actor_is_freed_when_it_leaves(end):
    app, instances = fdn.App("carts"), []

    @app.actor("cart", idle="20s" if end == "idle" else "1h")
    class Cart:
        state: int

        async def add(self) -> None:
            instances.append(weakref.ref(self))
            self.state += 1

    @app.task
    async def shop(node: fdn.Node, context: fdn.TaskContext) -> None:
        await node.actor(Cart, "ann", id=context.id).add()  # the actor keeps this reply while the task lives

    async with Cluster(1, app=app) as cluster:
        gc.disable()
        try:
            await (await cluster[0].submit(shop)).result()
            if end == "cancelled":
                [task] = [it for it in asyncio.all_tasks() if it.get_coro().__name__ == "_run_lifecycle"]
                task.cancel()
                del task
            await cluster.advance(60)
            assert [it() for it in instances] == [None]
        finally:
            gc.enable()
