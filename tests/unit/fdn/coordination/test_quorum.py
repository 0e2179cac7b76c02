"""The same face for whoever asks; what it does is tested with `leaderless`."""

import pytest

import fdn
from fdn.settings import ReplicaSettings
from fdn.testing import Cluster, virtual


@virtual
async def test_reads_writes_and_deletes():
    async with Cluster(3) as cluster:
        registers = cluster[0].quorum("r", ["n1", "n2", "n3"])
        assert await registers.read("k") is None
        version = await registers.write("k", "v")
        row = await registers.read("k")
        assert row is not None
        assert (row.value, row.version) == (b"v", version)
        assert all(said in ((0, 0), version) for said in row.said.values())
        await registers.delete("k")
        assert await registers.read("k") is None


@virtual
async def test_registers_have_a_limit_in_bytes_that_a_deletion_frees():
    async with Cluster(1, settings=fdn.Settings(replicas=ReplicaSettings(bytes_max=25_000))) as cluster:
        registers = cluster[0].quorum("r", ["n1"])
        for key in ("a", "b", "b"):
            await registers.write(key, bytes(10_000))
        with pytest.raises(fdn.Error, match="25000 bytes"):
            await registers.write("c", bytes(10_000))
        await registers.delete("a")
        await registers.write("c", bytes(10_000))
