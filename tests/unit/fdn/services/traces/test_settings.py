from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import started


@virtual
async def test_without_a_quota_a_symptom_loads_nothing():
    async with Cluster(parts={"traces": {"kept_per_method": 0}}) as cluster:
        n1, *_ = await started(cluster)
        await n1.call("order", 1)
        await cluster.advance(1)
        assert not any(node._parts.get("traces") for node in cluster.nodes)
