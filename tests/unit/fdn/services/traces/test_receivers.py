import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask, started


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("receivers_max", [1, 0])
@pytest.mark.parametrize(("verb", "target", "payload"), [("publish", "ordered", 0), ("cast", "pay", [0, ""])])
@virtual
async def test_a_large_cluster_keeps_the_receivers_spans(verb, target, payload, receivers_max, monkeypatch):
    monkeypatch.setattr("fdn.services.traces.part._QUERY_ALL_MAX", 0)
    async with Cluster(parts={"traces": {"receivers_max": receivers_max}}) as cluster:
        n1, *_ = await started(cluster)
        await getattr(n1, verb)(target, payload)  # later messages take the fast path
        await cluster.advance(1)
        with fdn.trace() as span:
            await getattr(n1, verb)(target, payload)
            with pytest.raises(fdn.NotFound):
                await n1.call("absent")
        await cluster.advance(2)
        cluster.kill("n3")
        spans = (await ask(n1, "trace.get", trace_id=span.trace_id))["spans"]
        assert [it["node"] for it in spans if it["target"] == target] == ["n3"] * receivers_max
