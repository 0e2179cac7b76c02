"""`publish` never stores nothing in silence."""

import asyncio

import pytest

import fdn
from fdn.services.streams.sequencer import Sequencer
from fdn.testing import Cluster, virtual

BOTH = ["memory://web", "memory://store"]


async def stored(node):
    return [event.payload async for event in node.replay("orders.>")]


async def web_and_store(cluster, join):
    """Start a node without a data directory, and a node that stores `orders`."""
    await cluster.start("web", join=join, data_dir="", expect=0)
    store = await cluster.start("store", join=join, expect=1)
    await store.streams.create("orders", ["orders.>"], copies=1)
    return store


@virtual
async def test_a_restarted_seed_waits_for_the_members_that_dial_it():
    async with Cluster() as cluster:
        store = await web_and_store(cluster, BOTH[:1])
        await cluster["web"].stop()
        await cluster.advance(20)
        web = await cluster.start("web")
        await web.publish("orders.new", 1)
        await web.stop()
        assert await stored(store) == [1]


@pytest.mark.parametrize("replays", [False, True])
@virtual
async def test_a_node_that_names_other_nodes_publishes_nothing_while_it_is_alone(replays):
    async with Cluster() as cluster:
        await web_and_store(cluster, BOTH)
        client = cluster.client("store", "web")
        await client.publish("orders.new", 0)
        await cluster["store"].stop()
        await cluster["web"].stop()
        web, seen = await cluster.start("web"), []
        await web.subscribe("orders.>", lambda payload: seen.append(payload))
        if replays:  # which starts the streams part before the cluster is back
            with pytest.raises(fdn.Unreachable, match="has not met its cluster"):
                await anext(web.replay("orders.>"))
        for options in ({}, {"durable": True}, {"delivery": "at_least_once"}, {"delivery": "effectively_once"}):
            for publisher in (web, client):
                with pytest.raises(fdn.Unreachable, match="has not met its cluster"):
                    await publisher.publish("orders.new", 1, **options)
        with fdn.deadline(60):
            held = asyncio.ensure_future(web.publish("orders.new", 2))
        store = await cluster.start("store")
        await held
        await client.publish("orders.new", 3)
        assert await stored(store) == [0, *seen] == [0, 2, 3]


@virtual
async def test_a_sole_seed_that_starts_while_its_cluster_is_down_stores_late():
    async with Cluster() as cluster:
        await web_and_store(cluster, BOTH[:1])
        await cluster["store"].stop()
        await cluster["web"].stop()
        web = await cluster.start("web")
        await web.publish("orders.new", 1)
        await web.publish("orders.new", b"2" * 2**20, delivery="at_least_once")
        store = await cluster.start("store")
        await cluster.advance(10)
        assert await stored(store) == [1, b"2" * 2**20]


@pytest.mark.parametrize("path", ["node", "client", "client beside a subscriber"])
@virtual
async def test_one_id_on_two_subjects_is_stored_twice_or_refused_by_an_older_leader(path, monkeypatch):
    async with Cluster(1) as cluster:
        face = cluster[0] if path == "node" else cluster.client()
        await face.streams.create("orders", "orders.>")
        if "subscriber" in path:
            await cluster[0].subscribe("orders.>")
        receipts = [await face.publish(f"orders.{it}", it, id="7") for it in ("paid", "sent", "paid", "sent")]
        assert [it.duplicate for it in receipts] == [False, False, True, True]
        assert await stored(face) == ["paid", "sent"]
        monkeypatch.setattr(Sequencer, "submit", lambda *_: [0, ~0])
        with pytest.raises(fdn.Conflict, match="another subject has used"):
            await face.publish("orders.billed", 1, id="7")


@virtual
async def test_a_stream_that_is_created_again_repeats_no_sequence_number():
    async with Cluster(1) as cluster:
        node, sequences = cluster[0], []
        for life in range(3):
            await node.streams.create("orders", "orders.>", events_max=2)
            for _ in range(3):
                await node.publish("orders.new", life)
            sequences += [it.sequence async for it in node.replay("orders.>")]
            assert (await stored(node), (await node.streams.info("orders")).events) == ([life, life], 2)
            await node.streams.delete("orders")
        assert sequences == sorted(set(sequences))


@virtual
async def test_a_clients_burst_keeps_its_order_and_each_event_gets_its_own_reply():
    async with Cluster() as cluster:
        node, seen = await cluster.start("store", expect=1, parts={"streaming": {"event_bytes_max": 2048}}), []
        await node.streams.create("orders", ["orders.>"], copies=1)
        await node.subscribe("orders.live", lambda payload: seen.append(payload))
        client = cluster.client()
        await client.publish("orders.new", 0, id="known")
        kinds = [{}, {"key": "k"}, {"id": "known"}, {}, {"id": "new"}, {"headers": {"a": "b"}}, {}, {"id": "new"}]
        answers = await asyncio.gather(*(client.publish("orders.new", n, **it) for n, it in enumerate(kinds, 1)))
        assert [answers[at].duplicate for at in (2, 4, 7)] == [True, False, True]
        burst = [("orders.a", 9), ("orders.b", 10), ("orders.a", bytes(3000)), ("orders.live", 11), ("orders.b", 12)]
        answers = await asyncio.gather(*(client.publish(*it) for it in burst), return_exceptions=True)
        assert [isinstance(it, fdn.BadRequest) for it in answers] == [False, False, True, False, False]
        await asyncio.gather(*(client.publish("orders.new", number) for number in range(13, 1300)))
        assert await stored(node) == [0, 1, 2, 4, 5, 6, 7, *range(9, 1300)]
        assert seen == [11]


@virtual
async def test_a_clients_burst_is_stored_once_although_its_node_dies():
    async with Cluster() as cluster:
        store = await web_and_store(cluster, BOTH)
        client = cluster.client("web", "store")
        await client.publish("orders.new", 0)
        assert client.node_name == "web"
        cluster.partition(["web"], ["store"])
        burst = asyncio.gather(*(client.publish("orders.new", number) for number in range(1, 50)))
        await cluster.advance(0.1)
        cluster.kill("web")
        await burst
        assert sorted(await stored(store)) == list(range(50))


@virtual
async def test_a_client_forgets_a_stream_only_on_proof_of_its_removal():
    async with Cluster(1) as cluster:
        client = cluster.client()
        for removal in ("delete", "lose"):
            await cluster[0].streams.create("orders", ["orders.>"])
            await cluster.advance(1)
            await client.publish("orders.new", 1)
            if removal == "delete":
                await cluster[0].streams.delete("orders")
                await client.publish("orders.new", 2)
        await cluster[0].stop()
        await cluster.start(0, data_dir="")
        with pytest.raises(fdn.NotFound, match="no stream stores"):
            await client.publish("orders.new", 3)


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_declared_stream_that_was_removed_refuses_its_events(is_client):
    app = fdn.App()
    app.stream("orders", ["orders.>"], keep="1h")
    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        publisher = cluster.client() if is_client else node
        await publisher.publish("orders.new", 1)
        assert (await node.streams.info("orders")).keep == 3600
        await node.streams.delete("orders")
        with pytest.raises(fdn.NotFound, match="declares the stream orders"):
            await publisher.publish("orders.new", 2)
        await node.streams.create("orders", ["orders.>"])
        await publisher.publish("orders.new", 3)
        assert await stored(node) == [3]


def test_settings_override_an_apps_stream_and_two_apps_must_agree():
    one, other = fdn.App(), fdn.App()
    one.stream("orders", "orders.>")
    other.stream("orders", "orders.>", copies=1)
    with pytest.raises(fdn.ConfigError, match="two apps declare the stream orders"):
        fdn.Node(one, other)
    chosen = {"orders": fdn.StreamSettings(subjects=("orders.>",), copies=3)}
    assert fdn.Node(one, other, streams=chosen).settings.streams == chosen


@pytest.mark.parametrize("delivery", [None, "at_least_once", "effectively_once"])
@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_publisher_demands_storage_and_learns_of_duplicates(is_client, delivery):
    async with Cluster(1) as cluster:
        publish = (cluster.client() if is_client else cluster[0]).publish
        with pytest.raises(fdn.NotFound, match="durable=True needs one"):
            await publish("orders.new", 0, durable=True, delivery=delivery)
        await cluster[0].streams.create("orders", ["orders.>"])
        options = ({"durable": True}, {"durable": True}, {"id": "a"}, {"id": "a"})
        receipts = [await publish("orders.new", n, delivery=delivery, **it) for n, it in enumerate(options)]
        assert [receipt.duplicate for receipt in receipts] == [False, False, False, True]
        assert await stored(cluster[0]) == [0, 1, 2]


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("removal", ["purge", "keep"])
@virtual
async def test_a_purge_ends_an_events_retries_and_frees_its_id_and_retention_does_not(removal):
    async with Cluster(3) as cluster:
        node, runs = cluster[0], []
        await node.streams.create("orders", ["orders.>"], keep="5s" if removal == "keep" else 0)

        async def handle(price: str) -> None:
            runs.append(price)
            assert len(runs) > 1

        await node.subscribe("orders.>", handle, durable="shop", backoff=60)
        await node.publish("orders.new", "wrong", id="a", key="k")
        await cluster.advance(20)
        if removal == "purge":
            await node.streams.purge("orders")
        await node.publish("orders.new", "right", id="a" if removal == "purge" else "b", key="k")
        await cluster.advance(1)
        assert runs == (["wrong", "right"] if removal == "purge" else ["wrong"])
        await cluster.advance(120)
        assert runs[:2] == (["wrong", "right"] if removal == "purge" else ["wrong", "wrong"])
        assert runs.count("wrong") == (1 if removal == "purge" else 2)


@virtual
async def test_a_consumer_begins_no_event_from_a_stale_reply():
    async with Cluster(1) as cluster:
        node, seen, thawed = cluster[0], [], asyncio.Event()
        await node.streams.create("orders", ["orders.>"])
        client = cluster.client()
        call = client.call

        async def frozen_call(request, *arguments, **options):
            answer = await call(request, *arguments, **options)
            if request == "fdn.stream.pull" and answer["runs"]:
                await thawed.wait()
            return answer

        client.call = frozen_call
        await client.subscribe("orders.>", lambda event: seen.append(("thawed", event.payload)), durable="shop")
        await cluster.advance(1)
        await node.publish("orders.new", 1)
        await node.subscribe("orders.>", lambda payload: seen.append(("other", payload)), durable="shop")
        await cluster.advance(30)
        thawed.set()
        await cluster.advance(5)
        assert seen == [("other", 1)]


class Shop(fdn.Config):
    payments: bool = True


@virtual
async def test_a_restarted_node_waits_for_the_release_or_reports_that_it_runs_defaults(caplog):
    async with Cluster() as cluster:
        store = await web_and_store(cluster, BOTH)
        await store.config(Shop).set(payments=False)
        await store.stop()
        await cluster["web"].stop()
        web = await cluster.start("web")
        assert web.config(Shop).now.payments
        assert "runs the defaults of its configuration" in caplog.text
        await cluster.start("store")
        await cluster.advance(10)
        await web.stop()
        await cluster.advance(20)
        web = await cluster.start("web", join=BOTH[:1])
        assert not web.config(Shop).now.payments
