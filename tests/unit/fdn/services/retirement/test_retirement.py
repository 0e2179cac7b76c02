"""Machines come and go: retirements and plain stops, on in-process clusters in virtual time."""

import asyncio
import fnmatch
import json
import logging
from pathlib import Path

import pytest

import fdn
from fdn.coordination.key_value.metadata_store import MetadataStore
from fdn.parts import PARTS, resolve
from fdn.runtime.parts.part import Part
from fdn.testing import Cluster, until, virtual

QUICK = {"consensus": fdn.settings.ConsensusSettings(stable_s=1.0)}


class Shop(fdn.Config):
    payments: bool = True


async def events_of(node):
    return [event.payload async for event in node.replay("orders.>")]


async def voters_of(node):
    return sorted(it["name"] for it in await node.ask(node.id, "fdn.raft.peers") if it["role"] != "learner")


async def discard(cluster, name):
    """Retire a node, and cut its power."""
    report = await cluster[name].retire(timeout=60)
    cluster.kill(name)
    return report


def warnings_of(caplog):
    return [it.getMessage() for it in caplog.records if it.levelno == logging.WARNING and "stops with" in it.msg]


@pytest.mark.long
@pytest.mark.parametrize("copies", [0, 1])
@virtual
async def test_replacing_every_machine_under_traffic_loses_nothing(copies):
    async with Cluster(3, expect=3) as cluster:
        first = cluster[0]
        await first.kv.put("limit", "10")
        await first.streams.create("orders", "orders.>", copies=copies)
        await first.eventual.counter("visits").add(7)
        await first.quorum("carts", ["n1", "n2", "n3"], w=1, r=3).write("4711", b"tea")
        publisher, published = await cluster.start("publisher", data_dir=""), []

        async def publish():
            while True:
                await publisher.publish("orders.new", len(published))
                published.append(len(published))
                await asyncio.sleep(0.1)

        publishing = asyncio.create_task(publish())
        for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
            await cluster.start(new, expect=0)
            await discard(cluster, old)
        assert not publishing.done()
        publishing.cancel()
        last = cluster["n6"]
        assert len(published) > 10
        assert (await events_of(last))[: len(published)] == published
        assert len((await last.streams.info("orders")).holders) == (copies or 3)
        assert (await last.kv.get("limit")).value == b"10"
        assert {"n4", "n5", "n6"} <= set(await voters_of(last)) <= {"n4", "n5", "n6", "publisher"}
        assert await last.eventual.counter("visits").value() == 7
        assert (await last.quorum("carts", ["n4", "n5", "n6"]).read("4711")).value == b"tea"


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("order", [("n1", "n2"), ("n3", "n1")])
@virtual
async def test_replicas_follow_the_members_from_one_node_to_three_and_back(order):
    async with Cluster(1, **QUICK) as cluster:
        await cluster[0].streams.create("orders", "orders.>")
        (last,) = {"n1", "n2", "n3"} - set(order)
        await cluster[0].publish("orders.new", 0)
        for count in (2, 3):
            node = await cluster.start()
            await cluster.advance(4)
            assert len((await node.streams.info("orders")).holders) == len(await voters_of(node)) == count
        for number, name in enumerate(order, 1):
            assert "the copy of stream orders" in (await discard(cluster, name)).moved
            await cluster[last].publish("orders.new", number)
        assert (await cluster[last].streams.info("orders")).holders == await voters_of(cluster[last]) == [last]
        assert await events_of(cluster[last]) == [0, 1, 2]


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("copies", [1, 3])
@virtual
async def test_a_first_stream_that_only_consensus_knows_moves_too(copies, monkeypatch):
    replace, declared = MetadataStore.replace, []

    async def lose_the_answer(rows, former, values, *args):
        await replace(rows, former, values, *args)
        declared.extend(json.loads(values["fdn.streams/orders"])["copies"])
        raise fdn.Unreachable("the answer is lost", maybe_carried_out=True)

    async with Cluster(5, expect=5) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(MetadataStore, "replace", lose_the_answer)
            with pytest.raises(fdn.Unreachable):
                await cluster[0].streams.create("orders", "orders.>", copies=copies)
        for copy in declared[:2]:
            await discard(cluster, copy.partition("-")[0])
        await cluster.nodes[0].streams.create("orders", "orders.>", copies=copies)
        await cluster.nodes[0].publish("orders.new", 1)
        assert await events_of(cluster.nodes[0]) == [1]


@virtual
async def test_a_node_retires_beside_a_dead_one_and_the_last_node_refuses(caplog):
    async with Cluster(3, expect=3) as cluster:
        await cluster[0].streams.create("orders", "orders.>")
        await cluster[0].publish("orders.new", 1)
        cluster.kill("n3")
        await discard(cluster, "n1")
        last, seen = cluster["n2"], []
        await cluster.start("volatile", data_dir="", expect=0)
        with pytest.raises(fdn.Conflict, match="stream orders: no other member with a data_dir"):
            await last.retire(progress=seen.append)
        with pytest.raises(fdn.DeadlineExceeded, match="has not retired within 1 s"):
            await last.retire(timeout="1s")
        assert [move.what for move in seen[0]] == ["the copy of stream orders"]
        await last.publish("orders.new", 2)
        assert await events_of(last) == [1, 2]
        assert not any(it.raft_status.retiring for it in last.reachable())
        await last.stop()
        (warning,) = warnings_of(caplog)
        assert "the last copy of stream orders" in warning
        assert "the last copy of the consensus log" in warning


@virtual
async def test_a_plain_stop_warns_only_when_it_takes_a_majority(caplog):
    async with Cluster(3, expect=3) as cluster:
        await cluster[0].streams.create("orders", "orders.>")
        await cluster[2].stop()
        await cluster.settle()
        assert warnings_of(caplog) == []
        await cluster[1].stop()
        (warning,) = warnings_of(caplog)
        assert "the majority of stream orders" in warning
        assert "the majority of consensus, which keeps 1 of 3 voters" in warning


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("stopped", ["n1", "n2"])
@virtual
async def test_the_second_of_two_nodes_goes_on_after_a_plain_stop(stopped):
    async with Cluster(2, expect=2) as cluster:
        (other,) = (node for node in cluster.nodes if node.name != stopped)
        await other.streams.create("orders", "orders.>")
        await other.publish("orders.new", 1)
        await cluster[stopped].stop()
        await other.publish("orders.new", 2)
        returned = await cluster.start(stopped, join=[other.endpoint])
        await until(lambda: len(returned._parts.get("streaming").catalog.metadata("orders").moving_to) == 2)
        await discard(cluster, other.name)
        assert await events_of(returned) == [1, 2]


@virtual
async def test_a_part_that_stores_a_file_declares_it_and_implements_the_hooks():
    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.streams.create("orders", "orders.>")
        await node.eventual.counter("visits").add(1)
        await node.config(Shop).override(payments=False)
        for part in PARTS:
            await node._parts.load(part.name)
        await node.stop()
        files = {path.name for path in Path(node.settings.data_dir).iterdir()} - {"identity.json", "lock"}  # noqa: ASYNC240
    declared = [pattern for part in PARTS for pattern in part.stores + part.history]
    assert [name for name in files if not any(fnmatch.fnmatch(name, it) for it in declared)] == []
    for part in PARTS:
        kind = resolve(part.module)
        source = "".join(it.read_text() for it in Path(*part.module.split(".")[:-1]).glob("part.py"))  # noqa: ASYNC240
        assert bool(part.stores or part.history) or "identity.folder" not in source, part.name
        for hook in ("hand_over", "is_safe_to_stop", "problems") if part.stores else ():
            assert getattr(kind, hook) is not getattr(Part, hook), f"part {part.name} stores data, and lacks {hook}"


@pytest.mark.long
@virtual
async def test_the_copy_of_a_node_that_has_left_is_replaced_at_once():
    async with Cluster(4, expect=4) as cluster:
        gone = (await cluster[0].streams.create("orders", "orders.>", copies=3)).leader
        others = [node for node in cluster.nodes if node.name != gone]
        await others[0].publish("orders.new", 1)
        await cluster[gone].stop()
        await cluster.advance(2)
        assert (await others[0].streams.info("orders")).holders == [node.name for node in others]


@virtual
async def test_a_configuration_that_cannot_be_stored_is_a_problem():
    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.config(Shop).override(payments=False)
        file = Path(node.settings.data_dir, "config.json")
        file.unlink()  # noqa: ASYNC240
        file.mkdir()  # noqa: ASYNC240
        await node.config(Shop).override(payments=True)
        assert [it.id for it in await node._parts.problems("control")] == ["store_full:config@n1"]
