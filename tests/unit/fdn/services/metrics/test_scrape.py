import asyncio
from types import SimpleNamespace

import aiohttp
import prometheus_client
import pytest

import fdn
from fdn.metrics.settings import MetricsSettings
from fdn.services.metrics.scrape import _client_families, scrape


def test_pages(monkeypatch):
    monkeypatch.setattr(prometheus_client, "REGISTRY", prometheus_client.CollectorRegistry())
    prometheus_client.Gauge("theirs", "", registry=prometheus_client.REGISTRY).set(7)

    async def main():
        async with fdn.Node(name="a", http="127.0.0.1:0") as node, aiohttp.ClientSession() as session:
            node.metrics.counter("hits").inc(3)
            for query, status, text in (
                ("", 200, 'hits_total{node="a"} 3\n'),
                ("", 200, "theirs 7.0\n"),
                ("format=otlp", 200, '"exponentialHistogram"'),
                ("cluster=maybe", 400, "expected one of"),
                ("scale=7", 400, "expected one of"),
            ):
                async with session.get(f"{node.http}/metrics?{query}") as answer:
                    assert (answer.status, text in await answer.text()) == (status, True), query

    asyncio.run(main())


def test_a_node_with_a_key_serves_other_machines_only_on_request():
    settings = SimpleNamespace(key_file="a.key", http="0.0.0.0:80", section=lambda name: MetricsSettings())
    with pytest.raises(fdn.Denied, match=r"metrics\.public"):
        asyncio.run(scrape(None, SimpleNamespace(settings=settings), None))


def test_a_metric_of_prometheus_client_with_a_taken_name_gets_one_warning(monkeypatch, caplog):
    monkeypatch.setattr(prometheus_client, "REGISTRY", prometheus_client.CollectorRegistry())
    prometheus_client.Counter("both", "", registry=prometheus_client.REGISTRY).inc()
    for _ in range(2):
        assert not _client_families({"both_total"})
    assert sum("both" in it for it in caplog.messages) == 1
