"""`since` and `until` on the two times of a scheduled task."""

import pytest

import fdn
from fdn.services.tasks.page import ACTIONS, FEEDS
from fdn.testing import Cluster, virtual

DAY = 86_400
app = fdn.App("shop")


@app.workflow
async def order(flow: fdn.Flow) -> None:
    await flow.signal("paid")


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("action", ["cancel", "retry"])
@pytest.mark.parametrize(
    ("bounds", "listed", "taken"),
    [
        ({"until": -60}, "stuck open next-year tomorrow", "stuck"),
        ({"since": -60}, "fresh open next-year tomorrow", "fresh"),
        ({"since": -60, "until": 0.5}, "fresh", ""),
        ({"until": 2 * DAY}, "fresh stuck tomorrow", "fresh stuck tomorrow"),
        ({"since": -60, "until": 2 * DAY}, "fresh tomorrow", "fresh"),
        ({"since": 2 * DAY, "until": 400 * DAY}, "next-year", "next-year"),
    ],
    ids=str,
)
@virtual
async def test_a_list_needs_either_time_and_an_order_needs_both(bounds, listed, taken, action, caplog):
    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        await client.submit("remind", id="tomorrow", after="1d")
        await client.submit("remind", id="next-year", after="365d")
        await client.submit(order, id="open")
        await cluster.advance(1)
        await client.submit("remind", id="stuck")
        await cluster.skip(90)
        await client.submit("remind", id="fresh", after="1h")
        times = {key: cluster.now.timestamp() + it for key, it in bounds.items()}

        for limit in (1, None):
            assert [it.id for it in await client.tasks.list(limit=limit, **times)] == listed.split()[:limit]
        full_page = await client.call("fdn.task.ls", times | {"limit": 500}, channel="coordination")
        assert [it["id"] for it in full_page["tasks"]] == taken.split()

        if action == "cancel":
            await client.tasks.cancel_all(**times)
            assert {it.id for it in await client.tasks.list(state="cancelled")} == {*taken.split()}
        else:
            await cluster[0].tasks.retry_all(state="scheduled", **times)
            assert {it.id for it in await client.tasks.list(state="waiting")} == {"stuck", *taken.split()}
        spared = len(listed.split()) - len(taken.split())
        assert f"spared {spared} scheduled" in caplog.text if spared else "spared" not in caplog.text


@virtual
async def test_the_dashboard_reports_the_tasks_that_its_action_has_spared(monkeypatch):
    async with Cluster(1) as cluster, cluster.client() as client:
        for after in (0, "1d"):
            await client.submit("remind", after=after)
        await cluster.advance(2)
        now = cluster.now.timestamp()
        monkeypatch.setattr("time.time", lambda: now)
        fields = {"state": "scheduled", "from": now - 60, "to": now}

        async def ask(name, payload):
            return await client.call(name, payload, channel="coordination")

        selection = await FEEDS["task_cancel_selection"](ask, fields)
        assert "spared 1 scheduled" in selection["note"]
        await ACTIONS["task.cancel_all"](ask, fields | selection)
        assert len((await FEEDS["tasks"](ask, fields))["tasks"]) == 1
