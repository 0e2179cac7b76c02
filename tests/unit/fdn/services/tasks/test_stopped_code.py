"""What a drain, a cancellation, a revocation or a timeout does to the running code of tasks, steps and actors."""

import asyncio
import contextlib
import fcntl
import subprocess
import sys
import threading
from typing import Any

import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, until, virtual

effects: list[Any] = []


@pytest.fixture(autouse=True)
def _no_effects():
    effects.clear()


async def do(what: Any, seconds: float = 0) -> Any:
    effects.append(what)
    await asyncio.sleep(seconds)
    return what


async def undo(what: Any) -> None:
    await do(f"undo {what}")


class BlockedThread:
    """Work in `asyncio.to_thread` that ends only when the test says so."""

    def __init__(self) -> None:
        self._may_end = threading.Event()
        self._has_ended = threading.Event()

    async def run(self) -> None:
        with asyncio.get_running_loop().hold_clock(real_speed=True):
            await asyncio.to_thread(self._work)

    async def end(self) -> None:
        self._may_end.set()
        await asyncio.to_thread(self._has_ended.wait, 60)

    def _work(self) -> None:
        effects.append("begin")
        self._may_end.wait(60)
        effects.append("end")
        self._has_ended.set()


@pytest.mark.parametrize(("nodes", "is_parallel"), [(1, False), (1, True), (3, False)])
@virtual
async def test_an_orderly_stop_repeats_no_short_step(nodes, is_parallel):
    app = fdn.App()

    @app.workflow
    async def mails(flow: fdn.Flow) -> None:
        if is_parallel:  # the steps queue for the node's only slot
            await asyncio.gather(*(flow.step(do, it, 1.5) for it in range(12)))
        for number in range(0 if is_parallel else 12):
            await flow.step(do, number, 1.5)

    async with Cluster(nodes, app=app, parts={"tasks": {"concurrency": 1}}, drain_timeout_s=10) as cluster:
        run_id = (await cluster[0].submit(mails)).id
        await until(lambda: effects)
        holder = (await cluster[0].tasks.get(run_id)).node
        await cluster.stop(holder)
        await cluster.start(holder)
        await cluster[0].tasks.run(mails, run_id).result(100)
    assert effects == [*range(12)]


@virtual
async def test_the_only_node_with_the_code_finishes_a_short_workflow_in_its_drain():
    app = fdn.App()

    @app.workflow
    async def mails(flow: fdn.Flow) -> None:
        for number in range(3):
            await flow.step(do, number, 0.5)

    async with Cluster(1) as cluster:
        worker = await cluster.start("worker", app, stateless=True, drain_timeout_s=10)
        run_id = (await worker.submit(mails)).id
        await until(lambda: effects)
        await cluster.stop("worker")
        assert (effects, (await cluster[0].tasks.get(run_id)).state) == ([0, 1, 2], "succeeded")


@pytest.mark.parametrize("undo_s", [2, 40])
@virtual
async def test_a_cancellation_lets_a_running_undo_finish(undo_s):
    app = fdn.App()

    async def refund(what: str) -> None:
        await do("refund", undo_s)

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        await flow.step(do, "reserve", undo=undo)
        await flow.step(do, "charge", undo=refund)
        raise LookupError

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order)
        await until(lambda: "refund" in effects)
        await run.cancel()
        with pytest.raises(fdn.Cancelled):
            await run.result(100)
        assert (effects, (await run.info()).warnings) == (["reserve", "charge", "refund", "undo reserve"], [])


@pytest.mark.parametrize(("following", "state"), [("step", "cancelled"), ("child", "cancelled"), ("", "succeeded")])
@virtual
async def test_a_revoked_workflow_finishes_its_running_steps_and_begins_nothing(following, state):
    app = fdn.App()
    child = app.task(name="child")(lambda: effects.append("child"))

    async def slow() -> None:
        await asyncio.sleep(5)
        effects.append("slow")

    async def chain(flow: fdn.Flow) -> None:
        await flow.step(do, "first", 2, undo=undo)
        if following:
            await (flow.step(do, "second") if following == "step" else flow.child(child))

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        await asyncio.gather(chain(flow), flow.step(slow))

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order)
        await until(lambda: effects)
        await run._cancel_after_run()  # what `revoke()` calls from its thread
        await cluster.advance(10)
        assert (await run.status(), effects) == (state, ["first", "slow", *["undo first"] * bool(following)])


async def count_items() -> int:
    effects.append("begin")
    done = 0
    try:
        for _ in range(100):
            await asyncio.sleep(1 if len(effects) == 1 else 0)
            done += 1
    except asyncio.CancelledError:
        pass
    return done


@virtual
async def test_a_task_that_catches_the_cancellation_of_a_stop_runs_again():
    app = fdn.App()

    @app.task
    async def items() -> int:
        return await count_items()

    async with Cluster(1, app=app) as cluster:
        run_id = (await cluster[0].submit(items)).id
        await until(lambda: effects)
        await cluster.stop(0)
        await cluster.start(0)
        assert await cluster[0].tasks.run(items, run_id).result(60) == 100


@virtual
async def test_a_stop_ends_tasks_and_steps_before_the_lifespans_close_what_they_use():
    app = fdn.App()

    @app.lifespan
    async def database(node):
        yield
        await do("closed", 3)

    async def query() -> None:
        while "restarted" not in effects:
            assert "closed" not in effects
            await asyncio.sleep(1)

    @app.task
    async def plain() -> None:
        await query()

    @app.workflow
    async def durable(flow: fdn.Flow) -> None:
        await flow.step(query)

    async with Cluster(1, app=app) as cluster:
        ids = [(await cluster[0].submit(it)).id for it in (plain, durable)]
        await cluster.advance(1)
        await cluster.stop(0)
        effects.append("restarted")
        await cluster.start(0)
        await cluster.advance(15)
        assert [(await cluster[0].tasks.get(it)).state for it in ids] == ["succeeded"] * 2


@virtual
async def test_a_task_that_catches_the_cancellation_at_its_timeout_fails():
    app = fdn.App()

    @app.task(timeout=1)
    async def upload() -> str:
        work = asyncio.create_task(do("whole", 2))
        try:
            return await asyncio.shield(work)
        except asyncio.CancelledError:
            return await work

    async with Cluster(1, app=app) as cluster:
        with pytest.raises(fdn.DeadlineExceeded, match="has passed its timeout"):
            await (await cluster[0].submit(upload)).result(10)


@pytest.mark.parametrize("is_stream", [False, True])
@virtual
async def test_a_handler_that_catches_the_cancellation_at_its_timeout_fails(is_stream):
    async def total() -> int:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(2)
        return 0

    async def totals():
        yield await total()

    async with Cluster(1) as cluster:
        cluster[0].serve("total", totals if is_stream else total, handler_timeout=1)
        with pytest.raises(fdn.WorkerTimeout):
            await (anext(cluster[0].stream("total")) if is_stream else cluster[0].call("total"))


@virtual
async def test_an_actor_that_catches_the_cancellation_at_its_deadline_saves_no_change():
    app = fdn.App()

    @app.actor("account")
    class Account:
        state: list[str]

        async def move(self) -> None:
            self.state.append("debit")
            await count_items()

        def entries(self) -> list[str]:
            return self.state

    async with Cluster(1, app=app) as cluster:
        with pytest.raises(fdn.DeadlineExceeded):
            await cluster[0].actor(Account, "ann", timeout=5).move()
        assert (effects, await cluster[0].actor(Account, "ann").entries()) == (["begin"], [])


@virtual
async def test_a_retry_under_concurrency_waits_for_the_thread_of_an_async_task():
    app, thread = fdn.App(), BlockedThread()

    @app.task(concurrency=1, timeout=0.05, retries=1, backoff=0.1)
    async def export(task: fdn.TaskContext) -> None:
        await (thread.run() if task.attempt == 1 else do("retry"))

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(export)
        await cluster.advance(15)
        kinds = [it.kind for it in await cluster[0].problems.ls()]
        await thread.end()
        await run.result(1000)
    assert effects == ["begin", "end", "retry"]
    assert "thread_blocked" in kinds


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("rule", ["unique", "declared schedule", "stored schedule"])
@virtual
async def test_a_unique_key_and_a_schedule_wait_for_a_thread_that_outlives_its_timeout(rule, retries):
    app, thread = fdn.App(), BlockedThread()
    options = {"unique": {"unique": True}, "declared schedule": {"every": 2}}.get(rule, {})

    @app.task(timeout=0.05, retries=retries, backoff=0.1, **options)
    async def export() -> None:
        await (do("next") if effects else thread.run())

    async with Cluster(1, app=app) as cluster:
        if rule == "stored schedule":
            await cluster[0].tasks.schedule(export, id="ann", every=2)
        for _ in range(2):
            if rule == "unique":
                await cluster[0].submit(export)
            await cluster.advance(5)
        await thread.end()
        await until(lambda: "next" in effects)
    assert effects[:3] == ["begin", "end", "next"]


@pytest.mark.parametrize(("cause", "blocked_s"), [("timeout", 5), ("cancel", 5), ("timeout", 40)])
@virtual
async def test_undo_before_waits_for_the_thread_of_its_step_or_the_step_is_named(cause, blocked_s):
    app, thread = fdn.App(), BlockedThread()

    async def create() -> None:
        await thread.run()

    async def delete() -> None:
        await do("delete")

    @app.workflow
    async def machine(flow: fdn.Flow) -> None:
        await flow.step(create, timeout=0.05 if cause == "timeout" else None, undo_before=delete)

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(machine)
        await until(lambda: effects)
        if cause == "cancel":
            await run.cancel()
        await cluster.advance(blocked_s)
        await thread.end()
        await until(lambda: "delete" in effects)
        await cluster.advance(1)
        is_named = "step create may remain" in str((await run.info()).warnings)
    assert (effects[1:], is_named) == ((["end", "delete"], False) if blocked_s < 30 else (["delete", "end"], True))


@pytest.mark.parametrize(("has_thread", "is_handled"), [(True, True), (False, False), (False, True)])
@virtual
async def test_a_timed_out_step_with_an_undo_is_named_unless_it_has_stopped_and_is_handled(has_thread, is_handled):
    app, thread = fdn.App(), BlockedThread()

    async def create() -> None:
        await (thread.run() if has_thread else asyncio.sleep(5))

    @app.workflow
    async def machine(flow: fdn.Flow) -> None:
        try:
            await flow.step(create, timeout=0.05, undo=undo)
        except fdn.DeadlineExceeded:
            if not is_handled:
                raise

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(machine)
        await cluster.advance(5)
        if has_thread:
            await thread.end()
        assert ("step create may remain" in str((await run.info()).warnings)) == (has_thread or not is_handled)


@pytest.mark.parametrize("cause", ["cancel", "race", "stop"])
@virtual
async def test_a_step_sees_is_cancelled_before_its_clean_up(cause):
    app = fdn.App()

    async def poll(task: fdn.TaskContext) -> None:
        try:
            await do("begin", 100)
        finally:
            effects.append(task.is_cancelled)

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        await flow.race(flow.step(poll), flow.signal("go"))

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order)
        await until(lambda: effects)
        await {"cancel": run.cancel, "race": lambda: run.signal("go"), "stop": lambda: cluster.stop(0)}[cause]()
        await until(lambda: effects[1:])
        assert effects == ["begin", True]


@pytest.mark.parametrize(
    ("code", "stop_in_s", "state"), [(-15, 0, "succeeded"), (255, 0, "succeeded"), (1, 1, "failed")]
)
@virtual
async def test_a_subprocess_that_the_stop_signal_ends_fails_no_task_and_no_step(code, stop_in_s, state):
    app = fdn.App()

    async def convert(what: str) -> None:
        if effects.count(await do(what, 2)) == 1:
            effects.append("died")
            raise subprocess.CalledProcessError(code, "convert")

    @app.task
    async def plain() -> None:
        await convert("task")

    @app.workflow
    async def durable(flow: fdn.Flow) -> None:
        await flow.step(convert, "step")

    async with Cluster(1, app=app) as cluster:
        ids = [(await cluster[0].submit(it)).id for it in (plain, durable)]
        await until(lambda: "died" in effects)  # the node handles the signal last
        await asyncio.sleep(stop_in_s)
        await cluster.stop(0)
        await cluster.start(0)
        await cluster.advance(15)
        assert [(await cluster[0].tasks.get(it)).state for it in ids] == [state] * 2


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("is_async", [False, True])
def test_a_stop_kills_the_subprocesses_of_a_blocked_thread_and_spares_those_of_an_earlier_run(is_async, tmp_path):
    app, has_begun = fdn.App(), threading.Event()

    def convert(blocks: bool) -> None:
        if not blocks:
            effects.append(subprocess.Popen(["sleep", "60"]))
            subprocess.run(["sleep", "0.05"], check=True)  # /proc gives start times in ticks
            return
        with (tmp_path / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            effects.append(subprocess.Popen(["sh", "-c", "sleep 60; true"], stdin=lock))  # both hold the lock
        has_begun.set()
        effects[1].wait()

    async def on_loop(blocks: bool) -> None:
        await asyncio.to_thread(convert, blocks)

    task = app.task(name="convert", concurrency=1)(on_loop if is_async else convert)
    with fdn.sync.Node(app, data_dir=":temp:", drain_timeout_s=0.1) as node:
        node.submit(task, False).result(20)
        node.submit(task, True)
        assert has_begun.wait(20)
    with effects[0] as earlier, effects[1], (tmp_path / "lock").open() as lock:
        status = earlier.poll()
        earlier.kill()
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert status is None


@virtual
async def test_cancel_all_cancels_and_counts_each_workflow_once():
    app = fdn.App()

    async def refund(what: int) -> None:
        await do("refund", 1)

    @app.workflow
    async def order(number: int, flow: fdn.Flow) -> None:
        await flow.step(do, number, undo=refund)
        await flow.signal("never")

    async with Cluster(1, app=app) as cluster:
        await cluster[0].tasks.submit_many(order, [(it,) for it in range(3)])
        await cluster.advance(1)
        assert await cluster[0].tasks.cancel_all(order) == 3
        await cluster.advance(5)
        assert effects.count("refund") == 3
