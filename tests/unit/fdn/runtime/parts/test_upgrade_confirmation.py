"""An upgrade stays reversible until the operator confirms it."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

import fdn
from fdn.runtime.parts.upgrade_confirmation import bootstrap_version
from fdn.testing import Cluster, until, virtual


def as_first_version_wrote_it(node):
    file = Path(node.settings.data_dir, "identity.json")
    file.write_text(json.dumps({key: it for key, it in json.loads(file.read_text()).items() if key != "confirmed"}))


@virtual
async def test_a_new_cluster_is_confirmed_and_an_upgraded_one_waits_for_the_operator():
    async with Cluster(2, expect=2) as cluster:

        def confirmed():
            return [node._identity.is_confirmed for node in cluster.nodes]

        await until(lambda: all(confirmed()))
        await cluster[0].kv.put("k", "v")
        for node in cluster.nodes:
            cluster.kill(node)
            as_first_version_wrote_it(node)
        for name in ("n1", "n2", "n3"):
            await cluster.start(name)
        await cluster[2].kv.put("k", "w")
        assert not any(confirmed())

        cluster.kill("n3")
        await until(lambda: cluster[0].members()[2].status == "dead")
        with pytest.raises(fdn.Conflict, match="the version of n3 is unknown"):
            await cluster[0].ask("n1", "fdn.upgrade.confirm")
        assert await cluster[0].ask("n1", "fdn.upgrade.confirm", {"force": True}) == fdn.__version__
        await cluster.start("n3")
        await until(lambda: all(confirmed()))


@virtual
async def test_an_unconfirmed_upgrade_keeps_writing_the_formats_of_the_confirmed_version():
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("k", "v")
        identity = cluster[0]._identity
        cluster.kill("n1")
        identity.confirm("0.2.0")
        node = await cluster.start("n1")
        await node.kv.put("k", "w")
        assert [node._identity.may_write(it) for it in ("0.1.0", "0.2.0", "0.3.0")] == [True, True, False]
        await node.ask("n1", "fdn.upgrade.confirm")
        assert node._identity.may_write("0.3.0")


@pytest.mark.parametrize(("reachable", "confirmed"), [(True, "0.2.0"), (False, fdn.__version__)])
def test_a_cluster_that_is_founded_beside_an_older_member_stays_readable_for_it(reachable, confirmed):
    members = [SimpleNamespace(version="0.2.0", reachable=reachable), SimpleNamespace(version="", reachable=True)]
    assert bootstrap_version(members) == confirmed
