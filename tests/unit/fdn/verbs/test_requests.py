import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import fdn
from tests.unit.fdn.harness import World, virtual


class Seen(fdn.Interceptor):
    def __init__(self) -> None:
        self.targets: list[str] = []

    async def on_send(self, outgoing: fdn.Outgoing, proceed: Callable[[fdn.Outgoing], Awaitable[Any]]) -> Any:
        self.targets.append(outgoing.target)
        return await proceed(outgoing)


@virtual
async def test_every_request_method_passes_the_interceptors_once():
    async def items(n: int):
        for number in range(n):
            yield number

    seen = Seen()
    async with World() as world:
        node = await world.start("n1", interceptors=(seen,))
        got: list[int] = []
        node.serve("take", got.append)
        node.serve("items", items)
        await node.cast("take", 1)
        await node.cast("take", 2, priority=1)
        await node.cast("take", 3, delivery="at_least_once", confirm=True)
        await node.call("take", 4)
        assert [item async for item in node.stream("items", 2)] == [0, 1]
        assert sorted(got) == [1, 2, 3, 4]
    assert seen.targets == ["take"] * 4 + ["items"]


@virtual
async def test_options_of_a_cast_that_do_not_fit():
    async with World() as world:
        node = await world.start("n1")
        got: list[int] = []
        node.serve("take", got.append)
        with pytest.raises(fdn.BadRequest, match="superseded message never arrives"):
            await node.cast("take", 1, delivery="at_least_once", latest="x")
        with pytest.raises(fdn.BadRequest, match="confirm=True with delivery='at_most_once'"):
            await node.cast("take", 1, delivery="at_most_once", confirm=True)
        with pytest.raises(TypeError, match="prio"):
            await node.cast("take", 1, prio=1)  # type: ignore[call-overload]
        await node.cast("take", 2, delivery="at_most_once", latest="x")
        await node.call("take", 3)
        assert got == [2, 3]


@pytest.mark.parametrize("interceptors", [(), (Seen(),)])
@virtual
async def test_cast_many_sends_what_a_loop_over_cast_sends(interceptors):
    payloads = [number if number % 7 else "x" * number for number in range(3000)] + [None, b"\x01"]
    got, others = [], []

    def take(value: Any, context: fdn.Context) -> None:
        got.append((value, context.headers.get("tenant")))

    def mixed_with_another_target():
        for number, payload in enumerate(payloads):
            if number % 500 == 250:
                others.append(asyncio.ensure_future(sender.cast("other", number)))
            yield payload

    async with World() as world:
        receiver = await world.start("n1")
        sender = await world.start("n2", interceptors=interceptors)
        receiver.serve("take", take)
        receiver.serve("other", lambda _: None)
        await asyncio.sleep(2)
        for payload in payloads:
            await sender.cast("take", payload)
        await asyncio.sleep(1)
        expected, got[:] = got[:], []
        await sender.cast_many("take", mixed_with_another_target())
        with fdn.headers({"tenant": "acme"}):
            await sender.cast_many("take", [1, 2])
        with pytest.raises(fdn.BadRequest):
            await sender.cast_many("take", [3, 4, object(), 5])
        await asyncio.gather(*others, asyncio.sleep(1))
    assert len(expected) >= 3000
    assert got == [*expected, (1, "acme"), (2, "acme"), (3, None), (4, None)]
    assert all(it.targets.count("take") == 2 * len(payloads) + 5 for it in interceptors)


@pytest.mark.parametrize("longest", [0, 100, 300_000])
@virtual
async def test_cast_many_keeps_the_order_of_a_list_of_bytes(longest):
    payloads, got = [bytes(number % 50) + b"%d" % number for number in range(3000)], []
    payloads.insert(1500, bytes(longest))

    def take(value: bytes) -> None:
        got.append(value)

    async with World() as world:
        (await world.start("n1")).serve("take", take)
        sender = await world.start("n2")
        await asyncio.sleep(2)
        await sender.cast_many("take", payloads)
        await asyncio.sleep(1)
    assert got == payloads
