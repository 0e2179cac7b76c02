"""Tasks as their users see them, in virtual time."""

import asyncio
import collections
import datetime
import itertools
import random
import uuid
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

import fdn
from fdn.services.tasks.actor_tasks import outbox_entry
from fdn.services.tasks.face.submission import read_call
from fdn.services.tasks.messages import ReportRuns
from fdn.services.tasks.part import TasksPart
from fdn.testing import Cluster, until, virtual


class Order(msgspec.Struct, rename="camel"):
    order_id: uuid.UUID
    due_on: datetime.date


async def reaches(run: "fdn.TaskRun[Any]", state: str) -> fdn.TaskInfo:
    async with asyncio.timeout(30):
        while (info := await run.info()).state != state:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return info


@pytest.mark.long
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
async def test_retries_pause_longer_each_time_and_some_errors_skip_them():
    app, starts = fdn.App(), list[float]()

    @app.task(retries=3, backoff="2s", no_retry=KeyError)
    async def fail(kind: str, task: fdn.TaskContext) -> None:
        starts.append(asyncio.get_running_loop().time())
        raise {"key": KeyError, "value": ValueError, "own": fdn.Conflict}[kind](f"attempt {task.attempt}")

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(fail, "value")
        assert (await reaches(run, "scheduled")).error == "ValueError: attempt 1"
        with pytest.raises(fdn.RemoteError, match="ValueError: attempt 4"):
            await run.result()
        pauses = [after - before for before, after in itertools.pairwise(starts)]
        assert all(least <= pause < 1.2 * least for pause, least in zip(pauses, (2, 4, 8), strict=True))
        assert "in fail" in (await run.info()).traceback
        assert await run.retry()
        with pytest.raises(fdn.RemoteError, match="attempt 8"):
            await run.result()
        with pytest.raises(fdn.RemoteError, match="attempt 1"):
            await (await cluster[0].submit(fail, "key")).result()
        with pytest.raises(fdn.Conflict, match="attempt 4"):
            await (await cluster[0].submit(fail, "own")).result()


@virtual
async def test_an_id_gives_the_existing_task_until_it_expires():
    app, runs = fdn.App(), list[int]()

    @app.task(keep="1h")
    async def note(number: int, id: str = "") -> int:
        runs.append(number)
        return len(runs)

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        first = await node.submit(note, 1, "", id="a")
        again, other, new = await asyncio.gather(
            node.submit("note", id=" a ", kwargs={"id": "", "number": 1}),
            node.submit("note", 2, "", id="a"),
            node.submit("note", 3, id=17, kwargs={}),
            return_exceptions=True,
        )
        assert isinstance(other, fdn.Conflict)
        assert [await each.result() for each in (first, again, new)] == [1, 1, 2]
        with pytest.raises(fdn.BadRequest, match="both an option of submit and a parameter"):
            await node.submit(note, 1, id="b")
        await cluster.skip("61m")
        with pytest.raises(fdn.NotFound):
            await first.result()
        assert await (await node.submit(note, 2, "", id="a")).result() == 3


@pytest.mark.long
@virtual
async def test_tasks_start_by_due_time_and_priority():
    app, order = fdn.App(), list[tuple[str, str]]()

    @app.task(concurrency=1, keep="30d")
    async def note(text: str) -> None:
        order.append((text, f"{cluster.now:%d %H:%M}"))

    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.submit(note, "next week", after="7d")
        await node.submit(note, "at night", at=datetime.datetime(2026, 1, 1, 4, 30, tzinfo=datetime.UTC))
        for text, priority in (("low", -1), ("first", 0), ("second", 0), ("high", 5)):
            await node.submit(note, text, priority=priority)
        await cluster.start("worker", app)
        await cluster.skip("8d")
    assert [text for text, _ in order[:4]] == ["high", "first", "second", "low"]
    assert order[4:] == [("at night", "01 04:30"), ("next week", "08 00:00")]


@pytest.mark.long
@virtual
async def test_limits_hold_over_the_cluster_and_a_busy_key_blocks_no_other():
    app, running, peaks, starts = fdn.App(), collections.Counter[str](), collections.Counter[str](), list[float]()

    @app.task(concurrency=2, per="user")
    async def keyed(user: str = "ann") -> str:
        running[user] += 1
        peaks[user] = max(peaks[user], running[user])
        await asyncio.sleep(0.2)
        running[user] -= 1
        return user

    @app.task(rate="5 per second")
    async def paced() -> None:
        starts.append(asyncio.get_running_loop().time())

    async with Cluster(3, app=app, expect=3) as cluster:
        tasks = cluster[0].tasks
        ids = await tasks.submit_many(keyed, [(), ("ann",)] * 10 + [("bob",)] * 3)
        await tasks.run(keyed, ids[-1]).result()
        assert (await tasks.counts(keyed))[0].waiting >= 12
        await asyncio.gather(*(tasks.run(keyed, each).result() for each in ids))
        await asyncio.gather(*(tasks.run(paced, it).result() for it in await tasks.submit_many(paced, [()] * 11)))
    assert peaks == {"ann": 2, "bob": 2}
    assert all(1 <= later - start < 1.1 for start, later in zip(starts, starts[5:], strict=False))


@pytest.mark.long
@virtual
async def test_a_live_node_keeps_its_task_and_a_dead_or_stopped_node_loses_it():
    app, starts = fdn.App(), list[str]()

    @app.task
    async def endless(node: fdn.Node) -> None:
        starts.append(node.name)
        await asyncio.Event().wait()

    async with Cluster(3, app=app, expect=3, drain_timeout_s=1) as cluster:
        run = await cluster[0].submit(endless)
        await asyncio.sleep(45)
        assert len(starts) == 1
        cluster.kill(starts[0])
        await until(lambda: len(starts) == 2, timeout_s=2)
        await cluster.start(starts[0])
        await asyncio.sleep(3)
        await cluster[starts[1]].stop()
        await until(lambda: len(starts) == 3, timeout_s=2)
        info = await cluster[starts[0]].tasks.get(run.id)
        assert (info.attempts, info.crashes) == (1, 1)


@pytest.mark.parametrize(("lost_reports", "runner"), [(1, "w1"), (2, "w2")])
@virtual
async def test_a_stopping_node_repeats_a_lost_report_before_it_returns_its_tasks(monkeypatch, lost_reports, runner):
    app, send, lost = fdn.App(), TasksPart._send, []

    async def lose_reports(part, message, timeout_s=None):
        if isinstance(message, ReportRuns) and len(lost) < lost_reports:
            lost.append(message)
            await asyncio.Event().wait()
        return await send(part, message, timeout_s)

    @app.task
    async def where(node: fdn.Node) -> str:
        return node.name

    monkeypatch.setattr(TasksPart, "_send", lose_reports)
    async with Cluster(1, drain_timeout_s=1) as cluster:
        await cluster.start("w1", app, data_dir="")
        run = await cluster[0].submit(where)
        await until(lambda: lost)
        await cluster["w1"].stop()
        await cluster.start("w2", app, data_dir="")
        assert (await run.result(), (await run.info()).crashes) == (runner, 0)


@virtual
async def test_a_task_that_kills_its_nodes_fails_and_its_neighbours_succeed():
    app, killed = fdn.App(), list[str]()

    @app.task
    async def poison(node: fdn.Node) -> None:
        await asyncio.sleep(0.5)
        killed.append(node.name)
        cluster.kill(node)
        await asyncio.Event().wait()

    @app.task
    async def innocent() -> None:
        await asyncio.sleep(2)

    async with Cluster(1) as cluster:
        bad, good = await cluster[0].submit(poison), await cluster[0].submit(innocent)
        for number in range(1, 5):
            await cluster.start(f"w{number}", app, data_dir="")
            await until(lambda: len(killed) == number)  # noqa: B023
            await asyncio.sleep(3)
        with pytest.raises(fdn.Error, match="crashed in 4 runs; in the last, node w4 died"):
            await bad.result()
        await cluster.start("w5", app, data_dir="")
        await good.result()
        assert (await good.info()).crashes == 3


@virtual
async def test_a_cancellation_stops_the_run_and_outlasts_a_restart():
    app, events = fdn.App(), list[str]()

    @app.task(concurrency=1)
    async def slow(label: str) -> None:
        events.append(f"{label} begins")
        try:
            await asyncio.sleep(3600)
        finally:
            await asyncio.sleep(1)
            events.append(f"{label} ends")

    async with Cluster(1, app=app, drain_timeout_s=0.1) as cluster:
        one, two, three = [await cluster[0].submit(slow, label) for label in "abc"]
        await reaches(one, "running")
        assert [await three.cancel(), await one.cancel(), await one.cancel()] == [True, True, False]
        with pytest.raises(fdn.Cancelled):
            await one.result()
        with pytest.raises(fdn.DeadlineExceeded, match="has not ended within 5 s"):
            await two.result(timeout="5s")
        assert events == ["a begins", "a ends", "b begins"]
        cluster.kill(0)
        tasks = (await cluster.start(0)).tasks
        await asyncio.sleep(10)
        assert [(await tasks.get(it.id)).state for it in (one, two, three)] == ["cancelled", "running", "cancelled"]


@virtual
async def test_a_schedule_makes_up_an_outage_with_one_run():
    app, runs = fdn.App(), list[str]()

    @app.task(cron="30 4 * * *", timezone="Europe/Berlin")
    async def nightly(task: fdn.TaskContext) -> None:
        runs.append(f"{task.id} on {cluster.now:%d}")

    async with Cluster(1, app=app) as cluster:
        await cluster.skip(to="04:00")
        await cluster[0].stop()
        await cluster.skip("3d")
        await cluster.start(0)
        await cluster.skip("1d")
        await cluster[0].stop()
        await cluster.start(0, fdn.App())  # the schedule is due three times without a node
        await cluster.skip("3d")
        worker = await cluster.start("worker", app, data_dir="")
        await asyncio.sleep(5)
        assert runs == [f"nightly@2026-01-0{due}T03:30:00Z on 0{day}" for due, day in ((1, 1), (2, 4), (5, 5), (6, 8))]
        with pytest.raises(fdn.Conflict, match="node worker runs"):
            await cluster[0].tasks.forget("nightly")
        await worker.stop()
        await cluster[0].tasks.forget("nightly")
        await cluster.skip("2d")
        assert await cluster[0].tasks.counts() == []


@virtual
async def test_large_values_are_stored_with_the_task_and_limits_refuse_clearly():
    app = fdn.App()

    @app.task(concurrency=1, per="user", keep="1m")
    async def repeat(user: str, data: bytes, times: int) -> bytes:
        return data * times

    data = random.Random(0).randbytes(1_200_000)
    async with Cluster(1, parts={"tasks": {"value_bytes_max": "3MiB", "unfinished_max": 2}}) as cluster:
        client = cluster.client()
        fits, overflows = [await client.submit(repeat, "ann", data, times, id=times) for times in (2, 3)]
        await client.submit(repeat, "ann", data, 2, id=2)
        with pytest.raises(fdn.Overloaded, match=r"tasks\.unfinished_max is 2"):
            await client.submit(repeat, "ann", b"", 1)
        with pytest.raises(fdn.BadRequest, match=r"tasks\.value_bytes_max is 3"):
            await client.submit(repeat, "ann", 3 * data, 1)
        with pytest.raises(fdn.BadRequest, match="does not outlive its node"):
            await cluster[0].submit("repeat", "ann", await cluster[0].blob(b"x"), 1)
        cluster.kill(0)
        node = await cluster.start(0, app)
        assert await fits.result() == 2 * data
        assert (await fits.info()).args == ["ann", None, 2]
        with pytest.raises(fdn.BadRequest, match="value_bytes_max"):
            await overflows.result()
        await cluster.skip("2h")
        (leader,) = node._parts.get("partitions").local_tenants("tasks").values()
        assert [key for key, _ in leader._table.scan("a", "z", 100)] == ["n/repeat", f"runner/repeat\x01{node.id}"]


@virtual
async def test_an_outbox_entry_submits_once_also_above_the_limit_of_unfinished_tasks():
    app = fdn.App()

    @app.task
    async def measure(data: bytes) -> int:
        return len(data)

    async with Cluster(1, parts={"tasks": {"unfinished_max": 1}}) as cluster:
        node = cluster[0]
        await node.submit(measure, b"")
        name, new = read_call(measure, [bytes(100_000)], {"id": "once"}, float)
        entry = outbox_entry(name, new, may_note=True, is_constrained=True)
        for _ in range(2):
            await node._parts.get("partitions").request_tenant(entry.partition, entry.tenant, entry.request)
        await cluster.start("worker", app, data_dir="")
        assert await node.tasks.run(measure, "once").result() == 100_000
        assert (await node.tasks.counts())[0].totals["submitted"] == 2


@virtual
async def test_operators_list_count_and_steer_tasks_and_see_their_problems():
    app, is_broken = fdn.App(), [True]

    @app.task
    async def mail(number: int) -> None:
        if is_broken and number % 2:
            raise ConnectionError("no route" if number > 1 else "refused")

    @app.task(rate="1/h")
    async def crawl() -> None: ...

    async def problems() -> list[str]:
        await asyncio.sleep(15)
        return sorted(it.id for it in await node.problems.ls() if it.kind.startswith("task"))

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        ids = await node.tasks.submit_many(mail, [(number,) for number in range(8)])
        typos = await node.tasks.submit_many("mial", [()] * 600)
        await node.tasks.submit_many(crawl, [()] * 3)
        await cluster.skip("6m")
        assert await problems() == ["task_backlog:crawl", "task_failures:mail", "task_without_node:mial"]
        assert [it.id for it in await node.tasks.list("mial", limit=None)] == typos[::-1]
        assert len({it.id for it in await node.tasks.list(limit=None)}) == 611
        assert [it.id for it in await node.tasks.list(state="Failed", error="REFUSED", node="n1")] == [ids[1]]
        assert await node.tasks.list(since="1m") == []
        counts = {it.name: (it.waiting, it.succeeded, it.failed, it.nodes) for it in await node.tasks.counts()}
        assert counts == {"crawl": (2, 1, 0, ["n1"]), "mail": (0, 4, 4, ["n1"]), "mial": (600, 0, 0, [])}
        for metric, where, value in (("stored", {"state": "waiting"}, 602), ("runs_total", {"outcome": "failed"}, 4)):
            (series,) = (await node.metrics.query(f"fdn_task_{metric}", where=where, by=[])).series
            assert series.value == value
        is_broken.clear()
        assert (await node.tasks.cancel_all(), await node.tasks.retry_all()) == (602, 4)
        assert await problems() == []
        with pytest.raises(fdn.BadRequest, match="'done' is not a task's state"):
            await node.tasks.list(state="failed,done")


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"per": "user"}, "per= needs concurrency="),
        ({"per": "usr", "concurrency": 1}, "no such parameter"),
        ({"concurrency": 0}, "1 or more"),
        ({"rate": "5/fortnight"}, "rate="),
        ({"keep": "6M"}, "keep="),
        ({"cron": "61 * * * *"}, "61"),
        ({"memory": "1GiB"}, "only to worker processes"),
        ({"no_retry": "ValueError"}, "exception classes"),
        ({"name": "a b"}, "not a task's name"),
    ],
)
def test_a_wrong_option_fails_at_the_decorator(options: dict[str, Any], text: str):
    with pytest.raises(fdn.ConfigError, match=text):
        fdn.App().task(**options)(named(lambda user: None))


def named(function: Callable[..., Any]) -> Callable[..., Any]:
    function.__name__ = "work"
    return function


@pytest.mark.long
@virtual
async def test_a_submission_outlasts_an_outage_within_the_clients_timeout():
    async with Cluster(3, expect=3) as cluster:
        client = cluster.client(0, timeout=60)
        await client.submit("mail")
        await cluster.advance(10)
        cluster.partition([0])
        asyncio.get_running_loop().call_later(20, cluster.heal)
        assert await (await client.submit("mail")).status() == "waiting"


@virtual
async def test_arguments_that_are_too_deep_to_read_are_refused():
    deep: list[Any] = []
    for _ in range(1200):
        deep = [deep]
    async with Cluster(1) as cluster:
        with pytest.raises(fdn.BadRequest, match="cannot be stored"):
            await cluster[0].submit("keep", deep)
