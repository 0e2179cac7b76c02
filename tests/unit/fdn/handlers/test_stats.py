import asyncio

import fdn
from fdn.handlers.services import ServiceCounts
from fdn.testing import Cluster, virtual

app = fdn.App()


@app.service("invert")
def invert(number: int) -> float:
    return 1 / number


@app.service("slow", concurrency=1)
async def slow(seconds: int) -> None:
    await asyncio.sleep(1 / seconds and seconds)


@virtual
async def test_each_service_counts_only_its_own_messages():
    async with Cluster(2, app=app) as cluster:
        caller, server = cluster.nodes
        for number in (0, 1, 2):
            await caller.cast(f"invert@{server.name}", number)
        asked = [("invert", 0), ("invert", 1), ("slow", 0), ("slow", 2), ("slow", 2)]
        calls = asyncio.gather(*(caller.call(f"{to}@{server.name}", it) for to, it in asked), return_exceptions=True)
        await asyncio.sleep(1)
        stats = (await server.stats()).dispatch
        assert stats.services == {
            "invert": ServiceCounts(calls=2, casts=3, failed=2),
            "slow": ServiceCounts(calls=3, failed=1, queued=1, running=2),
        }
        assert (stats.calls, stats.casts, stats.failed) == (5, 3, 3)
        await calls
