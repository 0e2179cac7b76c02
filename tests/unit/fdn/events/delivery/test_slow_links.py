"""Large messages between two nodes whose link needs seconds for each."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.settings import DataSettings
from fdn.testing import Cluster, virtual

FRAME = bytes(2_000_000)
SLOW_LINK = DataSettings(bulk_bytes_per_s=1e6, chunk_bytes=65536)


def recorder(form, arrivals):
    app = fdn.App()

    async def record(frame: bytes, context: fdn.Context) -> None:
        arrivals.append((asyncio.get_running_loop().time(), context.attempt))

    (app.service if form == "cast" else app.subscribe)("frames")(record)
    return app


@pytest.mark.parametrize("form", ["publish", "cast"])
@virtual
async def test_a_message_in_transit_is_not_retransmitted(form):
    arrivals = []
    async with Cluster(data=SLOW_LINK) as cluster:
        camera = await cluster.start("camera")
        await cluster.start("recorder", recorder(form, arrivals))
        await cluster.settle()
        began_at = asyncio.get_running_loop().time()
        for _ in range(6):
            await getattr(camera, form)("frames", FRAME, delivery="at_least_once")
            await asyncio.sleep(2.5)
        assert [attempt for _, attempt in arrivals] == [1] * 6
        assert arrivals[-1][0] - began_at < 15


@pytest.mark.parametrize("form", ["publish", "cast"])
@virtual
async def test_a_sender_beside_a_busy_one_does_not_wait_forever(form):
    async with Cluster(data=DataSettings(bulk_bytes_per_s=8e6)) as cluster:
        camera = await cluster.start("camera")
        await cluster.start("recorder", recorder(form, []))
        await cluster.settle()

        async def send() -> None:
            with contextlib.suppress(fdn.DeadlineExceeded):
                await getattr(camera, form)("frames", FRAME)

        async def flood() -> None:
            while True:
                await send()

        flooding = asyncio.create_task(flood())
        try:
            await asyncio.sleep(1)
            async with asyncio.timeout(30):
                await send()
        finally:
            flooding.cancel()
            await asyncio.gather(flooding, return_exceptions=True)


async def publish_to_a_preview(plain_pattern="", **options):
    """Publish ten frames in 1 s to a node with a `latest=True` subscriber. Return each subscriber's frame numbers."""
    previewed, recorded = [], []
    async with Cluster(2, data=DataSettings(bulk_bytes_per_s=4e6)) as cluster:
        await cluster[1].subscribe("frames.*", lambda frame: previewed.append(frame[0]), latest=True)
        if plain_pattern:
            await cluster[1].subscribe(plain_pattern, lambda frame: recorded.append(frame[0]))
        await cluster.settle()
        for number in range(10):
            await cluster[0].publish("frames.lobby", bytes([number]) + FRAME, **options)
            await asyncio.sleep(0.1)
        await cluster[0].publish("frames.yard", bytes([10]) + FRAME)
        await asyncio.sleep(6)
    return previewed, recorded


@virtual
async def test_stale_events_for_a_latest_subscriber_do_not_cross_the_link():
    previewed, _ = await publish_to_a_preview()
    assert previewed[-2:] == [9, 10]
    assert len(previewed) <= 5


@pytest.mark.parametrize("pattern", ["frames.*", "frames.>"])
@virtual
async def test_a_plain_subscriber_beside_a_latest_one_gets_every_event(pattern):
    _, recorded = await publish_to_a_preview(pattern)
    assert recorded == list(range(11))


@virtual
async def test_acknowledged_events_for_a_latest_subscriber_are_not_replaced():
    previewed, _ = await publish_to_a_preview(delivery="at_least_once")
    assert sorted(previewed) == list(range(11))
