"""What `fdn raft` asks, answered by nodes on a virtual clock."""

import asyncio
from typing import Any

import pytest

from fdn.errors import NoQuorum, NotFound
from fdn.node import Node
from fdn.testing import Cluster, until, virtual


async def ask(node: Node, name: str, payload: Any = None) -> Any:
    return await node.ask(node.id, f"fdn.raft.{name}", payload)


def roles(node: Node) -> list[str]:
    return sorted(member.raft_status.role for member in node.members() if member.raft_status is not None)


@virtual
async def test_a_group_is_looked_after() -> None:
    async with Cluster(3) as cluster:
        one, two, three = cluster.nodes
        assert (await ask(two, "status"))["role"] == "none"
        with pytest.raises(NoQuorum, match="it has not begun"):
            await ask(two, "peers")
        await asyncio.sleep(30)  # virtual time: the wait for survivors of an earlier group ends
        for node in (one, two):
            with pytest.raises(NoQuorum, match="starts at its first use"):
                await ask(node, "peers")
        await two.kv.put("k", "v")
        await until(lambda: roles(one) == ["leader", "voter", "voter"], "three vote")

        peers = await ask(three, "peers")
        assert {peer["name"]: peer["role"] for peer in peers} == {"n1": "leader", "n2": "voter", "n3": "voter"}
        assert (await ask(two, "transfer", {"target": three.id}))["leader"] == three.id
        told = await ask(three, "status")
        assert (told["role"], told["leader"], told["missing"]) == ("leader", three.id, "")
        assert told["history"][-1]["cause"] == "a majority voted for us"
        assert "handed over" in told["history"][-2]["cause"] + told["history"][-3]["cause"]

        await cluster.advance(0.2)  # all have heard by now what is committed
        digests = [await ask(node, "digest") for node in cluster.nodes]
        assert digests == [digests[0]] * 3
        taken = await ask(two, "snapshot")
        await until(lambda: two._consensus.started_member.group.status().snapshot_index == taken["index"], "a snapshot")  # type: ignore[union-attr]


@virtual
async def test_a_removed_member_stays_out_until_it_is_added_again() -> None:
    async with Cluster(3) as cluster:
        one, two, _ = cluster.nodes
        await one.kv.put("k", "v")
        await until(lambda: roles(one) == ["leader", "voter", "voter"], "three vote")
        await ask(two, "aside", True)
        after = await ask(one, "change", {"remove": two.id})
        assert two.id not in after["voters"]
        await cluster.advance(30)
        assert roles(one) == ["", "leader", "voter"]
        with pytest.raises(NotFound, match="does not hold the log"):
            await ask(one, "change", {"remove": two.id})
        await ask(two, "aside", False)
        await ask(one, "change", {"add": two.id})
        assert two.id in {peer["node"] for peer in await ask(one, "peers")}
