"""A client's burst of events travels in runs, also with headers or to a queue group, and arrives unchanged."""

import asyncio
import collections

import pytest

from fdn.testing import Cluster, virtual
from tests.doubles.plain_clients import omit_feature

EVENTS = [(number, {"part": f"{number // 30}"} if number % 90 < 60 else {}) for number in range(180)]


async def publish_all(client):
    for number, headers in EVENTS:
        await client.publish("a", number, headers=headers)


@pytest.mark.parametrize("is_negotiated", [True, False])
@virtual
async def test_each_event_of_a_run_keeps_its_own_headers(is_negotiated, monkeypatch):
    if not is_negotiated:
        omit_feature(monkeypatch, "header_runs")
    async with Cluster(2) as cluster, cluster.client(0) as sender, cluster.client(0) as near, cluster.client(1) as far:
        subscriptions = [await it.subscribe("a") for it in (near, far, *cluster)]
        for _ in range(2):  # the first burst teaches the node its route
            await publish_all(sender)
            for events in subscriptions:
                arrived = [await events.next(5) for _ in EVENTS]
                assert [(it.payload, dict(it.headers)) for it in arrived] == EVENTS


@virtual
async def test_the_members_of_a_group_take_turns_within_a_run():
    async with Cluster(1) as cluster, cluster.client() as sender, cluster.client() as receiver:
        shares = collections.defaultdict(list)
        for member in range(7):
            await receiver.subscribe("a", lambda event, own=shares[member]: own.append(event.payload), queue="q")
        for burst in range(7):
            await publish_all(sender)
            await asyncio.sleep(1)
            assert sum(map(len, shares.values())) == len(EVENTS) * (burst + 1)
        assert {len(it) for it in shares.values()} == {len(EVENTS)}
        assert sorted(number for it in shares.values() for number in it) == sorted([*range(len(EVENTS))] * 7)
