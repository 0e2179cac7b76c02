"""Typed values, `ttl=` and `update` of the key-value store, and the types that all faces refuse."""

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import datetime
import math
import pathlib
import uuid
from typing import Any

import msgspec
import numpy
import pydantic
import pytest

import fdn
import fdn.sync
from fdn.coordination.key_value.expiry import ExpirySweeper
from fdn.testing import Cluster, virtual


class Quota(msgspec.Struct, rename="camel"):
    used_bytes: int = 0
    ratio: float = 0.0


@dataclasses.dataclass
class Owner:
    id: uuid.UUID
    since: datetime.date


class Account(pydantic.BaseModel):
    token: pydantic.SecretStr = pydantic.Field(alias="apiToken")
    logo: bytes


EQUAL = fdn.Operator.EQUAL
WRONG_VALUES: list[Any] = [5, True, 1.5, None, [1, 2], {"a": 1}, numpy.int64(3), object(), "\ud800", pathlib.Path("a")]
WRITES: list[Any] = [
    lambda face, it: face.kv.put("k", it),
    lambda face, it: face.kv.cas("k", it, revision=0),
    lambda face, it: face.kv.txn(then=[fdn.Put("k", it)]),
    lambda face, it: face.kv.txn(then=[{"op": "put", "key": "k", "value": it}]),
    lambda face, it: face.kv.txn([fdn.Compare("k", fdn.Property.VALUE, EQUAL, value=it)]),
    lambda face, it: face.kv.put(it, "v"),
    lambda face, it: face.kv.get(it),
    lambda face, it: face.kv.list(it),
    lambda face, it: face.kv.delete(it),
    lambda face, it: face.queue("q").put(it),
    lambda face, it: face.queue(it).put("v"),
    lambda face, it: face.quorum("r", ["n1"]).write("k", it),
    lambda face, it: face.eventual.map("m").put("k", it),
    lambda face, it: face.eventual.set("s").add(it),
    lambda face, it: face.election("e", value=it).try_acquire(),
]
MISTAKES: list[Any] = [
    lambda kv: kv.txn([fdn.Compare("p", "version", "==", 1)]),
    lambda kv: kv.txn([fdn.Compare("p", fdn.Property.VALUE, EQUAL, 5)]),
    lambda kv: kv.txn([fdn.Put("k", b"")]),
    lambda kv: kv.txn(then=fdn.Put("k", b"")),
    lambda kv: kv.txn(then=["k"]),
    lambda kv: kv.txn(then=[fdn.Add("k", "1")]),
    lambda kv: kv.txn(then=[fdn.Add("k", 1.5)]),
    lambda kv: kv.cas("k", "v", revision="1"),
    lambda kv: kv.cas("k", "v", expected=5),
    lambda kv: kv.delete("k", prefix="no"),
    lambda kv: kv.put("k", "v", guard="lock"),
    lambda kv: kv.put("k", "v", ttl=0),
    lambda kv: kv.put("k", Quota(ratio=math.nan)),
    lambda kv: kv.put("k", Quota(used_bytes="many")),
    lambda kv: kv.get("k", returns=Cluster),
    lambda kv: kv.update("k", Quota, lambda quota: None),
    lambda kv: kv.update("k", int, 5),
    lambda kv: kv.update("k", list[float | None], lambda _: [math.inf]),
]


@virtual
async def test_nodes_and_clients_refuse_wrong_types_with_the_same_message():
    async with Cluster(1) as cluster:
        faces = cluster[0], cluster.client()
        uses = [lambda face, write=write, it=it: write(face, it) for write in WRITES for it in WRONG_VALUES]
        for use in uses + [lambda face, mistake=mistake: mistake(face.kv) for mistake in MISTAKES]:
            messages = set()
            for face in faces:
                with pytest.raises(fdn.BadRequest) as refusal:
                    await use(face)
                messages.add(refusal.value.message.partition(" - at ")[0])
            assert len(messages) == 1
        assert not await cluster[0].kv.list()


@virtual
async def test_typed_values_are_json_that_every_api_variant_reads():
    values = [
        Quota(3),
        Owner(uuid.UUID(int=1), datetime.date(2026, 1, 2)),
        Account(apiToken="t", logo=b"png"),
        "é",
        b"\xff",
    ]
    async with Cluster(1) as cluster:
        node, client = cluster[0].kv, cluster.client().kv
        for writer, reader in ((node, client), (client, node)):
            for value in values:
                await writer.put("k", value)
                assert await reader.get("k", returns=type(value)) == value
            await writer.put("q/ada", Quota(1))
            await writer.cas("q/ada", Quota(2), expected=Quota(1))
            assert (await reader.get("q/ada")).value == b'{"usedBytes":2,"ratio":0.0}'
            assert await reader.list("q/", returns=Quota) == {"q/ada": Quota(2)}
            assert await reader.get("missing", returns=Quota) is None
            with pytest.raises(fdn.BadRequest, match="'q/ada' is not a int"):
                await reader.get("q/ada", returns=int)


async def keys(node: fdn.Node) -> str:
    return " ".join(row.key for row in await node.kv.list(timeout=30))


@virtual
async def test_a_key_expires_on_time_although_its_writer_and_the_leader_die():
    async with Cluster(3) as cluster:
        await cluster[0].kv.put("permanent", "v")
        await cluster.advance(15)
        since = await cluster[0].kv.put("a", "v", ttl="20s")
        client = cluster.client(1)
        await client.kv.update("b", int, lambda _: 1, ttl=30)
        assert (await client.kv.txn(then=[fdn.Add("c"), fdn.Put("d", b""), fdn.Put("e", b"")], ttl=20)).count == 1
        await client.kv.put("d", "again")
        await client.kv.put("e", "again", ttl="30d")
        cluster.kill(0)
        await cluster.advance(19)
        assert await keys(cluster[1]) == "a b c d e permanent"
        assert [row.key for row in await client.kv.list(start="f", limit=1)] == ["permanent"]
        await cluster.advance(2)
        assert await keys(cluster[1]) == "b d e permanent"
        await cluster.advance(10)
        assert [row.key for row in await client.kv.list("fdn.ttl/")] == ["fdn.ttl/e"]
        for face in (client, cluster[2]):
            async with contextlib.aclosing(face.kv.watch(since=since)) as watch:
                changes = [await anext(watch) for _ in range(10)]
            assert "".join(it.key if it.now else it.key.upper() for it in changes) == "abcdedeACB"


@virtual
async def test_the_time_of_a_full_stop_counts_and_many_keys_expire_at_once():
    async with Cluster(1) as cluster:
        await asyncio.gather(*(cluster[0].kv.put(f"k{n}", "v", ttl=60) for n in range(150)))
        await cluster[0].kv.put("later", "v", ttl=200)
        cluster.kill(0)
        await cluster.advance(100)
        await cluster.start(0)
        await cluster.advance(5)
        assert await keys(cluster[0]) == "later"
        await cluster.advance(96)
        assert not await cluster[0].kv.list("fdn.ttl/")


@virtual
async def test_a_follower_deletes_the_keys_that_the_leader_leaves():
    async with Cluster(3) as cluster:
        await cluster[0].kv.put("k", "v")
        await cluster.advance(15)
        sweeper: ExpirySweeper = cluster[0]._consensus.started_member.sweeper
        assert sweeper._is_leader()
        sweeper.close()
        await cluster[0].kv.put("k", "v", ttl=5)
        await cluster.advance(6.1)
        assert await keys(cluster[0]) == ""


@pytest.mark.long
@virtual
async def test_sixteen_callers_update_one_key_without_starving_each_other():
    async with Cluster(3) as cluster:
        await cluster[0].kv.put("begun", "v")
        await cluster.advance(15)
        cluster.network.delay_s = 0.001
        loop = asyncio.get_running_loop()

        async def add(kv: Any, key: str) -> list[int]:
            return [await kv.update(key, int, lambda n: n + 1, default=0, timeout=2) for _ in range(4)]

        for key, faces, seconds_max in (
            ("one", [cluster[1]] * 16, 0.6),
            ("three", [cluster[n % 3] for n in range(16)], 1.0),
            ("sixteen", [cluster.client(n % 3) for n in range(16)], 2.0),
        ):
            began = loop.time()
            results = await asyncio.gather(*(add(face.kv, key) for face in faces))
            assert sorted(number for each in results for number in each) == [*range(1, 65)]
            assert loop.time() - began < seconds_max  # virtual seconds


@virtual
async def test_a_failed_update_writes_nothing_and_blocks_no_other_caller():
    async with Cluster(1) as cluster:
        kv = cluster[0].kv
        stuck = asyncio.create_task(kv.update("k", int, lambda _: asyncio.sleep(100, 1)))
        await cluster.advance(5)
        with pytest.raises(fdn.DeadlineExceeded, match="wrote nothing"):
            await kv.update("k", int, lambda _: 2, timeout=1)
        stuck.cancel()
        with pytest.raises(ZeroDivisionError):
            await kv.update("k", int, lambda n: 1 // n, default=0)
        async with cluster[0].lock("l") as lock:
            assert await kv.update("k", list[str], lambda old: [repr(old)], guard=lock) == ["None"]
        with pytest.raises(fdn.Conflict):
            await kv.update("k", list[str], lambda _: [], guard=lock)


@pytest.mark.timeout(60)
def test_the_blocking_api_variants_update_from_threads_and_refuse_alike():
    def use(quota: Quota) -> Quota:
        quota.used_bytes += 1
        return quota

    with fdn.sync.Node(data_dir=":temp:") as node, fdn.sync.Client(node.endpoint, timeout=30) as client:
        with concurrent.futures.ThreadPoolExecutor(16) as pool:
            for face in (node, client):
                [*pool.map(lambda _, kv=face.kv: kv.update("k", Quota, use, default=Quota(), timeout=30), range(32))]
        for face in (node, client):
            with face.lock("l") as lock:
                face.kv.put("gone", Quota(), ttl="50ms", guard=lock)
            assert face.kv.wait("gone", lambda row: row is None, timeout=30) is None
            assert face.kv.get("k", returns=Quota) == Quota(64)
            for mistake in MISTAKES:
                with pytest.raises(fdn.BadRequest):
                    mistake(face.kv)
