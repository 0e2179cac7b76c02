"""Many workers that start at once. The sizes from which a cluster counts as large are lowered."""

import asyncio

import pytest

import fdn
from fdn.runtime.control.cluster_load import ClusterLoad
from fdn.runtime.control.control_plane import ControlPlane
from fdn.services.partitions.part import PartitionsPart
from fdn.testing import Cluster, virtual

app = fdn.App("shop")


@app.task
async def double(number: int) -> int:
    return 2 * number


@pytest.mark.long
@virtual
async def test_only_the_consensus_leader_requests_stores_and_only_from_state_nodes(monkeypatch):
    monkeypatch.setattr("fdn.services.log.part._LARGE_CLUSTER_MEMBERS", 2)
    asked, answer = [], PartitionsPart._await_serial
    monkeypatch.setattr(
        PartitionsPart, "_await_serial", lambda self, it: asked.append(self.kernel.identity.name) or answer(self, it)
    )
    async with Cluster(3, expect=3) as cluster:
        await cluster[0].kv.put("founded", b"")
        workers = await asyncio.gather(*(cluster.start(f"w{it}", app, stateless=True) for it in range(6)))
        run = await workers[0].tasks.submit("double", (4,))
        assert await run.result() == 8
    assert sorted(asked) == ["n1", "n2", "n3"]


@virtual
async def test_a_joiner_shows_a_huge_cluster_only_once_it_is_reachable(monkeypatch):
    monkeypatch.setattr("fdn.runtime.control.cluster_load.HUGE_MEMBERS", 3)
    views, publish = [], ControlPlane._publish_view
    async with Cluster(6, topology="hyparview") as cluster:
        monkeypatch.setattr(ControlPlane, "_publish_view", lambda self: publish(self) or views.append(self.last_view))
        late = await cluster.start("late")
        assert len(late.reachable()) == 7
        own = [it.members.values() for it in views if late.id in it.members and it.members[late.id].me]
        assert {all(it.reachable for it in members) for members in own if len(members) > 4} == {True}


@virtual
async def test_a_small_cluster_on_a_starved_machine_repeats_a_lost_request_in_time(monkeypatch):
    monkeypatch.setattr(ClusterLoad, "is_starved", lambda self: True)
    async with Cluster(1, app=app) as cluster:
        await (await cluster[0].submit(double, 1)).result()
        with monkeypatch.context() as lossy:
            lossy.setattr(PartitionsPart, "_send_batch", lambda *_: None)
            submitting = asyncio.create_task(cluster[0].submit(double, 2))
            await asyncio.sleep(0.5)
        assert await (await submitting).result() == 4
