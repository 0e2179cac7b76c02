"""Stateless nodes run the work, and the other nodes hold all state."""

from pathlib import Path

import msgspec
import pytest

import fdn
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual

app = fdn.App()
QUICK = {"streaming": {"repair_after_s": 3}}
STORES = ("consensus*", "streams.*", "partitions.*", "copies.*")


@app.task
async def double(number: int) -> int:
    return 2 * number


class Count(msgspec.Struct):
    value: int = 0


@app.actor("tally")
class Tally:
    state: Count

    async def add(self) -> int:
        self.state.value += 1
        return self.state.value


def stores_of(node):
    return [file for pattern in STORES for file in Path(node.settings.data_dir).glob(pattern)]


def holders_of_log(node):
    return {it.name for it in node.members() if it.raft_status and it.raft_status.role}


@pytest.mark.long
@virtual
async def test_workers_run_tasks_and_actors_and_hold_nothing():
    async with Cluster(expect=3, parts=QUICK) as cluster:
        first = await cluster.start("w1", app, stateless=True)  # the seed of all others
        for name in ("s1", "s2", "s3"):
            await cluster.start(name)
        second = await cluster.start("w2", app, stateless=True, data_dir="")
        await cluster.settle()
        await first.kv.put("limit", "10")
        await second.streams.create("orders", subjects=["orders.>"])
        await first.publish("orders.new", 1)
        assert await (await second.submit(double, 21)).result() == 42
        assert await first.actor(Tally, "a").add() == 1
        await second.eventual.counter("visits").add(2)
        assert await second.eventual.counter("visits").value() == 2
        await cluster.advance(15)

        assert holders_of_log(first) == {*(await first.streams.info("orders")).holders} == {"s1", "s2", "s3"}
        assert not stores_of(first)
        assert not await first.problems.ls()

        cluster.kill("w1")
        cluster.kill("w2")
        third = await cluster.start("w3", app, stateless=True, data_dir="")
        await cluster.advance(15)
        assert await third.actor(Tally, "a").add() == 2
        assert await third.eventual.counter("visits").value() == 2
        assert [event.payload async for event in third.replay("orders.>")] == [1]

        cluster.kill("s3")  # no worker replaces it
        await cluster.advance(15)
        assert await (await third.submit(double, 2)).result() == 4
        assert "w3" not in holders_of_log(third) | {*(await third.streams.info("orders")).holders}
        with pytest.raises(fdn.Error, match="w3 is stateless"):
            await third.quorum("prices", replicas=["w3"]).write("tea", "3", timeout=2)


@pytest.mark.long
@virtual
async def test_a_node_that_becomes_stateless_passes_its_state_on():
    async with Cluster(3, expect=3, parts=QUICK) as cluster:
        await cluster[0].streams.create("orders", subjects=["orders.>"])
        await cluster[0].publish("orders.new", 1)
        await cluster.start("n4")
        await cluster["n3"].stop()
        worker = await cluster.start("n3", stateless=True)
        await cluster.advance(15)
        await until(lambda: holders_of_log(worker) == {"n1", "n2", "n4"})
        assert {*(await worker.streams.info("orders")).holders} == {"n1", "n2", "n4"}


@virtual
async def test_workers_alone_found_no_consensus():
    async with Cluster(2, stateless=True) as cluster:
        with pytest.raises(fdn.NoQuorum, match="is stateless"):
            await cluster[0].kv.put("limit", "10", timeout=10)
        with pytest.raises(fdn.Unreachable, match="no living member holds eventual data"):
            await cluster[0].eventual.counter("visits").add()
    with pytest.raises(fdn.ConfigError, match="a witness votes"):
        fdn.Node(stateless=True, consensus=ConsensusSettings(witness=True))
