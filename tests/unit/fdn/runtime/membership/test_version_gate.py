"""An upgrade stays reversible until the operator confirms it."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

import fdn
from fdn.runtime.membership.version_gate import OLDEST_VERSION, adopted_version, oldest_running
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
        assert [node._identity.confirmed for node in cluster.nodes] == [OLDEST_VERSION] * 3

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
        identity.confirm(OLDEST_VERSION)
        node = await cluster.start("n1")
        await node.kv.put("k", "w")
        assert not node._identity.may_write("ids_of_tokens")
        await node.ask("n1", "fdn.upgrade.confirm")
        assert node._identity.may_write("ids_of_tokens")


def member(version, status="alive"):
    return SimpleNamespace(version=version, status=status, me=False)


@pytest.mark.parametrize(("status", "confirmed"), [("alive", "0.6.0"), ("suspect", "0.6.0"), ("dead", fdn.__version__)])
def test_a_cluster_that_is_founded_beside_an_older_member_stays_readable_for_it(status, confirmed):
    assert oldest_running([member("0.6.0", status), member("")]) == confirmed


@pytest.mark.parametrize(
    ("own", "reported", "other", "adopted"),
    [
        ("", "", member("0.6.0"), ""),
        ("", "0.3.0", member("0.6.0"), "0.6.0"),
        ("", "0.3.0", member("0.5.0", "left"), "0.6.0"),
        ("", "0.3.0", member("0.5.0"), "0.3.0"),
        ("", "0.3.0", member(""), "0.3.0"),
        (fdn.__version__, "0.6.0", member("0.6.0"), fdn.__version__),
        ("0.6.0", "99.0.0", member("99.0.0"), fdn.__version__),
    ],
)
def test_the_mark_never_falls_and_rises_to_the_last_release_once_no_older_member_lives(own, reported, other, adopted):
    assert adopted_version(own, [reported], [other]) == adopted
