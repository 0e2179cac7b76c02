"""The dashboard runs a task again only in the state that its page has shown."""

import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.dashboard.details.asking import act, feed


def failing(runs):
    app = fdn.App()

    @app.task(name="pay", retries=0)
    async def pay() -> None:
        runs.append(1)
        raise LookupError

    return app


async def shown(node):
    (row,) = (await feed(node, "tasks", name="pay"))["tasks"]
    return {"task": "pay", "id": row["id"], "seen": row.get("seen")}


@virtual
async def test_run_now_leaves_a_task_that_a_colleague_has_cancelled():
    runs = []
    async with Cluster(1, app=failing(runs)) as cluster:
        task = await cluster[0].submit("pay", after="1d")
        stale = await shown(cluster[0])
        await task.cancel()
        with pytest.raises(fdn.Conflict, match="has changed"):
            await act(cluster[0], "task.retry", **stale)
        await act(cluster[0], "task.retry", **await shown(cluster[0]))
        await cluster.advance(1)
        assert runs == [1]


@pytest.mark.parametrize("action", ["task.retry", "task.retry_from", "task.retry_all"])
@virtual
async def test_a_retry_leaves_a_task_that_a_colleague_has_retried(action):
    runs = []
    async with Cluster(1, app=failing(runs)) as cluster:
        task = await cluster[0].submit("pay")
        await cluster.advance(1)
        stale = await shown(cluster[0]) | {"state": "failed", "step": "charge"}
        stale |= await feed(cluster[0], "task_retry_selection", state="failed")
        await task.retry()
        await cluster.advance(1)
        with pytest.raises(fdn.Conflict, match="has changed"):
            await act(cluster[0], action, **stale)
        await cluster.advance(1)
        assert runs == [1, 1]
