"""A stop that runs out of time leaves nothing behind that bars the next start."""

import asyncio

from fdn.coordination.requests.voter_probes import VoterProbes
from fdn.testing import Cluster, virtual


@virtual
async def test_a_node_starts_again_after_its_consensus_has_not_closed_in_time(monkeypatch):
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("colour", b"red")
        with monkeypatch.context() as patch:
            patch.setattr(VoterProbes, "close", lambda self: asyncio.Event().wait())
            await cluster.stop(0)
        node = await cluster.start(0)
        assert (await node.kv.get("colour")).value == b"red"
