"""Each loss around streams, keys, queues and maps is said at run time, and its innocent look-alike is not."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.services.tasks.settings import TaskSettings
from fdn.testing import Cluster, virtual

faces = pytest.mark.parametrize("is_client", [False, True])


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
