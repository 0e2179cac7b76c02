"""A slow restore keeps its data from every sweep, and a restore that has lost data fails."""

import asyncio

import msgspec
import pytest

import fdn
from fdn.consensus.machine.limits import MachineLimits
from fdn.coordination import backup as keys
from fdn.coordination.raft_group import raft_driver
from fdn.services.backup import backup_restore, requests
from fdn.services.backup.file_format import RecordParser
from fdn.services.log.backup import LogsBackup
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.backup.test_restore import ask, backed_up, events_of, problem_ids, restored


async def filled(**options):
    """Return the backup of a cluster with events, a consumer group, keys and tasks, and its events."""
    async with Cluster(1, expect=1) as old:
        node = old[0]
        await node.streams.create("orders", "orders.>", **options)
        await node.subscribe("orders.>", lambda event: None, durable="billing")
        for number in range(5):
            await node.publish("orders.new", number)
            await node.kv.put(f"user/{number}", "ann")
            await node.submit("bill", number, id=f"t{number}")
        await node.kv.put("brief", "1", ttl=20)
        await old.advance(2)
        return await backed_up(node), await events_of(node)


async def written(node, blocks):
    """Return the id of a restore that only lacks its end."""
    parser = RecordParser()
    parser.feed(data := b"".join(blocks))
    id = await ask(node, requests.BeginRestore(parser.manifest(), "a.fdn"))
    await ask(node, requests.WriteRestore(id, 0, data))
    return id


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(("options", "is_updated"), [({"events_max": 1000}, False), ({"events_max": 3}, True)])
@virtual
async def test_sweeps_and_expiries_during_a_slow_restore_remove_only_what_has_expired(options, is_updated):
    blocks, events = await filled(**options)
    async with Cluster(1, expect=1, seed=1) as new:
        id = await written(node := new[0], blocks)
        if is_updated:  # as by an app that starts now, and declares the stream
            catalog = node._parts.get("streaming").catalog
            policy = msgspec.structs.replace(catalog.metadata("orders").policy, events_max=2)
            await catalog.declare("orders", lambda row: row.next_version(policy=policy))
        await new.advance(25)
        assert await ask(node, requests.FinishRestore(id)) == []
        await new.advance(3)
        assert await events_of(node) == events != []
        assert len(await node.kv.list("user/")) == 5
        assert await node.kv.get("brief") is None


@virtual
async def test_a_restore_does_not_miss_the_hidden_count_of_a_latch():
    async with Cluster(1, expect=1) as old:
        await old[0].latch("ready", 2).count_down()
        blocks = await backed_up(old[0])
    async with Cluster(1, expect=1, seed=1) as new:
        assert await restored(new[0], blocks) == []
        assert await new[0].latch("ready", 2).count_down() == 0


def lose_one_write(monkeypatch, is_lost):
    ask_log, lost = LogsBackup.request_log, []

    async def lossy(self, row, verb, body=None, *rest, **options):
        if not lost and is_lost(verb, body):
            return lost.append(body)
        return await ask_log(self, row, verb, body, *rest, **options)

    monkeypatch.setattr(LogsBackup, "request_log", lossy)


async def lose_keys(self, rows, expires_at):
    pass


LOSSES = {
    "events of streams/orders": lambda patch: lose_one_write(patch, lambda verb, body: verb == "fill" and body[0]),
    "consumer groups of streams/orders": lambda patch: lose_one_write(
        patch, lambda verb, body: verb == "fill" and body[1]
    ),
    "rows of tasks/bill": lambda patch: lose_one_write(patch, lambda verb, body: verb == "write"),
    "user/0, user/1": lambda patch: patch.setattr(keys.ConsensusBackup, "_replace", lose_keys),
}


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("what", LOSSES)
@virtual
async def test_a_restore_that_has_lost_data_fails_and_can_be_repeated(what, monkeypatch):
    blocks, events = await filled()
    async with Cluster(1, expect=1, seed=1) as new:
        with monkeypatch.context() as patch:
            LOSSES[what](patch)
            with pytest.raises(fdn.Error, match=what):
                await restored(new[0], blocks)
        await new.advance(1)
        assert (await problem_ids(new[0]))["restore_unfinished"] == "critical"
        assert await restored(new[0], blocks) == []
        assert await events_of(new[0]) == events


@virtual
async def test_a_key_that_a_program_deletes_during_the_restore_is_named_and_no_failure():
    blocks, _ = await filled()
    async with Cluster(1, expect=1, seed=1) as new:
        id = await written(new[0], blocks)
        await new[0].kv.delete("user/3")
        await new[0].kv.put("user/4", "bob")
        assert await ask(new[0], requests.FinishRestore(id)) == ["a program has deleted the restored keys user/3"]


@virtual
async def test_rows_that_change_during_the_backup_read_back_as_their_last_value():
    async with Cluster(1, expect=1) as old:

        async def churn():
            for number in range(60):
                task = await old[0].submit("bill", number)
                if number % 2:
                    await task.cancel()
                await asyncio.sleep(0.01)

        churning = asyncio.create_task(churn())
        await old.advance(0.2)
        blocks = await backed_up(old[0], pause_s=0.05)
        await churning
        assert await restored(old[0], blocks, replace=True) == []


@virtual
async def test_a_restore_that_is_too_large_to_read_back_in_time_reports_it(monkeypatch):
    blocks, events = await filled()
    monkeypatch.setattr(backup_restore, "_READ_BACK_S_MAX", 0)
    async with Cluster(1, expect=1, seed=1) as new:
        (note,) = await restored(new[0], blocks)
        assert "only a part" in note
        assert await events_of(new[0]) == events


@pytest.mark.long
@virtual
async def test_a_replacing_restore_never_hides_a_key_that_the_backup_holds():
    async with Cluster(1, expect=1) as cluster:
        node = cluster[0]
        for number in range(200):
            await node.kv.put(f"user/{number}", "ann")
        await node.kv.put("brief", "1", ttl=600)
        await node.kv.put("expired", "1", ttl=1)
        blocks = await backed_up(node)
        await cluster.advance(2)
        for key in ("user/1", "expired", "later"):
            await node.kv.put(key, "bob")
        await node.sequence("ids").next()
        blocks_with_ids = await backed_up(node)
        changes = []

        async def follow():
            async for change in node.kv.watch(""):
                changes.append(change)  # noqa: PERF401

        following = asyncio.create_task(follow())
        await cluster.advance(1)
        assert await restored(node, blocks, only=["kv"], replace=True) == []
        await cluster.advance(1)
        following.cancel()
        assert sorted(it.key for it in changes if it.now is None and not it.key.startswith("fdn.")) == [
            "expired",
            "later",
        ]
        assert (await node.kv.get("user/1")).value == b"ann"
        for _ in range(2):  # the second restore finds the sequence's key
            drawn = await node.sequence("ids").next()
            await cluster.advance(1)
            await restored(node, blocks_with_ids, only=["kv"], replace=True)
            assert await node.sequence("ids").next() > drawn + 100


@virtual
async def test_a_replacing_restore_makes_room_in_a_full_store(monkeypatch):
    monkeypatch.setattr(raft_driver, "MachineLimits", lambda: MachineLimits(bytes_max=100_000))
    async with Cluster(1, expect=1) as cluster:
        node = cluster[0]
        await node.kv.put("wanted", bytes(60_000))
        blocks = await backed_up(node)
        await node.kv.delete("wanted")
        await node.kv.put("junk", bytes(60_000))
        (note,) = await restored(node, blocks, only=["kv"], replace=True)
        assert "no room" in note
        assert [it.key for it in await node.kv.list("") if not it.key.startswith("fdn")] == ["wanted"]
