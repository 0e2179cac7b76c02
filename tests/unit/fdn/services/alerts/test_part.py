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
