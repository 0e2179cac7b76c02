import pytest

import fdn
from fdn.cli.root import run
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.alerts.watching import QUICK, ask, states


@virtual
async def test_without_a_notifier_one_node_evaluates_on_request_for_a_while():
    async with Cluster(3, parts={"alerts": QUICK | {"watch_s": 3}}) as cluster:
        cluster.kill("n3")
        await cluster.advance(15)
        assert not any(node._parts.get("alerts") for node in cluster.nodes)
        assert await states(cluster[0]) == {"node_gone:n3": "firing"}
        await cluster.advance(1)
        assert (await ask(cluster[1]))["notifier"] == ""
        assert cluster[1]._parts.get("alerts")._notifier is None
        await cluster.advance(6)
        assert cluster[0]._parts.get("alerts")._notifier.role is None
        assert cluster[0]._parts.get("consensus") is None
        journal = await cluster[1].ask("n2", "fdn.journal.read", {"kinds": ["alert"]})
        assert [each["text"] for each in journal["entries"]] == ["alert firing: node n3 is dead"]


@virtual
async def test_without_a_notifier_the_changes_of_operators_outlast_the_evaluating_node():
    async with Cluster(4, parts={"alerts": QUICK}) as cluster:
        await ask(cluster[1])
        cluster.kill("n4")
        await cluster.advance(15)
        assert (await ask(cluster[0], "silence", match="disk*"))["stored"]
        assert (await ask(cluster[0], "ack", match="node_gone:n4", by="ann"))["stored"]
        await cluster.advance(5)
        cluster.kill("n2")
        await cluster.advance(15)
        listed = await ask(cluster[0])
        assert [it["match"] for it in listed["silences"]] == ["disk*"]
        assert {it["id"]: it["acked_by"] for it in listed["alerts"]}["node_gone:n4"] == "ann"
        events = [it["event"] for it in (await ask(cluster[0], "history"))["history"]]
        assert events[:3] == ["firing", "silenced", "acknowledged"]


@virtual
async def test_a_node_that_evaluates_on_request_leaves_the_alerts_of_a_notifier_and_gives_it_its_silences():
    settings = {"alerts": QUICK | {"rules": ["deep: depth > 5"]}}
    async with Cluster(3, parts={"alerts": QUICK}) as cluster:
        cluster[0].metrics.gauge("depth").set(9)
        notifier = await cluster.start(parts=settings)
        await cluster.advance(10)
        [sent] = (await ask(notifier))["alerts"]
        await notifier.stop()
        await cluster.advance(5)
        assert (await ask(cluster[0], "silence", match="disk*"))["stored"]
        await cluster.advance(10)
        notifier = await cluster.start(parts=settings)
        await cluster.advance(10)
        listed = await ask(notifier)
        assert [(it["id"], it["told_at"]) for it in listed["alerts"]] == [(sent["id"], sent["told_at"])]
        assert [it["match"] for it in listed["silences"]] == ["disk*"]


@virtual
async def test_a_bad_rule_fails_the_start():
    async with Cluster() as cluster:
        with pytest.raises(fdn.ConfigError, match=r"alerts\.rules"):
            await cluster.start(parts={"alerts": {"rules": ["deep: depth"]}})


def test_with_keys_a_change_names_the_callers_key(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for line in ("keys init", "keys issue n1", "keys issue n2", "keys issue ops --client", "acl set allow ops admin >"):
        assert run(line.split()) == 0
    n1, n2, ops = (str(next(tmp_path.rglob(f"{name}.key"))) for name in ("n1", "n2", "ops"))
    with (
        fdn.sync.Node(key_file=n1, preset="wan") as node,
        fdn.sync.Node(key_file=n2, preset="wan", join=[node.endpoint]) as member,
        fdn.sync.Client(node.endpoint, key_file=ops, timeout=60) as client,
    ):
        for match, local in (("a", False), ("b", True)):
            client.call("fdn.alerts.silence", {"match": match, "by": "ada", "local": local}, channel="coordination")
        forwarded = {"match": "c", "by": "ops (ada)", "local": True}
        answer = member.ask("n1", "fdn.alerts.silence", forwarded, timeout=60)
    assert [it["by"] for it in answer["silences"]] == ["ops (ada)"] * 3
