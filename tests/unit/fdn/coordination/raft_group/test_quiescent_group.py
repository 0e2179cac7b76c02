"""An idle cluster's Raft group is nearly silent, and loses none of its timely reactions."""

import asyncio
import collections

import pytest

from fdn.coordination.raft_group.detours import DETOUR
from fdn.coordination.raft_group.lazy_consensus import RAFT
from fdn.runtime.control.control_links import ControlLinks
from fdn.testing import until, virtual
from tests.unit.fdn.coordination.voters import in_role, three_voters


async def idle_leader_and_voters(cluster):
    await cluster.advance(5.0)
    return in_role(cluster, "leader")[0], *in_role(cluster, "voter")


@virtual
async def test_three_idle_voters_exchange_a_quarter_of_the_heartbeats_and_no_probes(monkeypatch):
    sent, send = collections.Counter(), ControlLinks.send

    def count(links, node, channel, envelope, endpoint=""):
        sent[envelope.to] += 1
        return send(links, node, channel, envelope, endpoint)

    async with three_voters() as cluster:
        for node in cluster.nodes:
            await node.kv.put(node.name, "opens a session, which is renewed")
        await cluster.advance(5.0)
        monkeypatch.setattr(ControlLinks, "send", count)
        await cluster.advance(20.0)
        assert 20 * 8 <= sent[RAFT] <= 20 * 13  # a busy group sends 50 in a second
        assert not sent[DETOUR]


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("fault", "limit_s"), [("kill", 0.1), ("pause", 0.35), ("partition", 0.35)])
@pytest.mark.parametrize("phase_s", [0.0, 0.57])
@virtual
async def test_an_idle_leader_is_replaced_without_any_request(fault, limit_s, phase_s):
    async with three_voters() as cluster:
        leader, *voters = await idle_leader_and_voters(cluster)
        await cluster.advance(phase_s)
        if fault == "partition":
            cluster.partition([leader], voters)
        else:
            getattr(cluster, fault)(leader)
        await asyncio.sleep(limit_s)
        await voters[0].kv.put("k", "after", timeout=0.02)
        cluster.heal()


@virtual
async def test_an_idle_leader_expires_the_lock_of_a_frozen_member():
    async with three_voters() as cluster:
        holder = await cluster.start(stateless=True)
        await cluster.settle()
        await holder.lock("l", ttl=3).acquire()
        leader, *_ = await idle_leader_and_voters(cluster)
        cluster.pause(holder)
        await leader.lock("l").acquire(timeout=60)


@virtual
async def test_an_idle_leader_keeps_its_term_when_a_link_breaks():
    async with three_voters() as cluster:
        leader, *voters = await idle_leader_and_voters(cluster)
        term = next(it.raft_status.term for it in leader.members() if it.me)
        for voter in voters:
            cluster.cut(leader, voter)
            await cluster.advance(4.0)
            await voter.kv.put("k", voter.name, timeout=1)
            cluster.heal()
            await until(lambda: all(it.status == "alive" for it in leader.members()), "all are alive")
            await cluster.advance(5.0)
        assert next(it.raft_status.term for it in leader.members() if it.me) == term
