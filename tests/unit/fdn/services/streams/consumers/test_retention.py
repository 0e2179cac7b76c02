"""Retention overtakes a durable group or its dead letters."""

import pytest
from msgspec.structs import replace

from fdn.services.streams.consumers.dead_letters import DeadLetters
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import ask, collect, group, ordering, refuse


@pytest.mark.parametrize("is_earlier", [False, True])
@virtual
async def test_a_large_dead_letter_keeps_its_payload_unless_an_earlier_release_stored_it(is_earlier, monkeypatch):
    def add_without_payload(letters, letter):
        return add_letter(letters, replace(letter, event=None) if letter.sequence == 1 else letter)

    add_letter = DeadLetters.add
    if is_earlier:
        monkeypatch.setattr(DeadLetters, "add", add_without_payload)
    async with ordering(events=[bytes(300_000)], events_max=1) as cluster:
        node = cluster[0]
        await node.subscribe("orders.new", refuse, durable="billing", retries=0)
        await cluster.advance(1)
        await node.publish("orders.new", 2)
        await cluster.advance(3)
        assert await ask(node, "dead.retry") == (1 if is_earlier else 2)
        await cluster.advance(1)
        assert await group(node, "dead", "expired") == [2, 0]


@pytest.mark.parametrize(("is_purged", "counts"), [(False, [1, 0]), (True, [0, 1])])
@virtual
async def test_a_failed_event_keeps_its_retries_after_retention(is_purged, counts):
    async with ordering(events=[1], events_max=1) as cluster:
        node = cluster[0]
        await node.subscribe("orders.new", refuse, durable="billing", retries=1, backoff=5)
        await cluster.advance(1)
        await (node.streams.purge("orders") if is_purged else node.publish("orders.paid", 2))
        await cluster.advance(10)
        assert await group(node, "dead", "expired") == counts


@virtual
async def test_a_stopped_group_is_not_charged_with_the_events_of_other_subjects():
    async with ordering(events=[1], events_max=2) as cluster:
        node, seen = cluster[0], []
        async with await node.subscribe("orders.new", collect(seen), durable="billing"):
            await cluster.advance(1)
        for number in range(5):
            await node.publish("orders.paid", number)
        assert await group(node, "lag", "expired") == [0, 0]
        await node.publish("orders.new", 2)
        await node.subscribe("orders.new", collect(seen), durable="billing")
        await cluster.advance(1)
        assert seen == [1, 2]


@pytest.mark.parametrize("returns", [False, True])
@virtual
async def test_a_loss_to_retention_without_a_consumer_is_a_problem(returns):
    async with ordering(events_max=2) as cluster:
        node = cluster[0]
        await (await node.subscribe("orders.new", durable="billing")).close()
        for number in range(10):
            await node.publish("orders.new", number)
        if returns:
            await node.subscribe("orders.new", collect([]), durable="billing")
        await cluster.advance(15)
        assert [it.numbers.get("expired_events") for it in await node.problems.ls() if "group" in it.kind] == [8]
