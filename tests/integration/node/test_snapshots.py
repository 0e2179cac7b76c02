"""Refilled arrays and raw 4K frames on real sockets."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import numpy
import pytest

import fdn
from fdn.settings import Settings, SharedSettings

HARD_TIMEOUT_S = 60.0
FRAME_4K = (2160, 3840, 3)


@pytest.mark.parametrize("shares", [False, True], ids=["tcp", "shared memory"])
def test_a_refilled_array_arrives_as_it_was(shares: bool) -> None:
    seen: list[tuple[int, int, int]] = []

    def note(message: list) -> None:
        seen.append((message[0], int(message[1].min()), int(message[1].max())))

    async def main() -> None:
        settings = Settings(shared=SharedSettings(enabled=shares))
        async with fdn.Node(settings=settings) as server, fdn.Node(settings=settings, join=[server.endpoint]) as node:
            server.serve("note", note)
            await server.subscribe("note", note)
            frames = [numpy.zeros(size, "u1") for size in (3_000_000, 500_000)]
            for number in range(16):
                frame, send = frames[number % 2], (node.cast, node.publish)[number // 2 % 2]
                frame[:] = number
                await send("note", [number, frame], copy=number < 12)
                if number >= 12:
                    await node.flush(30)
                frame[:] = 99
            for frame in frames:
                frame[:] = 16
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0):
                        await node.call("note", [16, frame])
                frame[:] = 99
            while len({number for number, _, _ in seen} - {16}) < 16:
                await node.call("note", [16, numpy.array([16])], timeout=30)

    asyncio.run(asyncio.wait_for(main(), HARD_TIMEOUT_S))
    assert [each for each in seen if len(set(each)) > 1] == []


def test_a_4k_frame_passes_between_clients_with_default_settings() -> None:
    frame = numpy.resize(numpy.arange(251, dtype="u1"), FRAME_4K)

    async def echo_items(items: AsyncIterator[numpy.ndarray]) -> AsyncIterator[numpy.ndarray]:
        async for item in items:
            yield item

    def send_blocking(endpoint: str) -> list[numpy.ndarray]:
        with fdn.sync.Client(endpoint, timeout=30) as client:
            client.publish("frames", frame)
            client.cast("keep", frame)
            return [client.call("echo", frame), *client.stream("echo_items", items=[frame])]

    async def main() -> list[numpy.ndarray]:
        casts: asyncio.Queue[numpy.ndarray] = asyncio.Queue()
        async with fdn.Node() as node, fdn.Client(node.endpoint, timeout=30) as server:
            await server.serve("echo", lambda value: value)
            await server.serve("echo_items", echo_items)
            await server.serve("keep", lambda value: casts.put_nowait(value))
            events = aiter(await server.subscribe("frames"))
            answers = await asyncio.to_thread(send_blocking, node.endpoint)
            return [*answers, await casts.get(), (await anext(events)).payload]

    received = asyncio.run(asyncio.wait_for(main(), HARD_TIMEOUT_S))
    assert [numpy.array_equal(each, frame) for each in received] == [True] * 4
