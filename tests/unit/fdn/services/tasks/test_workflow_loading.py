"""A workflow beside the rest of its loop: foreign awaits, code that spins, and the cache of waiting workflows."""

import asyncio
from typing import Any

import pytest

import fdn
from fdn.services.tasks.decisions.workflow_store import WorkflowStore
from fdn.services.workflows import deterministic_scheduler
from fdn.services.workflows.history_check import HistoryVerdict, check_history, read_export
from fdn.testing import Cluster, virtual


async def same(value: Any) -> Any:
    return value


@virtual
async def test_a_body_may_await_calls_threads_and_a_modules_lock_and_leaves_the_loop_as_it_was():
    app, lock, before = fdn.App("shop"), asyncio.Lock(), set(vars(asyncio.get_running_loop()))
    app.task(same)

    @app.workflow
    async def order(number: int, flow: fdn.Flow, node: fdn.Node) -> list[Any]:
        async with lock:
            found = [await asyncio.to_thread(abs, number), await (await node.submit(same, 2)).result()]
            await asyncio.sleep(0.1)
            return [*found, await flow.signal("go")]

    async with Cluster(1, app=app) as cluster:
        runs = [await cluster[0].submit(order, -1) for _ in range(3)]
        await cluster.advance(5)
        assert ([await it.status() for it in runs], lock.locked()) == (["running"] * 3, True)
        for run in runs:
            await run.signal("go", 3)
        assert [await it.result(10) for it in runs] == [[1, 2, 3]] * 3
    assert "call_soon" not in set(vars(asyncio.get_running_loop())) - before


@virtual
async def test_code_that_spins_until_a_step_ends_gets_its_outcome(monkeypatch):
    monkeypatch.setattr(deterministic_scheduler, "_YIELDS_MAX", 500)
    app = fdn.App()

    @app.workflow
    async def order(flow: fdn.Flow) -> int:
        task = asyncio.create_task(flow.step(same, 7))
        while not task.done():  # noqa: ASYNC110
            await asyncio.sleep(0)
        return task.result()

    async with Cluster(1, app=app) as cluster:
        assert await (await cluster[0].submit(order)).result(10) == 7


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("settings", "expected"), [({}, 1), ({"cache_bytes_max": 0}, 21), ({"cache_idle_s": 0.1}, 21)])
@virtual
async def test_a_polling_workflow_is_replayed_only_without_the_cache(settings, expected):
    app, passes, states = fdn.App(), [], set()

    @app.workflow(slots=1)
    async def poll(flow: fdn.Flow, task: fdn.TaskContext) -> None:
        passes.append(flow.id)
        for number in range(20):
            await flow.sleep(0.5)
            task.progress(await flow.step(same, number))

    async with Cluster(1, app=app, parts={"tasks": settings}) as cluster:
        runs = [await cluster[0].submit(poll) for _ in range(2)]
        await cluster.advance(5.2)
        states = {await it.status() for it in runs}
        for run in runs:
            await run.result(6)
            assert (passes.count(run.id), (await run.info()).progress.done) == (expected, 19)
    assert states == {"scheduled"}


@virtual
async def test_a_loaded_workflow_runs_no_code_while_it_waits_and_follows_a_retry():
    app, outside, effects = fdn.App(), [], []

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        async def watch() -> None:
            outside.append(asyncio.get_running_loop().create_future())
            await (outside[-1] if len(outside) < 3 else asyncio.sleep(0))
            effects.append("woken")

        await flow.step(effects.append, "step", name="note")
        async with asyncio.TaskGroup() as group:
            group.create_task(watch())
            await flow.signal("go")

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order)
        await cluster.advance(0.2)
        await run.retry(step="note")
        await cluster.advance(0.2)
        outside[-1].set_result(None)
        await cluster.advance(0.2)
        assert effects == ["step", "step"]
        await run.signal("go")
        await run.result(10)
        assert effects == ["step", "step", "woken"]


@virtual
async def test_the_leader_reads_each_of_many_timers_a_few_times(monkeypatch):
    app, reads, read = fdn.App(), [], WorkflowStore._step
    monkeypatch.setattr(WorkflowStore, "_step", lambda *arguments: reads.append(1) or read(*arguments))

    @app.workflow
    async def remind(flow: fdn.Flow) -> None:
        await asyncio.gather(*(flow.sleep(1 + number // 2 / 100) for number in range(100)))

    async with Cluster(1, app=app) as cluster:
        await (await cluster[0].submit(remind)).result(10)
    assert len(reads) < 400


async def by_wait(step: Any) -> bool:
    return bool((await asyncio.wait([asyncio.create_task(step)], timeout=1))[0])


async def by_wait_for(step: Any) -> bool:
    return await asyncio.wait_for(step, 1)


async def by_shield(step: Any) -> bool:
    return await asyncio.wait_for(asyncio.shield(step), 1)


async def by_timeout(step: Any) -> bool:
    async with asyncio.timeout(1):
        return await step


async def by_sleep(step: Any) -> bool:
    tasks = [asyncio.create_task(step), asyncio.create_task(asyncio.sleep(1))]
    return tasks[0] in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]


async def by_as_completed(step: Any) -> bool:
    return await next(asyncio.as_completed([step], timeout=1))


@pytest.mark.long(keep_one_in=6)
@pytest.mark.parametrize("limited", [by_wait, by_wait_for, by_shield, by_timeout, by_sleep, by_as_completed])
@virtual
async def test_a_time_limit_around_a_step_ends_alike_in_each_replay(limited):
    app, effects = fdn.App(), []

    async def check(number: int, seconds: float) -> bool:
        effects.append(number)
        await asyncio.sleep(seconds)
        return True

    @app.workflow
    async def order(flow: fdn.Flow) -> list[bool]:
        in_time = []
        for number, seconds in enumerate((0.5, 2, 0.5, 2)):
            try:
                in_time.append(await limited(flow.step(check, number, seconds)))
            except TimeoutError:
                in_time.append(False)
            await flow.step(same, in_time)
            await flow.sleep(3)
        return in_time

    async with Cluster(1, app=app, parts={"tasks": {"cache_bytes_max": 0}}) as cluster:
        run = await cluster[0].submit(order)
        assert (await run.result(60), effects) == ([True, False, True, False], [0, 1, 2, 3])
        assert await check_history(app.tasks["order"], read_export(await run.export())) == HistoryVerdict()


@virtual
async def test_unloading_cancels_the_idle_workers_of_a_pool():
    app, workers = fdn.App(), []

    @app.workflow
    async def pool(flow: fdn.Flow) -> None:
        queue = asyncio.Queue[int]()

        async def work() -> None:
            while True:
                await flow.sleep(await queue.get())

        workers.extend(asyncio.create_task(work()) for _ in range(3))
        queue.put_nowait(100)
        await flow.signal("end")

    async with Cluster(1, app=app) as cluster:
        await cluster[0].submit(pool)
        await cluster.advance(5)
        assert [it.cancelled() for it in workers] == [True] * 3


@pytest.mark.parametrize("wrapper", ["child", "tracer"])
@virtual
async def test_a_later_wrapper_of_create_task_keeps_the_order_of_as_completed(wrapper):
    app, started, loop = fdn.App(), [], asyncio.get_running_loop()

    @app.child
    async def idle() -> None:
        await asyncio.Event().wait()

    async def branch(number: int) -> None:
        started.append(number)

    @app.workflow
    async def order(flow: fdn.Flow) -> bool:
        await flow.step(asyncio.sleep, 3)
        for each in asyncio.as_completed([branch(number) for number in range(30)]):
            await each
        return asyncio.create_task(asyncio.sleep(0)).starter is globals()

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order)
        await asyncio.sleep(1)
        if wrapper == "child":
            await cluster[0].spawn(idle)
        else:
            create_task = loop.create_task
            loop.create_task = lambda *arguments, **options: create_task(*arguments, **options)
        is_starter_known = await run.result(10)
        assert started == [*range(30)]
        assert is_starter_known
