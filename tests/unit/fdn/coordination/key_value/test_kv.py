"""The key-value store from nodes of a cluster on a virtual clock, with real logs on a real disk."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

import fdn
from fdn.consensus.machine import Compare, Get, KeyChange, Operator, Property, Put
from fdn.coordination.key_value.kv import Kv
from fdn.coordination.requests.messages import ConsensusReply, KeyWatchReply
from fdn.errors import BadRequest, Compacted, Conflict, NoQuorum, Overloaded
from fdn.node import Node
from fdn.testing import Cluster, until, virtual


def voters(node: Node) -> set[str]:
    """Who votes, as a node has heard."""
    return {
        member.name
        for member in node.members()
        if member.raft_status and member.raft_status.role in ("leader", "voter")
    }


@contextlib.asynccontextmanager
async def three_voters() -> AsyncIterator[Cluster]:
    async with Cluster(3) as cluster:
        await cluster[2].kv.put("first", "1")
        await until(lambda: all(len(voters(node)) == 3 for node in cluster.nodes), "three vote")
        yield cluster


@virtual
async def test_any_node_writes_and_reads() -> None:
    async with three_voters() as cluster:
        revision = await cluster[1].kv.put("color", "red")
        for node in cluster.nodes:
            row = await node.kv.get("color")
            assert row is not None
            assert (row.value, row.created, row.modified, row.version) == (b"red", revision, revision, 1)
            assert await node.kv.get("colour") is None
        assert await cluster[0].kv.put("color", b"blue") > revision
        assert [row.key for row in await cluster[2].kv.list()] == ["color", "first"]
        assert await cluster[2].kv.delete("", prefix=True) == 2
        assert await cluster[0].kv.list() == ()


@virtual
async def test_compare_and_set_changes_only_what_was_expected() -> None:
    async with Cluster(2) as cluster:
        one, two = (node.kv for node in cluster.nodes)
        created = await one.cas("seat", "ada", revision=0)
        with pytest.raises(Conflict) as taken:
            await two.cas("seat", "bob", revision=0)
        assert taken.value.facts["row"].value == b"ada"
        assert await two.cas("seat", "bob", revision=created) > created
        with pytest.raises(Conflict):
            await one.cas("seat", "eve", expected="ada")
        with pytest.raises(BadRequest, match="either"):
            await one.cas("seat", "eve")
        done = await one.txn(
            [Compare("seat", Property.VALUE, Operator.EQUAL, value=b"bob")], [Put("seat", b"eve"), Get("seat")]
        )
        assert done.succeeded
        assert done.rows[1][0].value == b"eve"


@virtual
async def test_no_write_is_acknowledged_without_a_majority() -> None:
    async with three_voters() as cluster:
        cluster.kill(0)
        await cluster[1].kv.put("still", "here")  # two of three are enough
        await cluster.advance(0.1)  # the other one has heard by now that it is committed
        cluster.kill(1)
        with pytest.raises(NoQuorum, match="n1, n2 of the voters n1, n2, n3"):
            await cluster[2].kv.put("alone", "no")
        stale = await cluster[2].kv.get("still", consistency="local")
        assert stale is not None
        with pytest.raises(NoQuorum):
            await cluster[2].kv.get("still")
        with pytest.raises(NoQuorum):
            await cluster[2].kv.get("still", consistency="local", max_age=1.0)


@virtual
async def test_a_watch_misses_nothing_when_the_leader_dies() -> None:
    async with three_voters() as cluster:
        seen: list[KeyChange] = []
        first = await cluster[2].kv.put("n/0", "0")

        async def watch() -> None:
            async for change in cluster[2].kv.watch("n/", since=first):
                seen.append(change)  # noqa: PERF401 - a comprehension would show them in the end only

        watching = asyncio.create_task(watch())
        for number in range(1, 20):
            if number == 10:
                cluster.kill(0)
            await cluster[1].kv.put(f"n/{number}", str(number))
            await cluster[1].kv.put(f"other/{number}", "")
        await until(lambda: len(seen) >= 20, "all was seen")
        assert [change.key for change in seen] == [f"n/{number}" for number in range(20)]
        watching.cancel()
        with pytest.raises(Compacted):
            async for _ in cluster[2].kv.watch(since=-1):
                pass


@pytest.mark.long
@virtual
async def test_an_ephemeral_key_ends_with_its_node() -> None:
    async with three_voters() as cluster:
        await cluster[2].kv.put("alive/n3", "", ephemeral=True)
        assert await cluster[1].kv.get("alive/n3") is not None
        await cluster.advance(60)  # its session is renewed
        assert await cluster[1].kv.get("alive/n3") is not None
        cluster.kill(2)
        await cluster.advance(cluster[0].settings.consensus.session_ttl_s + 5)
        assert await cluster[1].kv.get("alive/n3") is None


@virtual
async def test_all_come_back_with_what_they_had() -> None:
    async with three_voters() as cluster:
        await cluster[1].kv.put("kept", "yes")
        for which in range(3):
            cluster.kill(which)
        for name in ("n1", "n2", "n3"):
            await cluster.start(name)
        row = await cluster["n3"].kv.get("kept")
        assert row is not None
        assert row.value == b"yes"


@virtual
async def test_a_waiter_reads_its_key_again_when_changes_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1) as cluster:
        kv = cluster[0].kv

        async def slept(self: Kv, key: str, *wanted: object) -> KeyWatchReply:
            monkeypatch.undo()
            revision = await self.put(key, "done")
            return KeyWatchReply((), revision, compacted=revision)

        monkeypatch.setattr(Kv, "_poll", slept)
        row = await kv.wait("job", lambda row: row is not None and row.value == b"done", timeout=5.0)
        assert row == await kv.get("job")


@virtual
async def test_a_refused_watch_retries_after_a_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1) as cluster:
        kv, asked = cluster[0].kv, 0

        def full(*question: object) -> asyncio.Future[ConsensusReply]:
            nonlocal asked
            asked += 1
            answered: asyncio.Future[ConsensusReply] = asyncio.get_running_loop().create_future()
            answered.set_exception(Overloaded("too much is unanswered"))
            return answered

        monkeypatch.setattr(kv._bridge, "send_request", full)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(10.0):
                await anext(kv.watch("k"))
        assert 2 < asked < 100


@virtual
async def test_the_documented_sizes_of_key_and_value_are_the_limits():
    key, value, other = "k" * 1024, b"x" * 2**20, b"y" * 2**20
    async with Cluster(2) as cluster:
        node = cluster[1]
        await node.kv.put(key, value)
        await node.kv.cas(key, other, expected=value)
        assert (await node.kv.get(key)).value == other
        await node.queue("q").put(value)
        for arguments, limit in [
            ((key + "k", ""), "1024"),
            ((key, value + b"x"), "1048576"),
            ((key, value * 3), "1 MiB"),
        ]:
            with pytest.raises(fdn.BadRequest, match=limit):
                await node.kv.put(*arguments)
