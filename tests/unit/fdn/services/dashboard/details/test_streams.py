import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.dashboard.details.asking import act, feed
from tools.docs import shop_app


@virtual
async def test_dead_letters_are_shown_without_payload_and_dropped_one_by_one():
    async with Cluster(
        1, app=shop_app.billing, streams={"orders": fdn.StreamSettings(subjects=["orders.>"])}
    ) as cluster:
        here, named = cluster[0], {"stream": "orders", "group": "billing"}
        for _ in range(2):
            await here.publish("orders.eu.created", {"order": 100, "item": "private"})
        await cluster.advance(30)
        assert (await feed(here, "streams"))["streams"]["orders"]["dead"] == 2
        letter = await feed(here, "letter", sequence="1", **named)
        assert "shop_app.py" in letter["traceback"]
        assert "private" not in str(letter)
        with pytest.raises(fdn.BadRequest):
            await act(here, "dead.drop", sequence=0, **named)
        await act(here, "dead.drop", sequence=1, **named)
        assert [row["sequence"] for row in (await feed(here, "stream", name="orders"))["letters"].values()] == [2]


@virtual
async def test_the_newest_dead_letters_come_first_and_the_backlog_has_a_history():
    async def sequences(**parameters):
        return [
            row["sequence"] for row in (await feed(here, "stream", name="orders", **parameters))["letters"].values()
        ]

    streams = {"orders": fdn.StreamSettings(subjects=["orders.>"])}
    async with Cluster(1, app=shop_app.billing, streams=streams) as cluster:
        here = cluster[0]
        for _ in range(60):
            await here.publish("orders.eu.created", {"order": 100})
        await cluster.advance(30)
        assert await sequences() + await sequences(offset="50") == list(range(60, 0, -1))
        assert max((await feed(here, "group_history", name="orders"))["charts"]["dead"]["billing"].values()) == 60
        with pytest.raises(fdn.BadRequest):
            await act(here, "dead.retry_all", stream="orders", group="", selected=[[1, 0.0]])
        selected = (await feed(here, "letter_selection", stream="orders", group="billing"))["selected"]
        await act(here, "dead.retry_all", stream="orders", group="billing", selected=selected)
        await cluster.advance(30)
        assert {row["attempts"] for row in (await feed(here, "stream", name="orders"))["letters"].values()} == {4}


@pytest.mark.parametrize("action", ["dead.retry", "dead.drop", "dead.retry_all", "dead.drop_all"])
@virtual
async def test_an_action_leaves_a_letter_that_has_failed_again(action):
    async def letters():
        return list((await feed(here, "stream", name="orders"))["letters"].values())

    async def shown():
        if action.endswith("all"):
            return named | await feed(here, "letter_selection", **named)
        return named | {"sequence": 1, "seen": (await letters())[0]["at"]}

    async with Cluster(1, app=shop_app.billing, streams={"orders": {"subjects": "orders.>"}}) as cluster:
        here, named = cluster[0], {"stream": "orders", "group": "billing"}
        await here.publish("orders.eu.created", {"order": 100})
        await cluster.advance(30)
        stale = await shown()
        await act(here, "dead.retry", sequence=1, **named)
        await cluster.advance(30)
        with pytest.raises(fdn.Conflict):
            await act(here, action, **stale)
        await act(here, action, **await shown())
        assert await letters() == []
