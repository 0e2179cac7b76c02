"""A watch starts at its call, and survives a cancelled read."""

import asyncio

import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, virtual

HISTORY = 10_000  # the changes that the store keeps
faces = pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])


class Shop(fdn.Config):
    size: int = 1


async def time_out(items):
    for _ in range(2):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(items), 0.5)


async def outrun_history(node):
    for _ in range(HISTORY // 100 + 2):
        await node.kv.txn(then=[fdn.Put(f"other/{number}", b"") for number in range(100)])


@faces
@pytest.mark.parametrize("step", ["nothing", "list", "sleep"])
@virtual
async def test_a_watch_reports_the_changes_between_its_call_and_its_first_read(is_client, step):
    async with Cluster(1) as cluster:
        kv = (cluster.client() if is_client else cluster[0]).kv
        await kv.put("k/0", "")
        changes = kv.watch("k/")
        if step != "nothing":
            await (kv.list("k/") if step == "list" else asyncio.sleep(1))
        await (kv if step == "nothing" else cluster[0].kv).put("k/1", "")
        assert (await asyncio.wait_for(anext(changes), 5)).key == "k/1"


@faces
@pytest.mark.parametrize("reads_at_once", [False, True])
@virtual
async def test_a_watch_reports_a_later_write_whose_reply_follows_its_start(is_client, reads_at_once, monkeypatch):
    async with Cluster(1) as cluster:
        kv = (cluster.client() if is_client else cluster[0]).kv
        next_revision, put = type(kv)._next_revision, type(kv)._put

        async def late_start(*arguments):
            await asyncio.sleep(1)
            return await next_revision(*arguments)

        async def late_reply(*arguments):
            reply = await put(*arguments)
            await asyncio.sleep(2)
            return reply

        monkeypatch.setattr(type(kv), "_next_revision", late_start)
        monkeypatch.setattr(type(kv), "_put", late_reply)
        changes = kv.watch("k/")
        first = asyncio.ensure_future(anext(changes)) if reads_at_once else None
        revision = await kv.put("k/1", "")
        assert (await asyncio.wait_for(first or anext(changes), 5)).revision == revision


def test_a_blocking_watch_starts_at_its_call():
    with fdn.sync.Node(data_dir=":temp:") as node, fdn.sync.Client(node.endpoint, timeout=60) as client:
        for watcher, writer in ((node, client), (client, node)):
            changes = watcher.kv.watch("k/")
            revision = writer.kv.put("k/1", "")
            assert next(changes).revision == revision
            changes.close()


@faces
@virtual
async def test_a_first_read_beyond_the_history_raises(is_client):
    async with Cluster(1) as cluster:
        kv = (cluster.client() if is_client else cluster[0]).kv
        changes = kv.watch("k/")
        await asyncio.sleep(1)
        await outrun_history(cluster[0])
        with pytest.raises(fdn.Compacted):
            await asyncio.wait_for(anext(changes), 60)


@faces
@virtual
async def test_a_watch_misses_and_repeats_nothing_around_cancelled_reads(is_client):
    async with Cluster(1) as cluster:
        kv = (cluster.client() if is_client else cluster[0]).kv
        changes = kv.watch("k/")
        for key in ("k/1", "k/2"):
            await time_out(changes)
            await kv.put(key, "")
            assert (await anext(changes)).key == key
        await time_out(changes)
        await changes.aclose()
        assert await anext(changes, None) is None


@pytest.mark.long(keep_one_in=2)
@faces
@virtual
async def test_a_quiet_watch_whose_reads_all_time_out_stays_within_the_history(is_client):
    async with Cluster(1) as cluster:
        kv = (cluster.client() if is_client else cluster[0]).kv
        changes = kv.watch("k/", since=await kv.put("other", ""))
        for _ in range(3):
            for _ in range(HISTORY // 200):
                await kv.txn(then=[fdn.Put(f"other/{number}", b"") for number in range(100)])
            await time_out(changes)


@virtual
async def test_a_watch_does_not_reopen_its_closed_client():
    async with Cluster(1) as cluster:
        client = cluster.client()
        changes = client.kv.watch("k/")
        await time_out(changes)
        client.kv.watch("unread/")
        await client.close()
        assert await anext(changes, None) is None
        await asyncio.sleep(1)
        assert client._port.is_closed()


@faces
@virtual
async def test_the_watches_of_states_survive_cancelled_reads(is_client):
    async with Cluster(1) as cluster:
        cluster[0].config(Shop)
        face = cluster.client() if is_client else cluster[0]
        hold = await face.election("boss").acquire()
        watches = hold.states(), face.election("boss").observe(), face.config(Shop).watch()
        for items in watches:
            await anext(items)
            await time_out(items)
        await hold.release()
        await face.config(Shop).override(size=2)
        assert [await anext(items) for items in watches] == ["expired", None, Shop(size=2)]


@faces
@virtual
async def test_a_loop_over_a_job_queue_survives_cancelled_reads(is_client):
    async with Cluster(1) as cluster:
        queue = (cluster.client() if is_client else cluster[0]).queue("jobs")
        items = aiter(queue)
        await time_out(items)
        await queue.put("job")
        async with await anext(items) as item:
            assert (item.value, item.attempt) == (b"job", 1)


@virtual
async def test_an_unread_watch_does_not_connect_its_client_after_the_close():
    async with Cluster(1) as cluster:
        client = cluster.client()
        client.kv.watch("unread/")
        await client.close()
        await asyncio.sleep(1)
        assert client._loop is None
