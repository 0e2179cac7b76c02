"""Backups of in-process clusters in virtual time, restored into other clusters."""

import asyncio
import contextlib
import inspect
import itertools
import tracemalloc

import pytest

import fdn
from fdn.parts import PARTS, resolve
from fdn.runtime.parts.backup_hooks import PartBackup, is_named
from fdn.services.backup import requests
from fdn.services.backup.backup_schedule import BackupSchedule
from fdn.services.backup.commands.restore_command import _pattern
from fdn.services.backup.file_format import RecordParser
from fdn.testing import Cluster, until, virtual
from tests.doubles.upgrades import restart_unconfirmed


class Shop(fdn.Config):
    limit: int = 1


async def ask(node, request):
    return request.read_reply(await node.ask(node.id, request.NAME, request.to_payload(), timeout=120))


async def backed_up(node, pause_s=0.0):
    id, blocks = await ask(node, requests.BeginBackup()), []
    while block := (await ask(node, requests.ReadBackup(id, sum(map(len, blocks)))))[0]:
        blocks.append(block)
        await asyncio.sleep(pause_s)
    await ask(node, requests.EndBackup(id, "a.fdn", 1))
    return blocks


async def restored(node, blocks, *, stop_after=None, **options):
    parser, offset = RecordParser(), 0
    parser.feed(b"".join(blocks))
    id = await ask(node, requests.BeginRestore(parser.manifest(), "a.fdn", **options))
    for block in blocks[:stop_after]:
        await ask(node, requests.WriteRestore(id, offset, block))
        offset += len(block)
    return None if stop_after is not None else await ask(node, requests.FinishRestore(id))


async def events_of(node, pattern="orders.>"):
    return [(event.sequence, event.at, event.payload) async for event in node.replay(pattern)]


async def problem_ids(node):
    return {it.id: it.level for it in await node.problems.ls()}


def shop(runs):
    app = fdn.App("shop")

    @app.task(name="bill")
    async def bill(number: int) -> int:
        runs.append(number)
        return number * 2

    @app.workflow(name="ship")
    async def ship(number: int, flow: fdn.Flow) -> str:
        async def pack() -> None:
            runs.append("packed")

        await flow.step(pack)
        return await flow.signal("go")

    @app.actor("cart")
    class Cart:
        state: int = 0

        async def add(self, actor: fdn.ActorContext) -> int:
            self.state += 1
            actor.submit("bill", self.state)
            return self.state

        async def count(self) -> int:
            return self.state

    @app.child("crawler")
    async def crawler(me: fdn.ChildContext) -> None:
        runs.append(("child", me.run))
        await asyncio.Event().wait()

    return app, Cart, crawler


def test_every_part_that_stores_something_has_backup_hooks_or_a_reason():
    for part in PARTS:
        kind = resolve(part.module)
        uses_store = any(
            name in inspect.getsource(inspect.getmodule(kind)) for name in ("MetadataRecord", "FencedLease")
        )
        if part.stores or part.rows or hasattr(kind, "lead") or uses_store:
            assert bool(part.backup) != bool(part.no_backup), f"part {part.name} needs `backup` or `no_backup`"
        assert not part.backup or issubclass(resolve(part.backup), PartBackup)


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(("before", "after"), [(3, 1), (1, 3)])
@virtual
async def test_everything_returns_in_a_cluster_of_another_size_and_no_number_goes_back(before, after):
    runs = []
    app, cart, crawler = shop(runs)
    async with Cluster(before, app=app, expect=before) as old:
        node = old[0]
        await node.kv.put("limit", "10")
        await node.kv.put("brief", "1", ttl=600)
        await node.kv.put("mine", "1", ephemeral=True)
        await node.counter("visits").add(5)
        await node.sequence("invoices", block=1).next()
        for item in ("a", "b"):
            await node.queue("jobs").put(item)
        await node.eventual.counter("likes").add(7)
        await node.quorum("carts", ["n1"]).write("4711", b"tea")
        await node.config(Shop).set(limit=5)
        await node.streams.create("orders", "orders.>", events_max=4)
        for number in range(6):
            await node.publish("orders.new", number, id=f"order-{number}")
            await asyncio.sleep(1)
        await node.submit("ship", 1, id="parcel")
        await node.submit("bill", 21, id="later", after=3600)
        await node.actor(cart, "ann").add()
        await node.spawn(crawler)
        await until(lambda: "packed" in runs and 1 in runs and len(runs) == 3)
        events, blocks = await events_of(node), await backed_up(old[before - 1])
        async with node.lock("door") as held:
            token = held.token
        await node.publish("orders.new", "unsaved")
        invoice = await node.sequence("invoices", block=1).next()
    runs.clear()
    async with Cluster(after, app=app, expect=after, seed=1) as new:
        await new.skip(60)
        node = new[0]
        assert await restored(new[after - 1], blocks) == []
        assert {row.key: row.value for row in await node.kv.list("") if not row.key.startswith("fdn.")} == {
            "limit": b"10",
            "brief": b"1",
        }
        assert await node.counter("visits").get() == 5
        assert await node.sequence("invoices", block=1).next() > invoice
        async with node.lock("door") as held:
            assert held.token > token + 10**9
        for item in (b"a", b"b"):
            async with await node.queue("jobs").acquire() as job:
                assert job.value == item
        assert await node.eventual.counter("likes").value() == 7
        assert (await node.quorum("carts", [new[after - 1].name]).read("4711")).value == b"tea"
        settings = node.config(Shop)
        await until(lambda: settings.now.limit == 5)
        assert await events_of(node) == events
        await node.publish("orders.new", "twice", id="order-5")
        await node.publish("orders.new", "new")
        await asyncio.sleep(3)
        *kept, newest = await events_of(node)
        assert (kept, newest[2], (await node.streams.info("orders")).events) == (events[1:], "new", 4)
        assert newest[0] > 10**9
        assert await node.actor(cart, "ann").count() == 1
        await node.tasks.run("ship", "parcel").signal("go", "sent")
        assert await node.tasks.run("ship", "parcel").result() == "sent"
        ((_, run),) = runs
        assert run > 10**9
        await new.skip(3600)
        assert await node.tasks.run("bill", "later").result() == 42
        assert await node.kv.get("brief") is None
        assert await problem_ids(node) == {}


@pytest.mark.long
@virtual
async def test_a_backup_under_load_shows_one_moment_of_keys_streams_actors_and_their_tasks():
    runs = []
    app, cart, _ = shop(runs)

    async def load(node):
        for number in itertools.count(1):
            await node.kv.put("before", str(number))
            await node.publish("orders.new", [number, bytes(30_000)])
            await node.actor(cart, "ann").add()
            await node.kv.put("after", str(number))
            await asyncio.sleep(0.02)

    async with Cluster(3, app=app, expect=3) as old:
        await old[0].streams.create("orders", "orders.>")
        loading = asyncio.create_task(load(old[0]))
        await until(lambda: len(runs) > 40)
        blocks = await backed_up(old[1], pause_s=0.3)
        assert not loading.done()
        loading.cancel()
    async with Cluster(1, app=app, seed=1) as new:
        await restored(node := new[0], blocks)
        before, after = [int((await node.kv.get(key)).value) for key in ("before", "after")]
        numbers, added = [it[2][0] for it in await events_of(node)], await node.actor(cart, "ann").count()
        assert numbers == list(range(1, len(numbers) + 1))
        assert after + 1 >= before >= len(numbers) >= added >= after > 40
        await asyncio.sleep(5)
        assert len(await node.tasks.list("bill", limit=1000)) == added


@pytest.mark.long
@virtual
async def test_a_group_goes_on_from_its_position_with_its_dead_letters_and_misses_nothing_at_the_gap():
    app, handled = fdn.App("billing"), []

    @app.subscribe("orders.>", durable="billing", retries=0)
    async def bill(number: int) -> None:
        if number == 1:
            raise ValueError(number)
        handled.append(number)

    async with Cluster(1) as old:
        await old[0].streams.create("orders", "orders.>")
        await old.start("worker", app, data_dir="")
        await asyncio.sleep(2)
        for number in range(3):
            await old[0].publish("orders.new", number)
        await until(lambda: handled == [0, 2])
        await old["worker"].close()
        await old[0].publish("orders.new", 3)
        blocks = await backed_up(old[0])
    async with Cluster(2, seed=1) as new:
        await restored(new[0], blocks)
        await new[0].publish("orders.new", 4)
        (group,) = await new[0].ask(new[0].id, "fdn.stream.groups", {"stream": "orders"})
        assert (group["lag"], group["dead"]) == (2, 1)
        await new.start("worker", app, data_dir="")
        await until(lambda: handled == [0, 2, 3, 4])
        again = await backed_up(new[0])
        await restored(new[0], again, replace=True)  # under the running consumer
        await new[0].publish("orders.new", 5)
        await until(lambda: handled[-1] == 5)
        await asyncio.sleep(1)
        (group,) = await new[0].ask(new[0].id, "fdn.stream.groups", {"stream": "orders"})
        assert (group["lag"], group["expired"], group["dead"]) == (0, 0, 1)
        assert [it[2] for it in await events_of(new[0])] == list(range(6))


@virtual
async def test_a_restore_by_name_touches_nothing_else_and_replaces_only_on_request():
    app, cart, _ = shop([])
    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        for key in ("prices/tea", "stock/tea"):
            await node.kv.put(key, "1")
        await node.actor(cart, "ann").add()
        blocks = await backed_up(node)
        for key in ("prices/tea", "prices/new", "stock/tea"):
            await node.kv.put(key, "2")
        await node.actor(cart, "ann").add()
        await node.submit("ship", 1, id="parcel")
        with pytest.raises(fdn.NotFound, match="nothing named 'actors/crat'"):
            await restored(node, blocks, only=["actors/crat"])
        with pytest.raises(fdn.Conflict, match="already holds actors/cart, kv/prices/new"):
            await restored(node, blocks, only=["actors/cart", "kv/prices"])
        await restored(node, blocks, only=["actors/cart", "kv/prices"], replace=True)
        rows = {row.key: row.value for row in await node.kv.list("") if not row.key.startswith("fdn.")}
        assert rows == {"prices/tea": b"1", "stock/tea": b"2"}
        assert await node.actor(cart, "ann").count() == 1
        assert (await node.tasks.get("parcel")).name == "ship"


@pytest.mark.long
@virtual
async def test_an_interrupted_restore_is_a_problem_also_after_a_restart_and_can_be_repeated():
    async with Cluster(1) as old:
        await old[0].streams.create("orders", "orders.>")
        await old[0].queue("jobs").put("a")
        for number in range(12):
            await old[0].publish("orders.new", bytes([number]) * 100_000)
        events, blocks = await events_of(old[0]), await backed_up(old[0])
    async with Cluster(3, expect=3, seed=1) as new:
        await restored(new[0], blocks, stop_after=1)
        for name in ("n1", "n2", "n3"):
            new.kill(name)
        await new.start("n2")
        await new.start("n3")
        await asyncio.sleep(40)
        node = new["n2"]
        assert (await problem_ids(node))["restore_unfinished"] == "critical"
        with pytest.raises(fdn.DeadlineExceeded, match="restore is unfinished"):
            await node.publish("orders.new", 1)
        with pytest.raises(fdn.Conflict, match="unfinished"):
            await backed_up(node)
        await restored(node, blocks)
        assert await events_of(node) == events
        await asyncio.sleep(5)
        assert "restore_unfinished" not in await problem_ids(node)


@pytest.mark.long
@virtual
async def test_one_node_makes_each_scheduled_backup_old_files_go_and_failures_are_problems(tmp_path):
    folder = tmp_path / "backups"
    async with Cluster(2, expect=2, parts={"backup": {"dir": str(folder), "every_s": 20, "keep": 2}}) as cluster:
        await cluster[0].kv.put("limit", "10")
        names = set()
        for _ in range(14):
            await asyncio.sleep(5)
            with contextlib.suppress(FileNotFoundError):
                names.update(it.name for it in folder.glob("*.fdn"))
        assert (len(names), sorted(it.name for it in folder.iterdir())) == (4, sorted(names)[-2:])
        assert await problem_ids(cluster[0]) == {}
        folder.rename(tmp_path / "moved")
        folder.write_text("")
        await asyncio.sleep(110)
        assert (await problem_ids(cluster[0])).keys() >= {
            "backup_failed",
            "backup_old",
            "setting_unusable:backup.dir@n1",
        }
        folder.unlink()
        await asyncio.sleep(30)
        assert await problem_ids(cluster[0]) == {}


@pytest.mark.long
@virtual
async def test_another_node_repeats_a_backup_whose_node_was_killed(tmp_path, monkeypatch):
    writers = []

    async def hang(schedule, last):
        writers.append(schedule.info().node)
        await asyncio.Future()

    monkeypatch.setattr(BackupSchedule, "_write", hang)
    async with Cluster(3, expect=3, parts={"backup": {"dir": str(tmp_path)}}) as cluster:
        await until(lambda: writers)
        cluster.kill(writers[0])
        await cluster.start(writers[0])
        await asyncio.sleep(80)
        assert len(writers) == len({*writers}) == 2


@pytest.mark.long
@virtual
async def test_a_backup_with_large_values_outlives_a_leader_and_an_old_node_stays_out_of_the_restored_cluster():
    large = bytes(range(256)) * 4096
    async with Cluster(3, expect=3) as cluster:
        node = cluster[0]
        await node.streams.create("orders", "orders.>")
        await node.kv.put("large", large)
        await node.submit("bill", large * 2, id="large")
        for _ in range(3):
            await node.publish("orders.new", large)
        events, leader = await events_of(node), (await node.streams.info("orders")).leader
        survivor = next(name for name in ("n1", "n2") if name != leader)
        backing_up = asyncio.create_task(backed_up(cluster[survivor], pause_s=0.2))
        await asyncio.sleep(0.3)
        cluster.kill(leader)
        blocks = await backing_up
        for name in {"n1", "n2", "n3"} - {leader}:
            cluster.kill(name)
        new = await cluster.start("new", expect=1)
        await restored(new, blocks)
        with contextlib.suppress(fdn.Error, AssertionError, TimeoutError):
            await cluster.start(leader)
        await asyncio.sleep(5)
        assert [it.name for it in new.members()] == ["new"]
        (advice,) = new.members()[0].raft_status.problems.values()
        assert f"restart {leader}:" in advice
        assert await events_of(new) == events
        assert (await new.kv.get("large")).value == large
        assert (await new.tasks.get("large")).arguments_bytes > 2 * len(large)


@pytest.mark.long
@virtual
async def test_a_leader_keeps_no_restored_rows_in_memory(tmp_path):
    async with Cluster(1, data_dir=str(tmp_path / "old")) as old:
        await asyncio.gather(*(old[0].submit("waits", bytes(50_000)) for _ in range(160)))
        blocks = await backed_up(old[0])
    async with Cluster(1, data_dir=str(tmp_path / "new")) as new:
        (parser := RecordParser()).feed(b"".join(blocks))
        id, offset = await ask(new[0], requests.BeginRestore(parser.manifest(), "a.fdn")), 0
        tracemalloc.start()
        try:
            for block in blocks:
                await ask(new[0], requests.WriteRestore(id, offset, block))
                offset += len(block)
            held, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert held < offset / 3


@pytest.mark.long
@pytest.mark.parametrize("when", [{"every_s": 30}, {"cron": "* * * * *"}])
@virtual
async def test_an_empty_cluster_writes_no_backup_and_a_restore_makes_one_due(tmp_path, when):
    app, _, _ = shop([])

    @app.every("10s", singleton=True)
    async def tick() -> None: ...

    async with Cluster(1) as old:
        await old[0].kv.put("limit", "10")
        blocks = await backed_up(old[0])
    async with Cluster(1, app=app, seed=1, parts={"backup": {"dir": str(tmp_path), **when}}) as new:
        await asyncio.sleep(200)
        status = await ask(new[0], requests.ReadBackupStatus())
        assert (list(tmp_path.iterdir()), status.last.was_empty, await problem_ids(new[0])) == ([], True, {})
        assert 0 < status.schedules[0].next_at - new.now.timestamp() <= 60
        await restored(new[0], blocks)
        await asyncio.sleep(2)
        last = (await ask(new[0], requests.ReadBackupStatus())).last
        assert ([last.file], last.holds["kv"] > 0) == ([str(it) for it in tmp_path.iterdir()], True)


@virtual
async def test_a_backup_outlasts_a_reader_that_stalls_for_minutes():
    async with Cluster(1, parts={"partitions": {"log_bytes": 65_536}}) as cluster:
        node = cluster[0]
        await node.streams.create("orders", "orders.>")
        await node.submit("bill", bytes(1_200_000), id="large")
        backing_up = asyncio.create_task(backed_up(node, pause_s=60))
        for _ in range(25):
            await node.submit("bill", bytes(50_000))
            await asyncio.sleep(2)
        parser = RecordParser()
        parser.feed(b"".join(await backing_up))
        assert {"tasks/bill", "streams/orders"} <= {it.name for it in parser.manifest().items}


@virtual
async def test_a_setting_that_would_fail_hours_later_is_a_problem_until_it_is_mended(tmp_path):
    (tmp_path / "taken").write_text("")
    backup = {"dir": str(tmp_path / "taken/backups"), "cron": "0 3 * * *", "passphrase_file": str(tmp_path / "secret")}
    blobs = fdn.settings.BlobSettings(spool_dir=str(tmp_path / "spool"))
    async with Cluster(1, parts={"backup": backup}, blobs=blobs) as cluster:
        keys = ("backup.dir", "backup.passphrase_file", "blobs.spool_dir")
        assert await problem_ids(cluster[0]) == {f"setting_unusable:{key}@n1": "warning" for key in keys}
        (tmp_path / "taken").unlink()
        (tmp_path / "secret").write_text("a passphrase")
        (tmp_path / "spool").mkdir()
        await asyncio.sleep(5)
        assert await problem_ids(cluster[0]) == {}


@virtual
async def test_a_restore_by_name_reports_the_awaited_children_that_it_omits():
    app = fdn.App()

    @app.workflow
    async def parent(flow: fdn.Flow) -> None:
        await flow.child("pack")

    async with Cluster(1, app=app) as cluster:
        await cluster[0].submit(parent)
        await asyncio.sleep(2)
        blocks = await backed_up(cluster[0])
        (note,) = await restored(cluster[0], blocks, only=["tasks/parent"], replace=True)
        assert "add --only tasks/pack" in note
        assert not await restored(cluster[0], blocks, only=["tasks/pa*"], replace=True)


@pytest.mark.parametrize(
    ("only", "wanted"),
    [
        ("kv/prices", ["kv/prices", "kv/prices/a/b"]),
        ("kv/prices/", ["kv/prices/a/b"]),
        ("kv/a[1]/", ["kv/a[1]/b"]),
        ("streams/orders/", ["streams/orders"]),
    ],
)
def test_a_final_slash_selects_a_folder_without_the_key_of_its_name(only, wanted):
    names = ["kv/prices", "kv/prices/a/b", "kv/prices2", "kv/a[1]/b", "kv/a1/b", "streams/orders"]
    assert [name for name in names if is_named(name, _pattern(only))] == wanted


@virtual
async def test_a_dry_run_refuses_a_cluster_without_a_disk():
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("color", "red")
        blocks = await backed_up(cluster[0])
    async with Cluster(1, data_dir="") as cluster:
        await cluster.advance(1)
        with pytest.raises(fdn.ConfigError, match="the data of a backup, because no member has a data_dir"):
            await restored(cluster[0], blocks, dry_run=True)


@virtual
async def test_an_unconfirmed_cluster_takes_only_a_backup_from_before_a_confirmation():
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("k", "v")
        confirmed = await backed_up(cluster[0])
        node = await restart_unconfirmed(cluster, "n1")
        await restored(node, await backed_up(node), replace=True)
        with pytest.raises(fdn.Conflict, match="fdn upgrade confirm"):
            await restored(node, confirmed, replace=True)
        await node.ask("n1", "fdn.upgrade.confirm")
        await restored(node, confirmed, replace=True)


@virtual
async def test_a_restore_keeps_the_events_of_a_moved_subject_readable():
    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.streams.create("shop", "orders.>,refunds.>")
        await node.publish("refunds.new", 1)
        await node.streams.update("shop", subjects="orders.>")
        await node.streams.create("refunds", "refunds.>")
        await node.publish("refunds.new", 2)
        blocks = await backed_up(node)
    async with Cluster(1) as cluster:
        await restored(cluster[0], blocks)
        assert [payload for _, _, payload in await events_of(cluster[0], "refunds.>")] == [1, 2]
