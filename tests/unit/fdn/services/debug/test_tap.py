import pytest

from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask, started

ID = "i" * 16


@pytest.mark.parametrize("limit", [{"calls_max": 2}, {"for_s": 4}])
@virtual
async def test_a_tap_filters_and_stops_by_itself(limit):
    async with Cluster() as cluster:
        n1, _, n3 = await started(cluster)
        method = n3._dispatcher.service("pay").methods["pay"]
        function = method.function
        await ask(n1, "debug.values", id=ID, target="pay", condition="amount > 1", values=True, **limit)
        for amount in (1, 2, 3, 1.5):
            await n1.call("order", amount)
        calls = (await ask(n1, "debug.tapped", id=ID))["calls"]
        assert [(it["arguments"], it["result"]) for it in calls] == [
            ({"amount": amount, "password": "[redacted]"}, amount) for amount in (2, 3)
        ]
        assert method.function is function


@virtual
async def test_the_plain_request_gives_no_values_and_a_stream_stays_whole():
    async with Cluster() as cluster:
        n1, *_ = await started(cluster)
        await ask(n1, "debug.tap", id=ID, target="count", values=True, condition="upto > 5")
        assert [it async for it in n1.stream("count", 2)] == [0, 1]
        (call,) = (await ask(n1, "debug.tapped", id=ID))["calls"]
        assert set(call) == {"at", "trace_id", "error", "duration_ms", "node"}
