"""A store that is far slower than the other copies hands its leaderships over, and is a problem."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.services.log.records import LogMetadata
from fdn.services.log.write_latency import StoreWriteLatency
from fdn.settings import CallSettings
from fdn.testing import Cluster, virtual

ROWS = [LogMetadata("busy", "busy", copies=("a", "b", "c")), LogMetadata("idle", "idle", copies=("a", "d", "e"))]


@pytest.mark.parametrize(
    ("writes_s", "peaks", "is_slow"),
    [
        ([3, 3], {"b": 0, "c": 9}, True),
        ([0.3] * 14, {"b": 0, "c": 0}, True),
        ([9], {"b": 0, "c": 0}, False),
        ([3, 0.001, 3], {"b": 0, "c": 0}, False),
        ([3, 3], {"b": 0, "c": 12}, False),
        ([3, 3], {"b": 0}, False),
        ([3, 3], {"b": 12, "c": 12, "d": 0, "e": 0}, False),
    ],
)
def test_the_verdict(writes_s, peaks, is_slow):
    pace = StoreWriteLatency(0.25)
    for number, seconds in enumerate(writes_s):
        pace.record(seconds, ["busy"], number)
    assert pace.is_slower_than_peers(ROWS, peaks) is is_slow


@pytest.mark.parametrize(
    ("others_writes_s", "is_slow"),
    [([0.002, 0.4, 0.002, 0.002, 0.3, 0.002], True), ([0.002, 0.4, 0.4, 0.002], False), ([0.002, 1.1], False)],
    ids=["outliers of a busy machine", "a row of long writes", "one very long write"],
)
def test_only_lasting_delays_of_the_other_replicas_excuse_a_slow_disk(others_writes_s, is_slow):
    own, other = StoreWriteLatency(0.25), StoreWriteLatency(0.25)
    for number in range(5):
        own.record(1.0, ["busy"], number)
    for number, seconds in enumerate(others_writes_s):
        other.record(seconds, ["busy"], number)
    assert own.is_slower_than_peers(ROWS, {"b": 0, "c": other.peak}) is is_slow


@pytest.mark.long
@pytest.mark.parametrize("are_all_slow", [False, True])
@virtual
async def test_a_slow_leader_hands_over_unless_all_disks_are_slow(are_all_slow):
    app = fdn.App("shop")
    app.stream("orders", ["orders.>"])
    async with Cluster(3, app=app, calls=CallSettings(timeout_s=60)) as cluster:

        async def publish_for(seconds: float) -> tuple[str, list[str]]:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while True:
                        await cluster[0].publish("orders.new", 1, durable=True)
                        await asyncio.sleep(0.5)
            slow = [it.node for it in await cluster[0].problems.ls() if it.kind == "store_slow"]
            return cluster[0]._parts.get("streaming").leader_of("orders").partition("-")[0], slow

        leader, _ = await publish_for(3)
        for name in ("n1", "n2", "n3") if are_all_slow else [leader]:
            cluster.slow_disk(name, 1)
        heir, slow = await publish_for(25)
        assert (heir == leader, slow) == ((True, []) if are_all_slow else (False, [leader]))
        for node in cluster.nodes:
            cluster.heal_disk(node)
        assert await publish_for(8) == (heir, [])
