"""The same face for whoever asks; what it does is tested with `leaderless`."""

import pytest

import fdn
from fdn.settings import ReplicaSettings
from fdn.testing import Cluster, virtual


@virtual
async def test_counts_collects_and_maps():
    async with Cluster(1) as cluster:
        eventual = cluster[0].eventual
        counter, some, rows = eventual.counter("o"), eventual.set("o"), eventual.map("o")
        await counter.add(3)
        await counter.add(-1)
        assert await counter.value() == 2
        await some.add("x")
        await some.add("y")
        await some.discard("x")
        assert (await some.has("x"), await some.has("y"), await some.elements()) == (False, True, {"y"})
        await rows.put("a", "1")
        await rows.put("b", b"2")
        await rows.delete("a")
        assert (await rows.get("a"), await rows.get("b"), await rows.items()) == (None, b"2", {"b": b"2"})


@virtual
async def test_crdts_have_a_limit_in_bytes_that_a_deletion_frees():
    async with Cluster(1, settings=fdn.Settings(replicas=ReplicaSettings(bytes_max=25_000))) as cluster:
        rows = cluster[0].eventual.map("o")
        for key in ("a", "b", "b"):
            await rows.put(key, bytes(10_000))
        with pytest.raises(fdn.Overloaded, match=r"replicas\.bytes_max"):
            await rows.put("c", bytes(10_000))
        await rows.delete("a")
        await rows.put("c", bytes(10_000))
        assert sorted(await rows.items()) == ["b", "c"]
