"""`fdn.client.ls`, and the metrics of clients."""

import asyncio

import pytest

import fdn
from fdn.keys.rules import Rule
from fdn.services.streams.consumers.story import story
from fdn.testing import Cluster, virtual
from tests.integration.node.keyed import Keys
from tests.unit.fdn.services.dashboard.details.asking import feed


async def listed(node, **query):
    return await node.ask(node.name, "fdn.client.ls", query)


async def series(node, name, *by):
    reply = await node.ask(node.name, "fdn.metrics.query", {"names": [name], "by": by, "last_s": 600})
    return {tuple(it["labels"][label] for label in by): it["value"] for it in reply["series"]}


def double(number: int) -> int:
    return 2 * number


@virtual
async def test_each_client_is_listed_once_with_what_it_serves_and_reads():
    async with Cluster(2) as cluster:
        worker, reader, idle = (cluster.client(at, name=name) for at, name in ((0, "w"), (1, "r"), (1, "idle")))
        await worker.serve("math.double", double)
        await reader.subscribe("orders.>", queue="billing")
        await idle.connect()
        reply = await listed(cluster[0])
        rows = [
            (it["name"], it["id"], it["node"], it["language"], it["service_count"], it["subscription_count"])
            for it in reply["clients"]
        ]
        assert rows == [
            ("idle", idle.id, "n2", "python", 0, 0),
            ("r", reader.id, "n2", "python", 0, 1),
            ("w", worker.id, "n1", "python", 1, 0),
        ]
        assert reply["clients"][1]["subscriptions"][0]["queue"] == "billing"
        for query in ({"client": "w"}, {"client": worker.id}, {"text": "MATH"}):
            assert [it["name"] for it in (await listed(cluster[1], **query))["clients"]] == ["w"]

        await idle.close()
        await cluster.stop(0)
        await cluster.advance(5)
        assert [(it["name"], it["node"]) for it in (await listed(cluster[1]))["clients"]] == [("r", "n2"), ("w", "n2")]


@virtual
async def test_the_backlog_and_the_drops_include_those_of_the_clients_own_queue():
    async with Cluster(1) as cluster:
        reader = cluster.client(name="slow")
        events = await reader.subscribe("ticks")
        for number in range(20_000):
            await cluster[0].publish("ticks", number)
        await cluster.advance(60)
        (row,) = (await listed(cluster[0]))["clients"]
        assert row["backlog"] >= events.pending > 0
        assert row["backlog"] + row["dropped"] == 20_000
        assert await series(cluster[0], "fdn_client_backlog_messages", "client") == {("slow",): row["backlog"]}
        assert await series(cluster[0], "fdn_client_dropped_total", "client") == {("slow",): row["dropped"]}


@virtual
async def test_a_node_that_does_not_answer_is_named():
    async with Cluster(3) as cluster:
        cluster[1]._control.requests.handlers["fdn.client.ls"] = unknown
        cluster.kill(2)
        reply = await listed(cluster[0])
        assert (reply["answered"], sorted(reply["missing"])) == (["n1"], ["n2", "n3"])


@virtual
async def test_with_keys_the_list_needs_its_permission_and_a_story_shows_a_denied_event(tmp_path):
    keys = Keys(tmp_path / "keys")
    keys.make("ops", "client")
    keys.set_rule(Rule.parse("allow ops admin client.ls"))
    keys.set_rule(Rule.parse("deny shop publish payroll"))
    async with Cluster(0) as cluster:
        node = await cluster.start("n1", key_file=keys.of("n1"), data_dir=str(tmp_path / "n1"))
        ops, shop = (cluster.client(name=name, key_file=keys.of(name)) for name in ("ops", "shop"))
        with pytest.raises(fdn.Denied):
            await shop.call("fdn.client.ls", {}, channel="coordination")
        reply = await ops.call("fdn.client.ls", {"omit": ops.id}, channel="coordination")
        assert [it["name"] for it in reply["clients"]] == ["shop"]
        with fdn.headers({"request": "4711"}):
            await shop.publish("payroll")
        with pytest.raises(fdn.Denied):
            await shop.flush()
        (row,) = (await story(node._port, "4711", "1h", 10))["entries"]
        assert (row["kind"], row["client"], row["error"].partition(":")[0]) == ("publish", "shop", "Denied")


def unknown(payload):
    raise fdn.NotFound("no such request")


@virtual
async def test_the_list_is_bounded_and_counts_what_it_leaves_out():
    async with Cluster(1) as cluster:
        for name in "abc":
            client = cluster.client(name=name)
            kept = await asyncio.gather(*(client.subscribe(f"s.{number}") for number in range(30)))
        reply = await listed(cluster[0], limit=2)
        assert (len(reply["clients"]), reply["total"]) == (2, 3)
        assert [(len(it["subscriptions"]), it["subscription_count"]) for it in reply["clients"]] == [(5, 30)] * 2
        assert len((await listed(cluster[0], client="c"))["clients"][0]["subscriptions"]) == len(kept)


@virtual
async def test_metrics_name_the_client_that_calls_serves_and_publishes():
    async with Cluster(2) as cluster:
        front, worker = cluster.client(0, name="front"), cluster.client(1, name="worker")
        await worker.serve("math.double", double)
        events = await worker.subscribe("done")
        await front.call("math.double", 1)
        with pytest.raises(fdn.BadRequest):
            await front.call("math.double", "text")
        await front.cast("math.double", 1)
        await front.publish("done")
        await anext(events)
        await cluster.advance(1)
        assert await series(cluster[0], "fdn_client_messages_total", "client", "kind", "direction") == {
            (client, kind, direction): count
            for client, direction in (("front", "out"), ("worker", "in"))
            for kind, count in (("call", 2), ("cast", 1), ("event", 1))
        }
        assert await series(cluster[0], "fdn_client_call_errors_total", "client") == {("front",): 1, ("worker",): 1}


@virtual
async def test_the_series_stay_bounded_while_clients_come_and_go():
    async with Cluster(1) as cluster:
        for number in range(120):
            async with cluster.client(name=f"job-{number}") as client:
                await client.publish("done")
        names = cluster[0]._kernel.client_gateways.get().meters.names
        assert (len(names), "job-119" in names) == (100, True)


@virtual
async def test_the_service_page_shows_each_serving_client_as_an_instance():
    async with Cluster(1) as cluster:
        workers = [cluster.client(name=f"w{number}") for number in range(3)]
        for worker in workers:
            await worker.serve("double", double)
        front = cluster.client(name="front")
        await asyncio.gather(*(front.call("double", number) for number in range(30)))
        await cluster.advance(1)
        page = await feed(cluster[0], "service", name="double")
        assert {id: (it["client"], it["rate"] > 0) for id, it in page["instances"].items()} == {
            it.id: (it.name, True) for it in workers
        }
        assert list(page["calling_clients"]) == ["front"]
        assert page["instance_count"] == 3
