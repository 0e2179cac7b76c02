import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.harness import World, until
from tests.unit.fdn.services.traces.shop import ON, ask, back, started


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("ask_all_max", [16, 0])
@pytest.mark.parametrize(("amount", "cause"), [(-1, "error"), (0.5, "slow"), (9, "deadline"), (0.001, "requested")])
@virtual
async def test_a_symptom_keeps_the_trace_beyond_rings_and_deaths(amount, cause, ask_all_max, monkeypatch):
    monkeypatch.setattr("fdn.services.traces.part._QUERY_ALL_MAX", ask_all_max)
    async with Cluster(**ON) as cluster:
        n1, *_ = await started(cluster)
        await asyncio.gather(n1.call("order", amount, timeout=1), return_exceptions=True)
        await cluster.advance(2)
        for _ in range(70):
            await n1.call("order", 0)
        cluster.kill("n3")
        (row,) = (await ask(n1, "trace.ls"))["traces"]
        assert cause in row["causes"]
        trace = await ask(n1, "trace.get", trace_id=row["trace_id"][:8])
        assert list(trace["missing"]) == ["n3"]
        hops = sorted((it["depth"], it["target"], it["node"], it["recorded"]) for it in trace["spans"])
        assert hops == [(0, "order", "n2", True), (1, "ordered", "n3", True), (1, "pay", "n3", True)]
        assert trace["spans"][0]["transit_ms"] is not None
        if cause in ("error", "deadline"):
            assert [(it["node"], it["function"]) for it in trace["failures"]] == [("n2", "order"), ("n3", "pay")]


@virtual
async def test_time_in_the_mailbox_is_apart_from_work_and_streams_are_hops():
    async with Cluster() as cluster:
        n1, *_ = await started(cluster)
        _, second = await asyncio.gather(n1.call("order", 0.3), n1.call("order", 0.1))
        spans = {it["target"]: it for it in (await ask(n1, "trace.get", trace_id=second))["spans"]}
        times = spans["pay"]["queued_ms"], spans["pay"]["working_ms"], spans["order"]["waiting_ms"]
        assert times == pytest.approx((300, 100, 400), abs=2)
        with fdn.trace() as span:
            assert [it async for it in n1.stream("count", 2)] == [0, 1]
        (hop,) = (await ask(n1, "trace.get", trace_id=span.traceparent))["spans"]
        assert (hop["queued_ms"], hop["working_ms"]) == pytest.approx((0, 2000), abs=2)


@virtual
async def test_each_error_is_counted_once_and_each_group_has_a_trace():
    timed = fdn.App()

    @timed.every("1h", at_once=True)
    def sweep() -> None:
        raise KeyError("\udc80")

    async with Cluster(**ON) as cluster:
        n1, *_ = await started(cluster)
        await cluster.start("", timed)
        await asyncio.gather(*(n1.call("order", -n) for n in range(1, 31)), n1.call("absent"), return_exceptions=True)
        await n1.cast("pay", [-1, ""])
        await cluster.advance(1)
        groups = (await ask(n1, "trace.errors"))["groups"]
        assert sorted((it["type"], it["count"], it["nodes"]) for it in groups) == [
            ("KeyError", 1, ["n4"]),
            ("NotFound", 1, ["n1"]),
            ("ValueError", 31, ["n3"]),
        ]
        for group in groups:
            assert (await ask(n1, "trace.get", trace_id=group["trace_id"]))["failures"][-1]["type"] == group["type"]


@virtual
async def test_a_call_that_dies_with_its_node_has_a_trace():
    async with Cluster(**ON) as cluster:
        n1, *_ = await started(cluster)
        asyncio.get_running_loop().call_later(1, cluster.kill, "n3")
        with pytest.raises(fdn.Unreachable):
            await n1.call("pay", [3, ""])
        await cluster.advance(3)
        (row,) = (await ask(n1, "trace.ls", only="errors", target="pay"))["traces"]
        (hop,) = (await ask(n1, "trace.get", trace_id=row["trace_id"]))["spans"]
        assert (hop["node"], hop["recorded"], hop["error"]["type"]) == ("n3", False, "Unreachable")


@virtual
async def test_spans_come_through_the_relay_of_a_broken_link():
    async with World() as world:
        n1, _, n3 = await world.cluster(3, back)
        await n1.call("pay@n3", [0, ""])
        world.cut(n1, n3)
        await until(lambda: any(member.via for member in n1.members()))
        with fdn.trace() as span:
            await n1.call("pay@n3", [0, ""])
        trace = await ask(n1, "trace.get", trace_id=span.trace_id)
        assert [(it["caller"], it["node"], it["recorded"]) for it in trace["spans"]] == [("n1", "n3", True)]
        assert not trace["missing"]


@virtual
async def test_a_failed_fetch_is_logged_and_later_traces_are_kept(monkeypatch, caplog):
    async with Cluster(**ON) as cluster:
        n1, *_ = await started(cluster)
        with monkeypatch.context() as patch:
            patch.setattr("fdn.services.traces.part.gather", None)
            await n1.call("order", 0.001)
            await cluster.advance(1)
        assert "were not kept" in caplog.text
        trace_id = await n1.call("order", 0.001)
        await cluster.advance(1)
        assert [it["trace_id"] for it in (await ask(n1, "trace.ls"))["traces"]] == [trace_id]
