import asyncio

import pytest

from fdn.services.log.message_chunks import LogMessageAssembler, split_message
from fdn.settings.messages import DataSettings
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.streams.consumers.orders import ask


def test_a_message_with_a_lost_chunk_is_dropped_and_never_mixed_with_another():
    joiner = LogMessageAssembler()
    a, b = list(split_message(1, b"a" * 70_000)), list(split_message(2, b"b" * 70_000))
    assert not any(joiner.add("n1", piece) for piece in (a[0], a[2], a[0], b[1], b[2], a[0]))
    assert [joiner.add("n1", piece) for piece in b] == [None, None, b"b" * 70_000]


def test_a_message_with_too_many_chunks_names_the_limit_for_splitting():
    assert next(split_message(1, bytes(65_536_000))).count == 2000
    with pytest.raises(ValueError, match="65536001 bytes exceeds 65536000, the fixed limit for splitting"):
        next(split_message(1, bytes(65_536_001)))


@virtual
async def test_batches_above_the_body_limit_are_replicated_and_read_in_pages_that_fit():
    async with Cluster(2, data=DataSettings(body_bytes_max=100_000)) as cluster:
        await cluster[0].streams.create("orders", "orders.>")
        await asyncio.gather(*(node.publish("orders.new", bytes(60_000)) for node in [*cluster.nodes] * 3))
        for node in cluster.nodes:
            assert [event.sequence async for event in node.replay()] == [1, 2, 3, 4, 5, 6]
        known = {"pattern": ">", "group": "billing"}
        known["id"] = await ask(node, "join", **known)
        pulled = await ask(node, "pull", **known, consumer="a", number=1, count=6, holding=[])
        for answer in (pulled, await ask(node, "read", pattern=">")):
            assert 60_000 < len(answer["events"]) < 100_000
