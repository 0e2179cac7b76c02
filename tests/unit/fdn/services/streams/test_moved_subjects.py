"""Releases and operators add subjects to a stream, remove them, and move them to another stream."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual


def release(**streams):
    app = fdn.App("shop")
    for name, subjects in streams.items():
        app.stream(name, subjects)
    return app


async def payloads(reader, *pattern, **options):
    return [it.payload async for it in reader.replay(*pattern, **options)]


async def received(reader, pattern, **options):
    seen = []
    async with await reader.subscribe(pattern, durable="g", **options) as events:
        while event := await events.next(2):
            with event:
                seen.append(event.payload)
    return seen


@virtual
async def test_a_release_that_splits_its_stream_loses_no_event(caplog):
    async with Cluster(1) as cluster:
        await cluster.start("old", release(shop="a,b"))
        await cluster.advance(1)
        starting = asyncio.ensure_future(cluster.start("new", release(refunds="b", shop="a")))
        for number in range(100):
            await cluster[0].publish("b", number)
            await asyncio.sleep(0.05)
        await starting
        stored = [it for name in ("shop", "refunds") for it in await payloads(cluster[0], stream=name)]
        assert stored == list(range(100))
        assert "not in force" not in caplog.text


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("is_in_settings", [False, True])
@virtual
async def test_a_subject_returns_when_the_node_that_removed_it_has_left(is_in_settings, caplog):
    async def start(name, subjects):
        if is_in_settings:
            node = await cluster.start(name, streams={"shop": {"subjects": subjects}})
        else:
            node = await cluster.start(name, release(shop=subjects))
        await cluster.advance(2)
        return node

    async def stored():
        await cluster.advance(2)
        return ",".join((await cluster[0].streams.info("shop")).subjects)

    async with Cluster(1) as cluster:
        await start("new", "a,b")
        old = await start("old", "a")
        assert await stored() == "a"
        assert "does not store b, which this node declares" in caplog.text
        await old.stop()
        assert await stored() == "a,b"
        await start("rollback", "a")
        assert await stored() == "a"


@virtual
async def test_a_subject_that_has_moved_or_that_an_operator_has_removed_stays_away():
    async with Cluster(1) as cluster:
        await cluster.start("old", release(shop="a,b,c"))
        await cluster.advance(2)
        await cluster[0].streams.update("shop", subjects="a,b")
        new = await cluster.start("new", release(shop="a", refunds="b"))
        await cluster.advance(2)
        await new.stop()
        await cluster.advance(5)
        assert (await cluster[0].streams.info("shop")).subjects == ["a"]


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_group_and_a_replay_read_the_former_stream_of_a_subject(is_client):
    async with Cluster(1) as cluster:
        node = cluster[0]
        reader = cluster.client() if is_client else node
        await node.streams.create("shop", "a,b")
        await received(reader, "b")
        await node.publish("b", 1)
        await node.streams.update("shop", subjects="a")
        await node.streams.create("refunds", "b")
        await cluster.advance(1)
        await node.publish("b", 2)
        assert sorted(await received(reader, "b")) == [1, 2]
        assert (await payloads(reader, "b"), await payloads(reader, "b", from_sequence=1)) == ([1, 2], [2])
        await node.streams.delete("refunds")
        with pytest.raises(fdn.NotFound):
            await received(reader, "b")


@pytest.mark.parametrize("since", ["now", "10s"])
@virtual
async def test_an_existing_group_reads_a_later_stream_from_its_own_start(since):
    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.streams.create("orders", "shop.orders")
        await node.streams.create("refunds", "refunds")
        await received(node, "shop.>", since=since)
        await node.streams.update("refunds", subjects="shop.refunds")
        await node.publish("shop.refunds", 1)
        await cluster.advance(20)
        assert await received(node, "shop.>", since=since) == [1]
        await node.publish("shop.refunds", 2)
        await node._port.send("fdn.stream.group.delete", {"stream": "refunds", "group": "g"}, 30)
        await cluster.advance(20)
        assert await received(node, "shop.>", since=since) == []


@virtual
async def test_a_stream_refuses_a_foreign_wildcard():
    async with Cluster(1) as cluster:
        with pytest.raises(fdn.ConfigError, match="wildcard of MQTT"):
            await cluster[0].streams.create("orders", "orders.#")
    with pytest.raises(fdn.ConfigError, match="wildcard of MQTT"):
        release(orders="orders.+.paid")


@virtual
async def test_a_wider_pattern_returns_when_the_node_that_narrowed_it_has_left():
    async with Cluster(1) as cluster:
        for subjects in ("shop.>", "shop.orders"):
            last = await cluster.start("", release(shop=subjects))
            await cluster.advance(2)
        await last.stop()
        await cluster.advance(2)
        await cluster[0].publish("shop.refunds", 1)
        assert await payloads(cluster[0], stream="shop") == [1]


@pytest.mark.long
@virtual
async def test_a_former_stream_without_a_leader_delays_only_its_own_events():
    async with Cluster(3) as cluster:
        holder = (await cluster[0].streams.create("shop", "a,b", copies=1)).holders[0]
        node, seen = next(it for it in (cluster[0], cluster[1]) if it.name != holder), []
        await received(node, "b")
        await node.publish("b", 1)
        await node.streams.update("shop", subjects="a")
        await node.streams.create("refunds", "b")
        cluster.kill(holder)
        await cluster.advance(20)
        await node.publish("b", 2)
        await node.subscribe("b", lambda payload: seen.append(payload), durable="g")
        await cluster.advance(1)
        assert (seen, await payloads(node, "b", stream="refunds")) == ([2], [2])
        with pytest.raises(fdn.DeadlineExceeded, match="shop"):
            await payloads(node, "b")
        await cluster.start(holder)
        await cluster.advance(20)
        assert seen == [2, 1]


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_former_stream_without_a_leader_does_not_use_up_a_short_timeout(is_client):
    async with Cluster(3) as cluster:
        holder = (await cluster[0].streams.create("shop", "a,b", copies=1)).holders[0]
        node = next(it for it in (cluster[0], cluster[1]) if it.name != holder)
        await node.streams.update("shop", subjects="a")
        await node.streams.create("refunds", "b")
        cluster.kill(holder)
        await cluster.advance(20)
        await node.publish("b", 1)
        assert await received(cluster.client(node) if is_client else node, "b", timeout=1) == [1]
