"""Each loss around streams, keys, queues and maps is said at run time, and its innocent look-alike is not."""

import asyncio
import contextlib
import math

import pytest

import fdn
from fdn.services.tasks.settings import TaskSettings
from fdn.testing import Cluster, virtual

faces = pytest.mark.parametrize("is_client", [False, True])
modes = pytest.mark.parametrize("strict", [False, True])


@contextlib.contextmanager
def warns(caplog, kind, strict=False):
    """Demand the test's first warning, or a refusal, from the block."""
    assert "fdn warning" not in caplog.text
    with pytest.raises(fdn.Error, match=f"strict refuses {kind}") if strict else contextlib.nullcontext():
        yield
    assert strict or f"[fdn warning {kind}]" in caplog.text


@faces
@virtual
async def test_an_update_warns_that_it_ends_an_expiry(is_client, caplog):
    async with Cluster(1) as cluster:
        kv = (cluster.client() if is_client else cluster[0]).kv
        for key, ttl in [*(("k", it) for it in (None, "1m", math.inf, None, "1m")), *[("k" * 1024, None)] * 2]:
            await kv.update(key, int, lambda count: count + 1, default=0, ttl=ttl)
        with warns(caplog, "update_drops_expiry"):
            assert await kv.update("k", int, lambda count: count + 1) == 6


@faces
@pytest.mark.parametrize("index", range(3))
@virtual
async def test_an_addition_warns_that_it_ends_an_expiry(is_client, index, caplog):
    async with Cluster(3) as cluster:
        kv = (cluster.client() if is_client else cluster[index]).kv
        for ttl in (None, None, "1m", math.inf, None, "1m", "1m"):
            await kv.txn(then=[fdn.Add("k")], ttl=ttl)
        await asyncio.sleep(1)  # every replica applies the writes
        with warns(caplog, "update_drops_expiry"):
            await kv.txn(then=[fdn.Add("k")])


@faces
@virtual
async def test_the_second_move_of_a_failed_item_is_logged(is_client, caplog):
    async with Cluster(1) as cluster:
        queue = (cluster.client() if is_client else cluster[0]).queue("jobs", tries=1)
        for is_cut_short in (False, True):
            await queue.failed().put("item")
            if is_cut_short:
                with contextlib.suppress(ConnectionError):
                    async with queue.failed():
                        raise ConnectionError
            assert await queue.retry_failed() == 1
            assert ("may be doubled" in caplog.text) == is_cut_short


@virtual
async def test_a_parent_that_waits_through_a_service_is_a_problem():
    app = fdn.App()

    @app.service("through")
    async def through(node: fdn.Node) -> None:
        await (await node.submit(walk, 0)).result()

    @app.task
    async def walk(depth: int, node: fdn.Node) -> None:
        if depth:
            await node.call("through", timeout=3600)

    async with Cluster(1, app=app, parts={"tasks": TaskSettings(slots=1, backlog_s=10, long_run_s=10)}) as cluster:
        await cluster[0].submit(walk, 1)
        await cluster[0].problems.ls()
        await asyncio.sleep(30)
        assert {it.id for it in await cluster[0].problems.ls()} >= {"task_backlog:walk", "task_run_long:walk"}


@faces
@modes
@pytest.mark.parametrize(
    ("when", "fields"), [([{"key": "a", "value": "1", "modified": 0}], {}), ([], {"prefix": True, "start": "b"})]
)
@virtual
async def test_a_transaction_warns_of_a_field_that_it_ignores(is_client, strict, when, fields, caplog):
    async with Cluster(1, strict=strict) as cluster:
        kv = (cluster.client(strict=False) if is_client else cluster[0]).kv
        await kv.txn([{"key": "a", "modified": 0}], [fdn.Put("a", "1"), fdn.Add("n"), fdn.Get("", True, "a", 1)])
        with warns(caplog, "txn_ignores_field", strict):
            await kv.txn(when, [{"op": "delete", "key": "a", **fields}])
        assert (await kv.get("a") is not None) == strict
