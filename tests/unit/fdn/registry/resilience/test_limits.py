"""One limiter for each service and limit counts every try, stream and cast, of a node and of its clients."""

import asyncio
import contextlib
import copy
import dataclasses
from collections.abc import AsyncIterator
from typing import Protocol

import pytest

import fdn
from fdn.testing import Cluster
from tests.unit.fdn.harness import World, until, virtual
from tests.unit.fdn.registry.resilience.test_service import Stock, outcome, started

LIMITED = fdn.Policy(rate_max=3, rate_window_s=3600)
senders = pytest.mark.parametrize("sender", ["node", "client"])


@contextlib.asynccontextmanager
async def shop(kind, policy=None):
    """Yield a sender at n1, that node, and the log of the service, which runs on n2 and n3."""
    app, log = fdn.App(), []

    @app.service("clock")
    async def clock() -> float:
        return asyncio.get_running_loop().time()

    @app.service("shop")
    class Shop:
        def __init__(self, node: fdn.Node):
            self.name = node.name

        @fdn.idempotent
        async def wait(self, seconds: float = 0.0) -> str:
            log.append(seconds)
            await asyncio.sleep(seconds)
            return self.name

        @fdn.idempotent
        async def hang_on_n2(self) -> str:
            await asyncio.sleep(60 * (self.name == "n2"))
            return self.name

        async def note(self, number: int) -> None:
            log.append((number, asyncio.get_running_loop().time()))

        async def crash(self) -> AsyncIterator[int]:
            raise ValueError("broken")
            yield 0

        async def count(self, last: int) -> AsyncIterator[int]:
            for number in range(last):
                yield number
                await asyncio.sleep(1)

        async def total(self, numbers: AsyncIterator[int]) -> int:
            return sum([it async for it in numbers])

    services = {"shop": policy} if policy else {}
    async with Cluster(1, services=services, strict=True) as cluster, cluster.client() as client:
        for name in ("n2", "n3"):
            await cluster.start(name, app)
        await cluster.settle()
        yield client if kind == "client" else cluster[0], cluster[0], log


async def admitted(calls):
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(it, str | fdn.Overloaded) for it in results), results
    return sum(isinstance(it, str) for it in results)


@senders
@pytest.mark.parametrize("limits", [{"calls_max": 2}, {"rate_max": 2}])
@virtual
async def test_equal_limits_count_together(sender, limits):
    async with shop(sender, fdn.Policy(**limits)) as (sender, node, log):
        policies = [None, fdn.Policy(retries=1), fdn.Policy(**limits, try_timeout_s=30)]
        calls = [it.call("shop.wait", 1, policy=policy) for policy in policies * 3 for it in (sender, node)]
        assert await admitted(calls) == len(log) == 2


@senders
@virtual
async def test_a_limit_holds_although_each_call_has_another_policy(sender):
    async with shop(sender) as (sender, _, log):
        for number in range(1100):
            policy = dataclasses.replace(LIMITED, try_timeout_s=2 + number)
            await outcome(sender.call("shop.wait", policy=policy))
        assert len(log) == 3


@senders
@pytest.mark.parametrize("policy", [fdn.Policy(), fdn.Policy(rate_max=0, retries=1), fdn.Policy(rate_max=100)])
@virtual
async def test_a_call_lifts_a_limit_by_stating_it_or_by_an_empty_policy(sender, policy):
    async with shop(sender, LIMITED) as (sender, _, _):
        assert await admitted(sender.call("shop.wait", policy=policy) for _ in range(9)) == 9
        assert await admitted(sender.call("shop.wait") for _ in range(9)) == 3


def test_a_copy_of_a_policy_states_the_same_fields():
    policy = fdn.Policy(rate_max=0, retries=1)
    for twin in (copy.copy(policy), copy.deepcopy(policy)):
        assert twin.stated() == {"rate_max": 0, "retries": 1}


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


@senders
@pytest.mark.parametrize("extra", [{"retries": 1, "try_timeout_s": 0.05}, {"hedge_after_s": 0.05}])
@virtual
async def test_retries_and_hedges_count_against_the_rate(sender, extra):
    async with shop(sender, dataclasses.replace(LIMITED, **extra)) as (sender, _, log):
        for tries in (2, 3, 3):
            await asyncio.sleep(2)  # fills the retry budget
            await outcome(sender.call("shop.wait", 1))
            assert len(log) == tries


@senders
@pytest.mark.parametrize("extra", [{"retries": 1, "try_timeout_s": 0.5}, {"hedge_after_s": 0.5}])
@virtual
async def test_a_policy_of_a_call_gets_past_a_hung_instance(sender, extra):
    async with shop(sender) as (sender, _, _):
        for _ in range(4):
            await asyncio.sleep(2)
            assert await sender.call("shop.hang_on_n2", policy=fdn.Policy(**extra)) == "n3"


@senders
@pytest.mark.parametrize("retry", [0, 1])
@virtual
async def test_retry_replaces_the_retries_of_a_policy(sender, retry):
    policy = fdn.Policy(retries=5, try_timeout_s=0.05, retry_share_max=10)
    async with shop(sender, policy) as (sender, _, log):
        await asyncio.sleep(10)
        assert await outcome(sender.call("shop.wait", 1, retry=retry)) == "DeadlineExceeded"
        assert 1 <= len(log) <= retry + 1


@senders
@pytest.mark.parametrize("options", [{}, {"priority": 1}, {"key": "k"}])
@virtual
async def test_casts_wait_for_the_rate_in_order(sender, options):
    async with shop(sender, fdn.Policy(rate_max=2)) as (sender, _, log):
        for number in range(22):
            await sender.cast("shop.note@n2", number, **options)
        await asyncio.sleep(12)
        assert [number for number, _ in log] == list(range(22))
        assert 9.9 < log[-1][1] - log[0][1] < 10.5


@pytest.mark.parametrize("delivery", [None, "at_least_once"])
@virtual
async def test_waiting_casts_delay_no_other_service_and_outlive_the_stop_of_their_node(delivery):
    async with shop("client", fdn.Policy(rate_max=2)) as (client, node, log):
        await client.call("shop.wait")
        await client.members()
        for number in range(200):
            await client.cast("shop.note@n2", number, delivery=delivery)
        assert await client.call("clock@n2", timeout=0.5)
        await node.stop()
        await asyncio.sleep(120)
        assert list(dict.fromkeys(number for number, _ in log[1:])) == list(range(200))


@virtual
async def test_a_waiting_cast_ends_at_its_deadline_or_is_refused():
    async with shop("node", LIMITED) as (node, _, log):
        for number in range(3):
            await node.cast("shop.note", number, confirm=True)
        with pytest.raises(fdn.Overloaded, match="rate_max"):
            await node.cast("shop.note", 3, when_full="refuse")
        with pytest.raises(fdn.DeadlineExceeded, match="rate_max"), fdn.deadline(1):
            await node.cast("shop.note", 4, confirm=True)
        await until(lambda: len(log) == 3)


@senders
@pytest.mark.parametrize("is_configured", [True, False])
@virtual
async def test_an_open_stream_counts_as_a_call(sender, is_configured):
    limit = fdn.Policy(calls_max=1)
    own = {} if is_configured else {"policy": limit}
    async with shop(sender, limit if is_configured else None) as (sender, _, _):
        for last in (2, 100, 2):
            async with sender.stream("shop.count", last, **own) as stream:
                await anext(stream)
                assert await outcome(sender.call("shop.wait", **own)) == "Overloaded"
                assert await outcome(sender.call("shop.total", items=[1], **own)) == "Overloaded"
                assert await outcome(anext(sender.stream("shop.count", 1, **own))) == "Overloaded"
                await asyncio.sleep(3)
            await asyncio.sleep(0.1)
            assert await sender.call("shop.total", items=[1, 2], **own) == 3


@senders
@virtual
async def test_failing_streams_open_the_breaker(sender):
    async with shop(sender, fdn.Policy(breaker_share=0.5, breaker_calls_min=4)) as (sender, _, _):
        got = [await outcome(anext(sender.stream("shop.crash"))) for _ in range(6)]
        assert got == ["RemoteError"] * 4 + ["Unreachable"] * 2
        await asyncio.sleep(3)
        async with sender.stream("shop.count", 100) as trial:
            await anext(trial)
            await asyncio.sleep(0.1)
            assert await sender.call("shop.wait") in ("n2", "n3")


class Waits(Protocol):
    async def wait(self, seconds: float) -> str: ...


@senders
@virtual
async def test_a_proxy_balances_and_keeps_the_configured_limits(sender):
    async with shop(sender, fdn.Policy(calls_max=2)) as (sender, _, _):
        proxy = sender.proxy(Waits, "shop", balance="least-loaded")
        slow = asyncio.create_task(proxy.wait(3))
        await asyncio.sleep(1)
        others = {await proxy.wait(0) for _ in range(6)}
        assert await admitted(proxy.wait(1) for _ in range(3)) == 1
        assert others == {"n2", "n3"} - {await slow}
