"""The death of a visitor or of a stateless member cuts no healthy node off."""

import asyncio

import pytest

from fdn.runtime.membership.network_partition import describe_side
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("stateless", [True, False], ids=["stateless", "visitor"])
@pytest.mark.parametrize(("fault", "has_consensus"), [("kill", True), ("kill", False), ("pause", True)])
@virtual
async def test_a_hub_is_not_cut_off_by_lost_notebooks(stateless, fault, has_consensus):
    async with Cluster(1) as cluster, cluster.client(0) as client:
        if has_consensus:
            await client.kv.put("ready", "yes")
        for name in ("first", "second"):
            await cluster.start(name, data_dir="", stateless=stateless)
            await asyncio.sleep(2)
            getattr(cluster, fault)(name)
            for _ in range(30):
                await client.publish("loss", 1)
                await asyncio.sleep(0.5)
                assert not describe_side(cluster[0]._view)["cut_off"]
        assert not client._core.failover.moves


@virtual
async def test_a_notebook_that_has_lost_its_hub_is_cut_off():
    async with Cluster(1) as cluster:
        notebook = await cluster.start("notebook", data_dir="", stateless=True)
        await notebook.kv.put("ready", "yes")
        cluster.cut(0, notebook)
        await asyncio.sleep(20)
        assert describe_side(notebook._view)["cut_off"]
