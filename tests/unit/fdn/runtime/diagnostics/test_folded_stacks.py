import asyncio
import sys
import threading

import fdn.sync
from fdn.runtime.diagnostics.folded_stacks import folded_stacks, is_idle, locations_of
from fdn.testing import Cluster, eventually, virtual
from tests.unit.fdn.services.traces.shop import started


@virtual
async def test_waiting_handlers_and_streams_are_found_and_folded():
    async with Cluster() as cluster:
        n1, *_ = await started(cluster)

        async def read():
            return [it async for it in n1.stream("count", 1)]

        work = asyncio.gather(read(), *(n1.call("order", 1) for _ in range(3)))
        await cluster.advance(0.5)
        stacks = [it for it in folded_stacks(asyncio.get_running_loop(), 1000) if not it.idle]
        counts = {frame.function: it.count for it in stacks for frame in it.frames if frame.file.endswith("shop.py")}
        assert counts == {"order": 3, "pay": 1, "count": 1}
        await work


def test_the_threads_of_an_idle_node_are_idle():
    before = set(threading.enumerate())
    with fdn.sync.Node():
        own = {thread.ident for thread in set(threading.enumerate()) - before}
        assert own
        eventually(
            "idle", lambda: all(is_idle(locations_of(it)) for id_, it in sys._current_frames().items() if id_ in own)
        )
