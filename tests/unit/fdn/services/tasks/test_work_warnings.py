"""Each ignored option of stored work warns, and its innocent look-alike does not."""

import asyncio
import contextlib
import re

import pytest

import fdn
from fdn.testing import Cluster, virtual

FAR = 4e9
app = fdn.App("shop")


@app.task(priority=3, unique=["header:tenant"], expires="1h")
async def declared() -> None: ...


@app.task(per="user", ordered=True)
async def book(user: str) -> None: ...


@pytest.fixture
def warned(caplog):
    """Return the ids of the warnings since the last call."""

    def take():
        ids = re.findall(r"\[fdn warning (\w+)\]", caplog.text)
        caplog.clear()
        return " ".join(ids)

    return take


def refused(id):
    return pytest.raises(fdn.Error, match=f"strict refuses {id}") if id else contextlib.nullcontext()


PAIRS = [
    ({"id": 1, "after": "1d"}, {"id": 1, "after": "1d"}, ""),
    ({"id": 1, "at": FAR, "priority": 2, "unique": "a", "expires": 9}, {"id": 1, "at": FAR}, ""),
    ({"id": 1, "after": 1}, {"id": 1}, ""),
    ({"id": 1, "after": "1d"}, {"id": 1, "after": 1}, "task_id_reused"),
    ({"id": 1, "at": FAR}, {"id": 1}, "task_id_reused"),
    ({"id": 1}, {"id": 1, "at": FAR}, "task_id_reused"),
    ({"id": 1}, {"id": 1, "priority": 2}, "task_id_reused"),
    ({"id": 1}, {"id": 1, "unique": True}, "task_id_reused"),
    ({"id": 1, "unique": "a"}, {"id": 1, "unique": "b"}, "task_id_reused"),
    ({"id": 1, "expires": "1d"}, {"id": 1, "expires": "2d"}, "task_id_reused"),
    ({"id": 1}, {"id": 1, "debounce": 0}, "task_id_reused"),
    ({"unique": True, "after": "1d"}, {"unique": True, "after": "1d"}, ""),
    ({"unique": True, "after": "1d"}, {"unique": True, "debounce": 0}, ""),
    ({"unique": True, "after": "1d"}, {"unique": True}, "merge_ignores_option"),
    ({"unique": "a"}, {"unique": "a", "priority": 2}, "merge_ignores_option"),
    ({"debounce": 60}, {"debounce": 60, "priority": 2}, "merge_ignores_option"),
]


@pytest.mark.parametrize(
    ("face", "strict"), [("node", ""), ("client", ""), ("node", "node"), ("client", "client"), ("client", "node")]
)
@virtual
async def test_a_second_request_that_loses_something_warns_its_sender_or_is_refused(face, strict, warned):
    async with Cluster(1, app=app, strict=strict == "node") as cluster:
        tasks = (cluster[0] if face == "node" else cluster.client(strict=strict == "client")).tasks

        async def expect(id, request):
            with refused(strict and id):
                await request
            assert warned() == ("" if strict else id)

        for number, (first, _, _) in enumerate(PAIRS):
            await tasks.submit(f"t{number}", **first)
        await cluster.advance(2)
        for number, (_, second, id) in enumerate(PAIRS):
            await expect(id, tasks.submit(f"t{number}", **second))
        assert len(await tasks.list()) == len(PAIRS)

        run = await tasks.submit("order", id=7)
        for name, value, id in [
            ("paid", 1, ""),
            ("paid", 1, ""),
            ("sent", 1, "signal_id_reused"),
            ("paid", 2, "signal_id_reused"),
        ]:
            await expect(id, run.signal(name, value, id="order-7"))
        await run.cancel()
        await expect("task_id_reused", tasks.submit("order", id=7))
        await expect("priority_ignored", tasks.submit(book, ["ann"], priority=1))
        for target in ("declared", declared):
            await expect("", tasks.submit(target, id=1))
        together = [tasks.submit("batch", unique=True, after=it) for it in ("1d", 0)]
        await expect("merge_ignores_option", asyncio.gather(*together))
        notices = [it for it in await cluster[0].problems.ls() if it.kind == "code_warning"]
        assert bool(notices) == (face == "node" and not strict)


@virtual
async def test_a_node_warns_for_a_client_that_omits_accepts(warned):
    async with Cluster(1) as cluster, cluster.client(strict=True) as client:
        for after_s in (1000, 2000):
            submission = {"name": "remind", "tasks": [{"id": "1", "after_s": after_s}]}
            assert await client.call("fdn.task.submit", submission, channel="coordination") == ["1"]
    assert warned() == "task_id_reused"


@virtual
async def test_a_retry_after_the_expiry_warns_and_runs(warned):
    async with Cluster(1, strict=True) as cluster, cluster.client() as client:
        run = await client.tasks.submit("remind", id=1, expires=1)
        await cluster.advance(2)
        await client.tasks.submit("remind", id=1, expires=1)
        assert await run.retry()
    assert warned() == "expired_task_retried"


@pytest.mark.parametrize(
    ("options", "wait", "id"),
    [
        ({"concurrency": 1}, "sleep", "workflow_concurrency"),
        ({"concurrency": 1}, "retry", "workflow_concurrency"),
        ({"concurrency": 2}, "sleep", ""),
        ({"concurrency": 1, "per": "site"}, "sleep", ""),
        ({"concurrency": 1}, "step", "step_ignores_limits"),
    ],
    ids=str,
)
@virtual
async def test_a_workflow_that_passes_a_limit_warns(options, wait, id, warned):
    ops = fdn.App("ops")

    async def flaky(task: fdn.TaskContext) -> None:
        if task.attempt == 1:
            raise fdn.RetryAfter(1)

    @ops.workflow(**options)
    async def deploy(flow: fdn.Flow, site: str = "") -> None:
        if wait == "retry":
            await flow.step(flaky, retries=1, backoff="1h")
        else:
            await (flow.sleep(1) if wait == "sleep" else flow.step(book, "ann"))

    async with Cluster(1, app=ops, strict=True) as cluster:
        for _ in range(2):
            for run in [await cluster[0].submit(deploy) for _ in range(2)]:
                await run.result(timeout=10)
        if wait == "step":
            await cluster.advance(1)
            assert id in str((await run.info()).warnings)
    assert warned() == id


def version(has_size=False, **options):
    async def without_size(page: int = 0) -> None: ...

    async def with_size(page: int = 0, size: int = 0) -> None: ...

    made = fdn.App("jobs")
    made.task(name="job", **options)(with_size if has_size else without_size)
    return made


@pytest.mark.parametrize(
    ("old", "new", "stops", "id"),
    [
        ({"every": "1h"}, {}, "", "schedule_stopped"),
        ({}, {"every": "1h"}, "new", "schedule_stopped"),
        ({"every": "1h"}, {}, "old", ""),
        ({"every": "1h"}, {"every": "2h"}, "", ""),
        ({"unique": True}, {"unique": True, "has_size": True}, "old", "unique_key_changed"),
        ({"unique": "page"}, {"unique": "page", "has_size": True}, "old", ""),
    ],
    ids=str,
)
@virtual
async def test_a_rollout_that_loses_a_schedule_or_a_key_warns(old, new, stops, id, warned):
    async with Cluster(1) as cluster:
        await cluster[0].submit("job", after="1d")
        for name, options in {"old": old, "new": new}.items():
            await cluster.start(name, version(**options), stateless=True, data_dir="")
            await cluster.advance(3)
            if name == stops:
                await cluster.stop(name)
        await cluster.advance(1)
    assert warned() == id


@pytest.mark.parametrize(("outage_s", "id"), [(1, ""), (90, "due_run_dropped")])
@virtual
async def test_a_changed_timer_warns_of_its_overdue_run(outage_s, id, warned):
    async def sweep() -> None: ...

    async with Cluster(1) as cluster:
        for period in ("1m", "2m"):
            timed = fdn.App("timers")
            timed.every(period, singleton=True)(sweep)
            await cluster.start(f"n{period}", timed, stateless=True, data_dir="")
            await cluster.advance(2)
            await cluster.stop(f"n{period}")
            await cluster.skip(outage_s)
    assert warned() == id


@virtual
async def test_a_worker_that_stops_the_schedule_of_another_warns(warned):
    async with Cluster(1) as cluster:
        for options in ({"every": "1h"}, {}):
            await cluster.client().work(version(**options).tasks["job"].function)
            await cluster.advance(1)
    assert warned() == "schedule_stopped"
