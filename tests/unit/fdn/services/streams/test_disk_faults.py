"""Copies whose disks are damaged or go back in time, on in-process clusters with real files."""

import contextlib
import json
import shutil
from pathlib import Path

import pytest

import fdn
from fdn.testing import Cluster, until, virtual


def part(node):
    return node._parts.get("streaming")


async def kinds(node):
    return {it.kind for it in await node._parts.problems("data")}


async def payloads(node):
    with fdn.deadline(60):
        return [event.payload async for event in node.replay("s")]


async def publish(node, values):
    for value in values:
        with fdn.deadline(60):
            await node.publish("s", value, id=str(value))


async def roles(cluster, **policy):
    """Create the stream `s`, and return the names of its leader and its followers."""
    info = await cluster[0].streams.create("s", "s", copies=3, **policy)
    await publish(cluster[0], [0])
    await cluster.advance(1)
    return info.leader, *(name for name in info.holders if name != info.leader)


def back_up(node, folder, pattern="*"):
    """Copy files of a running node. Returns what writes them back in place, so that only `pattern` changes."""
    home = Path(node.settings.data_dir)
    files = {path: path.read_bytes() for path in home.rglob(pattern) if path.is_file() and path.suffix != ".origin"}

    def put_back(*, as_copy=False):
        Path(home, "streams.db-wal").unlink(missing_ok=True)
        for path, content in files.items():
            path.write_bytes(content)
        if as_copy:
            shutil.copytree(home, folder)
            shutil.rmtree(home)
            shutil.move(folder, home)

    return put_back


@pytest.mark.long
@pytest.mark.parametrize("evidence", ["mark", "origin", "row"])
@virtual
async def test_a_copy_that_has_gone_back_in_time_does_not_count_until_it_has_caught_up(evidence, tmp_path):
    async with Cluster(5, expect=5, consensus=fdn.settings.ConsensusSettings(voters_target=5)) as cluster:
        intact, older, absent = await roles(cluster)
        (reader,) = [it for it in cluster.nodes if it.name not in (intact, older, absent)][:1]
        for node in cluster.nodes:
            part(node)._lost_replicas = lambda fit: frozenset()
        put_back = back_up(cluster[older], tmp_path / "copy", "streams.db*" if evidence == "mark" else "streams.*")
        cluster.kill(absent)
        if evidence != "row":
            part(cluster[intact])._driver.replicas["s"]._record_commit = lambda *_: False
        await publish(cluster[intact], range(1, 20))
        await cluster.advance(2)
        cluster.kill(intact)
        cluster.kill(older)
        await cluster.advance(1)
        put_back(as_copy=evidence == "origin")
        await cluster.start(older)
        await cluster.start(absent)
        await cluster.advance(5)
        assert "stream_majority" in await kinds(cluster[older])
        assert f"it waits for {intact}" in (await cluster[older].streams.info("s")).problem
        await cluster.start(intact)
        assert await payloads(reader) == list(range(20))
        await cluster.advance(3)
        assert [await kinds(it) for it in cluster.nodes] == [set()] * 5


@virtual
async def test_a_replica_that_the_leader_contradicts_puts_its_events_aside_and_reports_it(tmp_path):
    async with Cluster(3, expect=3) as cluster:
        names = await roles(cluster)
        backups = [back_up(cluster[name], tmp_path) for name in names[1:]]
        for history in ("first", "second"):  # each history is epoch 2
            for name in names[history == "second" :]:
                cluster.kill(name)
            await cluster.advance(1)
            if history == "second":
                cluster.kill(names[0])
                await cluster.advance(1)
                for put_back in backups:
                    put_back()
            for name in names[history == "second" :]:
                await cluster.start(name, join=[f"memory://{it}" for it in names])
            await publish(cluster[names[1]], [f"{history} {number}" for number in range(3)])
            await cluster.advance(3)
        await cluster.start(names[0])
        await cluster.advance(15)
        files = [file for it in cluster.nodes for file in part(it)._disk.incidents]
        aside = {json.loads(line)["id"] for file in files for line in file.read_text().splitlines()[1:]}
        assert len(aside) == 3
        assert len({*aside, *await payloads(cluster[0])}) == 7
        assert "stream_diverged" in {kind for it in cluster.nodes for kind in await kinds(it)}
        for file in files:
            file.unlink()
        await cluster.advance(3)
        assert [await kinds(it) for it in cluster.nodes] == [set()] * 3


@virtual
async def test_damage_on_the_leader_is_a_pause_for_readers():
    async with Cluster(3, expect=3) as cluster:
        leader, _, intact = await roles(cluster)
        await publish(cluster[0], range(1, 9))
        await cluster.advance(3)
        holder = part(cluster[leader])._driver
        await holder.disk.run(holder.disk.store._db.executescript, "UPDATE batches SET time = 1 WHERE last = 3")
        assert await payloads(cluster[intact]) == list(range(9))
        await until(lambda: not holder.leaders)
        assert (await cluster[intact].streams.info("s")).problem == f"the store of {leader} is damaged"
        assert "store_damaged" in await kinds(cluster[leader])


@pytest.mark.long
@virtual
async def test_a_leader_behind_a_blocked_port_is_replaced_and_deposes_nobody():
    async with Cluster(3, expect=3) as cluster:
        leader, follower, _ = await roles(cluster)
        blocked = part(cluster[leader])._messenger
        deliver = blocked._on_message
        blocked._on_message = lambda sender, message: sender == cluster[leader].id and deliver(sender, message)
        with fdn.deadline(15):
            await cluster[follower].publish("s", 1)
        info = await cluster[follower].streams.info("s")
        with contextlib.suppress(fdn.DeadlineExceeded), fdn.deadline(12):
            await cluster[leader].publish("s", 2)
        after = await cluster[follower].streams.info("s")
        assert (after.epoch, after.problem) == (info.epoch, f"{leader} does not answer on its events port")
        blocked._on_message = deliver
        await cluster.advance(4)
        assert (await cluster[follower].streams.info("s")).problem == ""


@pytest.mark.long
@virtual
async def test_compaction_bounds_the_groups_changes_and_a_returning_copy_gets_the_state():
    async with Cluster(3, expect=3) as cluster:
        leader, absent, _ = await roles(cluster, bytes_max="4KiB")
        cluster.kill(absent)
        led = part(cluster[leader])._driver.leaders["s"]
        for number in range(60):
            await led.write({"fdn.test": bytes(300), f"fdn.test/{number % 7}": b"%d" % number})
            await publish(cluster[leader], [number + 1] * (number % 10 == 0))
        await cluster.advance(3)
        await cluster.start(absent)
        await cluster.advance(4)
        for name in (leader, absent):
            disk = part(cluster[name])._disk
            cursor = await disk.run(disk.store._db.execute, "SELECT sum(length(changes) + length(events)) FROM batches")
            assert cursor.fetchone()[0] < 4096
            assert (await disk.run(disk.store.load, led.uid))[2] == led.state
        await cluster[leader].stop()
        assert await payloads(cluster[absent]) == [0, 1, 11, 21, 31, 41, 51]


@virtual
async def test_registers_and_counters_survive_an_older_file(tmp_path):
    async with Cluster(3) as cluster:

        def registers(name):
            return cluster[name].quorum("r", replicas=["n1", "n2", "n3"])

        await registers("n1").write("key", "old")
        await cluster["n2"].eventual.counter("c").add(1)
        await cluster.advance(1)
        put_back = back_up(cluster["n2"], tmp_path, "copies.sqlite*")
        cluster.kill("n3")
        await registers("n1").write("key", "new")
        await cluster["n2"].eventual.counter("c").add(10)
        await cluster.advance(1)
        for name in ("n1", "n2"):
            cluster.kill(name)
        await cluster.advance(1)
        put_back()
        await cluster.start("n2")
        await cluster.start("n3")
        await cluster["n2"].eventual.counter("c").add(100)
        with pytest.raises(fdn.NoQuorum, match="gone back in time"):
            await registers("n3").read("key")
        await cluster.start("n1")
        await cluster.advance(12)
        cluster.kill("n1")
        assert (await registers("n3").read("key")).value == b"new"
        assert await cluster["n3"].eventual.counter("c").value() == 111
