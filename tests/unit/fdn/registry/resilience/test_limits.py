"""Which calls share the limits of a policy, and which calls count against its rate."""

import asyncio

import pytest

import fdn
from tests.unit.fdn.harness import World, virtual
from tests.unit.fdn.registry.resilience.test_service import Stock, outcome, started


@pytest.mark.parametrize(
    ("limits", "order", "calls", "sent"),
    [
        ({"rate_max": 3, "rate_window_s": 3600}, "", 1100, 3),  # more policies than a node keeps states for
        ({"breaker_share": 0.5, "breaker_calls_min": 4}, "crash", 20, 4),
    ],
)
@virtual
async def test_policies_that_differ_in_another_field_share_a_limit(limits, order, calls, sent) -> None:
    async with World() as world:
        caller = await started(world, count=1, s0=order)
        for number in range(calls):
            await outcome(caller.call("stock.take", policy=fdn.Policy(**limits, try_timeout_s=2 + number)))
        assert len(Stock.log) == sent


@pytest.mark.parametrize("limits", [{"calls_max": 3}, {"rate_max": 3}])
@virtual
async def test_a_call_that_repeats_the_configured_limit_shares_it(limits) -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(**limits), count=1, s0="slow")
        policies = [None, *(fdn.Policy(**limits, retries=retries) for retries in range(1, 6))]
        await asyncio.gather(*(outcome(caller.call("stock.take", policy=policy)) for policy in policies))
        assert len(Stock.log) == 3


@virtual
async def test_different_configured_policies_keep_their_own_limits() -> None:
    async with World() as world:
        await started(world, count=1)
        services = {"stock.take": fdn.Policy(rate_max=1), "stock.level": fdn.Policy(rate_max=1, retries=1)}
        caller = await world.start("other", services=services)
        await world.settle()
        assert [await outcome(caller.call(target)) for target in [*services] * 2] == ["s0"] * 2 + ["Overloaded"] * 2


@pytest.mark.parametrize("kind", ["bucket", "window"])
@virtual
async def test_a_call_that_the_breaker_refuses_spends_no_rate(kind: str) -> None:
    policy = fdn.Policy(rate_max=10, rate_window_s=86400, rate_kind=kind, breaker_share=0.5, breaker_calls_min=4)
    async with World() as world:
        caller = await started(world, policy, count=1, s0="crash")
        got = [await outcome(caller.call("stock.take")) for _ in range(30)]
        assert got == ["RemoteError"] * 4 + ["Unreachable"] * 26
        Stock.orders = {}
        await asyncio.sleep(3)
        assert [await outcome(caller.call("stock.take")) for _ in range(7)] == ["s0"] * 6 + ["Overloaded"]
