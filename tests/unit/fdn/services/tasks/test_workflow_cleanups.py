"""A workflow's code does not notice its unloading: its clean-up runs, its timers fire, and its locks hold."""

import asyncio
import contextlib
import dataclasses
import functools
import textwrap
from typing import Any

import anyio
import pytest

import fdn
from fdn.services.workflows import timer_replay
from fdn.services.workflows.history_check import check_history, read_export
from fdn.testing import Cluster, replay, virtual

UNCACHED = {"tasks": {"cache_bytes_max": 0}}
effects: list[Any] = []


@pytest.fixture(autouse=True)
def _no_effects():
    effects.clear()


async def do(what: Any, seconds: float = 0) -> Any:
    await asyncio.sleep(seconds)
    effects.append(what)
    if what == "fail":
        raise OSError(what)
    return what


async def undo(what: str) -> None:
    effects.append(f"-{what}")


async def pause() -> None:
    await asyncio.sleep(1)


def app_of(source: str, timeout: str | None = None, **names: Any) -> fdn.App:
    app, names = fdn.App("shop"), globals() | {"anyio": anyio, "contextlib": contextlib, "functools": functools} | names
    source = f"step = lambda *args, **options: flow.step(do, *args, **options)\n{textwrap.dedent(source)}"
    exec(f"async def order(flow: fdn.Flow, node: fdn.Node):\n{textwrap.indent(source, '    ')}", names)  # noqa: S102
    app.workflow(timeout=timeout)(names["order"])
    app.task(do)
    app.service("pause")(pause)
    return app


GUARDED = "try: {}\nfinally: await step('stop'); await flow.sleep(5); await flow.child(do, 'bill')"
STAGGERED = "async def job(n):\n try: await flow.sleep(99)\n finally: await step(n, n); await step(-n)"
CLEANED = ["stop", "bill"]


@pytest.mark.parametrize("how", ["cancelled", "failed"])
@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (GUARDED.format("await step('slow', 99)"), CLEANED),
        (GUARDED.format("await asyncio.sleep(99)"), CLEANED),
        ("await node.call('pause')\n" + GUARDED.format("await step('slow', 99)"), CLEANED),
        ("await step(1); await node.call('pause')\n" + GUARDED.format("await step('slow', 99)"), [1, *CLEANED]),
        (GUARDED.format("await step('late', 12, undo=undo)"), ["late", *CLEANED, "-late"]),
        ("try: await step('work')\nfinally: await step('stop'); await step('free', 12)", ["work", "stop", "free"]),
        (GUARDED.format("await asyncio.shield(step('slow', 20))"), [*CLEANED, "slow"]),
        ("await step('rent', undo=undo)\n" + GUARDED.format("await flow.signal('go')"), ["rent", *CLEANED, "-rent"]),
        ("with contextlib.suppress(asyncio.CancelledError): await flow.sleep(99)\nawait step('stop')", ["stop"]),
        ("while True:\n with contextlib.suppress(BaseException): await flow.sleep(99); await step('pay')", []),
        (
            f"{STAGGERED}\nawait asyncio.gather(job(1), job(3))",
            [1, -1, 3, -3],
        ),
    ],
)
@virtual
async def test_a_cancellation_and_a_timeout_run_the_cleanup_and_then_the_undos(source, expected, how):
    app = app_of(source, "10s" if how == "failed" else None)
    async with Cluster(1, app=app, parts=UNCACHED) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(3)
        if how == "cancelled":
            await run.cancel()
        await cluster.advance(40)
        assert (await run.status(), effects) == (how, expected)


@virtual
async def test_a_cancellation_runs_the_cleanup_behind_an_added_step():
    source = "await step('rent')\ntry: await flow.signal('go')\nfinally: await step('stop')"
    async with Cluster(1) as cluster:
        old = await cluster.start("old", app_of(source), stateless=True)
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await old.stop()
        await run.cancel()
        await cluster.start("new", app_of(f"await flow.step(undo, 'added')\n{source}"), stateless=True)
        await cluster.advance(3)
        assert (await run.status(), effects) == ("cancelled", ["rent", "-added", "stop"])


RENTED = "try: await step('rent'); {}\nfinally: await step('stop')"
QUOTE = "await flow.step(functools.partial(do, {}))\n"


@pytest.mark.parametrize(
    ("before", "after", "wait"),
    [
        ("await step(1)\n", "await flow.step(undo, 1)\n", "await step('slow', 99)"),
        (QUOTE.format(1) + QUOTE.format(2), QUOTE.format(2) + QUOTE.format(1), "await flow.signal('go')"),
        (
            QUOTE.format(1) + QUOTE.format(2),
            f"if {QUOTE.format(2)[:-1]} != 2: await flow.sleep(99)\n",
            "await step(3, 99)",
        ),
        ("await step(1)\n", "(await flow.step(undo, 1)).real\n", "await flow.signal('go')"),
    ],
    ids=["renamed", "swapped", "astray", "raising"],
)
@virtual
async def test_a_cancellation_parks_if_changed_code_would_miss_the_cleanup(before, after, wait):
    old_app, new_app = (app_of(it + RENTED.format(wait)) for it in (before, after))
    async with Cluster(1) as cluster:
        old = await cluster.start("old", old_app, stateless=True)
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await old.stop()
        await run.cancel()
        assert (await check_history(new_app.tasks["order"], read_export(await run.export()))).mismatch
        await cluster.start("new", new_app, stateless=True)
        await cluster.advance(3)
        assert ("parked" in (await run.info()).error, effects[-1]) == (True, "rent")
        await cluster.start("rescuer", old_app, stateless=True)
        await cluster.advance(3)
        assert (await run.status(), effects[-2:]) == ("cancelled", ["rent", "stop"])


@virtual
async def test_an_unawaited_step_does_not_hide_an_early_return():
    source = "asyncio.ensure_future(step('late', 1))\n{}await step('pay'); await flow.signal('go')"
    async with Cluster(1) as cluster:
        old = await cluster.start("old", app_of(source.format("")), stateless=True)
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await old.stop()
        await cluster.start("new", app_of(source.format("if flow: return\n")), stateless=True)
        await run.signal("other")
        await cluster.advance(3)
        assert "parked: the code ends before the step do" in (await run.info()).error


JOB = "async def job():\n try: {}\n finally: await step('stop', 1); await flow.sleep(5); await step('free')\n"
GROUP = "async def group():\n async with asyncio.TaskGroup() as it: it.create_task(job())\n"


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("asyncio.create_task(step('mail', 2))", ["mail"]),
        ("await asyncio.gather(asyncio.wait_for(step('slow', 99), 2), step('fail', 1))", ["fail"]),
        ("asyncio.create_task(step('fail', retries=1, backoff=5))", ["fail", "fail"]),
        ("async def beat():\n while True: await step('beat', 2)\nasyncio.create_task(beat())", ["beat"]),
        (JOB.format("await flow.sleep(99)") + "await flow.race(job(), flow.sleep(1))", ["stop", "free"]),
        (JOB.format("await asyncio.Event().wait()") + "it = asyncio.create_task(job())", ["stop", "free"]),
        (
            JOB.format("await flow.sleep(99)") + GROUP + "it = asyncio.create_task(group()); await step(1)",
            [1, "stop", "free"],
        ),
        (JOB.format("await step(1, 2)") + "await asyncio.gather(job(), step('fail'))", ["fail", 1, "stop", "free"]),
    ],
)
@virtual
async def test_the_end_awaits_unawaited_steps_and_the_cleanup_of_other_branches(source, expected):
    async with Cluster(1, app=app_of(source), parts=UNCACHED) as cluster:
        run = await cluster[0].submit("order")
        with contextlib.suppress(fdn.RemoteError):
            await run.result(30)
        assert effects == expected


@pytest.mark.parametrize(
    "line",
    [
        "return await asyncio.wait_for(flow.signal('go'), 60)",
        "async with asyncio.timeout(60): await step(1); return await flow.signal('go')",
        "with anyio.fail_after(60): return await flow.signal('go')",
        "it = asyncio.create_task(flow.signal('go')); it.get_loop().call_later(60, it.cancel); return await it",
        "return await asyncio.wait_for(step('slow', 999), 60)",
        "await asyncio.sleep(60)",
    ],
)
@virtual
async def test_a_timer_outlasts_an_outage_and_precedes_a_later_signal(line):
    app = app_of(f"with contextlib.suppress(TimeoutError, asyncio.CancelledError):\n {line}\nawait flow.signal('end')")
    async with Cluster(1) as cluster:
        worker = await cluster.start("worker", app, stateless=True, drain_timeout_s=1)
        run = await cluster[0].submit("order")
        await cluster.advance(3)
        await worker.stop()
        await cluster.skip("2m")
        await run.signal("go", "late")
        await cluster.start("worker")
        await cluster.advance(3)
        replay(app, await run.export())
        await run.signal("end")
        assert await run.result(3) is None


@virtual
async def test_timers_are_entries_only_once_every_node_reads_them(monkeypatch):
    monkeypatch.setattr("fdn.runtime.membership.identity.has_format", lambda *_: False)
    async with Cluster(1, app=app_of("await asyncio.wait_for(flow.signal('go'), 5)")) as cluster:
        run = await cluster[0].submit("order")
        with pytest.raises(fdn.RemoteError, match="TimeoutError"):
            await run.result(6)
        assert [it.name for it in await run.steps()] == ["go"]


@virtual
async def test_cancelled_steps_and_fired_timers_have_no_cap(monkeypatch):
    monkeypatch.setattr(timer_replay, "FIRED_TIMERS_MAX", 4)
    source = """
        for number in range(8):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(step(number, 9), 0.2)
        await flow.signal("go")
    """
    async with Cluster(1, app=app_of(source), parts=UNCACHED) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(3)
        await run.signal("go")
        await run.result(0.15)
        assert not effects


@pytest.mark.parametrize(
    "lock", ["node.lock('device', timeout=99)", "node.semaphore('devices', 1, timeout=99)", "LOCK"]
)
@virtual
async def test_a_lock_excludes_other_workflows_during_a_wait(lock):
    source = f"async with {lock}: await step('in'); await flow.sleep(5); await step('out')"
    async with Cluster(1, app=app_of(source, LOCK=asyncio.Lock()), parts=UNCACHED) as cluster:
        for run in [await cluster[0].submit("order") for _ in range(3)]:
            await run.result(30)
        assert effects == ["in", "out"] * 3


@pytest.mark.parametrize("timeout", [None, "5s"])
@virtual
async def test_a_cancellation_keeps_the_lock_until_the_cleanup_has_ended(timeout):
    source = "async with node.lock('device'):\n try: await flow.signal('go')\n finally: await step('stop', 1)"
    async with Cluster(1, app=app_of(source, timeout)) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        if timeout is None:
            await run.cancel()
        async with cluster[0].lock("device", timeout=20):
            assert effects == ["stop"]
        with pytest.raises(fdn.DeadlineExceeded if timeout else fdn.Cancelled):
            await run.result()


@virtual
async def test_a_branch_that_awaits_a_modules_event_keeps_its_workflow_loaded():
    source = "async def see(): await events[1].wait()\nreturn await flow.race(see(), flow.signal('never'))"
    async with Cluster(1, app=app_of(source, events=(events := {1: asyncio.Event()}))) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(5)
        events[1].set()
        assert await run.result(1) == [0, None]


@dataclasses.dataclass
class Refund:
    cents: int = 0


@virtual
async def test_a_signal_of_another_type_is_skipped_and_one_with_a_lost_field_parks():
    source = "await step(await flow.signal('count', type=int)); await flow.signal('refund', type=Refund)"
    async with Cluster(1, app=app_of(source), parts=UNCACHED) as cluster:
        run = await cluster[0].submit("order")
        for name, value in [("count", "five"), ("count", 5), ("refund", {"amount": 500})]:
            await run.signal(name, value)
            await cluster.advance(1)
        assert (effects, "parked: in the signal refund" in (await run.info()).error) == ([5], True)


@pytest.mark.parametrize("lock", ["node.lock('device')", "node.semaphore('devices', 1)"])
@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("jobs", ["await asyncio.gather(job(), job())", "await job(); await job()"])
@virtual
async def test_a_replay_does_not_wait_for_a_lock_whose_block_has_ended(lock, is_cancelled, jobs):
    source = f"""
        async def job():
            async with {lock}: await step('in'); await node.kv.put('a', b''); await step('in')
        {jobs}
        try: await flow.signal('go')
        finally: await step('stop')
    """
    async with Cluster(1, app=app_of(source), parts=UNCACHED) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(3)
        async with eval(lock, {"node": cluster[0]}):  # noqa: S307
            await (run.cancel() if is_cancelled else run.signal("go"))
            await cluster.advance(2)
            assert (await run.status(), effects) == (
                "cancelled" if is_cancelled else "succeeded",
                ["in"] * 4 + ["stop"],
            )


@pytest.mark.parametrize("child", ["tree", "branch"])
@virtual
async def test_a_workflows_descendants_of_its_own_name_use_its_share_of_concurrency(child):
    app, running = fdn.App("shop"), list[int]()

    async def work() -> None:
        running.append(1)
        await do(len(running), 1)
        running.pop()

    @app.workflow(concurrency=2)
    async def tree(depth: int, flow: fdn.Flow) -> int:
        await flow.step(work)
        return 1 + sum(await asyncio.gather(*(flow.child(child, depth - 1) for _ in range(3 * bool(depth)))))

    @app.workflow(concurrency=1)
    async def branch(depth: int, flow: fdn.Flow) -> int:
        return await flow.child(tree, depth)

    async with Cluster(1, app=app) as cluster:
        runs = [await cluster[0].submit("tree", 2) for _ in range(5)]
        assert ([await it.result(99) for it in runs], max(effects)) == ([13] * 5, 2)


@pytest.mark.parametrize("remedy", [{"force": True}, {"step": "read"}, None])
@virtual
async def test_a_workflow_parks_before_it_acts_on_what_it_read_under_a_lost_hold(remedy):
    source = """
        async with node.lock('device', timeout=99):
            await step('read', name='read')
            try: await flow.sleep(8); await step('write')
            except asyncio.CancelledError: await step('stop')
    """
    async with Cluster(1) as cluster:
        worker = await cluster.start("worker", app_of(source), stateless=True, drain_timeout_s=1)
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await worker.stop()
        await cluster.start("worker")
        await cluster.advance(1 if remedy is None else 20)
        if remedy is None:
            await run.cancel()
        else:
            assert ("was lost" in (await run.info()).error, effects) == (True, ["read"])
            await (run.retry if "step" in remedy else run.resume)(**remedy)
        await cluster.advance(20)
        assert effects == ["read"] * (1 + ("step" in (remedy or ()))) + ["write" if remedy else "stop"]


@pytest.mark.parametrize("timeout", [None, "3s"])
@pytest.mark.parametrize("wait", ["flow.sleep(8)", "step('slow', 8)"])
@virtual
async def test_a_cancellation_keeps_a_modules_lock_until_the_cleanup_has_ended(wait, timeout):
    source = f"async with LOCK:\n try: await {wait}\n finally: await step('stop', 1)"
    async with Cluster(1, app=app_of(source, timeout, LOCK=(lock := asyncio.Lock()))) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        rival = asyncio.create_task(lock.acquire())
        if timeout is None:
            await run.cancel()
        await asyncio.wait_for(rival, 5)
        assert effects == ["stop"]
        lock.release()


@pytest.mark.parametrize(
    ("cleanup", "expected"),
    [
        ("await step('stop'); await flow.sleep(10); await step('free')", ["stop", "free"]),
        ("await step('fail', retries=1, backoff=20)", ["fail", "fail"]),
    ],
)
@virtual
async def test_a_cancellation_lets_a_finally_block_finish_its_sleep_and_its_backoff(cleanup, expected):
    async with Cluster(1, app=app_of(f"try: await step('work')\nfinally: {cleanup}")) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await run.cancel()
        await cluster.advance(40)
        assert (await run.status(), effects) == ("cancelled", ["work", *expected])


@pytest.mark.parametrize("parts", [{}, UNCACHED])
@virtual
async def test_a_cancelled_parent_cleans_up_after_its_child(parts):
    app = app_of("try: await flow.child('mount')\nfinally: await step('delete')")

    @app.workflow
    async def mount(flow: fdn.Flow) -> None:
        try:
            await flow.signal("never")
        finally:
            await flow.step(do, "unmount", 5)

    async with Cluster(1, app=app, parts=parts) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(3)
        await run.cancel()
        await cluster.advance(3)
        assert await run.status() == "scheduled"
        await cluster.advance(5)
        assert (await run.status(), effects) == ("cancelled", ["unmount", "delete"])


@pytest.mark.parametrize("parts", [{}, UNCACHED])
@virtual
async def test_a_replay_cancels_a_stray_branch_at_the_same_step_as_the_first_run(parts):
    source = """
        async def stray():
            try: await step('first', 2); await step('not cancelled')
            except asyncio.CancelledError: pass
            else: return
            await step("late")
            await step("fail", retries=1, backoff=5)
        it = asyncio.create_task(stray())
        await step('main', 1)
    """
    async with Cluster(1, app=app_of(source), parts=parts) as cluster:
        await (await cluster[0].submit("order")).result(30)
        assert effects == ["main", "first", "late", "fail", "fail"]


@virtual
async def test_a_replay_takes_the_lock_if_an_ended_block_needs_the_real_hold():
    source = """
        async with node.lock("a") as hold: await node.kv.put("b", b"", guard=hold); await step(1)
        await flow.sleep(5)
    """
    async with Cluster(1, app=app_of(source), parts=UNCACHED) as cluster:
        await (await cluster[0].submit("order")).result(20)
        assert effects == [1]


@virtual
async def test_a_retry_parks_before_it_acts_on_what_it_read_under_its_former_hold():
    async with Cluster(1, app=app_of("async with node.lock('a'): await step('read'); await step('fail')")) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await run.retry()
        await cluster.advance(2)
        assert ("was lost" in (await run.info()).error, effects) == (True, ["read", "fail"])


@pytest.mark.parametrize("is_forced", [False, True])
@pytest.mark.parametrize("defect", ["arguments", "error"])
@virtual
async def test_a_cancellation_parks_if_the_function_cannot_reach_its_history(defect, is_forced):
    async def fitting(size: int, flow: fdn.Flow) -> None:
        await flow.step(do, "rent", undo=undo)
        try:
            await flow.signal("go")
        finally:
            await flow.step(do, "stop")

    async def arguments(size: str, flow: fdn.Flow) -> None: ...

    async def error(size: int, flow: fdn.Flow) -> None:
        raise KeyError(size)

    old_app, new_app = fdn.App(), fdn.App()
    old_app.workflow(name="order")(fitting)
    new_app.workflow(name="order")(arguments if defect == "arguments" else error)
    async with Cluster(1) as cluster:
        old = await cluster.start("old", old_app, stateless=True)
        run = await cluster[0].submit("order", 1)
        await cluster.advance(2)
        await old.stop()
        await run.cancel()
        await cluster.start("new", new_app, stateless=True)
        await cluster.advance(3)
        assert ("parked" in (await run.info()).error, effects) == (True, ["rent"])
        await (run.resume(force=True) if is_forced else cluster.start("rescuer", old_app, stateless=True))
        await cluster.advance(3)
        assert (await run.status(), effects) == ("cancelled", ["rent", *["stop"] * (not is_forced), "-rent"])


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("wait", ["flow.signal('go')", "step('slow', 999)"])
@pytest.mark.parametrize("how", ["cancelled", "limited"])
@virtual
async def test_a_rival_that_holds_the_lock_after_a_restart_makes_no_workflow_skip_its_cleanup(how, wait):
    source = f"""
        async with asyncio.timeout({60 if how == "limited" else None}), node.lock('device'):
            try: await {wait}
            finally: await step('stop')
    """
    async with Cluster(1) as cluster:
        worker = await cluster.start("worker", app_of(source), stateless=True, drain_timeout_s=1)
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await worker.stop()
        async with cluster[0].lock("device"):
            await cluster.start("worker")
            if how == "cancelled":
                await run.cancel()
            await cluster.advance(320)
            assert await run.status() == ("scheduled" if how == "cancelled" else "running")
        if how == "cancelled":
            await run.resume()
        await cluster.advance(70)
        assert (await run.status(), effects) == ("cancelled" if how == "cancelled" else "failed", ["stop"])
