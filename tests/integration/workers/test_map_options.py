"""Maps, executors and joblib apply a task's options or refuse them, and read their arguments at the submission."""

import asyncio
import functools
import os
import threading

import joblib
import numpy
import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, virtual
from fdn.workers.call_copies import CallCopies

WAYS = ("map", "executor", "local")


async def run(node, way, function, item):
    if way == "map":
        return [it async for it in node.map(function, [item])].pop()
    executor = node.executor(local=True, processes=1) if way == "local" else node.executor()
    return await asyncio.wrap_future(executor.submit(function, item))


@pytest.mark.parametrize(
    "option", [{"rate": "1/s"}, {"concurrency": 1}, {"ordered": True, "per": "x"}, {"key_rate": "1/s", "per": "x"}]
)
@virtual
async def test_the_limit_of_a_queue_is_refused_before_the_first_call(option):
    app, runs = fdn.App(), []

    @app.task(**option)
    async def limited(x: int) -> None:
        runs.append(x)

    async with Cluster(1, app=app) as cluster:
        for way, function in (
            *((it, limited) for it in WAYS),
            ("map", "limited"),
            ("local", functools.partial(limited)),
        ):
            with pytest.raises(fdn.BadRequest, match=f"{next(iter(option))}=.*submit_many"):
                await run(cluster[0], way, function, 1)
    assert not runs


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("place", ["loop", "thread", "process"])
@virtual
async def test_retries_follow_the_tasks_rules(place, tmp_path):
    app = fdn.App()

    def attempt(name: str) -> int:
        with (tmp_path / name).open("a") as file:
            file.write("x")
            count = file.tell()
        if name.startswith("final"):
            raise KeyError(count)
        if count < 3 or name.startswith("always"):
            raise ValueError(count)
        return count

    async def on_loop(name: str) -> int:
        return attempt(name)

    declare = app.task(retries=2, backoff="1ms", no_retry=KeyError, processes=int(place == "process"))
    flaky = declare(on_loop if place == "loop" else attempt)
    async with Cluster(1, app=app) as cluster:
        for way in WAYS:
            assert await run(cluster[0], way, flaky, way) == 3
            with pytest.raises(ValueError, match="3"):
                await run(cluster[0], way, flaky, f"always {way}")
            with pytest.raises(KeyError, match="1"):
                await run(cluster[0], way, flaky, f"final {way}")


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("way", WAYS)
@virtual
async def test_the_limits_of_a_run_apply(way):
    app = fdn.App()

    @app.task(timeout="100ms")
    async def late(x: int) -> None:
        await asyncio.Event().wait()

    @app.task(soft_timeout="100ms", processes=1)
    def soft(x: int) -> str:
        try:
            threading.Event().wait(60)
        except fdn.SoftTimeout:
            return "soft"
        return "hard"

    @app.task(memory="2MiB", processes=1)
    def large(x: int) -> None:
        held = b"x" * 2**25
        threading.Event().wait(len(held) and 60)

    async with Cluster(1, app=app) as cluster:
        with pytest.raises(fdn.WorkerTimeout):
            await run(cluster[0], way, late, 1)
        assert await run(cluster[0], way, soft, 1) == "soft"
        with pytest.raises(fdn.WorkerDied, match="above its limit"):
            await run(cluster[0], way, large, 1)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("kind", ["task", "thread", "service"])
@virtual
async def test_a_timeout_fails_one_item_and_repeats_none(kind, tmp_path):
    app, path = fdn.App(), tmp_path / "runs"

    def send(x: int) -> int:
        with path.open("a") as file:
            print(x, file=file)
        threading.Event().wait(3 if x == 30 else 0)
        return x

    if kind == "service":
        send = app.service("send", processes=1, timeout="1s")(send)
    else:
        send = app.task(retries=0, processes=int(kind == "task"), timeout="1s")(send)
    async with Cluster(1, app=app) as cluster:
        results = [it async for it in cluster[0].map(send, range(40), return_exceptions=True)]
    assert isinstance(results.pop(30), fdn.WorkerTimeout)
    assert results == [*range(30), *range(31, 40)]
    assert sorted(map(int, path.read_text().split())) == [*range(40)]


@virtual
async def test_a_task_with_retries_runs_in_chunks_and_repeats_only_its_failed_items():
    app, runs = fdn.App(), []

    @app.task(retries=1, backoff="1ms", processes=1)
    def flaky(x: int) -> int:
        runs.append(x)
        if x == 250 or (x == 150 and runs.count(x) == 1):
            raise ValueError(x)
        return len(runs) if x < 0 else x

    async with Cluster(1, app=app) as cluster:
        results = [it async for it in cluster[0].map(flaky, range(300), return_exceptions=True)]
        assert isinstance(results.pop(250), ValueError)
        assert results == [*range(250), *range(251, 300)]
        assert await run(cluster[0], "map", flaky, -1) == 303
        assert cluster[0]._pools.stats()["flaky"]["runs"] < 150


@virtual
async def test_a_local_call_is_not_charged_for_the_memory_of_earlier_calls():
    @fdn.App().task(memory="100MiB", processes=1)
    def modest(x: int) -> None:
        threading.Event().wait(0.2)

    async with Cluster(1) as cluster:
        await run(cluster[0], "local", lambda size: setattr(os, "held", b"x" * size), 2**27)
        await run(cluster[0], "local", modest, 1)


@virtual
async def test_maps_share_the_slots_of_a_task():
    app, running, peaks = fdn.App(), set(), []

    @app.task(slots=1, unique=True, expires="1h")
    async def alone(x: int) -> None:
        running.add(x)
        peaks.append(len(running))
        await asyncio.sleep(1)
        running.remove(x)

    async with Cluster(1, app=app) as cluster:
        await asyncio.gather(*(run(cluster[0], "map", alone, it) for it in range(3)))
    assert peaks == [1, 1, 1]


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("size", [4, 100_000])
@pytest.mark.parametrize("is_local", [False, True])
@virtual
async def test_an_executor_reads_its_arguments_at_submit(is_local, size):
    app, frame, futures = fdn.App(), numpy.zeros(size), []

    @app.service("last", processes=1)
    def last(frame: numpy.ndarray, *, labels: list[int]) -> list[int]:
        if is_local:
            frame[0] = -1  # the array is writable, and the worker's own
        return [int(frame[-1]), *labels]

    async with Cluster(1, app=app) as cluster:
        executor, labels = cluster[0].executor(local=True, processes=1) if is_local else cluster[0].executor(), [0]
        for number in (0, 1, 1, 2):
            frame[-1] = labels[0] = number
            futures.append(asyncio.wrap_future(executor.submit(last, frame, labels=labels)))
        assert await asyncio.gather(*futures) == [[0, 0], [1, 1], [1, 1], [2, 2]]


def test_waiting_calls_share_the_copy_of_a_large_value():
    copies, table, array = CallCopies(), list(range(100_000)), numpy.zeros(100_000)
    first, second = (copies.pickled(lambda *_: table, (it, array), {}) for it in range(2))
    assert first.buffers[0] is second.buffers[0]
    assert sum(one is not other for one, other in zip(first.blocks, second.blocks, strict=True)) == 1
    first, second = (copies.snapshots((it,), {"array": array})[1]["array"] for it in range(2))
    assert first is second is not array


@pytest.mark.long
def test_joblib_sets_the_threads_of_local_workers_and_applies_a_tasks_options(tmp_path):
    app = fdn.App()

    @app.task(timeout="100ms")
    def late() -> None:
        threading.Event().wait(60)

    def threads_at_start():
        with open("/proc/self/environ", "rb") as file:
            return b"OMP_NUM_THREADS=3" in file.read(), os.environ["OPENBLAS_NUM_THREADS"]

    with fdn.sync.Node(bind="tcp://127.0.0.1:0", data_dir=str(tmp_path)) as node:
        backend = node.joblib(local=True, processes=1)
        for threads in (3, 1):
            with joblib.parallel_config(backend, inner_max_num_threads=threads):
                assert joblib.Parallel()([joblib.delayed(threads_at_start)()]) == [(threads == 3, str(threads))]
        with joblib.parallel_config(backend), pytest.raises(fdn.WorkerTimeout):
            joblib.Parallel()([joblib.delayed(late)()])
        with joblib.parallel_config(node.joblib(), inner_max_num_threads=2), pytest.raises(fdn.BadRequest, match="OMP"):
            joblib.Parallel()([joblib.delayed(late)()])
