"""Many nodes that start, restart or return at once, in virtual time."""

import asyncio
import contextlib
import logging
import random

import pytest

from fdn.errors import Unreachable
from fdn.runtime.control.cluster_load import ClusterLoad
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.membership.batch_admission import SWIM
from fdn.settings import EventSettings, OverlaySettings, Settings
from fdn.testing import Cluster, until, virtual


async def start_at_once(cluster: Cluster, names: list[str], **settings: object) -> None:
    rng, seeds = random.Random(0), [cluster[0].endpoint]

    async def start(name: str) -> None:
        await asyncio.sleep(rng.random())
        await cluster.start(name, join=seeds, **settings)

    await asyncio.gather(*map(start, names))
    await cluster.settle(10)


def accusations(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [it.getMessage() for it in caplog.records if getattr(it, "status", "") in ("suspect", "dead")]


@pytest.mark.long
@virtual
async def test_a_join_storm_outgrows_the_mesh_with_few_links_and_still_notices_deaths(caplog):
    caplog.set_level(logging.INFO, "fdn.runtime.membership.member_facts")
    async with Cluster(1, preset="lan", overlay=OverlaySettings(mesh_members_max=18)) as cluster:
        await start_at_once(cluster, [""] * 21)
        await cluster.advance(6)
        assert {(await node.topology.show())["topology"] for node in cluster.nodes} == {"hyparview"}
        assert all(3 <= len(node.neighbours()) <= 5 for node in cluster.nodes)
        assert accusations(caplog) == []
        victims = [cluster[9].name, *(member.name for member in cluster[9].neighbours())]
        for name in victims:
            cluster.kill(name)
        await cluster.advance(4)
        survivors = [node for node in cluster.nodes if node.name not in victims]
        assert all({it.name for it in node.members() if it.status == "dead"} == set(victims) for node in survivors)


def test_only_an_unset_or_automatic_topology_adapts():
    given = [Settings(), Settings(topology="auto"), Settings(topology="full-mesh"), Settings(topology="hyparview")]
    assert [settings.adapts_topology for settings in given] == [True, True, False, False]
    assert Settings().topology == "full-mesh"


@pytest.mark.long
@virtual
async def test_a_member_with_an_explicit_topology_keeps_the_mesh_until_it_leaves():
    async with Cluster(1, topology="full-mesh", overlay=OverlaySettings(mesh_members_max=3)) as cluster:
        await start_at_once(cluster, [""] * 4, topology="auto")
        await cluster.advance(2)
        assert {(await node.topology.show())["topology"] for node in cluster.nodes} == {"full-mesh"}
        await cluster[0].stop()
        await cluster.advance(2)
        assert {(await node.topology.show())["topology"] for node in cluster.nodes[1:]} == {"hyparview"}
        await cluster[1].topology.set("full-mesh")
        await cluster.advance(5)
        assert {(await node.topology.show())["topology"] for node in cluster.nodes[1:]} == {"full-mesh"}


@pytest.mark.long
@virtual
async def test_a_cluster_that_outgrew_the_mesh_keeps_its_guarantees_for_events():
    small = {"overlay": OverlaySettings(mesh_members_max=4, active_max=3), "events": EventSettings(direct_max=2)}
    async with Cluster(1, **small) as cluster:
        await start_at_once(cluster, [""] * 7)
        await cluster.advance(5)
        assert (await cluster[0].topology.show())["topology"] == "hyparview"
        for count, node in enumerate(cluster.nodes, 1):
            await node.subscribe("news")
            assert [await it.publish("news", count) for it in cluster.nodes] == [count] * 8
        assert {it._events.publisher.general.direct_max for it in cluster.nodes} == {100}


@virtual
async def test_a_joiner_starts_although_the_member_list_of_its_seed_is_lost(monkeypatch):
    take_in = ControlPlane._dispatch

    def lose_lists_of_seed(plane, sender, protocol, body):
        if not (plane.node.startswith("late") and sender == seed and protocol == SWIM and b"PushPull" in bytes(body)):
            take_in(plane, sender, protocol, body)

    async with Cluster(3) as cluster:
        seed = cluster[0].id
        monkeypatch.setattr(ControlPlane, "_dispatch", lose_lists_of_seed)
        late = await cluster.start("late", join=[cluster[0].endpoint])
        assert len(late.members()) == 4


@virtual
async def test_a_seed_is_dialled_after_its_restart_although_it_was_known_before_the_join():
    async with Cluster(2) as cluster:
        seed, other = cluster.nodes
        late = await cluster.start("late", join=[other.endpoint])
        await late.join(seed.endpoint)
        await other.stop()
        await seed.stop()
        await cluster.advance(1)
        await cluster.start(seed.name, join=[])
        await cluster.settle(10)


@pytest.mark.long
@virtual
async def test_a_large_message_reaches_a_member_whose_link_has_closed():
    async with Cluster(7, topology="hyparview", overlay=OverlaySettings(active_max=3)) as cluster:
        await cluster.advance(5)
        one = cluster[0]
        far = next(it for it in cluster.nodes[1:] if it.name not in {member.name for member in one.neighbours()})
        one._control.send_core(far.id, "fdn.unknown", b"\xc0")
        await until(lambda: one._control.links.has_opened(far.id), "the link has opened")
        await until(lambda: not one._control.links.has(far.id) and not far._control.links.has(one.id), "it closed", 60)
        ended = asyncio.get_running_loop().create_future()
        one._control.bulk.send(far.id, "fdn.unknown", bytes(200_000), ended.set_result)
        async with asyncio.timeout(0.5):
            assert await ended == ""


@pytest.mark.parametrize("is_starved", [True, False])
@virtual
async def test_a_starved_joiner_outlasts_its_time_limit_once_its_seed_has_replied(monkeypatch, is_starved):
    take_in, loop = ControlPlane._dispatch, asyncio.get_running_loop()
    heard_from = loop.time() + 5
    monkeypatch.setattr(ClusterLoad, "is_starved", lambda _: is_starved)
    monkeypatch.setattr(ControlPlane, "_dispatch", lambda *given: loop.call_at(heard_from, take_in, *copied(*given)))

    def copied(plane, sender, protocol, body):
        return plane, sender, protocol, bytearray(body)

    async with Cluster(1, preset="lan") as cluster:
        with contextlib.nullcontext() if is_starved else pytest.raises(Unreachable, match="sent no member list"):
            await cluster.start(join=[cluster[0].endpoint], join_timeout_s=2)


@pytest.mark.long
@virtual
async def test_a_large_cluster_replaces_a_neighbour_after_its_death_is_announced():
    async with Cluster(1, preset="lan", topology="hyparview") as cluster:
        await start_at_once(cluster, [""] * 21)
        await cluster.advance(40)
        node = next(node for node in cluster.nodes if len(node.neighbours()) == 4)
        victim, facts = node.neighbours()[0].name, node.facts()
        cluster.kill(victim)
        await cluster.advance(3)
        assert len(node.neighbours()) == 3
        assert [type(await anext(facts)).__name__ for _ in range(3)] == ["LinkDown", "MemberSuspect", "MemberDead"]
        await cluster.advance(20)
        assert len(node.neighbours()) >= 4


@pytest.mark.long
@virtual
async def test_a_restarted_node_starts_although_the_members_find_it_before_it_finds_its_seed():
    async with Cluster(1, preset="lan", topology="hyparview") as cluster:
        join = [cluster[0].endpoint]
        await start_at_once(cluster, [""] * 21)
        names = [node.name for node in (cluster[0], *cluster.nodes[14:])]
        for name in names:
            cluster.kill(name)
        await cluster.advance(8)
        starting = asyncio.gather(*(cluster.start(name, join=join) for name in names[1:]))
        await asyncio.sleep(3)
        await cluster.start(names[0], join=join)
        assert len(await starting) == 8


@virtual
async def test_a_start_keeps_a_view_that_has_overtaken_its_own(monkeypatch):
    async with Cluster(2) as cluster:
        early, late = cluster.nodes
        call = late._host.call

        async def overtaken(function):
            result = await call(function)
            early.serve("new", lambda: 1)
            await until(lambda: "new" in str(late.offers()))
            return result

        monkeypatch.setattr(late._host, "call", overtaken)
        await late._refresh_view()
        monkeypatch.undo()
        assert "new" in str(late.offers())


@virtual
async def test_a_member_that_joins_another_cluster_waits_for_its_member_list(monkeypatch):
    take_in, loop = ControlPlane._dispatch, asyncio.get_running_loop()

    def take_in_late(plane, sender, protocol, body):
        loop.call_later(0.05, take_in, plane, sender, protocol, bytearray(body))

    async with Cluster(2) as cluster:
        seed = await cluster.start("seed", join=[])
        await cluster.start("other", join=[seed.endpoint])
        monkeypatch.setattr(ControlPlane, "_dispatch", take_in_late)
        await cluster[0].join(seed.endpoint)
        assert len(cluster[0]._control.view().members) == 4


@virtual
async def test_a_huge_cluster_echoes_its_cluster_id_only_once_the_log_replicas_are_dead(monkeypatch):
    monkeypatch.setattr("fdn.coordination.raft_group.lazy_consensus.HUGE_MEMBERS", 2)
    async with Cluster(1) as cluster:
        first, *others = cluster[0], await cluster.start(stateless=True), await cluster.start(stateless=True)
        await cluster.advance(2)
        versions = [first._control.record_version(node.id) for node in others]
        async with others[0].lock("job"):
            await cluster.advance(5)
        cluster_id = first._identity.cluster_id
        assert {node._identity.cluster_id for node in others} == {cluster_id} != {""}
        assert {node._control._greeter.cluster_id for node in others} == {cluster_id}
        assert [first._control.record_version(node.id) for node in others] == versions
        cluster.kill(first)
        await until(lambda: others[0]._control.last_view.members[others[1].id].raft_status.cluster_id == cluster_id)
