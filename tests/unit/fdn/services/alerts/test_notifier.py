import pytest

from fdn.testing import until, virtual
from tests.unit.fdn.services.alerts.watching import ask, states, watched


@virtual
async def test_each_alert_is_sent_once_while_notifiers_die():
    async with watched(3, rules=["deep: depth > 5"]) as (cluster, hook):
        first = cluster[(await ask(cluster[0]))["notifier"]]
        first.metrics.gauge("depth").set(9)
        await cluster.advance(2)
        await ask(first, "ack", match="deep", by="ann")
        cluster.kill(first)
        await until(lambda: len(hook.told()) == 2, "the successor tells", 30)
        await cluster.advance(0.3)
        second = cluster[(await ask(next(it for it in cluster.nodes if it is not first)))["notifier"]]
        deep = f"deep:node={first.name}"
        assert hook.told() == [deep, f"node_gone:{first.name}"]
        assert not any(body["perhaps_twice"] for _, _, body in hook.requests)

        cluster.kill(second)
        await cluster.advance(30)
        [last] = set(cluster.nodes) - {first, second}
        assert sorted(hook.told()[2:]) == ["consensus:majority", f"node_gone:{second.name}"]
        assert all("perhaps twice" in body["text"] for _, _, body in hook.requests[2:])
        reasons = {it.id: it.reason for it in await last.problems.ls()}
        assert "gone for good, stop all nodes and run `fdn raft recover`" in reasons["consensus:majority"]
        assert (await ask(last, "silence", match="later"))["stored"] is False

        await cluster.start(first.name)
        await cluster.start(second.name)
        await cluster.advance(12)
        assert sorted(hook.told("resolved")) == sorted(hook.told()[1:])
        answer = await ask(last)
        assert [(it["id"], it["state"], it["acked_by"]) for it in answer["alerts"]] == [(deep, "unknown", "ann")]
        assert b"later" in (await last.kv.get("fdn.alerts/ledger")).value
        assert (len(hook.told()), answer["perhaps_twice"]) == (4, False)


@pytest.mark.long
@virtual
async def test_both_sides_of_a_partition_notify_and_every_alert_resolves_once():
    async with watched(3) as (cluster, hook):
        alone = (await ask(cluster[0]))["notifier"]
        cluster.partition([alone])
        await cluster.advance(40)
        marks = {body["alert"]["id"]: body["perhaps_twice"] for _, _, body in hook.requests}
        assert marks == {"consensus:majority": True} | {
            f"node_gone:{it.name}": it.name != alone for it in cluster.nodes
        }
        cluster.heal()
        await cluster.advance(20)
        assert sorted(hook.told()) == sorted(hook.told("resolved")) == sorted(marks)
        assert await states(cluster[0]) == {}
