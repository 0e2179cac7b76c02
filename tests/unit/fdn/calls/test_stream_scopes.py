"""The headers, deadline and limits of a stream that is made in one place and read in another."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual

app = fdn.App()


@app.service("seen")
async def seen(context: fdn.Context):
    for _ in range(5):
        yield dict(context.headers)
        await asyncio.sleep(1)


@pytest.mark.parametrize("kind", ["node", "client"])
@pytest.mark.parametrize("reader", [contextlib.nullcontext, lambda: fdn.headers({"tenant": "b"})])
@virtual
async def test_a_stream_keeps_the_headers_and_deadline_of_its_block(kind, reader):
    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        with fdn.headers({"tenant": "a", "user": "x"}), fdn.deadline(2.5):
            stream = (client if kind == "client" else cluster[0]).stream("seen", headers={"user": "y"})
        with reader():
            assert await anext(stream) == {"tenant": "a", "user": "y"}
            with pytest.raises(fdn.DeadlineExceeded):
                [it async for it in stream]


@virtual
async def test_a_nodes_stream_also_obeys_the_blocks_of_its_first_read():
    async with Cluster(1, app=app) as cluster:
        with fdn.headers({"tenant": "a"}), fdn.deadline(60):
            stream = cluster[0].stream("seen")
        with fdn.headers({"user": "x"}), fdn.deadline(2.5):
            assert await anext(stream) == {"tenant": "a", "user": "x"}
        with pytest.raises(fdn.DeadlineExceeded):
            [it async for it in stream]


@virtual
async def test_a_stream_fails_if_its_deadline_has_passed_before_its_first_read():
    async with Cluster(2, app=app) as cluster:
        with fdn.deadline(1):
            stream = cluster[0].stream("seen@n2")
        await asyncio.sleep(2)
        with pytest.raises(fdn.DeadlineExceeded):
            await anext(stream)


@virtual
async def test_a_stream_that_a_handler_hands_over_outlives_the_handlers_deadline():
    handed = asyncio.Queue()

    async def follow():
        return len([it async for it in await handed.get()])

    async with Cluster(1, app=app) as cluster:

        async def begin():
            handed.put_nowait(cluster[0].stream("seen"))
            await asyncio.sleep(0.1)

        cluster[0].serve("begin", begin)
        following = asyncio.create_task(follow())
        await cluster[0].call("begin", timeout=2)
        assert await following == 5
