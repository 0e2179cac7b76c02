"""The figures that wake a person agree with the test's own count."""

import asyncio
import contextlib
import itertools
import string
import uuid

import pytest

import fdn
from fdn.messages.message_metrics import MeterTable
from fdn.messages.spans import SpanRing
from fdn.scopes.context import Scope
from fdn.testing import Cluster, virtual

WORDS = ["".join(letters) for letters in itertools.product(string.ascii_lowercase, repeat=3)]


async def values(node, *names, **query):
    return {it.name.removeprefix("fdn_"): it.value for it in (await node.metrics.query(*names, **query)).series}


@pytest.mark.long
@virtual
async def test_queues_and_locks_report_their_depth_and_age_once_for_the_cluster():
    async with Cluster(3) as cluster:
        queue = cluster[0].queue("mail")
        await queue.put(b"first")
        await cluster.advance(20)
        async with cluster[1].lock("report"):
            waiter = asyncio.create_task(cluster[2].lock("report", timeout=60).acquire())
            await queue.put(b"second")
            await cluster.advance(30)
            found = await values(cluster[0], "fdn_queue_*", "fdn_lock_*")
        assert found == pytest.approx(
            {
                "queue_items": 2,
                "queue_running_items": 0,
                "queue_consumers": 0,
                "queue_oldest_age_seconds": 50,
                "lock_held_seconds": 30,
                "lock_waiters": 1,
                "lock_wait_seconds": 30,
            },
            rel=0.03,
        )
        await waiter
        await cluster.advance(5)
        assert (await values(cluster[0], "fdn_lock_held_seconds"))["lock_held_seconds"] == pytest.approx(5, abs=0.5)


@virtual
async def test_a_group_reports_its_lag_in_seconds():
    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.streams.create("orders", ["orders.>"], copies=1)
        await (await node.subscribe("orders.>", lambda order: None, durable="mail")).close()
        assert await values(node, "fdn_consumer_lag_seconds") == {"consumer_lag_seconds": 0}
        for _ in range(2):
            await node.publish("orders.placed", 1)
            await cluster.advance(20)
        assert await values(node, "fdn_consumer_lag_*") == pytest.approx(
            {"consumer_lag_events": 2, "consumer_lag_seconds": 40}, abs=0.5
        )


@virtual
async def test_failures_begin_at_zero_and_retries_name_their_target():
    def pay() -> None:
        raise fdn.Overloaded("the bank is busy")

    async with Cluster(1) as cluster:
        cluster[0].serve("pay", pay)
        where = {"target": "pay", "kind": "call"}
        assert await values(cluster[0], "fdn_message_*", where=where) == {"message_failures_total": 0}
        with pytest.raises(fdn.Overloaded):
            await cluster[0].call("pay", retry=fdn.Retry(2))
        found = await values(cluster[0], "fdn_message_*_total", where=where | {"direction": "out"})
        assert found == {"message_failures_total": 3, "message_errors_total": 3, "message_retries_total": 2}


def test_each_restart_counts_once_in_the_history(tmp_path):
    for restarts in range(3):
        with fdn.sync.Node(name="a", bind="tcp://127.0.0.1:0", data_dir=str(tmp_path), stop_timeout_s=60) as node:
            for last in (None, "1h"):
                assert node.metrics.query("fdn_node_restarts", last=last, timeout=30).series[0].value == restarts


@pytest.mark.parametrize(
    ("subject", "shape"),
    [
        (lambda n: f"user.{n}.seen", "user.*.seen"),
        (lambda n: f"v1.order.o-{n}.item.{n % 977}", "v1.order.*.item.*"),
        (lambda n: f"job.{uuid.UUID(int=n * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128)}", "job.*"),
        (lambda n: f"rack.{n // 40}.slot.{n % 40}", "rack.*.slot.*"),
        (lambda n: f"user.{WORDS[n]}.seen", "user.*.seen"),
        (lambda n: f"{WORDS[n]}.sent.{WORDS[-n]}", "*.sent.*"),
    ],
)
def test_ids_cost_no_series_and_no_message_is_lost(subject, shape):
    spans = SpanRing(8)
    table, names = MeterTable("event.in", 500, float, spans), ["http.404", "http.500", "v2.order.paid", "a.b"]
    for name in (*names[:2], *map(subject, range(1200)), *names[2:]):
        table[name].untimed += 1
    assert {name: it.read().count for name, it in table.meters.items()} == {shape: 1200, **dict.fromkeys(names, 1)}
    table[subject(7)].done(0.0, Scope(), "", subject=subject(7))
    assert spans.entries[-1][0].target == subject(7)


def test_a_version_beside_an_id_keeps_its_series():
    table = MeterTable("event.out", 500, float, SpanRing())
    assert [table[it].target for it in ("v1.a.4711", "v2.a.4712", "v2.a.7")] == ["v1.a.*", "v2.a.*", "v2.a.*"]


def test_subjects_without_ids_keep_their_series_and_a_subscription_has_capacity():
    table = MeterTable("event.in", 200, float, SpanRing())
    table.declare("payments.refused")
    table.declare("mail.>")
    for name in (*WORDS[:300], "payments.refused", "mail.a.b"):
        table[name].untimed += 1
    assert list(table.meters) == [*WORDS[:200], "(other)", "payments.refused", "mail.>"]


@virtual
async def test_subjects_that_merge_count_once_in_the_history():
    async with Cluster(1) as cluster:
        await cluster[0].metrics.query()
        for user in range(60):
            await cluster[0].publish(f"user.{user}.seen", 1)
            await cluster.advance(1)
        assert await values(cluster[0], "fdn_messages", last="1h", by=[], where={"kind": "event"}) == {
            "messages_total": 60
        }


@pytest.mark.long
@virtual
async def test_rates_stay_right_while_nodes_start_and_stop():
    async def load():
        while True:
            with contextlib.suppress(fdn.Error):
                await cluster[0].call("stock")
            await asyncio.sleep(0.2)

    async def check():
        for _ in range(12):
            await cluster.advance(2)
            where = {"service": "stock", "direction": "in"}
            (whole,) = (await cluster[0].metrics.query("fdn_messages", where=where, last="30s", step="10s")).series
            top = await cluster[0]._control.requests.handle_locally("fdn.dashboard.overview", {"wait_s": 5})
            steps = [it[0] for it in list(top["timeline"]["points"].values())[-3:-1]]
            rates = [whole.rate, *(it.rate for it in whole.points[:-1]), top["services"]["stock"]["rate"], *steps]
            assert rates == pytest.approx([5] * len(rates), rel=0.06)

    async with Cluster(2) as cluster:
        for node in cluster:
            node.serve("stock", lambda: 1)
        await cluster[0].metrics.query()
        task = asyncio.create_task(load())
        await cluster.advance(43)
        (await cluster.start()).serve("stock", lambda: 1)
        await check()
        await cluster[1].stop()
        await check()
        task.cancel()


@virtual
async def test_the_history_keeps_the_peak_of_a_gauge():
    async with Cluster(1) as cluster:
        metrics = cluster[0].metrics
        await metrics.query()
        for value in (100, 374, 20):
            metrics.gauge("heap").set(value)
        await cluster.advance(60)
        (heap,) = (await metrics.query("heap", last="1h", step="1h")).series
        assert (heap.value, heap.max, max(it.max for it in heap.points)) == (20, 374, 374)
        for period in ({}, {"last": "20s"}):
            assert (await metrics.query("heap", **period)).series[0].max == 20
