"""The faults of `Cluster`, and `under_faults`."""

import asyncio
import contextlib
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

import fdn
from fdn.consensus.storage.database import open_database
from fdn.consensus.storage.files import replace_file
from fdn.testing import Cluster, under_faults, until, virtual
from fdn.testing.nemesis import Nemesis
from fdn.transports.offload import offload


def folder_of(node):
    return Path(node.settings.data_dir)


@virtual
async def test_a_crash_keeps_synced_files_and_loses_the_rest():
    async with Cluster(1) as cluster:
        folder = folder_of(cluster[0])
        replace_file(folder / "synced", b"kept" * 1000)
        for number in range(8):
            (folder / f"unsynced-{number}").write_bytes(b"lost" * 1000)
        cluster.crash(0)
        await cluster.start(0)
        assert (folder / "synced").read_bytes() == b"kept" * 1000
        left = {file.read_bytes() for file in folder.glob("unsynced-*")}
        assert b"" in left
        assert any(b"lost" in content and b"\0" * 512 in content for content in left)


@virtual
async def test_a_crash_keeps_each_file_that_was_synced_under_one_temporary_name():
    async with Cluster(1) as cluster:
        files = {folder_of(cluster[0]) / f"snapshot.{number}": b"%d" % number * 8000 for number in range(3)}
        for file, content in files.items():
            replace_file(file, content)
        cluster.crash(0)
        await cluster.start(0)
        assert [file.name for file, content in files.items() if file.read_bytes() != content] == []


@virtual
async def test_a_simulated_disk_keeps_no_copy_of_a_deleted_file():
    async with Cluster(1) as cluster:
        for number in range(1, 6):
            replace_file(file := folder_of(cluster[0]) / f"snapshot.{number}", bytes(100_000 + number))
            file.unlink()
        assert {len(it) for it in cluster._machine(0).disk.synced.values() if len(it) > 100_000} == {100_005}


@pytest.mark.parametrize(("synchronous", "rows"), [(None, [1]), ("OFF", [])])
@virtual
async def test_a_crash_tears_the_commit_in_progress_and_keeps_only_synced_commits(synchronous, rows, monkeypatch):
    if synchronous:
        monkeypatch.setattr("fdn.consensus.storage.database._DURABLE", ("journal_mode=WAL", "synchronous=OFF"))
    async with Cluster(1) as cluster:
        path, machine = folder_of(cluster[0]) / "own.db", cluster._machine(0)
        database = open_database(path)
        database.execute("CREATE TABLE rows (number)")
        database.execute("INSERT INTO rows VALUES (1)")
        cluster.slow_disk(0, 1.0)
        writing = machine.call(offload, database.execute, "INSERT INTO rows VALUES (2)")
        await asyncio.sleep(0.1)
        cluster.crash(0)
        await writing
        await cluster.start(0)
        found = []
        with contextlib.suppress(sqlite3.DatabaseError), contextlib.closing(open_database(path)) as database:
            found = [number for (number,) in database.execute("SELECT * FROM rows")]
        assert found == rows
        assert machine.disk.torn_writes or synchronous


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("after_s", [0.0, 0.001, 0.02, 0.2])
@virtual
async def test_a_node_that_crashes_while_it_stops_and_starts_keeps_its_data(after_s):
    cluster = Cluster(3)
    cluster.use_latencies()
    async with cluster:
        await cluster[1].kv.put("key", "value")
        for change in (cluster.stop, cluster.start):
            changing = asyncio.create_task(change("n2"))
            await asyncio.sleep(0)
            await until(lambda: cluster.is_up("n2") or changing.done())  # noqa: B023
            await asyncio.sleep(after_s)
            if cluster.is_up("n2"):
                cluster.crash("n2")
            await asyncio.gather(changing, return_exceptions=True)
        node = await cluster.start("n2")
        assert (await node.kv.get("key")).value == b"value"


@virtual
async def test_a_crashed_handler_does_not_go_on_after_its_sleep():
    app, steps = fdn.App(), []

    @app.service("work")
    async def work() -> None:
        steps.append("began")
        await asyncio.sleep(0.2)
        steps.append("ended")

    async with Cluster(1, app=app) as cluster:
        calling = asyncio.create_task(cluster.client().call("work"))
        await until(lambda: steps)
        cluster.crash(0)
        await asyncio.gather(calling, cluster.advance(5), return_exceptions=True)
        assert steps == ["began"]


@virtual
async def test_a_paused_node_runs_nothing_while_the_others_go_on():
    app, ticks = fdn.App(), []

    @app.every(1)
    async def tick(node: fdn.Node) -> None:
        ticks.append(node.name)

    async with Cluster(3, app=app) as cluster:
        cluster.pause("n3")
        ticks.clear()
        await cluster.advance(60)
        assert set(ticks) == {"n1", "n2"}
        assert cluster[0].members()[2].status == "dead"
        cluster.resume("n3")
        await cluster.settle()
        await until(lambda: "n3" in ticks)


@virtual
async def test_each_node_has_its_own_wall_clock():
    async with Cluster(2) as cluster:
        cluster.set_clock("n2", behind="1h")
        times = [(await cluster[0].ask(name, "fdn.node.info"))["time"] for name in ("n1", "n2")]
        assert times == [cluster.now.timestamp(), pytest.approx(cluster.now.timestamp() - 3600)]


@pytest.mark.parametrize("harm", [Cluster.fill_disk, Cluster.fail_disk])
@virtual
async def test_a_broken_disk_acknowledges_nothing_until_its_repair(harm):
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("key", "old")
        harm(cluster, 0)
        with pytest.raises(fdn.Error):
            await cluster[0].kv.put("key", "new", timeout=5)
        cluster.crash(0)
        cluster.heal_disk(0)
        node = await cluster.start(0)
        assert (await node.kv.get("key")).value == b"old"


@virtual
async def test_directories_can_be_put_back_damaged_and_wiped():
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("key", "old")
        copy, member = cluster.copy_directory(0), cluster[0].id
        await cluster[0].kv.put("key", "new")
        with pytest.raises(fdn.BadRequest, match="n1 runs"):
            await cluster.put_back(0, copy)
        cluster.crash(0)
        await cluster.put_back(0, copy)
        assert (await (await cluster.start(0)).kv.get("key")).value == b"old"
        await cluster.stop(0)
        before = cluster.copy_directory(0)
        (damaged,) = cluster.flip_bits(0)
        assert (int.from_bytes(before[damaged]) ^ int.from_bytes(damaged.read_bytes())).bit_count() == 1
        await cluster.wipe(0)
        node = await cluster.start(0)
        assert node.id != member
        assert await node.kv.get("key") is None


@virtual
async def test_a_crash_undoes_neither_flipped_bits_nor_the_sync_before_them():
    async with Cluster(1) as cluster:
        file = folder_of(cluster[0]) / "note"
        replace_file(file, b"synced under another name")
        assert file in cluster.flip_bits(0, 100)
        damaged = file.read_bytes()
        cluster.crash(0)
        assert cluster.copy_directory(0)[file] == damaged


@virtual
async def test_the_nemesis_knows_of_a_stream_whose_metadata_record_is_in_flight():
    async with Cluster(3) as cluster:
        await cluster[0].streams.create("first", "first.>")
        nemesis = Nemesis(cluster, [])
        assert not nemesis._is_declaring()
        cluster.crash(1)
        cluster.crash(2)
        creating = asyncio.create_task(cluster[0].streams.create("second", "second.>"))
        await until(nemesis._is_declaring)
        creating.cancel()


@virtual
async def test_links_of_nodes_and_clients_fail():
    app, calls = fdn.App(), []

    @app.service("note")
    async def note(text: str) -> None:
        calls.append(text)

    async with Cluster(1, app=app) as cluster:
        client, loop = cluster.client(), asyncio.get_running_loop()
        await client.call("note", "connected")
        cluster.cut(0, client, one_way=True)
        with pytest.raises(fdn.DeadlineExceeded):
            await client.call("note", "unanswered", timeout=1)
        cluster.cut(client, 0)
        with pytest.raises(fdn.DeadlineExceeded):
            await client.call("note", "lost", timeout=1)
        cluster.disconnect(client, 0)
        cluster.heal()
        await cluster.advance(5)
        assert calls == ["connected", "unanswered"]
        await client.call("note", "connected")
        for harm in (lambda: cluster.slow(client, 0, "200ms"), lambda: cluster.lossy(client, 0, 0.3)):
            harm()
            began_at = loop.time()
            for _ in range(5):
                await client.call("note", "late", timeout=60)
            assert loop.time() - began_at >= 0.2
            cluster.heal()


@virtual
async def test_the_pause_before_a_retransmission_stops_doubling():
    async with Cluster(2) as cluster:
        cluster.lossy(0, 1, 0.5)
        delays_s = [cluster.network.latency_s("n1", "n2") for _ in range(10_000)]
        cluster.heal()
    assert 5 < max(delays_s) < 25  # about 13 losses in a row, which doubling would turn into half an hour


def test_a_failing_seed_names_its_one_fault_and_replays():
    @virtual
    async def no_node_is_down():
        async with Cluster(1) as cluster:
            cluster.client()
            for _ in range(50):
                await asyncio.sleep(0.1)
                assert cluster.is_up("n1"), cluster.now

    kinds = ("crash", "client_cut")
    with pytest.raises(AssertionError) as first:
        under_faults(kinds=kinds, duration=5)(no_node_is_down)()
    head, fault, replay = first.value.__notes__[0].splitlines()
    seed, number = int(head.split()[1]), int(fault.split(":")[0])
    assert "crash of n1" in fault
    assert replay == f"replay it with seed={seed}, only=[{number}] in @under_faults"
    with pytest.raises(AssertionError) as again:
        under_faults(kinds=kinds, duration=5, seed=seed, only=[number])(no_node_is_down)()
    assert str(again.value) == str(first.value)


def test_a_run_without_faults_does_not_pass_for_one_with_faults():
    with pytest.raises(fdn.BadRequest, match="'crush' is not a kind"):
        under_faults(kinds=["crush"])
    with pytest.raises(fdn.BadRequest, match="entered no cluster"):
        under_faults()(virtual(lambda: asyncio.sleep(0)))()

    async def too_short():
        async with Cluster(1):
            pass

    with pytest.raises(fdn.BadRequest, match="met no fault"):
        under_faults(seeds=2)(too_short)()


@virtual
async def test_recover_ends_the_tests_own_faults():
    async with Cluster(3) as cluster:
        cluster.partition("n1", "n2")
        cluster.fill_disk("n2")
        for _ in range(2):
            cluster.crash("n3")
            cluster.pause("n3")
        await cluster.advance(20)
        await cluster.recover()
        await cluster[2].kv.put("key", "value")


_PRINTS_IDS = """
import fdn
from fdn.testing import Cluster, virtual

app = fdn.App()

@app.task()
async def work(node: fdn.Node) -> str:
    return node.name

@virtual
async def main():
    async with Cluster(3, app=app, seed=7) as cluster:
        client = cluster.client()
        task = await client.submit("work")
        cluster.crash(0)
        print(client.id, task.id, await task.result(), cluster.now)

main()
"""


@pytest.mark.long
def test_a_seed_gives_the_same_ids_and_times_in_another_process():
    def run(hash_seed):
        environment = os.environ | {"PYTHONHASHSEED": hash_seed}
        return subprocess.check_output([sys.executable, "-c", _PRINTS_IDS], env=environment, timeout=120)

    assert run("1") == run("2")


@virtual
async def test_a_node_that_repeats_its_boot_generation_at_once_gets_a_member_list(caplog):
    async with Cluster(3) as cluster:
        copy = cluster.copy_directory(2)
        await cluster.stop(2)
        await cluster.start(2)
        cluster.crash(2)
        await cluster.put_back(2, copy)
        node = await cluster.start(2)
        assert len(node.members()) == 3
        assert "no member list" not in caplog.text
