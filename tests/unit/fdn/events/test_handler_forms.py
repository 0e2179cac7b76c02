"""A subscription runs any callable, and awaits the coroutine that a plain function returns."""

import asyncio
import dataclasses
import functools

import pytest

import fdn
from fdn.testing import Cluster, until, virtual


@dataclasses.dataclass
class Angle:
    degrees: int


async def note(seen: list, angle: "Angle") -> None:
    await asyncio.sleep(0.1)
    seen.append(angle)


class Plain:
    def __init__(self, seen: list) -> None:
        self.seen = seen

    def __call__(self, angle: "Angle") -> None:
        self.seen.append(angle)


class Awaiting(Plain):
    async def __call__(self, angle: "Angle") -> None:
        await note(self.seen, angle)


@pytest.mark.parametrize("make", [lambda seen: functools.partial(note, seen), Plain, Awaiting])
@virtual
async def test_a_partial_or_callable_object_gets_its_annotated_type(make):
    seen = []
    async with Cluster(1) as cluster:
        await cluster[0].subscribe("elbow", make(seen))
        await cluster[0].publish("elbow", Angle(5))
        await until(lambda: seen)
    assert seen == [Angle(5)]


@pytest.mark.parametrize("delivery", ["at_most_once", "at_least_once"])
@pytest.mark.parametrize("options", [{}, {"retries": 1}, {"concurrency": 4, "ordered_by": lambda number: 0}])
@pytest.mark.parametrize("first", [0, 50])
@virtual
async def test_returned_coroutines_run_in_order_before_the_stop(first, options, delivery):
    called, seen = [], []

    async def slow(number: int) -> None:
        await asyncio.sleep(0.01 * (number % 2 == 0))
        seen.append(number)

    def handler(number: int):
        called.append(number)
        return slow(number) if number >= first else seen.append(number)

    async with Cluster(2) as cluster:
        await cluster[0].subscribe("e", handler, **options)
        for number in range(100):
            await cluster[1].publish("e", number, delivery=delivery)
        await until(lambda: called)
        await cluster.stop(0)
    assert called == seen == list(range(100))


@virtual
async def test_the_returned_coroutine_of_a_handler_with_a_context_runs():
    seen = []

    def handler(number: int, context: fdn.Context):
        return note(seen, number)

    async with Cluster(2) as cluster:
        await cluster[0].subscribe("e", handler)
        await cluster[1].publish("e", 1, delivery="at_least_once", confirm=True)
        await until(lambda: seen == [1])
