"""`processes=` on services and subscriptions, `node.map`, the executor and the joblib backend, with real workers."""

import asyncio
import concurrent.futures
import functools
import itertools
import os
import threading
import time
import uuid

import joblib
import msgspec
import numpy
import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, until, virtual


@virtual
async def test_services_and_subscriptions_run_in_workers_that_reach_their_node():
    app, seen, threads = fdn.App(), [], set()

    class Scale(fdn.Config, name="workers_scale"):
        factor: int = 2

    @app.service("note")
    def note(value: int, context: fdn.Context) -> None:
        seen.append((value, context.trace_id))

    @app.service("tally", processes=1, timeout="20s")
    class Tally:
        def __init__(self, node: fdn.Node) -> None:
            self.node, self.total = node, 0
            self.added = node.metrics.counter("added", labels=["kind"])

        def add(self, amount: int, context: fdn.Context) -> list[int]:
            self.total += amount * self.node.config(Scale).now.factor
            self.added.labels("plain").inc(amount)
            self.node.call("note", self.total)
            return [self.total, os.getpid(), round(context.remaining_s())]

        def crash(self) -> None:
            os._exit(7)

    @app.subscribe("numbers", processes=1)
    async def forward(number: int, node: fdn.Node) -> None:
        await node.call("note", -number)

    async with Cluster(1, app=app) as cluster:
        [node] = cluster.nodes
        with fdn.trace() as span:
            total, pid, remaining_s = await node.call("tally.add", 3, timeout=1000)
        assert (total, seen) == (6, [(6, span.trace_id)])
        assert pid != os.getpid()
        assert 900 < remaining_s <= 1000
        assert (await node.call("tally.add", 1))[0] == 8
        assert node.metrics.counter("added", labels=["kind"]).labels("plain").read() == 4
        with pytest.raises(fdn.WorkerDied, match="exited with code 7"):
            await node.call("tally.crash")
        total, pid, _ = await node.call("tally.add", 1)
        assert total == 2
        assert (await node.stats()).parts["workers"]["tally"]["died"] == 1
        blocking = await node.subscribe("*", lambda number: threads.add(threading.get_ident()), threads=2)
        await node.publish("numbers", 5)
        await until(lambda: seen[-1][0] == -5 and threads)
        assert threading.get_ident() not in threads
        await blocking.close()
        await asyncio.sleep(1)
        assert sorted((await node.stats()).parts["workers"]) == ["tally", "the handler of numbers"]
        await node.withdraw("tally")
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


@virtual
async def test_map_spreads_lazily_in_order_and_repeats_only_a_dead_workers_chunk(tmp_path, capsys):
    app = fdn.App()

    class Sum(msgspec.Struct):
        key: uuid.UUID
        total: float

    @app.service("work", processes=1)
    def work(number: int, node: fdn.Node, power: int = 2) -> tuple[int, str]:
        with (tmp_path / "runs").open("a") as file:
            file.write(f"{number}\n")
        if number == -1 or (number == 300 and not (tmp_path / "died").exists()):
            (tmp_path / "died").touch()
            os._exit(1)
        time.sleep(0.002)
        return number**power + 0 // (number + 2), node.name

    @app.task(processes=1)
    def add_up(key: uuid.UUID, values: numpy.ndarray, task: fdn.TaskContext) -> Sum:
        task.progress(1)
        return Sum(key, float(values.sum()))

    @app.service("plain")
    def plain(text: str) -> str:
        return text.upper()

    async def trickle():
        for text in "abc":
            await asyncio.sleep(1)
            yield text
        raise LookupError("the source broke")

    async with Cluster(2, app=app) as cluster:
        node, read = cluster.nodes[0], itertools.count()
        results = node.map(work, read)
        first = [await anext(results) for _ in range(400)]
        await results.aclose()
        assert [square for square, _ in first] == [number**2 for number in range(400)]
        assert {name for _, name in first} == {each.name for each in cluster.nodes}
        assert next(read) <= 400 + 18 * 25  # 16 chunks are held, one is being yielded, and one was just read
        runs = (tmp_path / "runs").read_text().split()
        assert 1 <= len(runs) - len(set(runs)) <= 25  # one chunk of 50 ms at most
        cubes = node.map(functools.partial(work, power=3), [2, -1, -2, "x", 3], return_exceptions=True, progress=True)
        two, killer, raiser, misfit, three = [it async for it in cubes]
        assert (two[0], three[0], type(killer), type(misfit)) == (8, 27, fdn.WorkerDied, fdn.BadRequest)
        assert isinstance(raiser, ZeroDivisionError)
        assert "in work" in raiser.remote_traceback
        assert "5/5 100%" in capsys.readouterr().err
        key = uuid.uuid4()
        sums = node.map(functools.partial(add_up, key), [numpy.ones(3), numpy.ones(300_000)], ordered=False)
        assert sorted([it async for it in sums], key=lambda it: it.total) == [Sum(key, 3), Sum(key, 300_000)]
        upper = node.map("plain", trickle())
        assert [await anext(upper) for _ in "abc"] == ["A", "B", "C"]
        with pytest.raises(LookupError, match="the source broke"):
            await anext(upper)
        with pytest.raises(fdn.NotFound, match="no node has the function 'wrok'"):
            await anext(node.map("wrok", [1]))
        with pytest.raises(fdn.BadRequest, match="not a registered function"):
            node.map(lambda number: number, [1])
        with pytest.raises(fdn.Error, match="own loop"):
            (future := node.executor().submit(work, 4)).result()
        assert (await asyncio.wrap_future(future))[0] == 16
        squares = node.map(work, range(400, 600))
        found = [await anext(squares) for _ in range(50)]
        cluster.kill(1)
        found += [it async for it in squares]
        assert [square for square, _ in found] == [number**2 for number in range(400, 600)]


@virtual
async def test_map_takes_items_and_results_as_they_were_when_yielded_or_returned():
    app, output = fdn.App(), {"values": numpy.zeros(4)}

    @app.service("first", processes=1)
    def first(batch: dict[str, numpy.ndarray]) -> dict[str, numpy.ndarray]:
        output["values"][:] = batch["values"][0]
        return output

    @app.task
    async def on_loop(batch: dict[str, numpy.ndarray]) -> dict[str, numpy.ndarray]:
        return first(batch)

    @app.service("plain")
    async def plain(batch: dict[str, numpy.ndarray]) -> dict[str, numpy.ndarray]:
        return first(batch)

    def batches(size):
        batch = {"values": numpy.zeros(size)}
        for number in range(30):
            batch["values"][:] = number
            yield batch

    async def async_batches(size):
        for batch in batches(size):
            yield batch

    async with Cluster(1, app=app) as cluster:
        for function, read, size in itertools.product((first, on_loop, plain), (batches, async_batches), (4, 10_000)):
            results = [it async for it in cluster.nodes[0].map(function, read(size))]
            assert [it["values"][0] for it in results] == list(range(30)), (function, read, size)


def test_executor_and_joblib_run_registered_functions_anywhere_and_any_function_locally():
    app = fdn.App()

    @app.service("divide", processes=2)
    def divide(a: int, b: int = 1) -> float:
        return a / b

    @app.task(processes=1)
    def listed(first: int, context: fdn.Context, *rest: float, last: int = 0, **more: set[int]) -> str:
        if first < 0:
            raise ValueError
        return repr((first, rest, last, more))

    with fdn.sync.Node(app, data_dir=":temp:") as node:
        with node.executor() as executor:
            assert executor.submit(listed, 1, 2, 3, last=4, x=[5]).result(30) == "(1, (2.0, 3.0), 4, {'x': {5}})"
            assert executor.submit(listed, first=1).result(30) == "(1, (), 0, {})"
            assert isinstance(executor.submit(listed, 1, "two").exception(30), fdn.BadRequest)
            assert "peer" not in str(executor.submit(listed, -1).exception(30))
        with joblib.parallel_config(backend=node.joblib(), inner_max_num_threads=1):
            healthy = joblib.Parallel(return_as="generator", batch_size=1, pre_dispatch="all")(
                joblib.delayed(listed)(it) for it in range(200)
            )
            with pytest.raises(fdn.BadRequest):
                joblib.Parallel()(joblib.delayed(abs)(it) for it in range(9))
            assert len(list(healthy)) == 200
        readers = set()
        numbers = (readers.add(threading.get_ident()) or number for number in range(50))
        assert list(node.map(divide, numbers)) == list(range(50))
        assert readers == {threading.get_ident()}
        with node.executor() as executor:
            assert isinstance(executor, concurrent.futures.Executor)
            assert list(executor.map(divide, [6, 8], [3, 2], timeout=30)) == [2, 4]
            assert isinstance(executor.submit(divide, 1, b=0).exception(30), ZeroDivisionError)
            with pytest.raises(fdn.BadRequest, match="local=True"):
                executor.submit(abs, 1)
        with pytest.raises(RuntimeError, match="after shutdown"):
            executor.submit(divide, 1)
        with joblib.parallel_config(backend=node.joblib()):
            assert joblib.Parallel()(joblib.delayed(divide)(it, b=2) for it in range(300)) == [
                it / 2 for it in range(300)
            ]
            with pytest.raises(ZeroDivisionError):
                joblib.Parallel()(joblib.delayed(divide)(1, it) for it in (1, 0, 2))
            with pytest.raises(fdn.BadRequest, match="not a registered function"):
                joblib.Parallel()(joblib.delayed(abs)(it) for it in range(9))
        with joblib.parallel_config(backend=node.joblib(local=True, processes=1)):
            pids = joblib.Parallel(return_as="generator")(joblib.delayed(lambda: os.getpid())() for _ in range(9))
            [pid] = set(pids)
        local = node.executor(local=True, processes=1)
        assert local.submit(os.getpid).result(30) == pid != os.getpid()
        running, waiting = local.submit(time.sleep, 60), local.submit(os.getpid)
        while not running.running():
            concurrent.futures.wait([running], 0.01)
        local.shutdown(wait=False, cancel_futures=True)
        assert (running.cancelled(), waiting.cancelled()) == (False, True)
    assert isinstance(running.exception(30), fdn.Cancelled)


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda app: app.service("a", processes=1, threads=1), "exclude each other"),
        (lambda app: app.service("a", timeout="1s"), "only to worker processes"),
        (lambda app: app.subscribe("a", threads=2)(until), "use concurrency="),
    ],
)
def test_a_contradiction_is_refused_at_the_decorator(declare, message):
    with pytest.raises(fdn.ConfigError, match=message):
        declare(fdn.App())
