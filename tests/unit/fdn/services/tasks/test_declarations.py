"""What holds when several nodes or workers declare one task: its origin, schedule, limits and unique key."""

import asyncio
import contextlib
import itertools
import runpy
import time

import pytest

import fdn
from fdn.declarations import shared_tasks
from fdn.services.tasks import part
from fdn.services.tasks.records import QueuePolicy
from fdn.services.tasks.schedules import first_due
from fdn.testing import Cluster, virtual
from fdn.workers.pool import WorkerPool


def version(app_name="jobs", module="jobs", ran=None, has_size=False, **options):
    async def job(page: int = 0) -> None:
        (ran if ran is not None else []).append(app_name)

    async def with_size(page: int = 0, size: int = 0) -> None: ...

    function = with_size if has_size else job
    function.__module__, function.__name__ = module, "job"
    made = fdn.App(app_name)
    made.task(**options)(function)
    return made


async def run_on(cluster, place, app):
    """Start a node or a client's worker, and return the function that stops it."""
    if place == "node":
        return (await cluster.start("", app, stateless=True, data_dir="")).stop
    return (await cluster.client(0).work(app.tasks["job"].function)).withdraw


places = pytest.mark.parametrize("places", list(itertools.product(["node", "client"], repeat=2)), ids="-".join)


@places
@pytest.mark.parametrize(
    ("first", "second", "options", "is_refused"),
    [
        (("carts", "carts"), ("accounts", "accounts"), {}, True),
        (("app", "carts"), ("app", "accounts"), {}, True),
        (("app", "carts"), ("app", "accounts"), {"name": "job"}, False),
        (("shop", "carts"), ("shop", "moved"), {}, False),
        (("shop", "carts"), ("renamed", "carts"), {}, False),
    ],
    ids=str,
)
@virtual
async def test_a_default_name_has_one_running_origin(first, second, options, is_refused, places):
    async with Cluster(1) as cluster:
        stop = await run_on(cluster, places[0], version(*first))
        await cluster.advance(2)
        with pytest.raises(fdn.ConfigError, match="name=") if is_refused else contextlib.nullcontext():
            await run_on(cluster, places[1], version(*second, **options))
        await stop()
        await cluster.advance(2)
        await run_on(cluster, places[1], version(*second, **options))


@pytest.mark.parametrize("decorator", ["app.task", "app.every(3, singleton=True)", "app.child", "fdn.shared_task"])
@pytest.mark.parametrize(
    ("names", "bodies", "differ"),
    [
        (("billing", "shop"), "12", True),
        (("shop", "renamed"), "11", False),
        (("shop", "shop"), "12", False),
        (("app", "app"), "12", False),
    ],
    ids=str,
)
@virtual
async def test_modules_of_one_name_conflict_if_apps_and_sources_differ(
    decorator, names, bodies, differ, tmp_path, monkeypatch
):
    async with Cluster(1) as cluster:
        for number, (name, body) in enumerate(zip(names, bodies, strict=True)):
            monkeypatch.setattr(shared_tasks, "tasks", {})
            file, app = tmp_path / f"{number}.py", fdn.App(name)
            file.write_text(f"@{decorator}\nasync def cleanup(): await asyncio.sleep({body})\n")
            runpy.run_path(str(file), {"app": app, "fdn": fdn, "asyncio": asyncio}, "tasks")
            is_refused = number and differ and decorator != "fdn.shared_task"
            with pytest.raises(fdn.ConfigError, match="name=") if is_refused else contextlib.nullcontext():
                await run_on(cluster, "node", app)
            await cluster.advance(2)


@pytest.mark.parametrize("place", ["node", "client"])
@virtual
async def test_another_app_gets_no_stored_task_of_a_default_name_while_its_worker_is_down(place):
    ran = []
    async with Cluster(2) as cluster:
        stop = await run_on(cluster, place, version("carts", "carts", ran))
        run = await cluster[0].submit("job", after=20)
        await cluster.advance(2)
        await stop()
        await cluster.advance(30)
        with pytest.raises(fdn.ConfigError, match="name="):
            await run_on(cluster, place, version("accounts", "accounts", ran))
        await run_on(cluster, place, version("renamed", "moved", ran, name="job"))
        await run.result(10)
        assert ran == ["renamed"]


@virtual
async def test_a_conflicting_node_whose_check_got_no_reply_takes_no_task(monkeypatch):
    monkeypatch.setattr(part, "_ORIGIN_CHECK_S", 0)
    ran = []
    async with Cluster(1, app=version("carts", "carts", ran)) as cluster:
        await cluster.advance(2)
        await run_on(cluster, "node", version("accounts", "accounts", ran))
        await cluster[0].tasks.submit_many("job", [()] * 50)
        await cluster.advance(10)
        assert ran == ["carts"] * 50
        assert "task_node_refused" in [it.kind for it in await cluster[0].problems.ls()]


@places
@virtual
async def test_the_schedule_and_the_strictest_limits_hold_while_their_declarer_runs(places):
    async def options():
        await cluster.advance(8)
        (counts,) = await cluster[0].tasks.counts("job")
        return counts.concurrency, counts.rate, counts.schedule, counts.keep_s

    async with Cluster(1) as cluster:
        stop = await run_on(cluster, places[0], version(concurrency=1, rate="9/s", every="1m"))
        await cluster.advance(2)
        await run_on(cluster, places[1], version(concurrency=5, rate="2/s", keep=60))
        assert await options() == (1, "2/s", "every 60s", 60)
        await stop()
        assert await options() == (5, "2/s", "", 60)


@virtual
async def test_a_schedule_keeps_its_time_while_its_only_node_restarts():
    ran = []
    async with Cluster(1, app=version(ran=ran)) as cluster:
        for _ in range(3):
            stop = await run_on(cluster, "node", version(ran=ran, every="1m"))
            await cluster.advance(40)
            await stop()
            await cluster.advance(3)
    assert len(ran) == 2


@virtual
async def test_a_younger_app_raises_a_shared_rate_only_after_the_older_has_stopped():
    ran = []
    async with Cluster(1) as cluster:
        stop = await run_on(cluster, "node", version(rate="1/s", shared="gateway"))
        await cluster.advance(2)
        await run_on(cluster, "node", version(ran=ran, name="other", rate="50/s", shared="gateway"))
        await cluster[0].tasks.submit_many("other", [()] * 50)
        await cluster.advance(5)
        assert len(ran) <= 6
        await stop()
        await cluster.advance(5)
        assert len(ran) == 50


@pytest.mark.parametrize("is_stored", [False, True])
@virtual
async def test_a_run_that_waits_for_the_last_one_survives_a_change_of_the_times(is_stored):
    async with Cluster(1) as cluster:
        tasks = cluster[0].tasks
        for period in ("1m", "1d"):
            jobs = fdn.App("jobs")

            @jobs.task(every=None if is_stored else period, retries=1, backoff="1h")
            async def job() -> None:
                raise OSError

            stop = await run_on(cluster, "node", jobs)
            if is_stored:
                await tasks.schedule(job, id="nightly", every=period)
            await cluster.advance(130)
            await stop()
        (waiting,) = await tasks.list("job")
        await tasks.cancel(waiting.id)
        await cluster.advance(1)
        assert len(await tasks.list("job")) == 2


@pytest.mark.parametrize(
    ("old", "new", "stored"),
    [
        ({"unique": True}, {"unique": True, "has_size": True}, [(1,)]),
        ({"unique": True, "has_size": True}, {"unique": "page", "has_size": True}, [(1, 1), (1, 2)]),
        ({"unique": "page", "has_size": True}, {"unique": True, "has_size": True}, [(1, 0)]),
        ({"unique": True}, {"unique": "header:tenant"}, [(1,)]),
    ],
    ids=str,
)
@virtual
async def test_unfinished_tasks_follow_a_changed_unique_key(old, new, stored):
    async with Cluster(1) as cluster:
        tasks = cluster[0].tasks
        stop = await run_on(cluster, "node", version(**old))
        await cluster.advance(1)
        ids = await tasks.submit_many("job", stored, after=60)
        literal = await tasks.submit("job", (1,), after=60, unique="a" * 32)
        await stop()
        await run_on(cluster, "node", app := version(**new))
        await cluster.advance(1)
        for target in ("job", app.tasks["job"].function):
            assert (await tasks.submit(target, (1,), after=60)).id == ids[-1]
        assert (await tasks.submit("job", (2,), after=60, unique="a" * 32)).id == literal.id
        await cluster.advance(70)
        assert [it.state for it in await tasks.list("job")] == ["succeeded"] * (len(stored) + 1)


@pytest.mark.parametrize("wait", ["sleep", "retry", "signal"])
@pytest.mark.parametrize("concurrency", [1, 2])
@virtual
async def test_a_waiting_workflow_keeps_its_share_of_the_concurrency(wait, concurrency):
    ops, changes = fdn.App("ops"), []

    async def count(change: int) -> None:
        changes.append(change)

    async def flaky(task: fdn.TaskContext) -> None:
        if task.attempt == 1:
            raise fdn.RetryAfter(100)

    @ops.workflow(concurrency=concurrency)
    async def deploy(flow: fdn.Flow) -> None:
        await flow.step(count, 1)
        if wait == "retry":
            await flow.step(flaky, retries=1)
        else:
            with contextlib.suppress(fdn.DeadlineExceeded):
                await (flow.sleep(100) if wait == "sleep" else flow.signal("go", timeout=100))
        await flow.step(count, -1)

    async with Cluster(1, app=ops) as cluster:
        for run in [await cluster[0].submit(deploy) for _ in range(3)]:
            await run.result(timeout=400)
        assert [(it.concurrency, it.per) for it in await cluster[0].tasks.counts()] == [(concurrency, "")]
    assert max(itertools.accumulate(changes)) == concurrency


@virtual
async def test_a_workflow_that_waits_gets_its_share_of_a_new_limit():
    async def deploy(flow: fdn.Flow) -> None:
        await flow.signal("go")

    runs = []
    async with Cluster(1) as cluster:
        for concurrency in (None, 1):
            ops = fdn.App("ops")
            ops.workflow(concurrency=concurrency)(deploy)
            stop = await run_on(cluster, "node", ops)
            await cluster.advance(1)
            runs += [await cluster[0].submit(deploy) for _ in range(2)]
            await cluster.advance(5)
            await stop()
        await run_on(cluster, "node", ops)
        assert [await it.status() for it in runs] == ["scheduled", "scheduled", "waiting", "waiting"]
        for run in runs:
            await run.signal("go")
            await run.result(10)


def start_time() -> float:
    return time.monotonic()


@pytest.mark.parametrize("options", [{"processes": 3}, {"processes": 2, "recycle_after": 1}, {"processes": "0..2"}])
@virtual
async def test_a_task_with_a_rate_is_granted_only_to_a_started_process(options, monkeypatch):
    start, take, had_worker = WorkerPool._start_worker, WorkerPool._take_worker, []

    async def start_slowly(pool, function):
        await asyncio.sleep(1)
        return await start(pool, function)

    async def take_and_note(pool, holding):
        had_worker.append(bool(pool._idle))
        return await take(pool, holding)

    monkeypatch.setattr(WorkerPool, "_start_worker", start_slowly)
    monkeypatch.setattr(WorkerPool, "_take_worker", take_and_note)
    app = fdn.App()
    paced = app.task(rate="10/s", **options)(start_time)
    async with Cluster(1, app=app) as cluster:
        for run in [await cluster[0].submit(paced) for _ in range(5)]:
            await run.result(60)
    assert had_worker == [True] * 5


@pytest.mark.parametrize("cron", ["*/90 * * * *", "0 */36 * * *", "0-59/90 * * * *", "0 0 */45 * *"])
def test_a_step_beyond_its_field_is_refused_unless_it_is_stored(cron):
    with pytest.raises(fdn.ConfigError, match="write a period"):
        version(cron=cron)
    with pytest.raises(fdn.ConfigError, match="write a period"):
        fdn.App().every(cron=cron)(start_time)
    assert first_due(QueuePolicy(cron=cron), 1.8e9) > 1.8e9


@virtual
async def test_a_method_is_no_task():
    app = fdn.App()
    with pytest.raises(fdn.ConfigError, match="is a method"):

        class Refused:
            @app.task
            def add(self, x: int) -> None: ...

    class Calculator:
        @staticmethod
        @app.task
        async def double(x: int) -> int:
            return 2 * x

        @app.task
        async def total(this, x: int) -> None: ...  # noqa: N805

    async with Cluster(1, app=app) as cluster:
        assert await (await cluster[0].submit(Calculator().double, 2)).result(10) == 4
        with pytest.raises(fdn.BadRequest, match="bound method"):
            await cluster[0].submit(Calculator().total, 1, 2)


@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_submission_of_another_apps_function_with_this_default_name_is_refused(is_client):
    ran = []
    async with Cluster(1) as cluster:
        submit = (cluster.client() if is_client else cluster[0]).submit
        carts, accounts = (version(it, it, ran) for it in ("carts", "accounts"))
        run = await submit(carts.tasks["job"].function)
        with pytest.raises(fdn.ConfigError, match="name="):
            await run_on(cluster, "node", accounts)
        for _ in ("stored", "running"):
            with pytest.raises(fdn.BadRequest, match="name="):
                await submit(accounts.tasks["job"].function)
            await run_on(cluster, "node", carts)
            await run.result(10)
        for app in (version("carts", "moved"), version("accounts", "accounts", name="job")):
            await (await submit(app.tasks["job"].function)).result(10)
        assert ran == ["carts"] * 3


@pytest.mark.parametrize("function", [lambda a, **rest: rest, lambda a, id=0: {"id": id}])
@virtual
async def test_a_submission_by_name_withholds_no_keyword_from_the_function(function):
    app = fdn.App()
    app.task(name="job")(function)

    @app.actor("clerk")
    class Clerk:
        state: int
        me: fdn.ActorContext

        def order(self) -> str:
            return self.me.submit("job", 1, id="of-actor")

    async with Cluster(1, app=app) as cluster:
        client = cluster.client()
        await cluster.advance(2)
        with pytest.raises(fdn.BadRequest, match="kwargs="):
            await client.submit("job", 1, id=7)
        assert await (await client.submit("job", 1, id=8, kwargs={"id": 7})).result(10) == {"id": 7}
        task_id = await client.actor(Clerk, "a").order()
        await cluster.advance(2)
        assert [(it.id, it.state) for it in await client.tasks.list("job") if it.id != "8"] == [(task_id, "failed")]
