import asyncio
import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual


async def overview(node, /, **query):
    return await node._control.send_request(node.id, "fdn.dashboard.overview", query, 5)


@virtual
async def test_figures_axis_and_selection_show_a_service_that_begins_to_fail():
    async def orders(fails: bool):
        await asyncio.sleep(0.25)
        if fails:
            raise ValueError

    async with Cluster(2) as cluster:
        n1, n2 = cluster.nodes
        n2.serve("orders", orders, version="1.4")
        n2.serve("idle", orders)
        await cluster.settle()
        assert (await overview(n1))["status"]["sentence"] == "All is well: 2 nodes, 2 services."
        for number in range(280):
            with contextlib.suppress(fdn.RemoteError):
                await n1.call("orders", number >= 140 and number % 4 == 0)
        page = await overview(n1)
        assert list(page["services"]) == ["orders", "idle"]
        assert page["figures"] == pytest.approx({"rate": 4, "errors": 0.25, "p50_ms": 250, "p99_ms": 250}, rel=0.05)
        assert page["status"]["sentence"].endswith("; last change: orders 1.4 is up on n2.")
        _, early, *_, late, _ = page["timeline"]["points"].values()
        assert early + late == pytest.approx([4, 0, 250, 4, 0.25, 250], rel=0.05)
        moved = (await overview(n1, **{"from": str(page["at"] - 40), "to": page["at"]}))["moved"]
        first = next(row for row in moved if row["metric"] not in ("cpu", "memory"))  # those two are real
        assert (first["service"], first["metric"], first["before"]) == ("orders", "errors", 0)
        for narrowed in ({"service": "idle"}, {"node": "n1"}):
            assert (await overview(n1, **narrowed))["figures"]["rate"] == 0
        for wrong in ({"last": "nan"}, {"last": 0}, {"from": 5}, {"from": 9, "to": 5}, {"node": 5}):
            with pytest.raises(fdn.BadRequest):
                await overview(n1, **wrong)


@virtual
async def test_a_death_shows_within_a_second_and_a_partition_is_named():
    async with Cluster(5) as cluster:
        assert (await overview(cluster[0]))["status"]["coverage"] == "5 of 5 nodes answered"
        cluster.kill("n5")
        async with asyncio.timeout(1):
            await cluster.advance(0.5)
            assert (await overview(cluster[0]))["status"]["sentence"].startswith("n5 is ")
        cluster.partition(["n1", "n2"], ["n3", "n4"])
        await cluster.advance(15)
        page = await overview(cluster[0])
        assert page["status"]["sentence"].startswith("n1 cannot reach n3 and n4: a partition")
        assert page["status"]["coverage"] == "2 of 5 nodes answered"
        assert [change["text"] for change in page["changes"].values()].count("n5 died") == 1


@virtual
async def test_viewers_share_one_collection_and_none_runs_without_them():
    async with Cluster(3) as cluster:
        asked = []
        cluster[1]._control.requests.hooks["fdn.dashboard.sample"] = asked.append
        cluster[2]._control.requests.handlers["fdn.dashboard.sample"] = lambda payload: b"\xc1"
        pages = await asyncio.gather(*(overview(cluster[0]) for _ in range(20)))
        await cluster.advance(15)
        assert len(asked) == 2  # the recent figures, and the axis
        assert {page["status"]["coverage"] for page in pages} == {"2 of 3 nodes answered"}


@virtual
async def test_the_collected_values_of_an_absent_node_stay_and_other_charts_name_it(tmp_path):
    async def orders():
        await asyncio.sleep(1)

    async def chart(node, /, **query):
        axis = (await overview(node, wait_s=4, **query))["timeline"]
        lacking = [(it["name"], it["until"]) for it in axis["incomplete"].get("nodes", ())]
        return axis["points"][str(middle)][0], lacking

    async with Cluster(3) as cluster:
        n1, n2, n3 = cluster.nodes
        n3.serve("orders", orders)
        await cluster.settle()
        await overview(n1)
        for _ in range(45):
            await n1.call("orders")
        seen_at = (await overview(n1))["at"]
        middle, rate = int(seen_at - 22) // 20 * 20, pytest.approx(1, abs=0.15)
        retained = rate, [("n3", pytest.approx(seen_at, abs=1.5))]

        cluster.partition([n1, n2], [n3])
        await cluster.advance(15)
        assert await chart(n1, last=600) == retained
        cluster.heal()
        await cluster.settle()
        await cluster.advance(6)
        assert await chart(n1, last=600) == (rate, [])  # counted once

        retained = rate, [("n3", pytest.approx((await overview(n1))["at"], abs=1.5))]
        cluster.kill(n3)
        await cluster.advance(15)
        for query in ({}, {"node": "n3"}, {"last": 3600, "service": "orders"}):
            assert await chart(n1, **query) == retained, query
        assert await chart(n2) == (0, [("n3", None)])
        assert not (await overview(n2, last=10))["timeline"]["incomplete"]
        known, unknown = [await overview(node, **{"from": middle, "to": middle + 20}) for node in (n1, n2)]
        assert (known["figures"]["rate"], known["range_incomplete"]) == (rate, {})
        assert (unknown["figures"]["rate"], unknown["range_incomplete"]["total"]) == (0, 1)

        await cluster.start(n3, data_dir=str(tmp_path))  # a new node with the same name
        await cluster.settle()
        assert await chart(n1, node="n3", last=300) == retained
