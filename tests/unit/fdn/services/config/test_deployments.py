"""Released values meet new code, new files and a second operator."""

import asyncio
from typing import Annotated

import pytest

import fdn
from fdn.services.config.layers import LayerValue
from fdn.services.config.replica import ConfigReplica
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.services.config.shop import ask, started


class Old(fdn.Config, name="deployed"):
    batch: int = 16
    is_on: bool = True
    limit: int = 1
    token: str = ""


class New(fdn.Config, name="deployed"):
    batch: Annotated[int, fdn.option(le=64)] = 16
    is_on: bool = True
    renamed_limit: int = 1
    token: fdn.Secret


async def deployed(cluster, **released):
    """Release values under the old class, and return the handles of the old node and of a new one."""
    old = cluster[0].config(Old)
    await old.set(**released)
    new = (await cluster.start()).config(New)
    await asyncio.sleep(5)
    return old, new


@pytest.mark.parametrize("verb", ["set", "override"])
@virtual
async def test_a_change_that_fits_takes_effect_beside_an_older_misfit(verb):
    async with Cluster(1) as cluster:
        _, new = await deployed(cluster, batch=256)
        release = await getattr(new, verb)(is_on=False)
        assert (new.now.is_on, new.now.batch, release.nodes) == (False, 16, ("n1", "n2"))
        if verb == "set":
            await new.rollback()
            assert new.now.is_on


@virtual
async def test_a_node_that_refuses_a_release_applies_none_of_it_and_is_not_named(monkeypatch):
    async with Cluster(1) as cluster:
        old, new = await deployed(cluster, batch=32)
        monkeypatch.setattr(cluster[1]._config_holder().tree, "check", lambda *_, **__: {})
        release = await old.set(batch=256, is_on=False)
        assert (new.now.is_on, new.now.batch, release.nodes) == (True, 32, ("n1",))


@virtual
async def test_a_released_value_without_a_field_is_logged_once(caplog):
    async with Cluster(1) as cluster:
        _, new = await deployed(cluster, limit=5)
        await new.set(batch=2)
    assert caplog.text.count("release 1: deployed.limit is ignored") == 1


@virtual
async def test_the_stored_values_of_a_field_that_becomes_a_secret_are_sealed():
    async with Cluster(1) as cluster, cluster.client() as client:
        await cluster[0].config(Old).set(token="hush-1")
        old, new = await deployed(cluster, token="hush-2")
        for key in ("head", "releases/0000000001", "releases/0000000002"):
            stored = str(await client.call("fdn.kv.get", {"key": f"fdn.config/{key}"}, channel="coordination"))
            assert ("deployed.token" in stored, "hush" in stored) == (True, False)
        await new.rollback()
        assert old.now.token == new.now.token.reveal() == "hush-1"


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(("author", "wait_s"), [("bob", 0), ("ann", 3601)])
@virtual
async def test_only_a_numbered_rollback_undoes_a_rollback(author, wait_s):
    async with started(1) as (cluster, (config,)):
        await config.set(batch=5)
        await ask(cluster[0], "rollback", author="ann")
        await cluster.advance(wait_s)
        with pytest.raises(fdn.Conflict, match="fdn config rollback 1"):
            await ask(cluster[0], "rollback", author=author)
        assert config.now.batch == 1
        await ask(cluster[0], "rollback", author=author, release=1)
        assert config.now.batch == 5


def deploy_batch(node, value):
    tree = node._config_holder().tree
    read = tree._read_local
    tree._read_local = lambda schema: read(schema) | {"shop.batch": [LayerValue("file", value, "fdn.toml")]}
    tree.reload()
    tree.apply(tree.saved.state)


@pytest.mark.long
@pytest.mark.parametrize("author", ["healer", "ann"])
@virtual
async def test_a_drift_repair_lasts_until_the_local_values_agree(author):
    async with started() as (cluster, configs):
        deploy_batch(cluster[2], 4)
        await ask(cluster[0], "fix", author=author)
        deploy_batch(cluster[1], 4)
        await asyncio.sleep(80)
        assert {it.now.batch for it in configs} == {1}
        deploy_batch(cluster[0], 4)
        await until(lambda: {it.now.batch for it in configs} == {4}, timeout_s=15)
        await configs[0].set(batch=1)
        await asyncio.sleep(15)
        assert {it.now.batch for it in configs} == {1}


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("silent_s", [5, 10])
@virtual
async def test_a_drift_repair_ends_soon_after_a_silent_member_answers(silent_s, monkeypatch):
    async with started() as (cluster, configs):
        deploy_batch(cluster[2], 4)
        await ask(cluster[0], "fix")
        await asyncio.sleep(5)
        request_members = ConfigReplica.request_members

        async def miss(self, op, *arguments, **fields):
            """As if a member had restarted during the request, which leaves the peers as they were."""
            replies, missing = await request_members(self, op, *arguments, **fields)
            if op != "local":
                return replies, missing
            silent = next(iter(self.records()))
            return {name: it for name, it in replies.items() if name != silent}, {silent: "silent"}

        with monkeypatch.context() as patch:
            patch.setattr(ConfigReplica, "request_members", miss)
            deploy_batch(cluster[0], 4)
            deploy_batch(cluster[1], 4)
            await asyncio.sleep(silent_s)
            assert {it.now.batch for it in configs} == {1}
        await until(lambda: {it.now.batch for it in configs} == {4}, timeout_s=3)


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("number", [1, None])
@pytest.mark.parametrize("is_deployed", [True, False])
@virtual
async def test_a_rollback_does_not_make_a_drift_repair_last(number, is_deployed):
    async with started() as (cluster, configs):
        deploy_batch(cluster[2], 4)
        await ask(cluster[0], "fix")
        await configs[0].set(**{"timeout_s": 3} if is_deployed else {"batch": 2})
        before = configs[0].now
        if not is_deployed:
            await configs[0].rollback(number)
            assert {it.now.batch for it in configs} == {1}
        deploy_batch(cluster[0], 4)
        deploy_batch(cluster[1], 4)
        await until(lambda: {it.now.batch for it in configs} == {4})
        if is_deployed:
            await configs[0].rollback(number)
            assert (configs[0].now.batch, configs[0].now.timeout_s != before.timeout_s) == (4, True)


@pytest.mark.long
@virtual
async def test_a_drift_repair_outlasts_a_short_absence_of_the_differing_node():
    async with started() as (cluster, configs):
        deploy_batch(cluster[2], 4)
        await ask(cluster[0], "fix")
        await cluster[2].stop()
        for wait_s, layer in ((30, "cluster"), (60, "default")):
            await asyncio.sleep(wait_s)
            assert (await configs[0].explain("batch"))["layer"] == layer


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("verb", ["set", "override"])
@pytest.mark.parametrize(("more", "nodes"), [({}, ("n1",)), ({"batch": 2}, ("n1", "n2"))])
@virtual
async def test_a_change_names_the_node_whose_class_lacks_the_field(verb, more, nodes):
    async with Cluster(1) as cluster:
        old, _ = await deployed(cluster, batch=32)
        release = await getattr(old, verb)(limit=5, **more)
        assert release.nodes == nodes
        assert release.notes == ("n2 ignores deployed.limit, because its class has no such field",)
