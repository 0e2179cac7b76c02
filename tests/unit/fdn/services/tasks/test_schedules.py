"""Schedules through outages, pauses and edits."""

import asyncio
import contextlib
from unittest import mock

import pytest

import fdn
from fdn.services.tasks.commands import note_if_no_node
from fdn.testing import Cluster, virtual

runs: list[str] = []


@pytest.fixture(autouse=True)
def _no_runs():
    runs.clear()


def version(**options):
    app = fdn.App()

    @app.task(**options)
    async def job(task: fdn.TaskContext, target: str = "") -> None:
        runs.append(f"{task.id} {target}".strip())
        if target == "down":
            raise OSError("down")

    return app


def warnings_of(caplog):
    return [it.getMessage() for it in caplog.records if it.levelname == "WARNING" and it.name.endswith("task_leader")]


@pytest.mark.parametrize("cause", ["outage", "pause", "none"])
@pytest.mark.parametrize("is_stored", [False, True])
@virtual
async def test_skipped_runs_are_counted_and_logged(is_stored, cause, caplog):
    async with Cluster(1, app=version() if is_stored else version(cron="0 2 * * *")) as cluster:
        if is_stored:
            await cluster[0].tasks.schedule("job", id="job", cron="0 2 * * *")
        await cluster.advance(5)
        if cause == "outage":
            await cluster.stop(0)
        elif cause == "pause":
            await cluster[0].tasks.pause("job")
        for _ in range(3):
            await cluster.skip("1d")
        node = await cluster.start(0) if cause == "outage" else cluster[0]
        await node.tasks.resume("job")
        await cluster.advance(5)
        assert len(runs) + (await node.tasks.counts("job"))[0].totals.get("skipped", 0) == 3
    text = " ".join(warnings_of(caplog))
    assert [f"01-0{day}T02:00:00Z" in text for day in (1, 2, 3)] == [cause != "none"] * 3


@pytest.mark.parametrize(("hour", "expected"), [(1, ["01T02", "02T01"]), (3, ["01T02", "01T03"])])
@virtual
async def test_a_deployment_that_moves_an_overdue_run_makes_it_up(hour, expected):
    async with Cluster(1, app=version(cron="0 2 * * *")) as cluster:
        await cluster.advance(5)
        await cluster.stop(0)
        await cluster.skip(to="02:10")
        await cluster.start(0, version(cron=f"0 {hour} * * *"))
        await cluster.advance(10)
        await cluster.skip("23h")
        await cluster.advance(5)
    assert [it[12:17] for it in runs] == expected


@pytest.mark.parametrize("options", [{}, {"cron": "0 0 29 2 *"}, {"cron": "0 0 2 1 *"}, {"every": "365d"}])
@virtual
async def test_a_deployment_that_changes_a_schedule_makes_up_its_run_unless_it_removes_it(options):
    async with Cluster(1, app=version(cron="0 2 * * *")) as cluster:
        await cluster.advance(5)
        await cluster.stop(0)
        await cluster.skip(to="02:10")
        await cluster.start(0, version(**options))
        await cluster.advance(10)
    assert len(runs) == bool(options)


@virtual
async def test_the_return_to_an_older_nodes_schedule_is_logged(caplog):
    async with Cluster(1, app=version(cron="0 2 * * *")) as cluster:
        await cluster.skip(to="02:30")
        await cluster.start("canary", version(cron="0 3 * * *"), stateless=True)
        await cluster.advance(10)
        assert warnings_of(caplog) == []
        await cluster.stop("canary")
        await cluster.advance(10)
    (line,) = warnings_of(caplog)
    assert "from 2026-01-01T03:00:00Z to 2026-01-02T02:00:00Z" in line


@pytest.mark.parametrize(("target", "is_logged"), [("old", False), ("new", True)])
@virtual
async def test_a_waiting_run_with_replaced_arguments_is_logged(target, is_logged, caplog):
    async with Cluster(1, app=version()) as cluster:
        tasks = cluster[0].tasks
        await tasks.pause("job")
        await tasks.schedule("job", ["old"], id="a", cron="@hourly")
        await cluster.skip("61m")
        for _ in range(2):
            await tasks.schedule("job", [target], id="a", cron="@hourly")
    assert ["a@2026-01-01T01:00:00Z keeps" in it for it in warnings_of(caplog)] == [True] * is_logged


@pytest.mark.parametrize(("args", "expected"), [(["eu"], ["", "eu"]), ([], [""])])
@virtual
async def test_a_stored_schedule_may_have_its_tasks_name(args, expected):
    async with Cluster(1, app=version(cron="* * * * *")) as cluster:
        await cluster[0].tasks.schedule("job", args, id="job", cron="* * * * *")
        await cluster.advance(130)
    assert sorted(it.partition(" ")[2] for it in runs) == sorted(expected * 2)


@pytest.mark.parametrize("has_undo", [False, True])
@virtual
async def test_forget_cancels_a_schedules_waiting_workflow_unless_it_owes_an_undo(has_undo):
    app = fdn.App()

    async def stage() -> None: ...

    async def drop(result: None) -> None: ...

    @app.workflow(every="1s")
    async def job(flow: fdn.Flow) -> None:
        await flow.step(stage, undo=drop if has_undo else None)
        await flow.signal("approved")

    async with Cluster(1, app=app) as cluster:
        await cluster.advance(3)
        await cluster.stop(0)
        node = await cluster.start(0, fdn.App())
        await cluster.advance(3)
        with pytest.raises(fdn.Conflict) if has_undo else contextlib.nullcontext():
            await node.tasks.forget("job")
        assert len(await node.tasks.counts()) == has_undo


@pytest.mark.parametrize("end", ["next run", "unschedule"])
@virtual
async def test_a_failed_run_stays_visible_until_its_schedule_succeeds(end):
    async with Cluster(1, app=version()) as cluster:
        await cluster[0].tasks.schedule("job", ["down"], id="a", cron="0 2 * * fri")
        await cluster[0].tasks.schedule("job", ["up"], id="b", cron="@daily")
        for _ in range(4):
            await cluster.skip("1d")
        await cluster.stop(0)
        node = await cluster.start(0)
        await cluster.advance(5)
        (problem,) = await node.problems.ls()
        assert problem.id == "task_schedule_failed:job"
        assert "a@2026-01-02T02:00:00Z" in problem.reason
        if end == "unschedule":
            await node.tasks.unschedule("job", "a")
        else:
            await node.tasks.schedule("job", ["up"], id="a", cron="0 2 * * fri")
            await cluster.skip("5d")
        await cluster.advance(5)
        assert not await node.problems.ls()


@virtual
async def test_the_failed_run_of_a_declared_schedule_outlives_keep():
    app = fdn.App()

    @app.task(cron="0 2 * * fri")
    async def weekly() -> None:
        raise OSError("down")

    async with Cluster(1, app=app) as cluster:
        for _ in range(4):
            await cluster.skip("1d")
        assert [it.id for it in await cluster[0].problems.ls()] == ["task_schedule_failed:weekly"]


@pytest.mark.parametrize(
    ("schedule", "concurrency", "is_noted"), [("@daily", 0, True), ("@daily", 1, False), ("", 0, False)]
)
def test_a_manual_run_of_a_scheduled_task_gets_a_note(schedule, concurrency, is_noted, capsys):
    client = mock.Mock()
    client.tasks.counts.return_value = [
        fdn.TaskCounts(name="job", nodes=["n1"], schedule=schedule, concurrency=concurrency)
    ]
    note_if_no_node(client, "job", may_overlap=True)
    assert ("may overlap" in capsys.readouterr().err) == is_noted


@pytest.mark.parametrize("options", [{}, {"unique": True}])
@pytest.mark.parametrize("kind", ["declared", "stored", "deleted"])
@virtual
async def test_runs_that_are_retried_by_hand_take_turns(kind, options):
    app, is_down = fdn.App(), True

    @app.task(**options, **({"every": 10} if kind == "declared" else {}))
    async def job(task: fdn.TaskContext) -> None:
        if is_down:
            raise OSError("down")
        runs.append(task.id)
        await asyncio.sleep(4)
        runs.append(task.id)

    async with Cluster(1, app=app) as cluster:
        tasks = cluster[0].tasks
        if kind != "declared":
            await tasks.schedule(job, id="ann", every=10)
        await cluster.advance(45)
        failed, is_down = sorted(it.id for it in await tasks.list("job", state="failed")), False
        while not runs:
            await cluster.advance(1)
        if kind == "deleted":
            await tasks.unschedule(job, "ann")
        assert await tasks.retry_all("job") == len(failed) == 4
        await tasks.retry(failed[2], "job")
        await tasks.cancel(failed[1], "job")
        await cluster.advance(30)
    assert runs[:8:2] == runs[1:8:2] == [runs[0], failed[0], *failed[2:]]
    assert bool(runs[8:]) == (kind != "deleted")
