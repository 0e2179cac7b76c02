"""Detours between real nodes."""

import asyncio
import os
import random
from collections.abc import AsyncIterator
from unittest import mock

import pytest

import fdn
from fdn.hosting.processes.ports import free_port
from fdn.settings import DataSettings, SharedSettings
from fdn.testing import FaultProxy
from fdn.transports.channel import Channel
from fdn.transports.shm.file_locks import FOLDER
from fdn.transports.transport import ConnectionEvent, EventKind
from fdn.transports.zmq.connection import ZmqConnection
from fdn.transports.zmq.detour_outlets import StripeOutlet

MIB = 1 << 20


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("staging_bytes_max", [64 * MIB, 2 * MIB, 0], ids=["staged", "short of memory", "striped"])
def test_kept_messages_are_whole_and_in_order(staging_bytes_max, monkeypatch):
    if staging_bytes_max and not os.path.isdir(FOLDER):
        pytest.skip(f"this system has no {FOLDER}")
    asyncio.run(send_and_compare(staging_bytes_max, monkeypatch))


async def send_and_compare(staging_bytes_max, monkeypatch):
    app, received, stripes, try_write = fdn.App(), [], set(), ZmqConnection.try_write

    def count_stripes(stripe, frame, attachments=()):
        stripes.update([stripe] if attachments else [])
        return try_write(stripe, frame, attachments)

    @app.service("keep")
    def keep(data: memoryview) -> None:
        received.append(data)

    monkeypatch.setattr(ZmqConnection, "try_write", count_stripes)
    rng = random.Random(1)
    sent = [rng.randbytes(size) for size in (10, 70_000, 70_000, 200_000, 300_000, MIB, MIB + 1, 9, 3 * MIB) * 2]
    options = {"shared": SharedSettings(staging_bytes_max=staging_bytes_max), "data": DataSettings(stripes=4)}
    async with asyncio.timeout(60), fdn.Node(app) as one, fdn.Node(join=[one.endpoint], **options) as two:
        while len(stripes) < 3 and not (await two.stats()).shared.staged:
            await two.call("keep", bytes(MIB), timeout=30)
            received.clear()
        for data in sent[:-1]:
            await two.cast("keep", data, key="one")
        await two.call("keep", sent[-1], key="one", timeout=30)
        shared = (await two.stats()).shared
    assert [hash(bytes(data)) for data in received] == list(map(hash, sent))
    assert shared.staging_bytes <= staging_bytes_max
    assert (shared.unstaged > 3) == (staging_bytes_max == 2 * MIB)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("body_bytes_max", [MIB, 3 * MIB, 4 * MIB], ids=["low limit", "below a staged batch", "staged"])
def test_joined_messages_fit_the_receivers_frames_and_stream_windows(body_bytes_max):
    app, sizes = fdn.App(), []

    @app.service("note")
    def note(data: memoryview) -> None:
        sizes.append(len(data))

    @app.service("echo")
    async def echo(items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for item in items:
            yield item

    async def main():
        limit = DataSettings(body_bytes_max=body_bytes_max)
        async with asyncio.timeout(60), fdn.Node(app, data=limit) as one, fdn.Node(join=[one.endpoint]) as two:
            for size in (MIB // 16, MIB // 2):  # a window ends exactly at an item
                items = [bytes(size)] * (24 * MIB // size)
                assert sum([item == items[0] async for item in two.stream("echo", items=items, timeout=30)]) == len(
                    items
                )
            for _ in range(60):
                await two.cast("note", bytes(100_000))
            await two.call("note", b"", timeout=30)

    asyncio.run(main())
    assert sizes == [100_000] * 60 + [0]


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(
    ("settings", "fault", "connections"),
    [({}, {}, 4), ({"stripes_max": 1}, {}, 1), ({"stripes_max": 2}, {"bytes_per_s": 1e9}, 1)],
    ids=["by default", "turned off", "refused by the proxy"],
)
def test_a_long_link_chooses_stripes_and_keeps_the_order(settings, fault, connections, monkeypatch):
    app, received, stripes, try_write = fdn.App(), [], set(), ZmqConnection.try_write

    def count_stripes(stripe, frame, attachments=()):
        stripes.update([stripe] if attachments else [])
        return try_write(stripe, frame, attachments)

    @app.service("keep")
    def keep(data: memoryview) -> None:
        received.append(len(data))

    async def main(proxy):
        channels = [channel.value for channel in Channel]
        base = free_port(8)
        through = proxy.listen("one", {name: f"tcp://127.0.0.1:{base + at}" for at, name in enumerate(channels)})
        proxy.change("two", "one", "data", delay_s=0.01, **fault)
        place = {"bind": f"tcp://127.0.0.1:{base}", "advertise": ",".join(map("=".join, through.items()))}
        async with (
            asyncio.timeout(60),
            fdn.Node(app, name="one", **place) as one,
            fdn.Node(name="two", join=[one.endpoint], data=DataSettings(**settings)) as two,
        ):
            sent, rounds_left = [], 8
            while rounds_left or len(stripes) < connections - 1:
                for size in (300_000, 9, 200_000, 300_001, 8):
                    sent.append(size)
                    await two.cast("keep", bytes(size))
                await two.call("keep", b"", timeout=30)
                sent.append(0)
                await asyncio.sleep(0.05)
                rounds_left -= bool(rounds_left and any(it.rtt_us for it in (await two.stats()).data.flows.values()))
            assert received == sent
            for _ in range(2):  # both ends count the same credit for pieces
                await asyncio.gather(*(two.call("keep", bytes(3 * MIB), timeout=30) for _ in range(4)))
            assert not (await one.stats()).data.overdrawn
        assert len(stripes) == connections - 1
        assert connections == 1 or proxy.traffic("two", "one", "data").connections == connections

    monkeypatch.setattr(ZmqConnection, "try_write", count_stripes)
    with FaultProxy() as proxy:
        asyncio.run(main(proxy))


def test_only_a_stripe_in_use_takes_the_connection_down():
    world = mock.Mock()
    outlet = StripeOutlet(3, world.dial, world.write, world.on_lost)
    assert outlet.divert(b"large", ()) is None
    (on_answer, on_used), (_, on_unused) = (call.args for call in world.dial.call_args_list)
    on_used(ConnectionEvent(EventKind.CONNECTED, ""))
    on_answer(None)
    for on_event in (on_unused, on_used):
        on_event(ConnectionEvent(EventKind.CLOSED, "", "reset"))
    world.on_lost.assert_called_once_with("stripe 2: reset")


def test_bursts_of_replies_and_requests_arrive_whole():
    app, data = fdn.App(), bytes(900_000)

    @app.service("get")
    def get() -> bytes:
        return data

    @app.service("put")
    def put(data: memoryview) -> None:
        pass

    async def main():
        async def is_whole():
            return await two.call("get", timeout=30) == data

        async with asyncio.timeout(60), fdn.Node(app) as one, fdn.Node(join=[one.endpoint]) as two:
            assert await is_whole()
            assert all(await asyncio.gather(*(is_whole() for _ in range(100))))  # above `exempt_bytes_max`
            for _ in range(5):  # both ends count the same credit for groups
                await asyncio.gather(*(two.call("put", bytes(2 * MIB), timeout=30) for _ in range(8)))
            assert not (await one.stats()).data.overdrawn

    asyncio.run(main())
