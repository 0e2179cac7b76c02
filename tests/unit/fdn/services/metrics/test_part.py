import asyncio
import threading

import pytest

import fdn
from fdn.testing import Cluster, until, virtual


@virtual
async def test_a_query_merges_the_members_and_names_the_missing():
    async with Cluster(3) as cluster:
        for number in range(3):
            cluster[number].metrics.counter("orders", labels=["region"]).labels("eu").inc(10**number)
            cluster[number].metrics.gauge("depth").set(number + 1)
        cluster.kill("n3")
        found = await cluster[0].metrics.query("orders", "dep*")
        depth, orders = found.series
        assert (orders.name, orders.labels, orders.value) == ("orders_total", {"region": "eu"}, 11)
        assert (depth.value, depth.min, depth.max, depth.rate) == (3, 1, 2, None)
        assert found.coverage.startswith("2 of 3 nodes answered; missing: n3 (")


@virtual
async def test_a_period_has_its_own_rate_and_points():
    async with Cluster(1) as cluster:
        metrics = cluster[0].metrics
        sizes = metrics.histogram("size")
        await metrics.query("size")
        await cluster.advance(0.5)  # intervals end on whole seconds
        for second in range(80):
            sizes.observe(1 if second < 40 else 100)
            await cluster.advance(1)
        (recent,) = (await metrics.query("size", last="20s")).series
        assert recent.rate == pytest.approx(1, rel=0.06)
        assert recent.quantile(0) == pytest.approx(100, rel=0.006)
        (whole,) = (await metrics.query("size", last="1h", step="10s")).series
        assert whole.value == sum(point.value for point in whole.points) == 80
        assert [point.value for point in whole.points[2:6]] == [10] * 4
        (early,) = (await metrics.query("size", last="1h", until=whole.at + 20)).series
        assert early.quantile(1) == pytest.approx(1, rel=0.006)
        for wrong in ({"step": 10}, {"last": 0}, {"last": "soon"}, {"where": {"a": 1}}, {"timeout": -1}):
            with pytest.raises(fdn.BadRequest):
                await metrics.query(**wrong)


def test_history_survives_a_restart(tmp_path):
    for expected in (5, 10):
        with fdn.sync.Node(name="a", bind="tcp://127.0.0.1:0", data_dir=str(tmp_path), stop_timeout_s=60) as node:
            node.metrics.counter("orders").inc(5)
            assert node.metrics.query("orders", last="1h", timeout=30).series[0].value == expected


def test_a_node_replies_while_its_loop_is_blocked():
    def ask(endpoint):
        with fdn.sync.Client(endpoint, timeout=30) as client:
            query = {"names": ["orders"], "timeout_s": 30}
            answers.append(client.call("fdn.metrics.query", query, channel="coordination"))

    async def main():
        async with fdn.Node(bind="tcp://127.0.0.1:0") as node:
            node.metrics.counter("orders").inc()
            asker = threading.Thread(target=ask, args=(node.endpoint,))
            asker.start()
            asker.join()

    answers = []
    asyncio.run(main())
    assert answers[0]["series"][0]["value"] == 1


@virtual
async def test_a_query_warns_once_of_a_label_that_no_series_has(caplog):
    async with Cluster(1) as cluster:
        metrics = cluster[0].metrics
        metrics.gauge("jobs", labels=["queue"]).labels("mail").set(1)
        for _ in range(2):
            assert not (await metrics.query("jobs", where={"queu": "mail"})).series
            assert not (await metrics.query("jobs", where={"queue": "post"})).series
            await metrics.query("jobs", by=["node", "qeue"])
    warnings = [it.partition(";")[0] for it in caplog.messages if it.startswith("no series")]
    assert warnings == [f"no series of jobs has the label {label}" for label in ("queu", "qeue")]


def test_a_node_that_was_never_queried_hands_its_counts_over(monkeypatch):
    monkeypatch.setattr("fdn.services.metrics.part._HAND_OVER_S", 30)
    options = {"bind": "tcp://127.0.0.1:0", "stop_timeout_s": 60}

    async def main():
        async with fdn.Node(name="a", **options) as first:
            async with fdn.Node(name="b", join=[first.endpoint], **options) as second:
                first.serve("ping", lambda: None)
                await until(second.registry.services)
                second.metrics.counter("sold").inc(50)
            await until(lambda: all(it.me or it.status != "alive" for it in first.members()))
            found = await first.metrics.query("sold", last="10m", timeout=30)
            assert [it.value for it in found.series] == [50]

    asyncio.run(main())


@virtual
async def test_the_history_keeps_the_counts_of_a_removed_series():
    async with Cluster(1) as cluster:
        metrics = cluster[0].metrics
        sent, sizes = metrics.counter("sent", labels=["session"]), metrics.histogram("size", labels=["session"])
        await metrics.query("sent")
        for number in range(1, 13):
            for _ in range(2):
                sent.labels(number % 2).inc(50)
                sizes.labels(number % 2).observe(1)
                await cluster.advance(1.3)
            sent.remove(number % 2)
            sizes.remove(number % 2)
            found = await metrics.query("sent", "size", last="10m", by=[])
            assert [it.value for it in found.series] == [100 * number, 2 * number]
        assert not (await metrics.query("sent", "size")).series


@virtual
async def test_the_last_interval_of_a_node_ends_the_gauges_that_its_successor_reports():
    app = fdn.App()

    @app.task()
    async def job() -> None: ...

    async with Cluster(1, app=app) as cluster:
        await cluster[0].submit(job, after="1h")
        part = await cluster[0]._parts.load("metrics")
        await cluster.advance(21)
        assert any(part._history.last("fdn_task_stored".__eq__)["fdn_task_stored"].series.values())
        await part.leave()
        assert not part._history.last("fdn_task_stored".__eq__)["fdn_task_stored"].series


def test_a_stop_without_time_for_the_hand_over_logs_no_warning_about_it(monkeypatch, caplog):
    monkeypatch.setattr("fdn.services.metrics.part.MetricsPart.start", lambda self: asyncio.Event().wait())
    caplog.set_level("INFO", "fdn")

    async def main():
        async with (
            fdn.Node(bind="tcp://127.0.0.1:0") as first,
            fdn.Node(bind="tcp://127.0.0.1:0", join=[first.endpoint], stop_timeout_s=2) as second,
        ):
            first.serve("ping", lambda: None)
            await until(second.registry.services)
            second.metrics.counter("sold").inc()

    asyncio.run(main())
    assert {it.levelname for it in caplog.records if "hands nothing over" in it.getMessage()} <= {"INFO"}
