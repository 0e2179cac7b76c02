import asyncio

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_a_declared_timer_loads_the_part_and_the_drain_waits_for_its_run():
    app = fdn.App()

    @app.every("10s")
    async def tick():
        await asyncio.sleep(2)

    async with Cluster(1, app=app) as cluster:
        await cluster.advance(11)
        stage = (await cluster[0].drain()).by_name()["timers"]
        await cluster.advance(20)
        assert (stage.before, stage.left, (await cluster[0].stats()).timers.runs) == (1, 0, 1)
        assert list(cluster[0]._parts._started) == ["timers"]
