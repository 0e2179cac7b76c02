"""A cluster of three that loses two for good, on a virtual clock, with real data directories."""

import json
import shutil
from pathlib import Path

import pytest

from fdn import Node
from fdn.cli.root import run
from fdn.coordination.raft_group.recovery import SurvivingLogs, recover_from
from fdn.errors import ConfigError, Conflict
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.raft_group.test_rollback import incidents
from tests.unit.fdn.coordination.voters import three_voters


@virtual
async def _one_of_three(path: Path) -> None:
    async with Cluster(data_dir="") as cluster:
        for name in ("n1", "n2", "n3"):
            await cluster.start(name, data_dir=str(path / name))
        await cluster[0].kv.put("kept", "yes")
        await until(
            lambda: sum(bool(it.raft_status and it.raft_status.role) for it in cluster[0].members()) == 3, "three vote"
        )
        await cluster[0].kv.put("kept", "still")
        with pytest.raises(Conflict), SurvivingLogs([path / "n3"]):
            pass
        for which in range(3):
            cluster.kill(which)
        await cluster.advance(1)
        with SurvivingLogs([path / "n1", path / "n3"]) as remains:
            assert remains.best is None
            assert "are a majority" in remains.why_none
        with SurvivingLogs([path / "n3"]) as remains:
            assert remains.best is not None
            former = remains.best.identity.cluster_id
            assert recover_from(remains.best) != former
            assert [row["chosen"] for row in remains.survey()] == [True]
        survivor = await cluster.start("n3", join=())
        row = await survivor.kv.get("kept")
        assert row is not None
        assert row.value == b"still"
        with pytest.raises(ConfigError, match="do not merge") as refused:  # n1 belongs to the former cluster
            await cluster.start("n1")
        assert f"move {path / 'n1'} aside" in refused.value.hint


def test_one_of_three_is_left(tmp_path: Path) -> None:
    _one_of_three(tmp_path)


def test_an_invalid_data_directory_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="not the data directory"), SurvivingLogs([tmp_path]):
        pass


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("how", ["passed", "--into"])
@virtual
async def test_a_recovery_keeps_a_stream_whose_last_copy_is_on_another_survivor(how: str) -> None:
    async with Cluster(4, expect=4) as cluster:
        (holder,) = (await cluster[0].streams.create("orders", "orders.>", copies=1)).holders
        await cluster[0].publish("orders.new", "tea")
        chosen = next(node for node in cluster.nodes if node.name != holder)
        cluster.kill(holder)
        await chosen.kv.put("longer", "log")
        for node in cluster.nodes:
            if node.name != holder:
                cluster.kill(node)
        await cluster.advance(1)
        folders = [chosen.settings.data_dir, cluster[holder].settings.data_dir]
        if how == "passed":
            assert run(["raft", "recover", *folders, "--yes"]) == 0
        else:
            assert run(["raft", "recover", folders[0], "--yes"]) == 0
            cluster_id = json.loads(Path(folders[0], "identity.json").read_text())["cluster_id"]  # noqa: ASYNC240
            assert run(["raft", "recover", folders[1], "--into", "orders", "--yes"]) == 2
            assert run(["raft", "recover", folders[1], "--into", cluster_id, "--yes"]) == 0
        first = await cluster.start(chosen.name, join=())
        await cluster.start(holder, join=[first.endpoint])
        await first.publish("orders.new", "milk")
        assert [event.payload async for event in first.replay("orders.>")] == ["tea", "milk"]


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("copies", [1, 3])
@virtual
async def test_a_node_that_has_lost_its_consensus_log_keeps_its_streams(copies: int) -> None:
    async with Cluster(3, expect=3) as cluster:
        holder = (await cluster[0].streams.create("orders", "orders.>", copies=copies)).leader
        await cluster[0].publish("orders.new", "tea")
        await cluster[holder].stop()
        shutil.rmtree(Path(cluster[holder].settings.data_dir, "consensus"))
        node = await cluster.start(holder, join=None)
        await node.publish("orders.new", "milk")
        assert [event.payload async for event in node.replay("orders.>")] == ["tea", "milk"]
        await cluster.advance(2)
        assert (await node.streams.info("orders")).problem == ""


@virtual
async def test_a_machine_that_returns_after_a_recovery_reports_the_keys_that_it_loses() -> None:
    async with three_voters() as cluster:
        cluster.kill("n3")
        await cluster[0].kv.put("lost", "yes")
        cluster.kill("n1")
        cluster.kill("n2")
        await cluster.advance(1)
        survivor, returning = (cluster[name].settings.data_dir for name in ("n3", "n1"))
        assert run(["raft", "recover", survivor, "--yes"]) == 0
        cluster_id = json.loads(Path(survivor, "identity.json").read_text())["cluster_id"]  # noqa: ASYNC240
        await (await cluster.start("n3", join=())).kv.put("later", "yes")
        assert run(["raft", "recover", returning, "--into", cluster_id, "--yes"]) == 0
        await cluster.start("n1", join=("memory://n3",))
        await until(lambda: incidents(cluster["n1"]), "the loss shows")
        assert "were discarded" in incidents(cluster["n1"])[0].read_text()


async def recover_alone(cluster: Cluster, name: str, *options: str) -> Node:
    """Kill all nodes, recover the directory of `name`, and start that node alone."""
    for node in cluster._running():
        cluster.kill(node)
    await cluster.advance(1)
    assert run(["raft", "recover", cluster[name].settings.data_dir, "--yes", *options]) == 0
    return await cluster.start(name, join=())


@virtual
async def test_tokens_and_sequences_do_not_repeat_after_a_recovery_from_a_lagging_survivor() -> None:
    async def draw(node: Node) -> list[int]:
        async with node.lock("books") as hold:
            return [hold.token, *[await node.sequence(it, block=1).next() for it in ("invoice", "order")]]

    async with three_voters() as cluster:
        await cluster[0].sequence("invoice", block=1).next()
        await cluster[0].counter("visits").add(7)
        await cluster.advance(1)
        cluster.kill("n3")
        for _ in range(6):
            last = await draw(cluster[0])
        survivor = await recover_alone(cluster, "n3")
        assert [new > old for new, old in zip(await draw(survivor), last, strict=True)] == [True] * 3
        assert await survivor.counter("visits").get() == 7


@virtual
async def test_a_second_recovery_skips_the_sequences_again() -> None:
    async with three_voters() as cluster:
        await cluster[0].sequence("invoice", block=1).next()
        await cluster.advance(1)
        survivor = await recover_alone(cluster, "n3", "--skip-sequences")
        await survivor.sequence("invoice", block=1).next()
        await survivor.stop()
        directory = Path(survivor.settings.data_dir)
        shutil.copytree(directory, directory.with_name("behind"))
        survivor = await cluster.start("n3", join=())
        last = [await survivor.sequence("invoice", block=1).next() for _ in range(3)][-1]
        await survivor.stop()
        with SurvivingLogs([directory.with_name("behind")]) as remains:
            [survivor_log] = remains._logs  # a single voter needs no recovery, so the command would refuse it
            recover_from(survivor_log)
        survivor = await cluster.start("n3", join=(), data_dir=str(directory.with_name("behind")))
        assert await survivor.sequence("invoice", block=1).next() > last


@virtual
async def test_a_watch_in_a_recovered_cluster_outlives_its_leader() -> None:
    async with three_voters() as cluster:
        await cluster[0].kv.put("k", "0")
        await cluster.advance(1)
        survivor = await recover_alone(cluster, "n3")
        client = cluster.client(survivor)
        watch = client.kv.watch("k", since=await survivor.kv.put("k", "1"))
        assert (await anext(watch)).now.value == b"1"
        await survivor.stop()
        await (await cluster.start("n3", join=())).kv.put("k", "2")
        assert (await anext(watch)).now.value == b"2"


@virtual
async def test_a_recovered_node_is_told_to_stop_the_empty_replacements() -> None:
    async with three_voters() as cluster:
        await cluster[0].kv.put("k", "0")
        await cluster.advance(1)
        await (await recover_alone(cluster, "n3")).stop()
        empty = await cluster.start("n4", join=())
        await empty.kv.get("k")
        with pytest.raises(ConfigError, match="do not merge") as refused:
            await cluster.start("n3", join=[empty.endpoint])
        assert "keep its data_dir" in refused.value.hint
        assert "stop n4" in refused.value.hint


@virtual
async def test_a_watch_outlives_a_recovery_without_loss() -> None:
    async with three_voters() as cluster:
        watch = cluster.client("n3").kv.watch("k", since=await cluster[0].kv.put("k", "1"))
        await cluster.advance(1)
        assert (await anext(watch)).now.value == b"1"
        await (await recover_alone(cluster, "n3")).kv.put("k", "2")
        assert (await anext(watch)).now.value == b"2"
