"""A joining node fetches the pushed keys, but neither its start nor its clients wait long for them."""

import asyncio
import contextlib
import shutil

import pytest

import fdn
from fdn.keys.authorized import Authorized
from fdn.keys.key_files import read_authorized, write_authorized
from fdn.keys.rules import Rule
from fdn.testing import Cluster, until, virtual
from tests.integration.node.keyed import Keys


@pytest.fixture
def keys(tmp_path):
    return Keys(tmp_path / "keys")


def image_of(keys, name):
    """Copy the key folder as it is now, and return the path of a key in the copy."""
    return shutil.copytree(keys.path, keys.path.parent / f"image-{name}") / f"{name}.key"


async def push(cluster, keys):
    client = cluster.client(cluster[0], key_file=keys.of("n1"))
    return await client.call("fdn.keys.put", str(keys.authorized()), channel="coordination")


@virtual
async def test_a_node_whose_seed_is_down_welcomes_a_client_within_a_second(keys):
    async with Cluster(0) as cluster:
        starting = asyncio.create_task(cluster.start("n2", key_file=keys.of("n2"), join=["memory://n1"]))
        await asyncio.sleep(0.1)  # the node listens
        try:
            async with cluster.client("n2", key_file=keys.of("shop"), timeout=1):
                assert not starting.done()
        finally:
            with contextlib.suppress(fdn.Unreachable):
                await starting


@virtual
async def test_an_outdated_worker_starts_soon_without_a_majority(keys):
    keys.make("n4")
    image = image_of(keys, "n4")
    async with Cluster(0) as cluster:
        for name in ("n1", "n2", "n3"):
            await cluster.start(name, key_file=keys.of(name), data_dir=str(keys.path.parent / name))
        await cluster[0].kv.put("color", "red")
        await asyncio.sleep(30)  # all three nodes become voters
        await push(cluster, keys)
        for node in (cluster[1], cluster[2]):
            cluster.kill(node)
        await asyncio.sleep(30)
        async with asyncio.timeout(2):
            await cluster.start("n4", key_file=str(image), stateless=True)


@virtual
async def test_a_worker_that_may_not_administer_gets_the_pushed_set_without_a_refusal(keys, caplog):
    keys.set_rule(Rule.parse("deny n2 admin >"))
    image = image_of(keys, "n2")
    async with Cluster(0) as cluster:
        await cluster.start("n1", key_file=keys.of("n1"))
        keys.revoke("shop")
        await push(cluster, keys)
        await cluster.start("n2", key_file=str(image), stateless=True)
        assert not read_authorized(image.parent).entries_of("shop")
        assert "may not" not in caplog.text


@virtual
async def test_a_members_absurd_revision_does_not_stop_a_revocation(keys):
    images = {name: image_of(keys, name) for name in ("n1", "n2", "n3")}
    found = keys.authorized()
    write_authorized(images["n2"].parent, Authorized(found.entries, 10**18 - 1, found.rules.all))
    async with Cluster(0) as cluster:
        for name, image in images.items():
            await cluster.start(name, key_file=str(image), stateless=name != "n1")
        keys.revoke("shop")
        assert await push(cluster, keys) == 1
        await until(lambda: not read_authorized(images["n3"].parent).entries_of("shop"))


@pytest.mark.parametrize(("act", "is_added_early"), [("admin topology.set", True), ("subscribe pay.>", False)])
@virtual
async def test_only_a_rule_on_declarations_postpones_them_until_after_the_join(keys, act, is_added_early):
    keys.set_rule(Rule.parse(f"deny @node {act}"))
    app = fdn.App()
    app.subscribe("ev.web")(lambda event: None)
    async with Cluster(0) as cluster:
        starting = asyncio.create_task(cluster.start("n2", app, key_file=keys.of("n2"), join=["memory://n1"]))
        await asyncio.sleep(1)
        patterns = [it.pattern for it in cluster["n2"]._events.interests()]
        with pytest.raises(fdn.Unreachable):
            await starting
        assert ("ev.web" in patterns) is is_added_early
