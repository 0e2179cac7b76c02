import asyncio

import pytest

import fdn
from fdn.services.dashboard.feed_registry import FEEDS
from fdn.testing import Cluster, virtual
from tests.integration.dashboard.work_app import app
from tests.unit.fdn.services.dashboard.details.asking import asker, feed


@virtual
async def test_a_stored_actor_is_found_and_only_the_request_of_the_command_reads_its_state():
    async with Cluster(1, app=app) as cluster:
        node, asked = cluster[0], []

        async def ask(request, payload=None):
            asked.append(request)
            return await asker(node)(request, payload)

        for key in ("eu/7", "eu/70"):
            await node.actor("cart", key).add("tea")
        await node.actors.stop("cart", "eu/7")
        assert await FEEDS["actor_search"](ask, {"text": "eu/7"}) == {"found": ["cart/eu/7", "cart/eu/70"]}
        assert "fdn.actors.show" not in asked
        asked.clear()
        shown = await FEEDS["actor"](ask, {"name": "cart/eu/7"})
        assert (asked, shown["status"], list(shown["alarms"])) == (["fdn.actors.show"], "stored", ["clear"])
        assert '"tea"' in shown["state"]
        with pytest.raises(fdn.NotFound):
            await feed(node, "actor", name="cart/eu/8")


@pytest.mark.parametrize("apps", [[], [app]])
@virtual
async def test_a_search_for_an_odd_text_finds_nothing(apps):
    async with Cluster(1, app=apps) as cluster:
        for text in ("n1", "/", "a/b", "cart/", "* >", "x" * 3000, "\0"):
            found = await asyncio.gather(*(feed(cluster[0], it, text=text) for it in FEEDS if it.endswith("_search")))
            assert found == [{"found": []}] * 5


@virtual
async def test_a_search_finds_workflows_streams_and_paths_by_a_part_of_their_names():
    shop = fdn.App()

    class Till(fdn.Config):
        orders_max: int = 1

    @shop.workflow(name="ship_order")
    async def ship(flow: fdn.Flow) -> None: ...

    async with Cluster(1, app=shop) as cluster:
        node = cluster[0]
        node.config(Till)
        await node.streams.create("orders", "sold.>")
        await node.submit(ship)
        for name, text, found in [
            ("task_name_search", "ORDER", "ship_order"),
            ("stream_search", "rder", "orders"),
            ("config_search", "order", "till.orders_max"),
            ("config_search", "fdn.log.lev", "fdn.log.level"),
        ]:
            assert await feed(node, name, text=text) == {"found": [found]}
