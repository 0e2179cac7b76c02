"""Reads that may be a little old, on nodes that hold no log."""

import math
from collections.abc import Callable

import pytest

from fdn.errors import DeadlineExceeded, Denied, Error, NoQuorum
from fdn.node import Node
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual

SMALL = ConsensusSettings(voters_target=3, learners_target=0)


async def value(node: Node, key: str, **given: float) -> bytes | None:
    row = await node.kv.get(key, consistency="local", timeout=1.0, **given)
    return None if row is None else row.value


def without_log(cluster: Cluster) -> Node:
    return next(
        it for it in cluster.nodes if all(m.raft_status and not m.raft_status.role for m in it.members() if m.me)
    )


async def begin(cluster: Cluster) -> Node:
    """With three voters; returns a node that holds no log, and has a copy."""
    await cluster[0].kv.put("k", "1")
    await until(
        lambda: [m.raft_status and m.raft_status.role for m in cluster[0].members()].count("voter") == 2, "all vote"
    )
    node = without_log(cluster)
    assert await value(node, "k") == b"1"
    await cluster.advance(2.0)
    return node


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("topology", ["full-mesh", "hyparview"])
@virtual
async def test_a_node_that_is_cut_off_reads_its_replica_and_reports_its_age(topology: str) -> None:
    async with Cluster(6, topology=topology, consensus=SMALL) as cluster:
        node = await begin(cluster)
        await cluster[0].kv.put("k", "2")
        await cluster.advance(0.5)  # sooner than it is compared: it was told
        assert await value(node, "k") == b"2"
        assert await node.kv.age() < 2.0
        cluster.partition([node])
        await cluster[0].kv.put("k", "3")
        await cluster[0].kv.delete("gone")
        await cluster.advance(30.0)
        assert await value(node, "k") == b"2"
        assert 30.0 < await node.kv.age() < 33.0
        with pytest.raises(NoQuorum):  # by now it knows
            await value(node, "k", max_age=5.0)
        cluster.heal()
        await cluster.advance(15.0)
        assert await value(node, "k", max_age=5.0) == b"3", "what it missed was found"


@pytest.mark.long
@virtual
async def test_a_copy_ends_when_nobody_reads() -> None:
    async with Cluster(4, consensus=SMALL) as cluster:
        node = await begin(cluster)

        def copies() -> bool:
            return any(member.raft_status is not None and member.raft_status.copies for member in cluster[0].members())

        await until(copies, "all know that it wants news")
        await cluster.advance(90.0)
        assert not copies()
        assert await value(node, "k") == b"1", "another one begins"


@virtual
async def test_data_too_large_to_replicate_is_requested_each_time() -> None:
    small = ConsensusSettings(voters_target=3, learners_target=0, copy_bytes_max=1000)
    async with Cluster(4, consensus=small) as cluster:
        await cluster[0].kv.put("large", bytes(1001))
        node = await begin(cluster)
        assert await value(node, "k") == b"1"
        cluster.partition([node])
        with pytest.raises((DeadlineExceeded, NoQuorum)):
            await value(node, "k")


@pytest.mark.long
@virtual
async def test_long_lists_are_copied_in_parts_while_they_change() -> None:
    async with Cluster(4, consensus=SMALL) as cluster:
        for number in range(30):
            await cluster[0].kv.put(f"k/{number:02}", bytes(50_000))
        node = await begin(cluster)
        for number in range(0, 30, 2):
            await cluster[0].kv.delete(f"k/{number:02}")
        await cluster.advance(2.0)
        cluster.partition([node])
        rows = await node.kv.list("k/", consistency="local")
        assert [row.key for row in rows] == [f"k/{number:02}" for number in range(1, 30, 2)]
        assert await node.kv.age() < math.inf


@virtual
async def test_a_node_that_may_not_read_everything_gets_no_replica() -> None:
    async with Cluster(4, consensus=SMALL) as cluster:
        await cluster[0].kv.put("k", "1")
        await until(
            lambda: [m.raft_status and m.raft_status.role for m in cluster[0].members()].count("voter") == 2, "vote"
        )
        node = without_log(cluster)

        def restrict(sender: str) -> Callable[[str, str], Error | None] | None:
            return (lambda act, what: Denied("secrets") if what == ">" else None) if sender == node.id else None

        for each in cluster.nodes:
            each._consensus.restrict = restrict
        assert await value(node, "k") == b"1"
        await cluster.advance(2.0)
        cluster.partition([node])
        with pytest.raises((DeadlineExceeded, NoQuorum)):
            await value(node, "k")
