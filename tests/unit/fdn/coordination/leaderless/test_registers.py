import pytest

from fdn.errors import BadRequest, Conflict, NoQuorum, Overloaded
from fdn.settings import ReplicaSettings
from fdn.testing import Cluster, virtual

THREE = ("n1", "n2", "n3")


@virtual
async def test_a_minority_may_die():
    async with Cluster(4) as cluster:
        carts = cluster[3].quorum("carts", THREE)
        first = await carts.write("a", b"1")
        cluster.kill("n2")
        assert await carts.write("a", "2") > first
        row = await cluster[0].quorum("carts", THREE).read("a")
        assert row is not None
        assert row.value == b"2"
        assert {*row.said} <= {*THREE}


@virtual
async def test_missing_replicas_are_named_in_time():
    async with Cluster(4) as cluster:
        carts = cluster[3].quorum("carts", THREE)
        await carts.write("a", b"1")
        cluster.kill("n2")
        cluster.kill("n3")
        with pytest.raises(NoQuorum, match="missing are n2, n3") as failed:
            await carts.write("a", b"2", timeout=1)
        assert failed.value.facts == {"missing": ["n2", "n3"], "maybe_carried_out": False}
        assert "n2: no living member" in failed.value.hint or "n2: " in failed.value.hint


@virtual
async def test_replicas_have_acknowledged_writes_on_disk():
    async with Cluster(4) as cluster:
        await cluster[3].quorum("carts", THREE).write("a", b"1")
        await cluster.advance(1)
        for name in THREE:
            cluster.kill(name)
        await cluster.advance(1)
        for name in THREE:
            await cluster.start(name)
        await cluster.settle()
        row = await cluster[3].quorum("carts", THREE).read("a")
        assert row is not None
        assert row.value == b"1"


@virtual
async def test_others_stand_in_and_hand_over():
    async with Cluster(5) as cluster:
        cluster.kill("n2")
        cluster.kill("n3")
        sloppy = cluster[0].quorum("carts", THREE, sloppy=True)
        await sloppy.write("a", b"1")
        kept = [(await node._parts.load("leaderless")).registers.hint_count for node in (cluster[3], cluster[4])]
        assert sum(kept) >= 1
        for name in ("n2", "n3"):
            await cluster.start(name)
        await cluster.settle()
        await cluster.advance(5)
        assert [(await node._parts.load("leaderless")).registers.hint_count for node in cluster.nodes] == [0] * 5
        row = await cluster[4].quorum("carts", THREE, r=3, w=1).read("a")
        assert row is not None
        assert len({*row.said.values()}) == 1, "each replica holds it by itself"


@virtual
async def test_refuses_what_does_not_fit():
    async with Cluster(3, replicas=ReplicaSettings(registers_max=1, value_bytes_max=100)) as cluster:
        node = cluster[0]
        await node.quorum("carts", THREE).write("a", b"")
        with pytest.raises(Conflict, match="n1, n2, n3, not on n1, n2"):
            await node.quorum("carts", THREE[:2]).read("a")
        with pytest.raises(BadRequest, match="r=4 of 3"):
            await node.quorum("carts", THREE, r=4).read("a")
        with pytest.raises(BadRequest, match="15,000 replicas"):
            await node.quorum("carts", [f"n{it}" for it in range(15_000)]).read("a")
        with pytest.raises(BadRequest, match="value_bytes_max"):
            await node.quorum("carts", THREE).write("a", bytes(101))
        with pytest.raises(Overloaded, match="1 keys already"):
            await node.quorum("carts", THREE).write("b", b"", timeout=1)
        with pytest.raises(Overloaded):
            await (await node._parts.load("leaderless")).handle_request(
                "fdn.quorum.store", {"key": "c", "stamp": [1, 1], "value": b""}
            )
        with pytest.raises(BadRequest):
            await (await node._parts.load("leaderless")).handle_request(
                "fdn.quorum.store", {"key": "a", "stamp": [2**63, 1], "value": b""}
            )


async def replace(cluster, name):
    cluster.kill(name)
    if cluster[name].settings.data_dir:
        await cluster.wipe(name)
    await cluster.advance(20)
    await cluster.start(name)
    await cluster.advance(5)


@virtual
async def test_registers_survive_the_replacement_of_each_replica_without_a_read():
    async with Cluster(3) as cluster:
        await cluster[0].quorum("carts", THREE).write("a", b"1")
        for name in THREE:  # a restart must not make a replica forget its peers
            await cluster.stop(name)
            await cluster.start(name)
            await cluster.advance(5)
        for name in THREE:
            await replace(cluster, name)
        cluster.kill("n2")
        assert (await cluster[0].quorum("carts", THREE).read("a")).value == b"1"


@virtual
async def test_a_replaced_replica_counts_only_for_weak_quorums_until_it_has_refilled():
    async with Cluster(3) as cluster:
        await cluster[0].quorum("carts", THREE).write("a", b"old")
        await cluster.stop("n3")
        await cluster[0].quorum("carts", THREE).write("a", b"new")
        await cluster.start("n3")
        cluster.kill("n2")
        await replace(cluster, "n1")
        with pytest.raises(NoQuorum, match=r"started empty.*wait for n2"):
            await cluster[0].quorum("carts", THREE).read("a")
        assert await cluster[0].quorum("carts", THREE, r=2, w=1).read("a")
        await cluster.start("n2")
        await cluster.advance(5)
        cluster.kill("n2")
        assert (await cluster[0].quorum("carts", THREE).read("a")).value == b"new"


@virtual
async def test_a_replica_without_a_predecessor_counts_while_another_is_down():
    async with Cluster(2) as cluster:
        await cluster[0].quorum("carts", THREE).write("a", b"1")
        await cluster.start("n3")
        cluster.kill("n2")
        assert (await cluster[0].quorum("carts", THREE).read("a")).value == b"1"
        assert not [it for it in await cluster[0].problems.ls() if it.kind == "store_rolled_back"]
