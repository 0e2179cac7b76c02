"""What thin clients ask, answered by nodes on a virtual clock."""

import asyncio
import math
from typing import Any

import pytest

from fdn.errors import BadRequest, NotFound, Overloaded
from fdn.node import Node
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, virtual


async def ask(node: Node, name: str, **payload: Any) -> Any:
    return await node.ask(node.id, name, payload)


@virtual
async def test_a_client_writes_reads_and_watches() -> None:
    async with Cluster(2) as cluster:
        node = cluster[1]
        done = await ask(node, "fdn.kv.txn", then=[{"op": "put", "key": "a", "value": "1"}])
        assert done["succeeded"]
        missed = await ask(
            node,
            "fdn.kv.txn",
            when=[{"key": "a", "value": b"2"}, {"key": "a", "version": 1}, {"key": "b", "modified": 0}],
            then=[{"op": "delete", "key": "a"}],
            otherwise=[{"op": "get", "key": "a"}],
        )
        assert not missed["succeeded"]
        assert missed["rows"][0][0]["value"] == b"1"
        found = await ask(node, "fdn.kv.get", prefix=True)
        assert [row["key"] for row in found["rows"]] == ["a"]
        changes = await ask(node, "fdn.kv.watch", since=done["revision"])
        assert [change["key"] for change in changes["changes"]] == ["a"]
        assert (await ask(node, "fdn.kv.watch", since=changes["next"], wait_s=0.1))["changes"] == []


@virtual
async def test_a_client_with_a_session_may_retry_through_another_node() -> None:
    async with Cluster(2) as cluster:
        session = await ask(cluster[0], "fdn.session.open", owner="script", ttl_s=30.0)
        once = {"session": session, "sequence": 1, "then": [{"op": "put", "key": "n", "value": "1"}]}
        first = await ask(cluster[0], "fdn.kv.txn", **once)
        assert await ask(cluster[1], "fdn.kv.txn", **once) == first
        assert await ask(cluster[1], "fdn.session.renew", session=session)
        await ask(cluster[1], "fdn.session.close", session=session)
        assert not await ask(cluster[0], "fdn.session.renew", session=session)


@virtual
async def test_a_client_cannot_end_a_session_that_it_only_sees() -> None:
    async with Cluster(1) as cluster:
        node = cluster[0]
        session = await ask(node, "fdn.session.open", owner="script", ttl_s=30.0)
        put = {"op": "put", "key": "here", "value": "", "ephemeral": True}
        await ask(node, "fdn.kv.txn", session=session, sequence=1, then=[put])
        (row,) = (await ask(node, "fdn.kv.get", key="here"))["rows"]
        assert row["session"] not in (0, session)
        await ask(node, "fdn.session.close", session=row["session"])
        assert not await ask(node, "fdn.session.renew", session=row["session"])
        assert await ask(node, "fdn.session.renew", session=session)
        assert (await ask(node, "fdn.kv.get", key="here"))["rows"] == [row]


@virtual
async def test_an_invalid_request_is_refused() -> None:
    async with Cluster(1) as cluster:
        for name, payload in (
            ("fdn.kv.get", {"consistency": "eventual"}),
            ("fdn.kv.get", {"kye": "a"}),
            ("fdn.kv.get", {"timeout_s": -1.0}),
            ("fdn.kv.txn", {"then": [{"op": "increment", "key": "a"}]}),
            ("fdn.kv.txn", {"then": [{"op": "put", "key": "a", "value": 3}]}),
            ("fdn.kv.txn", {"then": [{"op": "put", "key": "", "value": ""}]}),
            ("fdn.kv.txn", {"when": [{"key": "a"}]}),
        ):
            with pytest.raises(BadRequest):
                await cluster[0].ask(cluster[0].id, name, payload)
        with pytest.raises(NotFound):
            await ask(cluster[0], "fdn.kv.nonsense")


@virtual
async def test_a_time_that_is_no_number_is_refused() -> None:
    async with Cluster(1) as cluster:
        for name, payload in (
            ("fdn.kv.watch", {"wait_s": math.nan}),
            ("fdn.kv.get", {"key": "a", "max_age_s": math.nan}),
            ("fdn.line.wait", {"name": "a", "claim": 1, "wait_s": math.nan}),
        ):
            with pytest.raises(BadRequest, match="_s`"):
                await cluster[0].ask(cluster[0].id, name, payload)


@virtual
async def test_clients_of_one_node_leave_capacity_for_sessions_of_others() -> None:
    async with Cluster(2, consensus=ConsensusSettings(client_sessions_max=6)) as cluster:
        one, other = cluster.nodes
        kept, closed, _ = [await ask(one, "fdn.session.open", ttl_s=20.0) for _ in range(3)]
        with pytest.raises(Overloaded, match="3 sessions"):
            await ask(one, "fdn.session.open")
        await ask(other, "fdn.session.open")
        await ask(one, "fdn.session.close", session=closed)
        with pytest.raises(BadRequest):
            await ask(one, "fdn.session.open", ttl_s=1e9)
        await ask(one, "fdn.session.open", ttl_s=600.0)
        await asyncio.sleep(15.0)
        assert await ask(one, "fdn.session.renew", session=kept)
        await asyncio.sleep(10.0)
        await ask(one, "fdn.session.open")  # in the place of the one that nobody renewed
        with pytest.raises(Overloaded):
            await ask(one, "fdn.session.open")


@virtual
async def test_one_client_leaves_capacity_for_the_sessions_of_others() -> None:
    async with Cluster(4, consensus=ConsensusSettings(client_sessions_max=6)) as cluster:
        asked, greedy, second, third = cluster.nodes
        opened = [await greedy.ask(asked.id, "fdn.session.open", {}) for _ in range(3)]
        with pytest.raises(Overloaded, match=r"clients of one name have opened 3 sessions .*, half of"):
            await greedy.ask(asked.id, "fdn.session.open", {})
        for _ in range(3):
            await second.ask(asked.id, "fdn.session.open", {})
        with pytest.raises(Overloaded, match=r"clients have opened 6 sessions .*consensus.client_sessions_max"):
            await third.ask(asked.id, "fdn.session.open", {})
        await greedy.ask(asked.id, "fdn.session.close", {"session": opened[0]})
        await third.ask(asked.id, "fdn.session.open", {})
