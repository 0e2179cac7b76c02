"""A dead node's replicas follow its vote."""

import asyncio

import pytest

from fdn.testing import Cluster, until, virtual


@pytest.mark.parametrize("streaming", [{"streams_max": 9}, {"repair_after_s": 30.0}])
@virtual
async def test_replicas_follow_the_vote_unless_the_user_has_set_their_wait(streaming):
    async with Cluster(3, expect=3, parts={"streaming": streaming}) as cluster:
        node = cluster[1]
        await node.streams.create("orders", subjects=["orders.>"], copies=3)
        await node.publish("orders.new", 1)
        await asyncio.sleep(15)
        cluster.kill("n1")
        spare = await cluster.start()
        await until(
            lambda: any(it.raft_status and spare.id in it.raft_status.voters for it in node.members()), timeout_s=25
        )
        await asyncio.sleep(3)
        holders = str((await node.streams.info("orders")).holders)
        assert ("n4" in holders) == ("repair_after_s" not in streaming)
