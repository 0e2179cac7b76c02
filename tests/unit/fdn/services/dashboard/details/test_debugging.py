from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.dashboard.details.asking import feed, order
from tests.unit.fdn.services.traces.shop import ON
from tools.docs import shop_app


@virtual
async def test_a_failure_is_found_by_its_service_and_only_in_its_range():
    async with Cluster(1, app=shop_app.whole, **ON) as cluster:
        here = cluster[0]
        await order(here, "unknown")
        await cluster.advance(3)
        [(trace_id, row)] = (await feed(here, "traces", target="payments"))["traces"].items()
        assert len((await feed(here, "trace", id=trace_id))["spans"]) == 4
        around = {"from": str(row["at"] - 60), "to": str(row["at"] + 60)}
        for name, field in (("traces", "traces"), ("errors", "groups")):
            assert (await feed(here, name, **around))[field]
            assert not (await feed(here, name, **{"from": "1", "to": "2"}))[field]
        assert (await feed(here, "stacks", service="stock"))["stacks"]
        assert not (await feed(here, "stacks", service="other"))["stacks"]
