"""A remedy must not make things worse, and its record must say what it did."""

import asyncio
import contextlib
from typing import Annotated

import pytest

import fdn
from fdn.testing import Cluster, virtual

pytestmark = pytest.mark.long


class Shop(fdn.Config):
    fee: int = 1
    batch: int = 16
    is_on: Annotated[bool, fdn.option(never_take_back=True)] = True


@contextlib.asynccontextmanager
async def shop(count, handler, remedy, **healing):
    """Yield a cluster with one enabled remedy, whose last node calls `handler` steadily."""
    app = fdn.App("shop")
    app.service("pay")(handler)
    settings = {"services": {"pay": fdn.Policy(balance="round-robin")}, "parts": {"healing": healing}}
    async with Cluster(count, app=app, **settings) as cluster:
        caller = cluster.nodes[-1]
        await caller.healing.enable(remedy)

        async def call() -> None:
            while True:
                with contextlib.suppress(fdn.Error):
                    await caller.call("pay")
                await asyncio.sleep(0.08)

        calling = asyncio.create_task(call())
        try:
            yield cluster
        finally:
            calling.cancel()
            await asyncio.wait([calling])


async def reach(node, *outcomes):
    """Wait until the newest actions have these outcomes, the newest first."""
    async with asyncio.timeout(150):
        while tuple(it.outcome for it in await node.healing.history())[: len(outcomes)] != outcomes:
            await asyncio.sleep(1)


async def slow_on_n2(node: fdn.Node) -> str:
    await asyncio.sleep(0.1 if node.name == "n2" else 0.002)
    return node.name


@virtual
async def test_an_ejected_instance_returns_without_a_majority_when_its_last_sibling_dies():
    async with shop(2, slow_on_n2, "eject", eject_s=600) as cluster:
        survivor = cluster["n2"]
        await reach(survivor, "helped")
        cluster.kill("n1")
        await cluster.advance(15)
        assert await survivor.call("pay", timeout=2) == "n2"


@virtual
async def test_an_ejection_stays_helped_when_the_slow_instance_returns_as_planned():
    async with shop(2, slow_on_n2, "eject", eject_s=40) as cluster:
        await reach(cluster[0], "helped", "helped")
