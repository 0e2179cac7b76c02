"""A cluster without `data_dir` keeps its trees when all nodes with a replica stop in order."""

import asyncio

import pytest

from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.supervision.test_supervision import _CALM, Crew


@pytest.mark.long
@virtual
async def test_the_last_holders_of_a_partition_in_memory_hand_it_over(caplog):
    crew = Crew()
    async with Cluster(3, app=crew.app, consensus=_CALM, data_dir="") as cluster:
        await cluster[0].spawn(crew.worker, name="t")
        await cluster.advance(5)
        survivor = await cluster.start("n4")
        await cluster.advance(5)
        await asyncio.gather(*map(cluster.stop, ("n1", "n2", "n3")))
        await cluster.advance(10)
        assert [it.node for it in await survivor.children.tree("t").children()] == ["", "n4"]
        assert crew.places() == [("worker", "n4")]
        assert "may be lost" not in caplog.text
