"""The size of a message does not change its place in the order."""

import asyncio
from collections.abc import AsyncIterator

import pytest

import fdn
from fdn.settings import DataSettings, EventSettings
from fdn.testing import Cluster, virtual

SIZES = (3_000_000, 10, 100_000, 3_000_000, 3_000_000, 10, 3_000_000)
NUMBERS = list(range(len(SIZES)))
MESSAGES = [[number, bytes(size)] for number, size in enumerate(SIZES)]


class Log:
    def __init__(self) -> None:
        self.numbers: list[int] = []

    def add(self, entry: list) -> None:
        self.numbers.append(entry[0])

    def take(self) -> list[int]:
        taken, self.numbers = self.numbers, []
        return taken

    async def upload(self, first: bytes, items: AsyncIterator[list]) -> list[int]:
        return [item[0] async for item in items]

    async def download(self) -> AsyncIterator[list]:
        for message in MESSAGES:
            yield message


@pytest.mark.parametrize("options", [{}, {"delivery": "at_least_once"}, {"when_full": "wait"}], ids=str)
@pytest.mark.parametrize("lanes", [1, 3])
@virtual
async def test_casts_and_events_keep_their_order_and_a_call_follows_the_casts(lanes, options):
    settings = {"data": DataSettings(parallelism=lanes), "events": EventSettings(parallelism=lanes)}
    app = fdn.App()
    app.service("log")(Log())
    async with Cluster(**settings) as cluster:
        server, sender = await cluster.start("n1", app), await cluster.start("n2")
        events = aiter(await server.subscribe("frames.>"))
        for node in (sender, sender, server):  # the links open in the first round
            for message in MESSAGES:
                await node.cast("log.add", message, **options)
                await node.publish(f"frames.{len(message[1])}", message, **options)
            assert await node.call("log.take") == NUMBERS
            assert [(await anext(events)).payload[0] for _ in NUMBERS] == NUMBERS


@virtual
async def test_a_call_follows_an_acknowledged_cast_that_waits_for_its_link():
    app = fdn.App()
    app.service("log")(Log())
    async with Cluster() as cluster:
        await cluster.start("n1", app)
        sender = await cluster.start("n2")
        await sender.cast("log.add", [7], delivery="at_least_once")
        assert await sender.call("log.take") == [7]


@virtual
async def test_items_keep_their_order_and_the_end_of_a_stream_follows_its_large_call():
    app = fdn.App()
    app.service("log")(Log())
    async with Cluster() as cluster:
        await cluster.start("n1", app)
        sender = await cluster.start("n2")
        assert [item[0] async for item in sender.stream("log.download")] == NUMBERS
        assert await sender.call("log.upload", b"", items=MESSAGES) == NUMBERS
        assert await sender.call("log.upload", bytes(30_000_000), items=[]) == []


@virtual
async def test_a_call_to_another_service_passes_a_large_cast():
    log, app = Log(), fdn.App()
    app.service("store.frames")(log.add)
    app.service("store.take")(log.take)
    async with Cluster(data=DataSettings(bulk_bytes_per_s=1e6)) as cluster:
        await cluster.start("n1", app)
        sender = await cluster.start("n2")
        await sender.cast("store.frames", MESSAGES[0])
        assert await sender.call("store.take") == []
        await asyncio.sleep(4)
        assert await sender.call("store.take") == [0]
