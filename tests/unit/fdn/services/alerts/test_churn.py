"""The ordinary coming and going of nodes leaves no lasting problem."""

import fdn
from fdn.services.alerts import problem_collector
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.alerts.watching import ask, watched

app = fdn.App("shop")


@app.service("thumbnail")
async def thumbnail(size: int) -> int:
    return size


async def levels(node: fdn.Node) -> dict[str, str]:
    return {it.id: it.level for it in await node.problems.ls() if it.kind.endswith("_gone")}


@virtual
async def test_a_dead_worker_is_critical_only_until_its_services_have_instances(monkeypatch):
    monkeypatch.setattr(problem_collector, "_REPLACED_S", 30)
    async with Cluster(1) as cluster:
        await cluster.start("idle", stateless=True)
        await cluster.start("old", app, stateless=True)
        await cluster.settle()
        assert not await levels(cluster[0])
        cluster.kill("old")
        await cluster.advance(10)
        assert await levels(cluster[0]) == {"node_gone:old": "critical", "service_gone:thumbnail": "critical"}
        new = await cluster.start("new", app, stateless=True)
        await cluster.advance(5)
        assert await levels(cluster[0]) == {"node_gone:old": "notice"}
        assert "critical" not in (await levels(new)).values()  # it has never met the dead worker
        await cluster.advance(20)
        found = await cluster[0].problems.ls()
        assert "node_gone:old" not in [it.id for it in found]
        assert not found.missing


@virtual
async def test_a_killed_visitor_is_no_emergency(monkeypatch):
    monkeypatch.setattr(problem_collector, "_REPLACED_S", 30)
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("founded", b"")
        await cluster.start("notebook", data_dir="")
        await cluster.settle()
        cluster.kill("notebook")
        await cluster.advance(15)
        assert await levels(cluster[0]) == {"node_gone:notebook": "notice"}
        assert "critical" not in (await levels(await cluster.start("later", stateless=True))).values()
        await cluster.advance(20)
        assert not await levels(cluster[0])


@virtual
async def test_a_dead_node_whose_alert_is_closed_is_not_missed():
    async with watched(3) as (cluster, _):
        cluster.kill("n3")
        await cluster.advance(12)
        assert (await cluster[0].problems.ls()).missing == {"n3": "dead"}
        await ask(cluster[0], "ack", match="node_gone:n3", close=True)
        await cluster.advance(6)
        assert not (await cluster[0].problems.ls()).missing
