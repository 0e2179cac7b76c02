"""Only a disk stores: a member without one gets no vote beside a disk, and a cluster without one refuses to store."""

import asyncio
import time
from pathlib import Path

import pytest

import fdn
from fdn.services.partitions.requests import ListPartitions
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual

QUICK = ConsensusSettings(stable_s=1)
app = fdn.App("shop")


class Shop(fdn.Config):
    batch: int = 16


@app.task
async def double(number: int) -> int:
    return 2 * number


@app.actor("till")
class Till:
    state: int = 0

    async def add(self, cents: int) -> int:
        self.state += cents
        return self.state


async def never():
    raise AssertionError("the work has run")


STORED_WRITES = {
    "key": lambda it: it.kv.put("key", "value"),
    "expiring key": lambda it: it.kv.put("key", "value", ttl=60),
    "second branch": lambda it: it.kv.txn(otherwise=[fdn.Put("key", b"value")]),
    "counter": lambda it: it.counter("visits").add(),
    "sequence": lambda it: it.sequence("invoices").next(),
    "once": lambda it: it.once("migration", never),
    "queue item": lambda it: it.queue("jobs").put(b"job"),
    "register": lambda it: it.quorum("carts", ["n1", "n2", "n3"]).write("cart", b"full"),
    "CRDT": lambda it: it.eventual.counter("visits").add(),
    "release": lambda it: it.config(Shop).set(batch=4),
    "task": lambda it: it.submit(double, 2),
    "actor": lambda it: it.actor(Till, "one").add(5),
}


def holders(node):
    return sorted(it.name for it in node.members() if it.status == "alive" and it.raft_status and it.raft_status.role)


async def start_in_default_folder(cluster, name, **settings):
    start = fdn.Node.start

    async def start_as_command(node):
        node._has_default_folder = True
        await start(node)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fdn.Node, "start", start_as_command)
        return await cluster.start(name, **settings)


@virtual
async def test_a_cluster_without_a_disk_refuses_each_stored_write_at_once():
    async with Cluster(3, app=app, data_dir="") as cluster, cluster.client() as client:
        await cluster[0].kv.get("key")
        for name, write in STORED_WRITES.items():
            for writer in (cluster[0], cluster[2], client):
                with pytest.raises(fdn.ConfigError, match="data_dir") as refusal:
                    async with asyncio.timeout(1):
                        await write(writer)
                assert not refusal.value.facts.get("maybe_carried_out"), name
        assert not await cluster[1].kv.list("")
        assert not await cluster[1].tasks.list()


@virtual
async def test_a_cluster_without_a_disk_coordinates_and_outlives_a_crash():
    async with Cluster(3, data_dir="", expect=3) as cluster:
        await cluster[1].kv.put("workers/n2", "here", ephemeral=True)
        assert await cluster[1].latch("start", 2).count_down() == 1
        cluster.kill("n1")
        async with cluster[1].lock("oven", timeout=30), cluster[2].semaphore("pool", 2):
            assert await cluster[2].latch("start", 2).count_down() == 0
            assert (await cluster[2].kv.get("workers/n2")).value == b"here"
        await cluster.start("n4", expect=0)
        await until(lambda: holders(cluster[1]) == ["n2", "n3", "n4"], timeout_s=30)


def test_the_tokens_of_a_cluster_without_a_disk_exceed_those_before_its_restart():
    async def first_token():
        async with fdn.Node() as node, node.lock("oven") as held:
            return held.token

    began_us = time.time() * 1e6
    tokens = [asyncio.run(first_token()) for _ in range(2)]
    assert began_us < tokens[0] < tokens[1] < 2**53


@virtual
async def test_a_lone_node_without_a_disk_refuses_a_schedule():
    nightly = fdn.App("nightly")
    nightly.task(name="report", every="1d")(lambda: None)
    async with Cluster(data_dir="") as cluster:
        with pytest.raises(fdn.ConfigError, match=r"schedule of task 'report'.*data_dir"):
            await cluster.start("n1", nightly)


@pytest.mark.parametrize("expect", [0, 3])
@pytest.mark.parametrize("order", [("stored", "a", "b"), ("a", "b", "stored")], ids=["disk first", "disk last"])
@pytest.mark.parametrize("end", ["kill", "stop"])
@virtual
async def test_each_acknowledged_write_outlives_the_members_without_a_disk(end, order, expect):
    async with Cluster(app=app, consensus=QUICK, expect=expect) as cluster:
        for name in order:
            await cluster.start(name, **({} if name == "stored" else {"data_dir": ""}))
            if name == "b" and not expect:
                await (await cluster[name].lock("early").acquire()).release()
        await cluster.settle()
        writer = cluster["a"]
        task = await writer.submit(double, 2, after=3600)
        await writer.actor(Till, "one").add(5)
        await writer.eventual.counter("visits").add()
        await writer.kv.put("key", "kept")
        for name in order:
            cluster.kill(name) if end == "kill" else await cluster[name].stop()
        node = await cluster.start("stored", join=[])
        assert (await node.kv.get("key", timeout=20)).value == b"kept"
        assert (await node.tasks.get(task.id)).state == "scheduled"
        assert await node.actor(Till, "one").add(0) == 5
        assert await node.eventual.counter("visits").value() == 1


@pytest.mark.parametrize("disks", [1, 2])
@virtual
async def test_a_member_without_a_disk_gets_no_vote_beside_one(disks):
    async with Cluster(disks, consensus=QUICK) as cluster:
        for name in ("a", "b"):
            await cluster.start(name, app, data_dir="")
        await cluster["a"].kv.put("key", "kept")
        await cluster.advance(6)
        assert holders(cluster[0]) == ["n1", "n2"][:disks]


@virtual
async def test_a_default_folder_keeps_what_it_holds_and_gets_nothing_beside_a_stated_one():
    async with Cluster(app=app, consensus=QUICK) as cluster:
        first = await start_in_default_folder(cluster, "first")
        assert await (await first.submit(double, 1)).result() == 2
        await cluster.start("stated")
        await cluster.settle()
        await start_in_default_folder(cluster, "late")
        await cluster.start("notebook", data_dir=":temp:")
        await cluster.advance(40)
        await first.streams.create("orders", ["orders.>"])
        assert holders(first) == ["first", "stated"]
        assert {tuple(it.holders) for it in await first._parts.respond("partitions", ListPartitions())} == {
            ("first", "stated")
        }
        assert list((await first.streams.info("orders")).holders) == ["stated"]


@virtual
async def test_temporary_folders_store_and_leave_nothing_behind(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with Cluster(3, app=app, data_dir=":temp:") as cluster:
        folders = [Path(node.settings.data_dir) for node in cluster.nodes]
        await cluster[0].kv.put("key", "kept")
        await until(lambda: len(holders(cluster[0])) == 3)
        assert all(it.is_dir() for it in folders)
        for name in ("n1", "n2"):  # these nodes never return, so they give up their votes
            await cluster[name].stop()
        assert (await cluster["n3"].kv.get("key")).value == b"kept"
    assert not [it for it in (*folders, *tmp_path.iterdir()) if it.exists()]


@pytest.mark.parametrize(("count", "folder"), [(1, "default"), (3, "default"), (1, "temporary")])
@virtual
async def test_the_locks_of_members_without_disks_outlive_passing_disks(count, folder, tmp_path):
    async with Cluster(3, data_dir="") as cluster:
        held = await cluster[0].lock("oven").acquire()

        async def start(name):
            if folder == "default":
                return await start_in_default_folder(cluster, name, data_dir=str(tmp_path / name))
            return await cluster.start(name, data_dir=":temp:")

        names = [f"passing{number}" for number in range(count)]
        for _ in range(2):
            passing = [await start(name) for name in names]
            await until(lambda: holders(cluster[0]) == names)
            for node in passing:
                await node.stop()
            async with cluster[1].lock("sink", timeout=5):
                assert await cluster[2].lock("oven").try_acquire() is None
        await held.release()
    assert not [*tmp_path.glob("*/consensus")]


@virtual
async def test_a_default_folder_with_stored_data_keeps_its_vote_at_its_stop(tmp_path):
    async with Cluster(2, data_dir="") as cluster:
        await start_in_default_folder(cluster, "disk", data_dir=str(tmp_path))
        await cluster[0].kv.put("key", "kept")
        for name in ("disk", "n1", "n2"):
            await cluster.stop(name)
        assert (await (await cluster.start("disk", join=[])).kv.get("key")).value == b"kept"


@pytest.mark.parametrize("other", ["default", "temporary", "temporary founder"])
@virtual
async def test_a_stopping_stated_folder_leaves_no_vote_to_a_worse_one(other):
    async with Cluster(consensus=QUICK) as cluster:
        if other == "temporary founder":
            await (await cluster.start("other", data_dir=":temp:")).kv.get("key")
        stated = await cluster.start("stated")
        if other == "default":
            await start_in_default_folder(cluster, "other")
        elif other == "temporary":
            await cluster.start("other", data_dir=":temp:")
        await stated.kv.put("key", "kept")
        await cluster.advance(6)
        await stated.stop()
        cluster.kill("other")
        assert (await (await cluster.start("stated", join=[])).kv.get("key")).value == b"kept"
