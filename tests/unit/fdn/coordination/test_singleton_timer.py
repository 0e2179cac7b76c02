import asyncio

import fdn
from fdn.testing import until, virtual
from tests.unit.fdn.coordination.voters import three_voters


@virtual
async def test_one_node_does_it_for_all_and_another_one_when_that_dies() -> None:
    app = fdn.App("cleaner")
    runs: list[str] = []
    cancelled: list[str] = []

    @app.every(5, singleton=True)
    async def clean(node: fdn.Node) -> None:
        runs.append(node.name)
        try:
            await asyncio.sleep(3.0)
        except asyncio.CancelledError:
            cancelled.append(node.name)
            raise

    async with three_voters(app=app) as cluster:
        await until(lambda: len(runs) >= 4, "it runs")
        (first,) = set(runs)
        leader = await cluster[0].election(f"fdn.every/{clean.__qualname__}").leader()
        assert leader is not None
        assert leader.node == first
        await until(lambda: len(runs) >= 5, "it runs again")
        cluster.partition([first])
        await until(lambda: runs[-1] != first, "another one does it")
        assert len(set(runs)) == 2
        cluster.heal()
        await cluster.advance(30)
        assert len(set(runs[-3:])) == 1
