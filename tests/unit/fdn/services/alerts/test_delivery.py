from fdn.testing import virtual
from tests.unit.fdn.services.alerts.watching import ask, watched
from tools.alerts import receiving


@virtual
async def test_a_failing_output_is_retried_alone_and_in_order_until_retry_s():
    with receiving() as manager:
        async with watched(1, rules=["deep: depth > 5"], alertmanager=manager.url, retry_s=20) as (cluster, hook):
            depth, hook.status = cluster[0].metrics.gauge("depth"), 503
            for value in (9, 0):
                depth.set(value)
                await cluster.advance(5)
            assert "503" in (await ask(cluster[0]))["outputs"]["webhook"]
            hook.status = 200
            await cluster.advance(2)
            assert [body["event"] for _, _, body in hook.requests] == ["firing", "resolved"]
            assert len(manager.requests) == 2
            hook.status = 503
            depth.set(9)
            await cluster.advance(60)
            assert (await ask(cluster[0], "history"))["history"][-1]["comment"] == "not delivered to webhook"
            [first], [again] = (body for _, _, body in manager.requests[2:])
            assert (again["labels"], again["endsAt"] > first["endsAt"]) == (first["labels"], True)
