"""Clusters in one loop: what befalls their nodes, and that a seed tells the whole story."""

import asyncio
import gc
import os
import subprocess
import sys
import weakref
from pathlib import Path

import pytest

import fdn
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.rules import Rule
from fdn.testing import Cluster, until, virtual

app = fdn.App()


@app.service("who")
def who(context: fdn.Context) -> str:
    return context.node


_ended: list[str] = []


@app.service("wait")
async def wait(context: fdn.Context) -> None:
    try:
        await asyncio.sleep(3600)
    finally:
        _ended.append(context.node)


def statuses(node: fdn.Node) -> list[str]:
    return [member.status for member in node.members()]


@virtual
async def test_nodes_see_each_other_and_serve():
    async with Cluster(3, app=app) as cluster:
        assert [node.name for node in cluster.nodes] == ["n1", "n2", "n3"]
        assert await cluster[0].call("who@n3") == "n3"
        assert cluster["n2"] is cluster[1]
        with pytest.raises(KeyError, match="no node is named 'n9'; there are n1, n2, n3"):
            cluster["n9"]
    assert [node.offers() for node in cluster.nodes]


@virtual
async def test_more_nodes_and_settings_of_their_own():
    other = fdn.App()
    other.service("other")(lambda: "here")
    async with Cluster(1, app=[app], calls=fdn.settings.CallSettings(timeout_s=1)) as cluster:
        await cluster.start("extra", other)
        await cluster.start()
        await cluster.settle()
        assert [node.name for node in cluster.nodes] == ["n1", "extra", "n3"]
        assert await cluster[0].call("other") == "here"
        assert {await cluster[0].call("who") for _ in range(6)} == {"n1", "n3"}
        with pytest.raises(fdn.DeadlineExceeded):
            await cluster[0].call("wait@n3")
        assert cluster[2].settings.calls.timeout_s == 1


@virtual
async def test_a_killed_node_is_dead_and_comes_back_as_the_same_member():
    async with Cluster(3, app=app) as cluster:
        first, _, third = cluster.nodes
        del _ended[:]
        calling = asyncio.create_task(first.call("wait@n3", timeout=60))
        await cluster.advance(0.1)
        cluster.kill(2)
        with pytest.raises(fdn.Unreachable):
            await calling
        await until(lambda: _ended == ["n3"])
        await until(lambda: statuses(first) == ["alive", "alive", "dead"])
        with pytest.raises(AssertionError, match="n3 was killed before"):
            cluster.kill("n3")
        again = await cluster.start("n3")
        assert again is cluster[2]
        assert again is not third
        assert again.id == third.id
        await cluster.settle()
        assert await first.call("who@n3") == "n3"
        assert statuses(first) == ["alive"] * 3


@virtual
async def test_a_stopped_node_has_left_and_may_start_again():
    async with Cluster(2) as cluster:
        await cluster[1].stop()
        await until(lambda: statuses(cluster[0]) == ["alive", "left"])
        await cluster.start(1)
        await cluster.settle()


@virtual
async def test_a_partition_and_its_end():
    async with Cluster(4) as cluster:
        cluster.partition({0, "n2"}, {2}, {cluster[3]})
        await until(lambda: statuses(cluster[2]) == ["dead", "dead", "alive", "dead"])
        cluster.heal()
        await cluster.settle()
        cluster.partition({0, 1})
        await until(lambda: statuses(cluster[0])[2:] == ["dead", "dead"])
        await until(lambda: statuses(cluster[3])[:2] == ["dead", "dead"])
        assert statuses(cluster[2])[2:] == ["alive", "alive"]
        cluster.heal()
        await cluster.settle()


@virtual
async def test_one_cable():
    async with Cluster(2) as cluster:
        cluster.cut(0, 1)
        await until(lambda: statuses(cluster[1]) == ["dead", "alive"])
        cluster.heal(0, 1)
        await cluster.settle()


@virtual
async def test_a_cluster_that_cannot_begin_leaves_nothing():
    with pytest.raises(fdn.ConfigError):
        await Cluster(2, cluster="no good").__aenter__()


@virtual
async def test_nodes_are_stopped_however_the_block_ends():
    cluster = Cluster(2)

    async def fail() -> None:
        async with cluster:
            cluster.kill(1)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    with pytest.raises(fdn.Error, match="stopped"):
        await cluster[0].call("who")


STORY = """
import asyncio, fdn
from fdn.testing import Cluster, virtual

@virtual
async def story():
    lines = []
    async with Cluster(5, seed={seed}) as cluster:
        begun = asyncio.get_running_loop().time()

        async def follow(node):
            async for fact in node.facts():
                lines.append((round(fact.at - begun, 6), node.name, type(fact).__name__, getattr(fact, "node", "")))

        following = [asyncio.create_task(follow(node)) for node in cluster.nodes]
        cluster.partition({{0, 1}})
        await cluster.advance(20)
        cluster.heal()
        await cluster.settle()
        cluster.kill(4)
        await cluster.advance(20)
        for task in following:
            task.cancel()
    print(*lines, sep="\\n")

story()
"""


def told(seed: int, hash_seed: str) -> str:
    root = Path(fdn.__file__).parents[1]
    done = subprocess.run(
        [sys.executable, "-c", STORY.format(seed=seed)],
        env={**os.environ, "PYTHONPATH": str(root), "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.long
def test_a_seed_replays_the_whole_run():
    story = told(42, "1")
    assert len(story.splitlines()) > 20
    assert told(42, "2") == story
    assert told(43, "1") != story


@virtual
async def test_nodes_with_keys_keep_the_rules(tmp_path: Path):
    def issue(folder: str, *names: str) -> KeyFolder:
        keys = KeyFolder(tmp_path / folder)
        keys.init()
        for name in names:
            keys.issue(AuthorizedKey("node", name, f"{folder} {name}".encode().ljust(32)), bytes(32))
        return keys

    keys, others = issue("keys", "n1", "n2", "n3"), issue("others", "n1", "n3")
    keys.set_rule(Rule("deny", "n2", "call", "who"))
    async with Cluster(app=app) as cluster:
        one, two = [await cluster.start(name, key_file=str(keys.path / f"{name}.key")) for name in ("n1", "n2")]
        await cluster.settle()
        assert await one.call("who@n2") == "n2"
        with pytest.raises(fdn.Denied, match="deny n2 call who"):
            await two.call("who@n1")
        for stranger in (str(others.path / "n3.key"), ""):
            with pytest.raises(fdn.Error, match="let our key in"):
                await cluster.start("n3", key_file=stranger)
        await cluster.start("n3", key_file=str(keys.path / "n3.key"))
        await cluster.settle()
        assert await cluster["n3"].call("who@n1") == "n1"


@virtual
async def test_a_client_with_a_key_learns_that_the_nodes_have_none(tmp_path: Path):
    keys = KeyFolder(tmp_path)
    keys.init()
    keys.issue(AuthorizedKey("node", "n1", b"n1".ljust(32)), bytes(32))
    keys.issue(AuthorizedKey("client", "shop", b"shop".ljust(32)), bytes(32))
    async with Cluster(1) as cluster:
        with pytest.raises(fdn.Unreachable, match="runs without keys"):
            await cluster.client(key_file=str(tmp_path / "shop.key"), reconnect=False).connect()


@pytest.mark.long
@virtual
async def test_a_week_is_skipped_with_every_timer_and_expiry_at_its_time():
    app, runs = fdn.App(), []

    @app.every(cron="30 4 * * mon-fri", singleton=True)
    async def report(node: fdn.Node) -> None:
        began = cluster.now
        await asyncio.sleep(2)
        runs.append(f"{began:%a %H:%M:%S} {await node.kv.get('k', returns=str)}")

    @app.every("2d")
    def tidy() -> None:
        runs.append(f"{cluster.now:%a %H:%M}")

    async with Cluster(3, app=app) as cluster, cluster[1].lock("held") as lock:
        await cluster[0].kv.put("k", "v", ttl="3d")
        await cluster.skip(to="4:29")
        assert (runs, f"{cluster.now:%H:%M:%S}") == ([], "04:29:00")
        with pytest.raises(fdn.BadRequest, match=r"call skip\(345600\)"):
            await cluster.advance("4d")
        await cluster.skip("4d")
        await cluster.skip(to="2026-01-05 04:31")
        assert runs == ["Thu 04:30:00 v", "Fri 04:30:00 v", *["Sat 00:00"] * 3, *["Mon 00:00"] * 3, "Mon 04:30:00 None"]
        await cluster[1].kv.put("still", "held", guard=lock)
        for wrong in ({}, {"to": "noon"}, {"to": "2025-01-01"}, {"seconds": -1}):
            with pytest.raises(fdn.BadRequest):
                await cluster.skip(**wrong)


@virtual
async def test_a_restart_frees_the_former_node():
    async with Cluster(2) as cluster:
        former = weakref.ref(cluster[1])
        cluster.kill(1)
        await cluster.start(1)
        await cluster.advance(120)
        gc.collect()
        assert former() is None
