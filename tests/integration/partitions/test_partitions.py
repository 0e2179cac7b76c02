import asyncio
import collections
import sqlite3
from pathlib import Path

import pytest

import fdn
from fdn.keys.rules import Rule
from fdn.services.partitions.requests import RecoverPartitions
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual
from tests.integration.node.keyed import HARD_TIMEOUT_S, Keys
from tests.integration.partitions.rows import ask, listed, listing, part_of

SMALL_LOG = {"partitions": {"log_bytes": 1000, "balance_after_s": 1000}}


@pytest.fixture(autouse=True)
def _tenant():
    with listed():
        yield


async def leader(cluster, node, partition):
    return cluster[(await listing(node))[partition].leader]


async def kinds(node):
    return {problem.kind for problem in (await part_of(node)).problems()}


@pytest.mark.long
@virtual
async def test_rows_and_their_outbox_survive_a_failover_within_two_seconds():
    async with Cluster(3, expect=3) as cluster:
        assert not await (await part_of(cluster[0])).exists()
        await ask(cluster[0], 1, "put", {"a": b"1", "b": b"2"})
        await cluster.advance(15)  # the rows reach the table, and a node gets the leaderships that it lost in a race
        await ask(cluster[0], 1, "put", {"a": None, "c": b"3"})
        found = await listing(cluster[0])
        assert sorted(collections.Counter(it.leader for it in found).values()) == [2, 3, 3]
        assert await cluster[0].streams.list() == []
        victim = await leader(cluster, cluster[0], 1)
        other = next(node for node in cluster.nodes if node is not victim)
        target = next(it.number for it in found if it.leader == other.name)
        await ask(other, target, "scan")
        await ask(other, 1, "send", target, "rows", [["append", bytes([n])] for n in range(50)])
        tenant = (await part_of(victim)).local_tenants("rows")[1]
        cluster.kill(victim)
        assert await ask(other, 1, "scan", timeout=2) == {"b": b"2", "c": b"3"}
        await cluster.advance(1)
        assert tenant.is_closed
        assert await ask(other, target, "scan") == {"list": bytes(range(50))}
        assert victim.id not in (await part_of(other)).local_tenants("rows")[target].members[-1]
        assert await kinds(other) == {"partition_copies"}


@virtual
async def test_a_copy_that_missed_the_log_gets_pages_while_the_writes_go_on(monkeypatch):
    monkeypatch.setattr("fdn.services.partitions.store._PAGE_BYTES", 2000)
    async with Cluster(3, expect=3, parts=SMALL_LOG) as cluster:
        await ask(cluster[0], 0, "put", {"stale": b"x"})
        await cluster.advance(3)
        first = await leader(cluster, cluster[0], 0)
        late, third = (node for node in cluster.nodes if node is not first)
        cluster.kill(late)
        rows = {f"k{n:03}": bytes([n]) * 100 for n in range(200)}
        await ask(first, 0, "put", {**rows, "stale": None})
        await ask(first, 0, "put", {"big": bytes(2000)})
        await ask(first, 0, "put", {"big": None})
        await cluster.advance(20)
        late = await cluster.start(late.name)
        for n in range(40):
            rows[f"k{5 * n:03}"] = b"new"
            await ask(first, 0, "put", {f"k{5 * n:03}": b"new"})
            await asyncio.sleep(0.05)
        await cluster.advance(5)
        assert (await part_of(late)).stats().pages > 10
        store = (await part_of(late))._store
        assert dict(
            store.reader((await part_of(late)).all_metadata()[0].uid, pytest.fail).scan("", "~", 999, False)
        ) == {f"rows/{key}": value for key, value in rows.items()}
        cluster.kill(first)
        assert await ask(third, 0, "scan") == rows


@virtual
async def test_rewriting_a_large_row_does_not_grow_the_store():
    async with Cluster(1, parts=SMALL_LOG) as cluster:
        for n in range(30):
            await ask(cluster[0], 0, "put", {"one": bytes([n]) * 200_000})
        await cluster.advance(4)
        part = await part_of(cluster[0])
        assert part.stats().disk_bytes < 1_000_000  # of 6 MB
        assert not part.leaderships()[0]._rows._changes
        with pytest.raises(fdn.BadRequest, match="exceeds the limit"):
            await ask(cluster[0], 0, "put", {"one": bytes(33 * 2**20)})


@pytest.mark.long
@virtual
async def test_leaders_and_replicas_spread_to_new_nodes_and_leave_a_retiring_one():
    async with Cluster(1, parts={"partitions": {"balance_after_s": 1}}) as cluster:
        for number in range(8):
            await ask(cluster[0], number, "put", {"n": bytes([number])})
        for _ in range(3):
            await cluster.start()
        await cluster.advance(20)
        found = await listing(cluster[0])
        assert collections.Counter(it.leader for it in found) == {node.name: 2 for node in cluster.nodes}
        assert "the majority" not in str((await part_of(cluster[0])).is_safe_to_stop())
        await cluster[0].retire()
        assert all(it.holders == ["n2", "n3", "n4"] for it in await listing(cluster[1]))
        assert [await ask(cluster[1], n, "scan") for n in range(8)] == [{"n": bytes([n])} for n in range(8)]


@virtual
async def test_a_full_disk_refuses_new_work_until_old_work_has_ended():
    async with Cluster(1, parts={"streaming": {"disk_bytes_max": 1_000_000}}) as cluster:
        await ask(cluster[0], 0, "put", {"old": bytes(1_200_000)})
        await cluster.advance(3)
        with pytest.raises(fdn.Overloaded, match="disk is full"):
            await ask(cluster[0], 1, "put", {"new": b"1"})
        assert "store_full" in await kinds(cluster[0])
        await ask(cluster[0], 0, "put", {"old": None})
        await cluster.advance(5)
        await ask(cluster[0], 1, "put", {"new": b"1"})


@virtual
async def test_a_damaged_row_is_never_returned_and_becomes_a_problem():
    async with Cluster(1) as cluster:
        await ask(cluster[0], 0, "put", {"a": b"right"})
        await cluster.advance(3)
        slot = (part := await part_of(cluster[0]))._store._logs[part.all_metadata()[0].uid].slot
        await cluster[0].stop()
        database = sqlite3.connect(Path(cluster[0].settings.data_dir, "partitions.db"))
        database.executescript(f"UPDATE rows_{slot} SET value = CAST('wrong' AS BLOB)")
        database.close()
        node = await cluster.start("n1")
        with pytest.raises(fdn.Corrupt, match="fails its checksum"):
            await ask(node, 0, "scan")
        assert "store_damaged" in await kinds(node)


@virtual
async def test_a_damaged_row_of_one_copy_in_three_is_a_passing_error():
    async with Cluster(3, expect=3) as cluster:
        await ask(cluster[0], 0, "put", {"a": b"right"})
        await cluster.advance(3)
        node = await leader(cluster, cluster[0], 0)
        store = (part := await part_of(node))._store
        store._db.execute(
            f"UPDATE rows_{store._logs[part.all_metadata()[0].uid].slot} SET value = CAST('wrong' AS BLOB)"
        )

        with pytest.raises(fdn.Unreachable, match="fails its checksum"):
            await ask(node, 0, "scan")
        await cluster.advance(3)
        assert await ask(node, 0, "scan") == {"a": b"right"}


@virtual
async def test_recover_continues_with_the_last_copy_and_empties_only_on_request():
    async with Cluster(consensus=ConsensusSettings(voters_target=1)) as cluster:
        await cluster.start(parts={"streaming": {"stores": False}})
        for name in "abc":
            await cluster.start(name)
        await cluster.settle()
        await ask(cluster[0], 0, "put", {"a": b"1"})
        await cluster.advance(1)
        cluster.kill("a")
        cluster.kill("b")
        with pytest.raises(fdn.DeadlineExceeded, match="needs a majority of its 3 copies"):
            await ask(cluster[0], 0, "scan", timeout=3)
        assert await kinds(cluster["c"]) == {"partition_majority"}
        await cluster[0]._parts.respond("partitions", RecoverPartitions())
        assert await ask(cluster[0], 0, "scan") == {"a": b"1"}
        cluster.kill("c")
        await cluster.start("d")
        await cluster.advance(3)
        with pytest.raises(fdn.NoQuorum, match="--empty"):
            await cluster[0]._parts.respond("partitions", RecoverPartitions())
        await cluster[0]._parts.respond("partitions", RecoverPartitions(empty=True))
        assert await ask(cluster[0], 0, "scan") == {}


@virtual
async def test_an_outbox_entry_for_an_unknown_tenant_stays_and_is_a_problem():
    async with Cluster(1) as cluster:
        await ask(cluster[0], 0, "send", 3, "later", [["append", b"x"]])
        await cluster.advance(1)
        assert await kinds(cluster[0]) == {"partition_stuck"}
        await cluster[0].stop()
        with listed("later"):
            part = await part_of(await cluster.start("n1"))
            await until(
                lambda: 3 in part.local_tenants("later") and part.local_tenants("later")[3].scan() == {"list": b"x"}
            )


@virtual
async def test_a_denied_outbox_entry_waits_as_a_problem_and_holds_up_no_later_entry():
    async with Cluster(1) as cluster:
        await ask(cluster[0], 0, "send", 3, "rows", [["guarded", b"x"]] * 300 + [["append", b"y"]])
        await cluster.advance(1)
        assert (await ask(cluster[0], 3, "scan"), await kinds(cluster[0])) == ({"list": b"y"}, {"partition_stuck"})
        await ask(cluster[0], 3, "put", {"open": b"1"})
        await cluster.advance(6)
        assert ((await ask(cluster[0], 3, "scan"))["list"], await kinds(cluster[0])) == (b"yx", set())


def test_a_member_that_may_not_write_rows_stores_values_of_every_size_and_holds_no_copy(tmp_path):
    keys = Keys(tmp_path / "keys")
    keys.set_rule(Rule.parse("deny n2 read >"))
    keys.set_rule(Rule.parse("deny n2 write >"))

    async def scenario():
        async with (
            asyncio.timeout(HARD_TIMEOUT_S),
            fdn.Node(name="n1", key_file=keys.of("n1"), data_dir=tmp_path / "n1", preset="wan") as one,
            fdn.Node(key_file=keys.of("n2"), data_dir=tmp_path / "n2", preset="wan", join=[one.endpoint]) as two,
        ):
            await one.kv.put("founded", "yes")
            await ask(two, 0, "put", {"a": b"1"}, timeout=HARD_TIMEOUT_S)
            assert await ask(one, 0, "scan") == {"a": b"1"}
            for size in (100_000, 900_000, 3_000_000, 20_000_000):  # the transport lays each size out in another way
                await ask(two, 1, "put", {"large": bytes(size)}, timeout=HARD_TIMEOUT_S)
                assert await ask(two, 1, "scan", timeout=HARD_TIMEOUT_S) == {"large": bytes(size)}
            assert all(it.holders == ["n1"] for it in await listing(one))

    asyncio.run(scenario())


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("shared", [{"expect": 3}, {}])
@virtual
async def test_a_node_that_restarts_alone_without_the_metadata_does_not_report_it_as_empty(shared):
    async with Cluster(2, **shared) as cluster:
        await cluster.start("x", data_dir="")
        await ask(cluster[0], 0, "put", {"a": b"1"})
        await cluster.advance(3)
        for name in ("x", "n1", "n2"):
            cluster.kill(name)
        node = await cluster.start("x", join=("memory://n1", "memory://n2", "memory://x"))
        looks = node.actors.ls(), node.actors.show("cart", "a"), node.children.tree("crew").children()
        for found in await asyncio.gather(*looks, node.tasks.list(), listing(node), return_exceptions=True):
            assert isinstance(found, fdn.Unreachable)
            assert "has not met its cluster" in str(found)
        waiting = asyncio.create_task((await part_of(node)).exists())
        await cluster.start("n1")
        assert await waiting


@virtual
async def test_workers_that_lose_the_bootstrapper_before_first_use_do_not_report_an_empty_store():
    async with Cluster(1) as cluster:
        workers = [await cluster.start(name, stateless=True) for name in ("x", "y")]
        await cluster.settle()
        cluster.partition(cluster[0])
        await cluster.advance(5)
        await cluster[0].streams.create("orders", "orders.>")
        await cluster[0].tasks.submit("bill", after="1d")
        looks = workers[0].streams.info("orders"), workers[0].streams.list(), workers[0].tasks.list()
        for found in await asyncio.gather(*looks, return_exceptions=True):
            assert isinstance(found, fdn.Unreachable)


@virtual
async def test_workers_that_meet_only_each_other_do_not_report_an_empty_store():
    async with Cluster(1) as cluster:
        await cluster[0].tasks.submit("bill", after="1d")
        cluster.kill("n1")
        join = "memory://n1", "memory://x", "memory://y"
        await cluster.start("x", stateless=True, data_dir="", join=["memory://x"])
        worker = await cluster.start("y", stateless=True, data_dir="", join=join)
        await cluster.advance(3)
        assert len(worker.members()) == 2
        with pytest.raises(fdn.Unreachable):
            await worker.tasks.list()


@virtual
async def test_a_live_bootstrapper_shows_that_no_task_is_stored_despite_an_absent_listed_node():
    async with Cluster(1) as cluster:
        worker = await cluster.start("x", stateless=True, join=("memory://n1", "memory://x", "memory://absent"))
        await cluster.advance(5)
        assert await worker.tasks.list() == []


@virtual
async def test_a_bootstrapper_that_replaces_a_dead_one_knows_that_nothing_is_stored():
    async with Cluster(1, data_dir="") as cluster:
        worker = await cluster.start("x", stateless=True)
        await cluster.settle()
        cluster.kill("n1")
        await cluster.advance(5)
        await cluster.start("n1", join=())
        await cluster.advance(5)
        assert await worker.streams.list() == await worker.tasks.list() == []


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize(("count", "settings"), [(1, {}), (1, {"data_dir": ""}), (3, {}), (3, {"expect": 3})])
@virtual
async def test_a_new_cluster_reports_at_once_that_it_has_no_partitions(count, settings):
    async with Cluster(count, **settings) as cluster, asyncio.timeout(1):
        for node in cluster.nodes:
            assert await listing(node) == []


@pytest.mark.long
@virtual
async def test_a_node_that_returns_with_an_empty_store_is_a_problem_until_it_is_filled(tmp_path):
    async def listed_kinds():
        await cluster.advance(6)
        return {it.kind for it in await cluster[0].problems.ls()}

    async with Cluster(2, expect=3) as cluster:
        repaired = await cluster.start("repaired", data_dir=tmp_path)
        await ask(cluster[0], 0, "put", {"a": b"1"})
        await cluster.advance(15)
        await repaired.stop()
        assert "partition_copies" not in await listed_kinds()
        for suffix in ("db", "db-wal", "mark", "origin"):
            (tmp_path / f"partitions.{suffix}").unlink(missing_ok=True)
        await cluster.start("repaired", data_dir=tmp_path)
        assert "partition_copies" in await listed_kinds()
        await cluster.advance(40)
        assert "partition_copies" not in await listed_kinds()


@pytest.mark.long
@virtual
async def test_a_former_follower_fills_a_new_copy_from_a_log_of_several_epochs(tmp_path):
    async with Cluster(expect=3) as cluster:
        for name in "abc":
            await cluster.start(name, data_dir=tmp_path / name)
        for name in "bcb":
            await ask(cluster["a"], 0, "put", {name: b"1"})
            await cluster.advance(40)
            await cluster[name].stop()
            for file in (tmp_path / name).glob("partitions.*"):
                file.unlink()
            await cluster.start(name)
            await cluster.advance(60)
            assert await kinds(cluster[name]) == set()
