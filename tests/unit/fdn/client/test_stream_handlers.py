"""Streaming handlers and request streams behave on a client as they do on a node."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator

import pytest

import fdn
from fdn.testing import Cluster, virtual


async def slow_numbers() -> AsyncIterator[int]:
    for number in range(5):
        yield number
        await asyncio.sleep(0.3)


@virtual
async def test_a_request_stream_outlives_a_read_that_times_out():
    async def listen(items: AsyncIterator[int]) -> list[int]:
        heard = []
        async with contextlib.aclosing(items):
            while True:
                try:
                    heard.append(await asyncio.wait_for(anext(items), 0.2))
                except TimeoutError:
                    continue
                except StopAsyncIteration:
                    return heard

    async with Cluster(1) as cluster, cluster.client() as client:
        await client.serve("listen", listen)
        assert await cluster[0].call("listen", items=slow_numbers()) == [0, 1, 2, 3, 4]


@virtual
async def test_a_request_stream_outlives_an_invalid_item():
    async def add(items: AsyncIterator[fdn.Retry]) -> int:
        with pytest.raises(fdn.BadRequest):
            await anext(items)
        return len([it async for it in items])

    async with Cluster(1) as cluster, cluster.client() as client:
        await client.serve("add", add)
        assert await cluster[0].call("add", items=["invalid", fdn.Retry(1), fdn.Retry(2)]) == 2


def logged(function):
    @functools.wraps(function)
    def wrapper(*arguments, **keywords):
        return function(*arguments, **keywords)

    return wrapper


@virtual
async def test_a_decorated_generator_streams_unless_its_decorator_collects_the_items():
    def numbers():
        yield from range(5)

    async def echo(items: AsyncIterator[int]):
        async for item in items:
            yield item

    async with Cluster(1) as cluster, cluster.client() as client:
        await client.serve("plain", logged(numbers))
        await client.serve("slow", logged(slow_numbers))
        await client.serve("echo", logged(echo))
        await client.serve("collected", functools.wraps(numbers)(lambda: list(numbers())))
        for name, items in (("plain", None), ("slow", None), ("echo", range(5))):
            assert [it async for it in cluster[0].stream(name, items=items)] == [0, 1, 2, 3, 4]
        assert await cluster[0].call("collected") == [0, 1, 2, 3, 4]


@virtual
async def test_a_refused_call_leaves_its_items_unread():
    async def collect(items: AsyncIterator[int]) -> list[int]:
        return [it async for it in items]

    async with Cluster(1) as cluster, cluster.client() as client:
        await client.serve("collect", collect)
        source = slow_numbers()
        with pytest.raises(fdn.NotFound):
            await client.call("absent", items=source)
        assert await client.call("collect", items=source) == [0, 1, 2, 3, 4]


@virtual
async def test_a_stream_that_ends_with_the_node_of_a_client_that_cannot_move_names_that_node():
    async def endless():
        while True:
            yield 1
            await asyncio.sleep(0.1)

    async with Cluster(2, drain_timeout_s=1) as cluster:
        await cluster.client("n2", reconnect=False).serve("endless", endless)
        stream = cluster[0].stream("endless")
        await anext(stream)
        await cluster[1].stop()
        with pytest.raises(fdn.Unreachable, match=r"node n2\S* has stopped") as caught:
            async for _ in stream:
                pass
        assert "new Node" not in caught.value.hint


@pytest.mark.parametrize("on_client", [False, True])
@pytest.mark.parametrize("is_request", [False, True])
@virtual
async def test_the_items_of_a_blocking_generator_arrive_while_it_runs(on_client, is_request):
    produced = []

    async def tokens():
        for number in range(100):
            asyncio.get_running_loop().advance_clock(0.03)
            produced.append(number)
            yield number

    async def largest_lead(items: AsyncIterator[int]) -> int:
        return max([len(produced) - number async for number in items])

    app = fdn.App()
    app.service("tokens")(tokens)
    app.service("lead")(largest_lead)
    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        await client.serve("client_tokens", tokens)
        if is_request:
            lead = await (client if on_client else cluster[0]).call("lead", items=tokens())
        else:
            lead = await largest_lead(cluster[0].stream("client_tokens" if on_client else "tokens"))
        assert lead < 30
