"""A client's casts and events wait for a busy handler, however long it takes."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("verb", ["cast", "publish"])
@virtual
async def test_a_message_waits_longer_than_the_timeout_of_a_call(verb):
    app, handled = fdn.App("shop"), []

    @app.service("work", concurrency=1)
    @app.subscribe("work", concurrency=1)
    async def work(seconds: int) -> None:
        await asyncio.sleep(seconds)
        handled.append(seconds)

    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        with fdn.headers({"tenant": "acme"}):  # a message with headers has a scope at its node
            for seconds in (20, 0):
                await getattr(client, verb)("work", seconds)
        await asyncio.sleep(25)
    assert handled == [20, 0]
