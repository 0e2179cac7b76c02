import asyncio

import pytest

import fdn
from fdn.coordination.leaderless import first_sync
from fdn.coordination.leaderless.part import _affinity
from fdn.errors import Overloaded
from fdn.settings import ReplicaSettings
from fdn.testing import Cluster, until, virtual
from fdn.topologies.anti_entropy import VersionedEntry, encode
from fdn.topologies.anti_entropy.messages import Entries


@pytest.mark.parametrize("topology", ["full-mesh", "hyparview"])
def test_both_sides_of_a_partition_go_on_and_end_up_equal(topology):
    @virtual
    async def main():
        async with Cluster(4, topology=topology) as cluster:
            await cluster[0].eventual.counter("visits").add()
            await until(lambda: all(node._parts.get("leaderless") for node in cluster.nodes), "all have heard of it", 5)
            await cluster.advance(1)  # a node starts the part first, and then gets the value
            cluster.partition([0])
            await cluster.advance(1)
            for node in cluster.nodes:
                await node.eventual.counter("visits").add(10)
                await node.eventual.set("seen").add(node.name)
                await node.eventual.map("last").put("by", node.name)
                await cluster.advance(0.01)  # or nobody would be the last
            await cluster.advance(1)
            assert [await node.eventual.counter("visits").value() for node in cluster.nodes] == [11, 31, 31, 31]
            cluster.heal()
            parts = [await node._parts.load("leaderless") for node in cluster.nodes]
            await until(lambda: len({part.eventual.root() for part in parts}) == 1, "all hold the same", 60)
            for node in cluster.nodes:
                assert await node.eventual.counter("visits").value() == 41
                assert await node.eventual.set("seen").elements() == {f"n{number}" for number in range(1, 5)}
                assert await node.eventual.map("last").items() == {"by": b"n4"}

    main()


@virtual
async def test_a_late_joiner_and_a_restarted_node_get_all_values():
    async with Cluster(2) as cluster:
        await cluster[0].eventual.set("s").add("early")
        await cluster.advance(1)
        cluster.kill("n2")
        await cluster[0].eventual.set("s").add("meanwhile")
        await cluster.start("n2")
        await cluster.start("n3")
        await cluster.advance(10)
        for node in cluster.nodes:
            assert await node.eventual.set("s").elements() == {"early", "meanwhile"}


@virtual
async def test_a_change_is_on_the_disk_when_it_returns():
    async with Cluster(1) as cluster:
        await cluster[0].eventual.counter("c").add(3)
        cluster.kill(0)
        node = await cluster.start("n1")
        await node.eventual.counter("c").add(1)
        assert await node.eventual.counter("c").value() == 4


@virtual
async def test_a_write_with_a_future_timestamp_is_not_accepted(caplog: pytest.LogCaptureFixture):
    async with Cluster(2) as cluster:
        await cluster[0].eventual.map("m").put("a", b"true")
        await cluster.advance(1)
        eventual = (await cluster[0]._parts.load("leaderless")).eventual
        [entry] = eventual._replica._core._entries.values()
        for time in (2**63 - 1, 1 << 61):
            lie = VersionedEntry(entry.key, (time, 0), b"for ever")
            eventual.on_message("n2-0000000000000002", bytearray(encode(Entries((lie,)))))
        assert "n2-0000000000000002 sent a change with a future timestamp" in caplog.text
        await cluster[0].eventual.map("m").put("a", b"changed")
        await cluster.advance(1)
        assert await cluster[1].eventual.map("m").items() == {"a": b"changed"}


@virtual
async def test_is_bounded():
    async with Cluster(1, replicas=ReplicaSettings(parts_max=1)) as cluster:
        await cluster[0].eventual.map("m").put("a", b"")
        with pytest.raises(Overloaded, match="cannot be changed"):
            await cluster[0].eventual.map("m").put("b", b"")


@virtual
async def test_large_values_that_change_at_once_are_broadcast_one_by_one(caplog: pytest.LogCaptureFixture):
    """Along trees a message has a bound, and where one is too long all that follow it would go untold."""
    async with Cluster(3, topology="hyparview", replicas=ReplicaSettings(value_bytes_max=60 << 10)) as cluster:
        values = cluster[0].eventual.map("m")
        await cluster.advance(1)
        changes = [values.put(key, bytes(size)) for key, size in (("a", 30_000), ("b", 55_000), ("c", 10))]
        await asyncio.gather(*changes)
        await cluster.advance(0.5)
        assert set(await cluster[2].eventual.map("m").items()) == {"a", "b", "c"}
        assert "exceeds payload_bytes_max" not in caplog.text


@pytest.mark.parametrize("is_slow", [False, True])
@virtual
async def test_a_new_member_reads_and_removes_converged_entries_at_once(is_slow, monkeypatch):
    if is_slow:
        monkeypatch.setattr(first_sync, "_WAIT_S", 0.02)
        monkeypatch.setattr(first_sync, "_POLL_S", 1.0)
    async with Cluster(1) as cluster:
        seen = cluster[0].eventual.set("seen")
        await asyncio.gather(*(seen.add(str(number)) for number in range(300)))
        reader = await cluster.start("reader")
        assert len(await reader.eventual.set("seen").elements()) == 300
        await reader.eventual.counter("own").add()
        assert await reader.eventual.counter("own").value() == 1
        remover = await cluster.start("remover")
        await remover.eventual.set("seen").discard("7")
        await cluster.advance(5)
        assert [await node.eventual.set("seen").has("7") for node in cluster.nodes] == [False] * 3


@virtual
async def test_a_new_member_that_is_cut_off_still_reads():
    async with Cluster(2) as cluster:
        cluster.partition([0])
        assert await cluster[1].eventual.counter("c").value() == 0
        cluster.heal()


@pytest.mark.parametrize("ending", ["stop", "kill"])
@virtual
async def test_a_node_without_a_disk_acknowledges_no_change_while_the_disks_are_away(ending):
    async with Cluster(1) as cluster:
        jobs = [await cluster.start(name, data_dir="") for name in ("a", "b")]
        await jobs[0].eventual.counter("pages").add()
        await cluster.stop("n1") if ending == "stop" else cluster.kill("n1")
        await cluster.advance(10)
        with pytest.raises(fdn.Unreachable, match="data_dir"):
            await jobs[0].eventual.counter("pages").add()
        await cluster.start("n1")
        await cluster.settle()
        assert await jobs[1].eventual.counter("pages").value() == 1


@virtual
async def test_a_store_that_tombstones_fill_names_them_and_the_settings():
    async with Cluster(1, replicas=ReplicaSettings(parts_max=3)) as cluster:
        running = cluster[0].eventual.set("running")
        for element in "abc":
            await running.add(element)
            await running.discard(element)
        await running.add("a")
        with pytest.raises(Overloaded, match=r"replicas.parts_max=3.* 2 of their 3 entries .*replicas.removed_s"):
            await running.add("d")


@pytest.mark.parametrize(("each", "converges"), [(7, True), (10, False)])
@virtual
async def test_replicas_that_fill_at_once_converge_or_warn(each, converges, caplog):
    async with Cluster(2, replicas=ReplicaSettings(parts_max=10)) as cluster:
        cluster.partition([0])
        for node in cluster.nodes:
            for number in range(each):
                await node.eventual.set("seen").add(f"{node.name}/{number}")
        cluster.heal()
        await cluster.advance(15)
        sizes = [len(await node.eventual.set("seen").elements()) for node in cluster.nodes]
        assert (sizes == [2 * each] * 2) == converges
        assert ("the replicas differ" in caplog.text) != converges


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("absence", ["stop", "partition"])
@virtual
async def test_a_long_absence_restores_no_removed_entry_and_loses_no_change(absence):
    async with Cluster(2, replicas=ReplicaSettings(removed_s=60)) as cluster:
        await cluster[0].eventual.set("s").add("removed")
        await cluster.advance(5)
        cluster.partition([0])
        await cluster[1].eventual.set("s").add("unsent")
        await cluster[0].eventual.set("s").discard("removed")
        if absence == "stop":
            cluster.kill("n2")
            await cluster.stop("n1")
            await cluster.start("n1")
        await cluster.advance(130)
        cluster.heal()
        if absence == "stop":
            await cluster.start("n2")
        await cluster.advance(200)
        for node in cluster.nodes:
            assert await node.eventual.set("s").elements() == {"unsent"}
            assert node._parts.get("leaderless").eventual.entry_count() == 1  # the tombstone is purged


@virtual
async def test_a_replica_that_never_returns_does_not_let_tombstones_fill_the_others():
    async with Cluster(2, replicas=ReplicaSettings(removed_s=60, parts_max=4)) as cluster:
        running = cluster[0].eventual.set("running")
        await running.elements()
        cluster.kill("n2")
        for elements in ("abcd", "efgh"):
            await cluster.advance(130)
            for element in elements:
                await running.add(element)
                await running.discard(element)


@virtual
async def test_a_change_that_waits_in_a_frozen_replica_does_not_undo_a_later_one():
    async with Cluster(3) as cluster:
        flags = (await cluster.start("w", stateless=True)).eventual.map("flags")
        await cluster.settle()
        await flags.put("banner", "first")
        await cluster.advance(5)
        frozen = max(("n1", "n2", "n3"), key=lambda name: _affinity("w", name))
        cluster.pause(frozen)
        with pytest.raises(fdn.DeadlineExceeded):
            await flags.put("banner", "stale")
        await cluster.advance(5)
        await flags.put("banner", "latest")
        cluster.resume(frozen)
        await cluster.advance(20)
        assert [await node.eventual.map("flags").items() for node in cluster.nodes] == [{"banner": b"latest"}] * 4


@virtual
async def test_a_change_outlasts_a_short_freeze_of_its_replica_and_counts_once():
    async with Cluster(1) as cluster:
        visits = (await cluster.start("w", stateless=True)).eventual.counter("visits")
        await cluster.settle()
        await visits.add()
        cluster.pause("n1")
        asyncio.get_running_loop().call_later(1.5, cluster.resume, "n1")
        await visits.add()
        assert await visits.value() == 2
