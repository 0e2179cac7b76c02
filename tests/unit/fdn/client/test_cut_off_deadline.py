import asyncio

import pytest

import fdn
from fdn.client.partition_failover import PartitionFailover
from fdn.testing import Cluster, until, virtual


@pytest.mark.timeout(20)
@virtual
async def test_a_call_ends_at_its_deadline_if_the_client_loses_a_node_that_was_cut_off(monkeypatch):
    async with Cluster(3) as cluster, cluster.client(0) as client:
        cluster.partition(["n1"], ["n2", "n3"])
        await until(lambda: client._core.failover.due_at)
        monkeypatch.setattr(PartitionFailover, "reset", lambda self: None)  # the search outlasts the connection
        for node in cluster.nodes:
            cluster.kill(node)
        await asyncio.sleep(0.1)
        with pytest.raises(fdn.Unreachable):
            await client.call("absent", timeout=1)
