import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.alerts.watching import states, watched


@virtual
async def test_real_calls_raise_one_alert_for_the_cause_and_one_for_a_slow_instance():
    app = fdn.App("shop")

    @app.service("stock")
    def stock():
        raise RuntimeError("no database")

    @app.service("orders")
    async def orders(node: fdn.Node):
        await node.call("stock")

    @app.service("search")
    async def search(node: fdn.Node):
        await asyncio.sleep(0.05 if node.name == "n2" else 0.001)

    async with watched(2, app) as (cluster, hook):
        for target in ["orders"] * 20 + ["search@n1", "search@n2"] * 20:
            with contextlib.suppress(fdn.RemoteError):
                await cluster[0].call(target)
        for name in ("mail", "print"):
            cluster[1].serve(name, lambda: None)
        await cluster.advance(5)
        assert hook.told() == ["error_budget:stock", "instance_worse:search@n2"]
        assert hook.requests[0][2]["dependants"][0].startswith("orders fails 100.0% of its calls in the last ")
        cluster.kill("n2")
        await cluster.advance(15)
        assert (await states(cluster[0]))["instance_worse:search@n2"] == "unknown"
        assert [each for each in hook.told() if each.startswith("service_gone")] == ["service_gone:mail"]


@pytest.mark.parametrize("crash_after_s", [0.5, 30])
@virtual
async def test_a_withdrawn_service_is_not_lost_at_a_later_crash_of_its_node(crash_after_s):
    async with watched(2, fdn.App("empty")) as (cluster, _):
        cluster[1].serve("mail", lambda: None)
        async with cluster.client(1) as worker:
            await worker.serve("migrate", lambda: None)
            await cluster.advance(15)
        await cluster.advance(crash_after_s)
        cluster.kill("n2")
        await cluster.advance(30)
        assert [it for it in await states(cluster[0]) if it.startswith("service_gone")] == ["service_gone:mail"]
