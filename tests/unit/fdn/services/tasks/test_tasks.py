"""Tasks as their users see them, in virtual time."""

import asyncio
import datetime
import uuid
from typing import Any

import msgspec
import pytest

import fdn
from fdn.testing import Cluster, virtual


class Order(msgspec.Struct, rename="camel"):
    order_id: uuid.UUID
    due_on: datetime.date


async def reaches(run: "fdn.TaskRun[Any]", state: str) -> fdn.TaskInfo:
    async with asyncio.timeout(30):
        while (info := await run.info()).state != state:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return info


@virtual
async def test_a_task_waits_for_its_node_and_keeps_its_types():
    app = fdn.App()

    @app.task
    async def postpone(order: Order, task: fdn.TaskContext, days: int = 1) -> Order:
        task.progress(1, 2, "half")
        return Order(order.order_id, order.due_on + datetime.timedelta(days))

    order = Order(uuid.UUID(int=7), datetime.date(2030, 1, 31))
    async with Cluster(3, expect=3) as cluster:
        client = cluster.client()
        run = await client.submit(postpone, order, id="o-7")
        assert await run.status() == "waiting"
        await cluster.start("worker", app)
        assert await run.result() == Order(order.order_id, datetime.date(2030, 2, 1))
        info = await cluster[1].tasks.get("o-7")
        assert (info.name, info.node, info.attempts, info.progress) == (
            "postpone",
            "worker",
            1,
            fdn.TaskProgress(1, 2, "half"),
        )
        by_name = await client.submit("postpone", {"orderId": str(order.order_id), "dueOn": "2030-01-01"}, days=2)
        assert (await by_name.result())["dueOn"] == "2030-01-03"
        with pytest.raises(fdn.BadRequest, match="days: Expected `int`"):
            await client.submit(postpone, order, "2")
        with pytest.raises(fdn.BadRequest, match="missing a required argument: 'order'"):
            await (await client.submit("postpone")).result()


@virtual
async def test_a_lone_node_runs_tasks_in_memory_and_says_so_once(caplog: pytest.LogCaptureFixture):
    app = fdn.App()
    functions = [app.task(name=name)(lambda x: 2 * x) for name in "abc"]
    async with Cluster(1, app=app, data_dir="") as cluster:
        assert [await (await cluster[0].submit(each, 21)).result() for each in functions] == [42] * 3
    assert caplog.text.count("in memory only") == 1
