"""Durable streams on in-process clusters, in virtual time and on real SQLite files."""

import asyncio
import sqlite3
from pathlib import Path

import numpy
import pytest

import fdn
from fdn.messages.payloads import decode
from fdn.testing import Cluster, until, virtual


def part(node):
    return node._parts.get("streaming")


def spoil(path):
    path.write_bytes(b"junk" * 4096)


async def stored(node, name="orders", start=1, **options):
    found = []
    while True:
        page = await part(node).read(name, start, **options)
        found += [decode(event.body) for event in page.events]
        if (start := page.next) > page.last:
            return found


async def publish_all(node, values, subject="orders.new"):
    await asyncio.gather(*(node.publish(subject, value) for value in values))


@virtual
async def test_a_stream_stores_each_kind_of_publish_and_reads_by_sequence_time_and_subject():
    async with Cluster(2) as cluster:
        node = cluster[1]
        live = await cluster[0].subscribe(">")
        await node.publish("orders.new", "before")
        info = await cluster[0].streams.create("orders", "orders.>", dedup_window="5s")
        assert (info.holders, info.problem) == (["n1", "n2"], "")
        assert await node.publish("orders.new", 1) == 1
        await node.publish("other", "ordinary")
        await node.publish("orders.paid", 2, key="k", headers={"a": "b"})
        await node.publish("orders.new", 3, delivery="at_least_once", confirm=True)
        assert [await each.publish("orders.new", 4, id="x") for each in cluster.nodes] == [1, 0]
        await cluster.advance(6)
        await node.publish("orders.new", 5, id="x")
        with await anext(live.batches(7, within=5)) as batch:
            assert [it.payload for it in batch] == ["before", 1, "ordinary", 2, 3, 4, 5]
        assert await stored(node, limit=2) == [1, 2, 3, 4, 5]
        assert await stored(node, start=4) == [4, 5]
        assert await stored(node, since=node._wall() - 3) == [5]
        (paid,) = (await part(node).read("orders", pattern="*.paid")).events
        assert (paid.sequence, paid.origin, paid.meta[2], paid.meta[11]) == (2, node.id, "k", {"a": "b"})

        waiting = asyncio.create_task(stored(node, start=6, wait_s=20))
        await cluster.advance(4)
        await node.publish("orders.large", [bytes(2_000_000), numpy.arange(50_000)])
        ((data, array),) = await waiting
        assert (data, array[-1]) == (bytes(2_000_000), 49_999)

        await cluster.advance(2)
        idle = [part(each).stats() for each in cluster.nodes]
        await cluster.advance(12)
        assert [part(each).stats() for each in cluster.nodes] == idle


@virtual
async def test_declarations_and_their_errors():
    async with Cluster(1) as cluster:
        node, streams = cluster[0], cluster[0].streams
        assert await streams.list() == []
        assert await streams.create("orders", "orders.>") == await streams.create("orders", ["orders.>"], keep="168h")
        for attempt, error, text in [
            (lambda: streams.create("orders", "orders.>", keep="1h"), fdn.Conflict, "exists with keep"),
            (lambda: streams.create("paid", "*.paid"), fdn.Conflict, "overlaps the subjects of stream orders"),
            (lambda: streams.create("a", "a", copies=3), fdn.NoQuorum, "needs 3 nodes with a data_dir"),
            (lambda: streams.update("orders", kept=1), fdn.ConfigError, "no setting 'kept'"),
            (lambda: streams.info("a"), fdn.NotFound, "no stream 'a'"),
            (lambda: streams.delete(None), fdn.BadRequest, "name=None"),
            (lambda: node.publish("other", id="x"), fdn.NotFound, "no stream stores"),
            (lambda: node.publish("orders.new", id=7), fdn.BadRequest, "id=7"),
            (lambda: node.publish("orders.new", bytes(9 << 20)), fdn.BadRequest, "exceeds the limit"),
            (lambda: part(node).request_leader("orders", "read", "nonsense"), fdn.BadRequest, "cannot be read"),
            (lambda: part(node).request_leader("orders", "no.such", None), fdn.NotFound, "has no request"),
        ]:
            with pytest.raises(error, match=text):
                await attempt()
        await node.publish("orders.new", 1)
        await node.kv.delete("", prefix=True)
        await node.kv.put("fdn.streams/junk", "junk")
        assert (await streams.update("orders", subjects=["orders.>", "more"])).events == 1
        assert (await streams.purge("orders")).first == 2
        await cluster.advance(3)
        assert (await streams.info("orders")).bytes == 0
        await streams.delete("orders")
        await node.publish("orders.new", 2)
        assert await streams.list() == []
        again = await streams.create("orders", "orders.>")
        assert (again.events, again.last > 10**15) == (0, True)  # it repeats no number of the removed stream


@pytest.mark.long
@virtual
async def test_acknowledged_events_survive_a_dead_leader_a_cut_and_the_death_of_all():
    declared = {"orders": fdn.StreamSettings(subjects=["orders.>"], copies=3)}
    async with Cluster(3, expect=3, streams=declared) as cluster:
        await cluster[0].publish("orders.new", 0, id="first")
        node = await cluster.start("fresh", streams={}, data_dir="", expect=0)
        await node.publish("orders.new", 1)
        await cluster.advance(2)
        leader = (await node.streams.info("orders")).leader
        publishing = asyncio.create_task(publish_all(node, range(2, 50)))
        while part(cluster[leader])._driver.replicas["orders"].may_append:  # noqa: ASYNC110
            await asyncio.sleep(0)
        cluster.kill(leader)
        await publishing
        await cluster.start(leader)
        await cluster.advance(2)

        leader = (await node.streams.info("orders")).leader
        cluster.partition([leader])
        with pytest.raises(fdn.DeadlineExceeded, match="needs a majority of its 3 copies"), fdn.deadline(20):
            await cluster[leader].publish("orders.new", "never acknowledged")
        await node.publish("orders.new", 50)
        cluster.heal()
        await cluster.settle()

        for each in range(4):
            cluster.kill(each)
        for each in range(3):
            await cluster.start(each, streams={})
        await cluster[0].publish("orders.new", "duplicate", id="first")
        assert await stored(cluster[1]) == list(range(51))


@pytest.mark.long
@virtual
async def test_lost_replicas_are_rebuilt_with_the_state_that_retention_left():
    async with Cluster(3, expect=3, parts={"streaming": {"repair_after_s": 1}}) as cluster:
        leader = (await cluster[0].streams.create("orders", "orders.>", events_max=3)).leader
        await part(cluster[leader])._driver.leaders["orders"].write({"fdn.test": b"7"})
        for value in range(10):
            await cluster[0].publish("orders.new", value, id=str(value))
        for name, damage in zip(("n1", "n2", "n3"), (Path.unlink, Path.unlink, spoil), strict=True):
            await cluster[name].stop()
            damage(Path(cluster[name].settings.data_dir, "streams.db"))
            await cluster.start(name)
            await cluster.advance(4)
        assert (await cluster[2].streams.info("orders")).problem == "the store of n3 is damaged"
        await cluster.start("n4")
        await cluster.advance(2)
        info = await cluster[0].streams.info("orders")
        assert (info.holders, info.problem, set(info.behind.values())) == (["n1", "n2", "n4"], "", {0})
        await cluster[2].publish("orders.new", "duplicate", id="0")
        assert await stored(cluster[2]) == [7, 8, 9]
        assert part(cluster[info.leader])._driver.leaders["orders"].state["fdn.test"] == b"7"
        await cluster[0].streams.update("orders", copies=1)
        await until(lambda: sum(part(each).stats().copies for each in cluster.nodes) == 1)


@pytest.mark.parametrize("is_sudden", [False, True])
@virtual
async def test_a_full_disk_refuses_events_loses_none_and_recovers_by_retention(is_sudden):
    async with Cluster(1, parts={"streaming": {"disk_bytes_max": 0 if is_sudden else "200KiB"}}) as cluster:
        node, acknowledged = cluster[0], []
        await node.streams.create("orders", "orders.>", keep="10s")
        if is_sudden:
            disk = part(node)._disk
            await disk.run(sqlite3.Connection.executescript, disk.store._db, "PRAGMA max_page_count=50")
        with pytest.raises(fdn.Overloaded, match=r"disk is full or failing on n1: .*streams\.db"):  # noqa: PT012
            for number in range(100):
                await node.publish("orders.new", value := [number, bytes(20_000)])
                acknowledged.append(value)
        with pytest.raises(fdn.Overloaded):
            await node.publish("orders.new", "refused")
        await cluster.advance(3)
        assert await stored(node) == acknowledged != []
        await cluster.advance(12)
        await node.publish("orders.new", "again")
        assert await stored(node) == ["again"]


@virtual
async def test_a_declared_stream_that_cannot_be_created_acknowledges_nothing():
    async with Cluster(1, streams={"orders": {"subjects": "orders.>", "copies": 3}}) as cluster:
        with pytest.raises(fdn.DeadlineExceeded, match="needs 3 nodes with a data_dir"), fdn.deadline(1):
            await cluster[0].publish("orders.new", 1)
        await cluster[0].publish("other")
        plain = await cluster.start(streams={}, data_dir="")
        with pytest.raises(fdn.DeadlineExceeded, match="not created yet"), fdn.deadline(1):
            await plain.publish("orders.new", 1)
        await plain.publish("other")
        await cluster.start()
        await plain.publish("orders.new", 2)
        assert await stored(cluster[1]) == [2]
        assert (await cluster[0].streams.info("orders")).problem == "only 2 of 3 copies exist"


@pytest.mark.long
@virtual
async def test_a_member_that_restarts_without_seeds_learns_of_a_stream_before_it_publishes():
    async with Cluster(3, expect=3) as cluster:
        await cluster[0].streams.create("earlier", "earlier")
        await cluster.advance(1)
        cluster.kill(0)
        await cluster.advance(2)
        await cluster[1].streams.create("orders", "orders.>")
        await (await cluster.start(0, join=())).publish("orders.new", 1)
        assert await stored(cluster[1]) == [1]
