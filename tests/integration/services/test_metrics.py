"""Metrics of real nodes, read by the command line and by Prometheus."""

import asyncio
import json
import subprocess
from pathlib import Path

import aiohttp
import pytest

import fdn
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from tests.integration.outsiders import ROOT, until
from tools.soaks import metrics as merged_metrics
from tools.testing import components


@pytest.mark.long
def test_quantiles_merge_and_a_killed_and_a_stopped_node_are_named(capsys):
    assert merged_metrics.run(["--nodes", "4", "--samples", "2000", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["degraded"]["exit_status"] == 9


@pytest.mark.long
def test_prometheus_reads_the_cluster_in_both_formats(tmp_path):
    if missing := components.missing_program("prometheus", ROOT):
        pytest.skip(missing)
    program = Path(components.program("prometheus", ROOT))

    async def scraped(session, node, port, name, query, *flags):
        config = tmp_path / f"{name}.yml"
        job = {"job_name": "fdn", "scrape_interval": "1s", "params": {"cluster": ["1"]}}
        job["static_configs"] = [{"targets": [node.http.removeprefix("http://")]}]
        config.write_text(json.dumps({"scrape_configs": [job]}))
        flags += (f"--config.file={config}", f"--storage.tsdb.path={tmp_path / name}")

        async def ask():
            async with session.get(f"http://127.0.0.1:{port}/api/v1/query", params={"query": query}) as answer:
                return (await answer.json())["data"]["result"]

        with launch([program, f"--web.listen-address=127.0.0.1:{port}", *flags], log=tmp_path / f"{name}.log"):
            return await until(ask, lambda found: len(found) == 2)

    async def main():
        async with (
            fdn.Node(name="a", http="127.0.0.1:0", data_dir=str(tmp_path / "a")) as first,
            fdn.Node(name="b", join=[first.endpoint]) as second,
            aiohttp.ClientSession() as session,
        ):
            first.serve("fail", lambda: 1 / 0)
            await asyncio.gather(first.call("fail"), first.kv.put("a", "b"), return_exceptions=True)
            for node in (first, second):
                for sample in (-3, 0, 0.001, 1, 1, 1.01, 700):
                    node.metrics.histogram("size").observe(sample)
            for query in ("", "cluster=1", "cluster=1&scale=6"):
                async with session.get(f"{first.http}/metrics?{query}") as answer:
                    command, page = [program.with_name("promtool"), "check", "metrics"], await answer.read()
                await asyncio.to_thread(subprocess.run, command, input=page, check=True)
            port = free_port(4)
            return await asyncio.gather(
                scraped(session, first, port, "text", 'size_bucket{le="1.0"}'),
                scraped(session, first, port + 1, "native", "size", "--enable-feature=native-histograms"),
            )

    text, native = asyncio.run(asyncio.wait_for(main(), 90))
    assert {each["metric"]["node"]: each["value"][1] for each in text} == {"a": "5", "b": "5"}
    buckets = native[0]["histogram"][1]["buckets"]
    assert [count for *_, count in buckets] == ["1", "1", "1", "2", "1", "1"]
    for (_, low, high, _), sample in zip(buckets, (-3, 0, 0.001, 1, 1.01, 700), strict=True):
        assert float(low) < sample <= float(high) == pytest.approx(float(low), rel=0.011)


@pytest.mark.long
def test_prometheus_sees_the_first_burst_of_errors_and_few_series_after_100_000_ids(tmp_path):
    if missing := components.missing_program("prometheus", ROOT):
        pytest.skip(missing)
    port = free_port(4)

    def pay(works: bool) -> None:
        if not works:
            raise RuntimeError("the bank is closed")

    async def value(session, query):
        async with session.get(f"http://127.0.0.1:{port}/api/v1/query", params={"query": query}) as answer:
            return sum(float(each["value"][1]) for each in (await answer.json())["data"]["result"])

    async def main():
        async with fdn.Node(http="127.0.0.1:0") as node, aiohttp.ClientSession() as session:
            target = {"targets": [node.http.removeprefix("http://")]}
            job = {"job_name": "fdn", "scrape_interval": "1s", "static_configs": [target]}
            (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
            flags = [f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data"]
            command = [components.program("prometheus", ROOT), *flags, f"--web.listen-address=127.0.0.1:{port}"]
            with launch(command, log=tmp_path / "prometheus.log"):
                node.serve("pay", pay)
                await node.subscribe("user.*.seen", lambda user: None)
                for user in range(100_000):
                    await node.publish(f"user.{user}.seen", user)
                failures = 'fdn_message_failures_total{kind="call",direction="in",target="pay"}'
                await until(lambda: value(session, f"count_over_time({failures}[1h])"), lambda samples: samples >= 2)
                await asyncio.gather(*(node.call("pay", False) for _ in range(50)), return_exceptions=True)
                await until(lambda: value(session, failures), lambda count: count == 50)
                assert 50 <= await value(session, f"increase({failures}[1h])") <= 80  # it extrapolates to its window
                assert await value(session, 'fdn_messages_total{target="user.*.seen"}') == 200_000
                print(series := await value(session, "scrape_samples_scraped"), "series")
                assert 0 < series < 2000

    asyncio.run(asyncio.wait_for(main(), 100))
