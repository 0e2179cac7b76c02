import asyncio

import pytest

from fdn.errors import DeadlineExceeded, NoQuorum
from fdn.runtime.control.control_links import UNDELIVERED
from fdn.settings import ConsensusSettings, RelaySettings
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import in_role, leader_and

THREE_VOTE = ConsensusSettings(voters_target=3, learners_target=0, stable_s=0.1, session_ttl_s=4.0)


def next_hop(node, peer):
    return node._consensus.started_member._detours.next_hop(peer.id)


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("role", ["voter", ""])
@virtual
async def test_a_member_cut_from_the_leader_keeps_its_keys_locks_and_session(role):
    async with Cluster(4, consensus=THREE_VOTE) as cluster:
        leader, node = await leader_and(cluster, role)
        await node.kv.put("mine", "v", ephemeral=True)
        async with node.lock("l", ttl=4.0):
            cluster.cut(leader, node)
            assert [await node.counter("c").add(1) for _ in range(3)] == [1, 2, 3]
            await cluster.advance(12.0)
            assert await leader.lock("l").try_acquire() is None
        assert await node.kv.get("mine") is not None
        await leader.kv.put("k", "after")
        await cluster.advance(0.5)
        assert (await node.kv.get("k", consistency="local")).value == b"after"
        assert in_role(cluster, "leader") == [leader]
        cluster.heal()
        await until(lambda: (next_hop(node, leader), next_hop(leader, node)) == (leader.id, node.id), "direct again")


@virtual
async def test_a_waiter_gets_its_lock_across_the_cut_and_survives_its_relay():
    async with Cluster(4, consensus=THREE_VOTE) as cluster:
        leader, node = await leader_and(cluster, "")
        async with leader.lock("l"):
            waiting = asyncio.ensure_future(node.lock("l").acquire(timeout=4.0))
            await cluster.advance(1.0)
            cluster.cut(leader, node)
        await waiting
        cluster.kill(next(it for it in cluster.nodes if it.id == next_hop(node, leader)))
        await node.kv.put("k", "after")


@pytest.mark.parametrize("why", [UNDELIVERED, "closed"])
@virtual
async def test_a_watch_continues_when_only_its_holder_knows_that_the_reply_is_lost(why, monkeypatch):
    async with Cluster(4, consensus=THREE_VOTE) as cluster:
        leader, node = await leader_and(cluster, "")
        change = asyncio.ensure_future(anext(node.kv.watch("k")))
        await cluster.advance(1.0)
        holder, send = leader._consensus.started_member, leader._consensus.started_member._detours.send
        with monkeypatch.context() as patch:
            patch.setattr(holder._detours, "send", lambda peer, *message: peer == node.id or send(peer, *message))
            await leader.kv.put("k", "v")
            await cluster.advance(0.1)
        assert not change.done()
        holder.on_lost(node.id, why)
        assert (await asyncio.wait_for(change, 1.0)).key == "k"


@virtual
async def test_a_watch_is_sent_again_when_a_failed_dial_has_dropped_it(monkeypatch):
    async with Cluster(4, consensus=THREE_VOTE) as cluster:
        leader, node = await leader_and(cluster, "")
        since = await node.kv.put("k", "first")
        watcher = node._consensus.started_member
        with monkeypatch.context() as patch:
            patch.setattr(watcher._detours, "send", lambda *message: True)
            change = asyncio.ensure_future(anext(node.kv.watch("k", since=since + 1)))
            await cluster.advance(0.1)
        await leader.kv.put("k", "second")
        assert not change.done()
        for holder in cluster.nodes:
            watcher.on_lost(holder.id, UNDELIVERED)
        assert (await asyncio.wait_for(change, 1.0)).key == "k"


@pytest.mark.parametrize("is_request", [False, True])
@virtual
async def test_a_watch_from_now_keeps_its_start_when_its_first_poll_is_repeated(is_request):
    async with Cluster(4, consensus=THREE_VOTE) as cluster:
        leader, node = await leader_and(cluster, "")
        wanted = {"key": "k", "wait_s": 10.0, "timeout_s": 20.0}
        first = node.ask(node.id, "fdn.kv.watch", wanted, timeout=20) if is_request else anext(node.kv.watch("k"))
        change = asyncio.ensure_future(first)
        await cluster.advance(0.5)
        cluster.cut(leader, node)
        await leader.kv.put("k", "v")
        cluster.kill(leader)
        seen = await asyncio.wait_for(change, 15.0)
        assert [it["key"] for it in seen["changes"]] == ["k"] if is_request else seen.key == "k"


@pytest.mark.parametrize("why", ["relaying is off", "the only relay is restricted"])
@virtual
async def test_no_detour_is_taken_if(why):
    async with Cluster(3, consensus=THREE_VOTE, relay=RelaySettings(enabled=why != "relaying is off")) as cluster:
        leader, node = await leader_and(cluster, "voter")
        if why != "relaying is off":
            leader._consensus.restrict = lambda peer: None if peer in (leader.id, node.id) else lambda act, what: None
        cluster.cut(leader, node)
        with pytest.raises((DeadlineExceeded, NoQuorum)):
            await node.kv.put("k", "after")
