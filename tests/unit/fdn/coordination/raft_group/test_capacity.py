"""A full state machine is a problem."""

import pytest

import fdn
from fdn.consensus.machine import MachineLimits
from fdn.coordination.raft_group import raft_driver
from fdn.testing import Cluster, virtual


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(raft_driver, "MachineLimits", lambda: MachineLimits(bytes_max=10**6, lines_bytes_max=10**6))


async def levels(cluster):
    await cluster.advance(10)
    return {it.subject: it.level for it in await cluster[1].problems.ls() if it.kind == "consensus_full"}


@virtual
async def test_a_full_store_is_a_problem_until_it_has_room():
    async with Cluster(3, expect=3) as cluster:
        kv = cluster[0].kv
        await kv.put("a", bytes(910_000))
        assert await levels(cluster) == {"kv": "warning"}
        await kv.put("b", bytes(75_000))
        with pytest.raises(fdn.BadRequest, match="the key-value store is full"):
            await kv.put("c", bytes(75_000))
        assert await levels(cluster) == {"kv": "critical"}
        await kv.delete("a")
        await cluster[0].queue("jobs").put(bytes(910_000))
        assert await levels(cluster) == {"queue": "warning"}
