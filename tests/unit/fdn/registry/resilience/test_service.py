"""Calls by a policy, in whole nodes over the in-memory transport and on a virtual clock."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, ClassVar, Protocol

import pytest

import fdn
from fdn.runtime.diagnostics.facts import BreakerChanged, Fact
from tests.unit.fdn.harness import World, until, virtual


class Stock:
    """Does as it is told, by node."""

    orders: ClassVar[dict[str, str]] = {}
    log: ClassVar[list[str]] = []

    def __init__(self, node: fdn.Node) -> None:
        self.name = node.name

    @fdn.idempotent
    async def level(self) -> str:
        return await self._work()

    async def take(self) -> str:
        return await self._work()

    async def _work(self) -> str:
        self.log.append(self.name)
        match self.orders.get(self.name):
            case "hang":
                try:
                    await asyncio.sleep(60)
                except asyncio.CancelledError:
                    self.log.append(f"{self.name} cancelled")
                    raise
            case "crash":
                raise ValueError("crash")
            case "slow":
                await asyncio.sleep(0.1)
        await asyncio.sleep(0.001)
        return self.name


async def started(world: World, policy: fdn.Policy | None = None, count: int = 2, **orders: str) -> fdn.Node:
    """A caller and `count` instances, s0 and so on."""
    Stock.orders = orders
    Stock.log = []
    app = fdn.App()
    app.service("stock")(Stock)
    for number in range(count):
        await world.start(f"s{number}", app)
    caller = await world.start("caller", services={} if policy is None else {"stock": policy})
    await world.settle()
    return caller


async def outcome(call: Any) -> str:
    try:
        return str(await call)
    except fdn.Error as error:
        return type(error).__name__


async def told(facts: AsyncIterator[Fact]) -> Fact:
    """The next fact of ours."""
    return await anext(fact async for fact in facts if isinstance(fact, BreakerChanged))


@virtual
async def test_only_what_may_run_twice_is_tried_again() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(retries=2, try_timeout_s=0.5, eject_after=0), s0="hang")
        assert [await outcome(caller.call("stock.level")) for _ in range(4)] == ["s1"] * 4
        assert sorted([await outcome(caller.call("stock.take")) for _ in range(2)]) == ["DeadlineExceeded", "s1"]


@virtual
async def test_a_handler_that_raises_is_not_retried() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(retries=2, eject_after=0), s0="crash", s1="crash")
        assert await outcome(caller.call("stock.level")) == "RemoteError"
        assert len(Stock.log) == 1


@virtual
async def test_a_killed_instance_costs_an_idempotent_call_nothing() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(retries=1), s0="slow", s1="slow")
        calls = [asyncio.create_task(outcome(caller.call("stock.level"))) for _ in range(20)]
        await until(lambda: len(Stock.log) == 20)
        world.crash(world.nodes[0])
        assert set(await asyncio.gather(*calls)) == {"s1"}


@virtual
async def test_the_deadline_holds_for_all_tries_together() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(retries=16, try_timeout_s=0.2, eject_after=0), s0="hang", s1="hang")
        began_at = asyncio.get_running_loop().time()
        assert await outcome(caller.call("stock.level", timeout=0.7)) == "DeadlineExceeded"
        assert asyncio.get_running_loop().time() - began_at < 0.75
        with fdn.deadline(0.3):
            assert await outcome(caller.call("stock.level")) == "DeadlineExceeded"
        assert asyncio.get_running_loop().time() - began_at < 1.1


@virtual
async def test_the_second_instance_replies_and_the_first_is_cancelled() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(hedge_after_s=0.05, eject_after=0), s0="hang")
        began_at = asyncio.get_running_loop().time()
        assert [await outcome(caller.call("stock.level")) for _ in range(4)] == ["s1"] * 4
        assert asyncio.get_running_loop().time() - began_at < 0.3
        await until(lambda: Stock.log.count("s0 cancelled") == 2)
        (counted,) = (await caller.stats()).services.services["stock"].policies.values()
        assert (counted.hedged, counted.hedges_won, counted.under_way) == (2, 2, 0)


@virtual
async def test_a_call_that_may_not_run_twice_is_not_hedged() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(hedge_after_s=0.05), s0="slow", s1="slow")
        await caller.call("stock.take")
        assert len(Stock.log) == 1


@virtual
async def test_leaving_a_hedged_call_cancels_both() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(hedge_after_s=0.05), s0="hang", s1="hang")
        call = asyncio.create_task(caller.call("stock.level"))
        await until(lambda: len(Stock.log) == 2)
        call.cancel()
        await until(lambda: {"s0 cancelled", "s1 cancelled"} <= set(Stock.log))


@virtual
async def test_the_breaker_opens_reports_it_and_closes() -> None:
    async with World() as world:
        policy = fdn.Policy(breaker_share=0.5, breaker_calls_min=10, breaker_open_s=1.0, eject_after=0)
        caller = await started(world, policy, s0="crash", s1="crash")
        facts = caller.facts()
        got = [await outcome(caller.call("stock.level")) for _ in range(20)]
        assert got == ["RemoteError"] * 10 + ["Unreachable"] * 10
        assert len(Stock.log) == 10
        Stock.orders = {}
        await asyncio.sleep(1.0)
        assert {await outcome(caller.call("stock.level")) for _ in range(20)} == {"s0", "s1"}
        for state in ("open", "closed"):
            fact = await told(facts)
            assert isinstance(fact, BreakerChanged)
            assert (fact.service, fact.state) == ("stock", state)


@virtual
async def test_calls_that_never_left_do_not_close_the_breaker() -> None:
    async with World() as world:
        policy = fdn.Policy(breaker_share=0.5, breaker_calls_min=5, breaker_open_s=1.0, eject_after=0)
        caller = await started(world, policy, s0="crash", s1="crash")
        for _ in range(5):
            await outcome(caller.call("stock.level"))
        await asyncio.sleep(1.0)
        assert {await outcome(caller.call("stock.level", object())) for _ in range(5)} == {"BadRequest"}
        assert [await outcome(caller.call("stock.level")) for _ in range(2)] == ["RemoteError", "Unreachable"]


@virtual
async def test_concurrency_and_rate_are_limited() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(calls_max=3, rate_max=5, rate_window_s=60.0), s0="slow", s1="slow")
        got = await asyncio.gather(*(outcome(caller.call("stock.take")) for _ in range(5)))
        assert got.count("Overloaded") == 2
        got = [await outcome(caller.call("stock.take")) for _ in range(3)]
        assert got.count("Overloaded") == 1


@virtual
async def test_a_policy_for_single_calls_and_one_for_a_proxy() -> None:
    class Level(Protocol):
        async def level(self) -> str: ...

    async with World() as world:
        caller = await started(world, None, s0="hang")
        stubborn = fdn.Policy(retries=1, try_timeout_s=0.1)
        assert [await outcome(caller.call("stock.level", policy=stubborn)) for _ in range(3)] == ["s1"] * 3
        stock = caller.proxy(Level, "stock", policy=stubborn, balance="least-loaded")
        assert await stock.level() == "s1"
        assert set((await caller.stats()).services.services["stock"].policies) == {
            "retries=1 try_timeout_s=0.1",
            "balance=least-loaded retries=1 try_timeout_s=0.1",
        }


@virtual
async def test_one_node_by_name_is_tried_again_itself() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(retries=2, try_timeout_s=0.1), s0="hang")
        assert await outcome(caller.call("stock.level@s0")) == "DeadlineExceeded"
        assert Stock.log.count("s0") == 3


@virtual
async def test_a_caller_that_passes_a_retry_declares_the_call_safe_to_repeat() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(try_timeout_s=0.1, eject_after=0), s0="hang")
        assert [await outcome(caller.call("stock.take", retry=1)) for _ in range(4)] == ["s1"] * 4


@virtual
async def test_a_service_that_no_node_offers_is_not_found_under_a_policy_either() -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(retries=2))
        for _ in range(2):
            with pytest.raises(fdn.NotFound):
                await caller.call("stock.sell")


@virtual
async def test_interceptors_are_around_all_tries() -> None:
    seen: list[str] = []

    class Count(fdn.Interceptor):
        async def on_send(self, outgoing: fdn.Outgoing, proceed: Any) -> Any:
            seen.append(outgoing.target)
            return await proceed(outgoing)

    async with World() as world:
        await started(world, None, s0="hang")
        policies = {"stock": fdn.Policy(retries=1, try_timeout_s=0.1)}
        caller = await world.start("counting", services=policies, interceptors=[Count()])
        await world.settle()
        assert [await outcome(caller.call("stock.level")) for _ in range(3)] == ["s1"] * 3
        assert seen == ["stock.level"] * 3
