"""Deletions and listings have further attributes, and otherwise behave as their plain values."""

import copy
import json
import pickle
from typing import Any

import msgspec
import pytest

import fdn
from fdn.coordination.key_value.results import Deletion, RowList, RowTuple, ValueDict
from fdn.testing import Cluster, virtual

faces = pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])


@faces
@virtual
async def test_a_deletion_is_its_count_and_false_if_no_key_existed(is_client):
    async with Cluster(1) as cluster:
        kv = (cluster.client() if is_client else cluster[0]).kv
        revision = await kv.put("k", "")
        first, second = await kv.delete("k"), await kv.delete("k")
        assert [(it.count, it.revision - revision) for it in (first, second)] == [(1, 1), (0, 2)]
        assert (first, bool(first), second, bool(second)) == (1, True, 0, False)


@faces
@virtual
async def test_results_travel_as_their_plain_values(is_client, caplog):
    app, results = fdn.App(), []

    @app.service("result")
    async def result():
        return results[-1]

    @app.task
    async def stored():
        return results[-1]

    @app.task
    async def count() -> int:
        return await kv.delete("missing")

    @app.workflow
    async def flowing(flow: fdn.Flow) -> int:
        return await flow.step(count)

    async with Cluster(1, app=app) as cluster:
        face = cluster.client() if is_client else cluster[0]
        kv = face.kv
        await kv.put("k", "1")
        for found, kind in [
            (await kv.delete("missing"), int),
            (await kv.list("k"), list if is_client else tuple),
            (await kv.list("k", returns=int), dict),
        ]:
            plain = kind(found)
            results.append(found)
            for spell in (repr, str, format, msgspec.json.encode, lambda it: json.dumps(it, default=repr)):
                assert spell(found) == spell(plain)
            assert copy.copy(found) == copy.deepcopy(found) == pickle.loads(pickle.dumps(found)) == plain  # noqa: S301
            assert b"results" not in pickle.dumps(found)
            arrived = msgspec.msgpack.decode(msgspec.msgpack.encode(plain))
            assert await cluster.client().call("result") == await (await face.submit(stored)).result() == arrived
            async with await cluster.client().subscribe("found") as events:
                await face.publish("found", found)
                assert (await events.next(5)).payload == arrived
        assert type(await (await face.submit(flowing)).result()) is int
        assert "fdn warning" not in caplog.text


@faces
@virtual
async def test_a_watch_misses_no_change_after_an_empty_or_paged_listing(is_client, monkeypatch):
    async with Cluster(1) as cluster:
        kv = (cluster.client() if is_client else cluster[0]).kv
        empty = await kv.list("p/", returns=str)
        await kv.txn(then=[fdn.Put(f"p/{name}", b"old") for name in "abc"])
        assert (await anext(kv.watch("p/", since=empty.revision + 1))).now.value == b"old"

        async def read_and_change(wanted, read=kv._read, **options):
            if wanted["start"]:
                await kv.put("p/a", "new")
            return await read(wanted, **options)

        monkeypatch.setattr("fdn.coordination.key_value.paging.PAGE_ENTRIES_MAX", 2)
        monkeypatch.setattr(kv, "_read", read_and_change)
        paged = await kv.list("p/")
        assert [row.value for row in paged] == [b"old"] * 3
        assert (await anext(kv.watch("p/", since=paged.revision + 1))).now.value == b"new"


def test_yaml_writes_results_as_their_plain_values():
    yaml = pytest.importorskip("yaml")
    results = [Deletion._of(3, 9), ValueDict(a=1), RowList([1]), RowTuple([2])]
    for dump in (yaml.safe_dump, yaml.dump):
        assert dump(results) == dump([3, {"a": 1}, [1], (2,)])


@virtual
async def test_results_in_an_actors_state_are_no_loss():
    app = fdn.App()

    @app.actor("janitor")
    class Janitor:
        state: dict[str, Any] = {}  # noqa: RUF012

        async def sweep(self, node: fdn.Node) -> None:
            await node.kv.put("k", "1")
            self.state = {"seen": await node.kv.list("k", returns=int), "deleted": await node.kv.delete("k")}

    async with Cluster(1, app=app) as cluster:
        await cluster[0].actor(Janitor, "7").sweep()
        assert (await cluster[0].actors.show(Janitor, "7")).state["deleted"]


@faces
@virtual
async def test_a_failed_transaction_is_false(is_client):
    async with Cluster(1) as cluster:
        kv = (cluster.client() if is_client else cluster[0]).kv
        assert await kv.txn([{"key": "k", "version": 0}], [fdn.Put("k", b"")])
        failed = await kv.txn([{"key": "k", "version": 0}], [fdn.Put("k", b"")])
        assert pickle.loads(pickle.dumps(failed)) == copy.deepcopy(failed) == failed  # noqa: S301
        assert not failed


@faces
@virtual
async def test_a_transaction_with_an_unused_field_or_without_a_value_changes_nothing(is_client):
    async with Cluster(1) as cluster:
        face = cluster.client() if is_client else cluster[0]
        defaults = {"value": "", "amount": 1, "limit": 0}
        assert await face.kv.txn(
            [{"key": "a", "modified": 0, "value": None}], [{"op": "delete", "key": "a"} | defaults]
        )
        await face.kv.put("a", "1")
        for when, operation, text in [
            ([{"key": "a", "value": "1", "modified": 0}], {"op": "delete"}, "cannot use modified"),
            ([], {"op": "delete", "prefix": True, "start": "b"}, "cannot use start"),
            ([], {"op": "put", "value": "2", "amount": 2}, "cannot use amount"),
            ([], {"op": "put"}, "has no value"),
        ]:
            then = [operation | {"key": "a"}]
            with pytest.raises(fdn.BadRequest, match=text):
                await face.kv.txn(when, then)
            with pytest.raises(fdn.BadRequest, match=text):
                await cluster.client().call("fdn.kv.txn", {"when": when, "then": then}, channel="coordination")
        assert (await face.kv.get("a")).version == 1
