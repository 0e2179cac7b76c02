"""Ordinary subscribers of a stored subject, when the publisher's node ends."""

import asyncio

import pytest

from fdn.testing import Cluster, virtual


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("end", ["kill", "crash", "restart", "stop"])
@virtual
async def test_the_death_of_a_member_is_a_gap_for_the_subscribers_of_stored_subjects(end):
    async with Cluster(3) as cluster, cluster.client(1) as client:
        await cluster[0].streams.create("chat", ["room.>"])
        gaps = set()
        for pattern in ("room.a", "*.b", "news.a"):
            await client.subscribe(pattern, lambda _: None, on_gap=lambda pattern=pattern: gaps.add(pattern))
        await cluster[2].publish("room.a", 1)
        if end == "stop":
            await cluster.stop(2)
        else:
            (cluster.kill if end == "kill" else cluster.crash)(2)
        if end == "restart":
            await cluster.start(2)
        await asyncio.sleep(30)
        assert gaps == (set() if end == "stop" else {"room.a", "*.b", "news.a"})  # its last events have any subject
