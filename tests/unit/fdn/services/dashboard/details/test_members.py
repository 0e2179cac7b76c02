import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.dashboard.details.asking import feed, order
from tools.docs import shop_app


@virtual
async def test_a_service_and_its_node_before_and_after_its_death():
    async with Cluster(1, app=shop_app.front) as cluster:
        here = cluster[0]
        await cluster.start("n2", shop_app.back)
        await cluster.settle()
        await order(here, "tea", "tea", "tea", "unknown")

        service = await feed(here, "service", name="payments")
        instance = service["instances"]["n2"]
        assert (instance["level"], instance["errors"], instance["version"]) == ("bad", 0.25, "1.3.0")
        assert list(service["methods"]) == ["payments.charge"]
        assert service["callers"]["n1"]["services"] == ["orders"]
        assert (await feed(here, "service", name="payments", **{"from": "1", "to": "2"}))["methods"] == {}

        topology = await feed(here, "topology")
        assert topology["calls"] == {"orders": ["catalog", "payments", "stock"]}
        assert {name: list(peers) for name, peers in topology["links"].items()} == {"n1": ["n2"], "n2": ["n1"]}

        channels = await feed(here, "channels", node="n2")
        assert channels["channels"]["data"]["received"] > 0
        assert {link["peer"] for link in channels["links"].values()} == {"n1"}

        cluster.kill(1)
        await cluster.advance(10)
        assert (await feed(here, "node", name="n2"))["evidence"][-1]["status"] == "dead"
        assert (await feed(here, "topology"))["links"] == {"n1": {}}
        with pytest.raises(fdn.NotFound):
            await feed(here, "node", name="n3")
