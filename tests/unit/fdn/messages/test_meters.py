"""Every path of a message is counted once, on both sides."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.messages.message_metrics import Meter, MeterTable
from fdn.messages.spans import SpanRing
from fdn.metrics.settings import MetricsSettings
from fdn.testing import Cluster, virtual


def plain(number: int) -> None:
    if number % 100 == 99:
        raise ValueError(number)


async def eager(number: int) -> None:
    plain(number)


async def waits(number: int) -> None:
    if number % 2:
        await asyncio.sleep(0.01)
    plain(number)


async def values(node, name, *by, **where):
    found = await node.metrics.query(name, by=by, where=where)
    return {" ".join(each.labels[label] for label in by): each.value for each in found.series}


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("handler", [plain, eager, waits])
@pytest.mark.parametrize("how", ["remote", "local", "traced", "keyed", "kept", "observed"])
@virtual
async def test_messages_and_errors_are_counted_exactly(handler, how):
    app = fdn.App(observers=[fdn.Observer()] if how == "observed" else [])
    app.service("work")(handler)
    app.subscribe("work")(handler)
    async with Cluster() as cluster:
        node = await cluster.start("n1", app)
        node = node if how == "local" else await cluster.start("n2")
        await cluster.settle()
        options = {"keyed": {"key": "k"}, "kept": {"delivery": "at_least_once"}}.get(how, {})
        with fdn.trace() if how == "traced" else contextlib.nullcontext():
            for send in (node.cast, node.publish):
                for number in range(400):
                    await send("work", number, **options)
            await asyncio.gather(*(node.call("work@n1", n) for n in range(90, 100)), return_exceptions=True)
        await cluster.advance(30 if how == "kept" else 3)
        sent = {"call": 10, "cast": 400, "event": 400}
        for direction in ("in", "out"):
            assert await values(node, "fdn_messages", "kind", direction=direction, target="work") == sent
        assert await values(node, "fdn_message_errors", "kind", "direction", "error") == {
            "call in ValueError": 1,
            "call out RemoteError": 1,
            "cast in ValueError": 4,
            "event in ValueError": 4,
        }
        for each in (await node.metrics.query("fdn_message_duration_*", where={"direction": "in"})).series:
            run_s = 0.005 if handler is waits else 0
            # One at-least-once message in 100 has five retries, whose pauses add up to 3.1 s.
            retries_s = (
                (3.1 + 5 * (0.01 if run_s else 0)) / 100 if how == "kept" and each.labels["kind"] != "call" else 0
            )
            assert each.distribution.mean == pytest.approx(run_s + retries_s, abs=1e-4)


@virtual
async def test_streams_readers_refusals_and_deadlines():
    async def numbers(count: int):
        for number in range(count):
            yield number

    async def hang() -> None:
        await asyncio.Event().wait()

    async with Cluster(1) as cluster:
        node = cluster[0]
        node.serve("numbers", numbers)
        node.serve("hang", hang)
        assert [each async for each in node.stream("numbers", 3)] == [0, 1, 2]
        events = await node.subscribe("news.*")
        await node.publish("news.a", 1)
        await anext(events)
        failing = (node.call("hang", timeout=1), asyncio.wait_for(node.call("hang"), 1), node.cast("nobody"))
        await asyncio.gather(*failing, return_exceptions=True)
        await cluster.advance(1)
        assert await values(node, "fdn_messages", "kind", "target") == {
            "call hang": 4,
            "call numbers": 2,
            "cast nobody": 1,
            "event news.a": 2,
            "item numbers": 6,
        }
        assert await values(node, "fdn_message_errors", "error") == {"DeadlineExceeded": 2, "NotFound": 1}


@virtual
async def test_recording_can_be_turned_off():
    async with Cluster(1, parts={"metrics": MetricsSettings(messages=False)}) as cluster:
        cluster[0].serve("work", plain)
        await cluster[0].call("work", 1)
        await cluster[0].cast("work", 1)
        assert await values(cluster[0], "fdn_message*") == {}


@virtual
async def test_a_flood_is_counted_exactly():
    async with Cluster(1) as cluster:
        cluster[0].serve("work", plain)
        await cluster[0].subscribe("work", plain)
        for number in range(1500):
            await cluster[0].cast("work", number)
            await cluster[0].publish("work", number)
        assert await values(cluster[0], "fdn_messages", "kind", direction="in") == {"cast": 1500, "event": 1500}


def test_targets_past_the_limit_share_one_meter():
    table = MeterTable("event.out", 2, float, SpanRing())
    for subject in ("\udc80", *(chr(0x4E00 + it) for it in range(500))):
        table[subject].untimed += 1
    assert {name: each.read().count for name, each in table.meters.items()} == {"(invalid)": 1, "一": 1, "(other)": 499}
    assert len(table.known) < 100


@pytest.mark.parametrize(("gap_s", "skips"), [(1e-6, True), (1e-4, False)])
def test_only_a_flood_goes_untimed(gap_s, skips):
    meter = Meter("event.in", "a", lambda: now, SpanRing())
    for number in range(1100):
        now = number * gap_s
        meter.sample(now - 1e-7)
    assert (meter.untimed < meter.untimed_max) is skips


@pytest.mark.parametrize("handler", [plain, eager, waits])
@pytest.mark.parametrize("observers", [[], [fdn.Observer()]])
@virtual
async def test_a_span_keeps_the_id_that_its_meter_folds(handler, observers):
    app = fdn.App(observers=observers)
    app.subscribe("order.*")(handler)
    async with Cluster() as cluster:
        node = await cluster.start("n1", app)
        with fdn.trace():
            for number in (4700, 4701, 4799, 4702):  # the third one fails
                await node.publish(f"order.{number}", number)
        await asyncio.sleep(1)
        spans = [it[0].target for it in node._recorder.spans.entries if it[0].activity == "event.in"]
        assert spans == ["order.4700", "order.4701", "order.4799", "order.4702"]
        assert list(node._recorder.tables["event.in"].meters) == ["order.*"]
