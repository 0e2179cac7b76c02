"""A node that calls itself, over no transport at all."""

import asyncio
from collections.abc import AsyncIterator

import pytest

import fdn
from tests.unit.fdn.harness import Recorder, World, until, virtual


@virtual
async def test_a_handler_cannot_change_what_its_caller_holds():
    made = fdn.App()

    @made.service("sort")
    def sort(numbers: list[int]) -> list[int]:
        numbers.sort()
        return numbers

    async with World() as world:
        node = await world.start("n1", made)
        held = [3, 1, 2]
        assert await node.call("sort", held) == [1, 2, 3]
        assert held == [3, 1, 2]


@virtual
async def test_deadlines_and_cancellations_reach_its_own_handlers():
    recorder = Recorder()
    made = fdn.App()
    made.service("r")(recorder)
    async with World() as world:
        node = await world.start("n1", made)
        with pytest.raises(fdn.DeadlineExceeded):
            await node.call("r.wait", 10.0, timeout=0.1)
        await until(lambda: recorder.log == ["begun", "cancelled"])


@virtual
async def test_streams_both_ways():
    made = fdn.App()

    @made.service("doubled")
    async def doubled(numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield 2 * number

    async def count() -> AsyncIterator[int]:
        for number in range(1000):
            yield number
            await asyncio.sleep(0)

    async with World() as world:
        node = await world.start("n1", made)
        assert [item async for item in node.stream("doubled", items=count())] == [2 * number for number in range(1000)]
