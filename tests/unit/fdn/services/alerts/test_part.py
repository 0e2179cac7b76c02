import pytest

import fdn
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
