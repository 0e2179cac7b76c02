"""Which calls share the limits of a policy, and which calls count against its rate."""

import asyncio
import dataclasses
from typing import Any

import pytest

import fdn
from fdn.testing import Cluster
from tests.unit.fdn.harness import World, until, virtual
from tests.unit.fdn.registry.resilience.test_service import Stock, outcome, started


@pytest.mark.parametrize("limits", [{"calls_max": 2}, {"rate_max": 2}])
@virtual
async def test_policies_with_equal_limits_are_separate_pools(limits: dict[str, Any]) -> None:
    async with World() as world:
        caller = await started(world, fdn.Policy(**limits), count=1, s0="slow")
        pools = [None, fdn.Policy(**limits, try_timeout_s=5), fdn.Policy(**limits, try_timeout_s=30)]
        await asyncio.gather(*(outcome(caller.call("stock.take", policy=policy)) for policy in pools * 3))
        assert len(Stock.log) == 6


@pytest.mark.parametrize(
    ("limits", "policies", "warns"),
    [
        ({"rate_max": 3}, 40, True),
        ({"calls_max": 3}, 40, True),
        ({"adaptive": True}, 40, True),
        ({"breaker_share": 0.5}, 40, True),
        ({"rate_max": 3}, 20, False),
        ({}, 40, False),
    ],
)
@virtual
async def test_a_limit_in_a_policy_that_varies_with_each_call_warns(
    limits: dict[str, Any], policies: int, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with World() as world:
        caller = await started(world, count=1)
        for number in range(40):
            await caller.call("stock.take", policy=fdn.Policy(**limits, try_timeout_s=2 + number % policies))
        assert ("[fdn warning policy_varies]" in caplog.text) is warns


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


LIMITED = fdn.Policy(rate_max=3, rate_window_s=3600)
WARNING = "[fdn warning rate_max_exceeded]"


@pytest.mark.parametrize(
    ("policy", "warns"),
    [
        (fdn.Policy(retries=1), True),
        (fdn.Policy(rate_max=0), False),
        (dataclasses.replace(LIMITED, rate_max=0), False),
        (fdn.Policy(retries=1, rate_max=100), False),
    ],
)
@virtual
async def test_a_policy_that_omits_the_configured_rate_warns_above_it(
    policy: fdn.Policy, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with World() as world:
        caller = await started(world, LIMITED, count=1)
        await caller.call("stock.take")
        for _ in range(2):
            await caller.call("stock.take", policy=policy)
        assert WARNING not in caplog.text
        await caller.call("stock.take", policy=policy)
        assert (WARNING in caplog.text) is warns
        assert await caller.call("stock.take") == "s0"


@pytest.mark.parametrize("extra", [{"retries": 1, "try_timeout_s": 0.05}, {"hedge_after_s": 0.05}])
@virtual
async def test_retries_and_hedges_warn_above_the_rate(extra: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    async with World() as world:
        caller = await started(world, dataclasses.replace(LIMITED, **extra), s0="slow", s1="slow")
        for warns in (False, True):
            await asyncio.sleep(2)  # fills the retry budget
            await outcome(caller.call("stock.level"))
            assert (WARNING in caplog.text) is warns


@pytest.mark.parametrize("options", [{}, {"priority": 1}, {"confirm": True}])
@virtual
async def test_casts_warn_above_the_rate(options: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    async with World() as world:
        caller = await started(world, LIMITED, count=1)
        for number in range(1, 5):
            await caller.cast("stock.take", **options)
            assert (WARNING in caplog.text) is (number > 3)
        await until(lambda: len(Stock.log) == 4)


@pytest.mark.parametrize("verb", ["call", "cast"])
@virtual
async def test_clients_warn_above_the_rate(verb: str, caplog: pytest.LogCaptureFixture) -> None:
    app = fdn.App()
    app.service("stock")(Stock)
    Stock.orders = {}
    async with Cluster(1, app=app, services={"stock": LIMITED}, strict=True) as cluster, cluster.client() as client:
        for number in range(1, 5):
            await getattr(client, verb)("stock.take")
            await asyncio.sleep(1)
            assert (WARNING in caplog.text) is (number > 3)
