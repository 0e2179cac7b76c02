"""An aborted stream never looks complete, and a dropped event never goes unnoticed."""

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest

import fdn
from fdn.settings import DataSettings
from fdn.testing import Cluster, virtual
from tests.contract.stage import opened


@pytest.mark.parametrize("trouble", ["the items raise", "the caller gives up", "the node dies", "the server closes"])
@virtual
async def test_the_items_of_a_broken_upload_raise_in_a_blocking_handler(trouble, short_drain):
    loop = asyncio.get_running_loop()
    has_read = asyncio.Event()
    end = loop.create_future()

    def upload(parts: Iterator[bytes]) -> None:
        outcome = "complete"
        try:
            for _ in parts:
                loop.call_soon_threadsafe(has_read.set)
        except fdn.Cancelled:
            outcome = "aborted"
        loop.call_soon_threadsafe(end.set_result, outcome)

    async def parts():
        yield b"a"
        await has_read.wait()
        if trouble != "the items raise":
            await asyncio.Event().wait()
        raise OSError("the file cannot be read")

    async with Cluster(2) as cluster, opened("sync.Client", cluster, cluster[0]) as server:
        await asyncio.to_thread(server.serve, "upload", upload)
        call = asyncio.create_task(cluster[1].call("upload", items=parts(), timeout=600))
        await has_read.wait()
        if trouble == "the caller gives up":
            call.cancel()
        elif trouble == "the node dies":
            cluster.kill(0)
        elif trouble == "the server closes":
            await asyncio.to_thread(server.close)
        assert await end == "aborted"
        call.cancel()
        await asyncio.gather(call, return_exceptions=True)


@pytest.mark.parametrize("is_client", [False, True])
@pytest.mark.parametrize("trouble", ["silence", "cancellation"])
@virtual
async def test_a_streamed_reply_that_an_interrupted_read_has_ended_does_not_look_complete(is_client, trouble):
    async def count() -> AsyncIterator[int]:
        yield 1
        await asyncio.sleep(10)
        yield 2

    async with Cluster(1) as cluster:
        cluster[0].serve("count", count)
        stream = (cluster.client() if is_client else cluster[0]).stream("count", timeout=2)
        assert await anext(stream) == 1
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(stream), 1 if trouble == "cancellation" else None)
        with pytest.raises(fdn.Cancelled, match="count"):
            await anext(stream)
        await stream.aclose()
        assert await anext(stream, "closed") == "closed"


@pytest.mark.parametrize("publisher", [0, 1])
@pytest.mark.parametrize("payload", [bytes(300_000), "x" * 300_000], ids=["bytes", "text"])
@virtual
async def test_an_event_that_is_too_large_for_a_client_counts_as_missed(publisher, payload):
    async with Cluster(2, data=DataSettings(frame_bytes_max=128 * 1024)) as cluster:
        events = await cluster.client(0).subscribe("pictures")
        for each in (1, payload, 2):
            await cluster[publisher].publish("pictures", each)
        received = []
        while event := await events.next(5):
            received.append(event)
        assert len(received) + sum(event.missed for event in received) == 3
