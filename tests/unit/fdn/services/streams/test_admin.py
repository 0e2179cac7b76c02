import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_one_of_two_overlapping_streams_is_created_and_settings_update_it():
    async with Cluster(2) as cluster:
        racing = (node.streams.create(node.name, "orders.>") for node in cluster.nodes)
        results = {type(it): it for it in await asyncio.gather(*racing, return_exceptions=True)}
        assert set(results) == {fdn.StreamInfo, fdn.Conflict}
        await cluster.start(streams={results[fdn.StreamInfo].name: {"subjects": "orders.>", "keep": "10d"}})
        await cluster.advance(1)
        assert [info.keep for info in await cluster[0].streams.list()] == [864_000]
        with pytest.raises(fdn.ConfigError, match="overlap"):
            await cluster.start(streams={"a": {"subjects": "a.*"}, "b": {"subjects": "*.b"}})


@virtual
async def test_recover_continues_from_a_minority_only_when_the_majority_is_gone():
    async with Cluster(2) as cluster:
        node = cluster[0]
        await node.streams.create("s", "s", copies=2)
        await node.publish("s", 1)
        assert (await node.streams.recover("s")).epoch == 1
        await cluster[1].stop()
        await cluster.advance(1)
        assert (await node.streams.recover("s")).holders == ["n1"]
        await node.publish("s", 2)
        assert [event.payload async for event in node.replay("s")] == [1, 2]


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("purges", [False, True])
@virtual
async def test_events_after_the_recovery_of_a_lagging_copy_are_readable_on_every_copy(purges):
    async with Cluster(3) as cluster:
        leader = (await cluster[0].streams.create("s", "s")).leader
        node, other = (each for each in cluster.nodes if each.name != leader)
        survivor, *lost = (each._parts.get("streaming") for each in (node, other, cluster[leader]))
        survivor._driver.on_message = lambda message: None
        for _ in range(3):
            await node.publish("s", "old")
        if purges:
            await node.streams.purge("s")
        await cluster.advance(1)
        for part in lost:  # these copies miss the rows that omit them
            part._driver.on_metadata = part._driver.on_message = lambda *_: None
        del survivor._driver.on_message
        alone = {"leader": "", "boot": 0, "copies": (survivor._driver.me,)}
        await survivor.catalog.declare("s", lambda row: row.next_version(epoch=row.epoch + 1, **alone))
        for value in range(5):
            await node.publish("s", value)
        await cluster.advance(1)
        for part in lost:
            del part._driver.on_metadata, part._driver.on_message
            part._driver.on_metadata(part._driver.replicas["s"].metadata, part.catalog.metadata("s"))
        await cluster.advance(4)
        assert [event.payload async for event in node.replay("s")] == list(range(5))
        await node.stop()
        assert [event.payload async for event in other.replay("s")] == list(range(5))


@virtual
async def test_a_stream_that_waits_for_consensus_gets_its_replicas_on_the_nodes_that_run_then():
    async with Cluster(3) as cluster:
        worker = await cluster.start("worker", stateless=True)
        await worker.streams.create("first", "first.>")
        for name in ("n2", "n3"):
            cluster.kill(name)
        await cluster.advance(3)
        creating = asyncio.create_task(worker.streams.create("second", "second.>"))
        await cluster.advance(0.5)
        cluster.kill("n1")
        for name in ("n2", "n3"):
            await cluster.start(name, join=(worker.endpoint,))
        await creating
        await worker.publish("second.new", 1, durable=True)
        assert [event.payload async for event in worker.replay("second.>")] == [1]
