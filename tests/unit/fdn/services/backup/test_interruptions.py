"""Restores that are interrupted, repeated or taken over."""

import asyncio

import pytest

import fdn
from fdn.coordination.backup import ConsensusBackup
from fdn.services.backup import requests
from fdn.services.backup.file_format import RecordParser
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.backup.test_read_back import filled, written
from tests.unit.fdn.services.backup.test_restore import ask, backed_up, events_of, problem_ids, restored


async def shop_backup():
    async with Cluster(1, expect=1) as old:
        await old[0].kv.put("prices/tea", "4")
        await old[0].kv.put("prices/milk", "1")
        await old[0].counter("sold").add(5)
        await old[0].queue("jobs").put("old")
        await old[0].streams.create("orders", "orders.>")
        await old[0].publish("orders.new", 1)
        return await backed_up(old[0])


async def taken(queue):
    values = []
    while await queue.size():
        async with await queue.acquire() as job:
            values.append(job.value)
    return values


async def dry_run(node, blocks):
    (parser := RecordParser()).feed(b"".join(blocks))
    return await ask(node, requests.BeginRestore(parser.manifest(), "a.fdn", dry_run=True))


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("stop_after", [0, 99])
@pytest.mark.parametrize("replace", [False, True])
@virtual
async def test_a_repeated_restore_keeps_or_names_the_writes_since_its_first_attempt(stop_after, replace):
    blocks, jobs = await shop_backup(), [bytes([number]) * 60_000 for number in range(10)]
    async with Cluster(1, expect=1, seed=1) as new:
        node = new[0]
        if replace:
            await node.kv.put("junk", "1")
            await node.queue("jobs").put("junk")
        await restored(node, blocks, stop_after=stop_after, replace=replace)
        await node.kv.put("orders/9", "paid")
        await node.counter("sold").add(1)
        for job in jobs:
            await node.queue("jobs").put(job)
        assert "keys that programs have changed" in await dry_run(node, blocks)
        await restored(node, blocks, stop_after=0)
        (note,) = await restored(node, blocks)
        assert note.endswith(": fdn.counter/sold")
        keys = [it.key for it in await node.kv.list("") if not it.key.startswith("fdn.")]
        assert keys == ["orders/9", "prices/milk", "prices/tea"]
        assert await taken(node.queue("jobs")) == [b"old", *jobs]


@virtual
async def test_a_repeated_restore_names_a_deleted_key_and_replace_discards_newer_writes():
    blocks = await shop_backup()
    async with Cluster(1, expect=1, seed=1) as new:
        await written(node := new[0], blocks)
        await node.kv.delete("prices/tea")
        (note,) = await restored(node, blocks)
        assert note.endswith(": prices/tea")
        await restored(node, blocks, stop_after=0, replace=True)
        await node.kv.put("orders/9", "paid")
        await node.queue("jobs").put("new")
        assert await restored(node, blocks, replace=True) == []
        assert (await node.kv.get("orders/9"), await taken(node.queue("jobs"))) == (None, [b"old"])


@virtual
async def test_a_repeated_restore_names_a_stream_that_took_events_meanwhile():
    blocks = await shop_backup()
    async with Cluster(1, expect=1, seed=1) as new:
        await restored(node := new[0], blocks, stop_after=0)
        await node.streams.create("orders", "orders.>")
        await node.publish("orders.new", 2)
        assert "streams/orders" in await dry_run(node, blocks)
        (note,) = await restored(node, blocks)
        assert "streams/orders" in note


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("subjects", ["", "orders.new"])
@virtual
async def test_a_restore_removes_the_closed_leftovers_of_the_restore_that_it_replaces(subjects):
    wrong, _ = await filled()
    async with Cluster(1, expect=1) as old:
        await old[0].kv.put("limit", "10")
        if subjects:
            await old[0].streams.create("sales", subjects)
        right = await backed_up(old[0])
    async with Cluster(1, expect=1, seed=1) as new:
        await (node := new[0]).streams.create("audit", "audit.>")
        await node.submit("mail", id="mine")
        await written(node, wrong)
        await restored(node, right, stop_after=0, replace=True)
        await restored(node, right)
        assert {it.name for it in await node.streams.list()} - {"sales"} == {"audit"}
        assert [it.name for it in await node.tasks.counts()] == ["mail"]
        assert await backed_up(node)


@pytest.mark.long
@pytest.mark.parametrize("second", [0, 1])
@pytest.mark.parametrize("delay_s", [0, 0.02])
@virtual
async def test_one_of_two_simultaneous_restores_succeeds(second, delay_s):
    blocks, events = await filled()
    async with Cluster(2, expect=2, seed=1) as new:
        await new[0].kv.list("")

        async def later():
            await asyncio.sleep(delay_s)
            return await restored(new[second], blocks)

        assert [] in await asyncio.gather(restored(new[0], blocks), later(), return_exceptions=True)
        assert await events_of(new[0]) == events
        assert (await ask(new[0], requests.ReadBackupStatus())).restore is None


@pytest.mark.long
@virtual
async def test_a_restore_that_another_has_taken_over_writes_nothing_more():
    blocks, events = await filled()
    (parser := RecordParser()).feed(data := b"".join(blocks))
    async with Cluster(2, expect=2, seed=1) as new:
        first = await ask(new[0], requests.BeginRestore(parser.manifest(), "a.fdn"))
        second = await written(new[1], blocks)
        with pytest.raises(fdn.Conflict, match="taken over"):
            await ask(new[0], requests.WriteRestore(first, 0, data))
        assert await ask(new[1], requests.FinishRestore(second)) == []
        assert await events_of(new[0]) == events


@pytest.mark.long
@virtual
async def test_a_late_abort_lets_the_restore_finish_and_a_repetition_says_so(monkeypatch):
    blocks, events = await filled()
    monkeypatch.setattr(ConsensusBackup, "commit", lambda self: asyncio.sleep(2))
    async with Cluster(1, expect=1, seed=1) as new:
        id = await written(node := new[0], blocks)
        finishing = asyncio.create_task(ask(node, requests.FinishRestore(id)))
        await asyncio.sleep(1)
        assert not finishing.done()
        await ask(node, requests.AbortRestore(id, "the command was stopped"))
        assert (await ask(node, requests.ReadBackupStatus())).restore is None
        assert (await finishing, await events_of(node), await problem_ids(node)) == ([], events, {})
        with pytest.raises(fdn.Conflict, match="already restored, and this cluster already holds"):
            await restored(node, blocks)
