"""Large messages between two nodes whose link needs seconds for each."""

import asyncio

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


@pytest.mark.parametrize("options", [{}, {"key": "lobby"}], ids=str)
@pytest.mark.parametrize("form", ["publish", "cast"])
@virtual
async def test_a_sender_waits_while_the_link_moves(form, options):
    arrivals = []
    async with Cluster(data=DataSettings(bulk_bytes_per_s=2e6)) as cluster:
        camera = await cluster.start("camera")
        await cluster.start("recorder", recorder(form, arrivals))
        await cluster.settle()
        for _ in range(20):
            await getattr(camera, form)("frames", FRAME, **options)
        await asyncio.sleep(20)
        assert len(arrivals) == 20
