"""Work never stops in silence, and a rollout is safe in any order. In virtual time."""

import asyncio
import itertools
from typing import Any

import msgspec
import pytest

import fdn
from fdn.testing import Cluster, until, virtual


async def problems(node: fdn.Node) -> list[str]:
    await asyncio.sleep(2)
    return sorted(it.id for it in await node.problems.ls() if it.kind.startswith("task"))


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(("deaths", "lasts_s"), [(2, 0.1), (7, 15.0)])
@virtual
async def test_dying_nodes_isolate_and_fail_no_healthy_task(deaths: int, lasts_s: float):
    app, running, go = fdn.App(), list[str](), asyncio.Event()

    @app.task
    async def long(node: fdn.Node) -> None:
        running.append(node.name)
        await go.wait()

    async with Cluster(1) as cluster:
        group = cluster[0].tasks.group(long, await cluster[0].tasks.submit_many(long, [()] * 8))
        for name in (f"w{number}" for number in range(deaths + 1)):
            if running:
                await asyncio.sleep(lasts_s)
                cluster.kill(running[-1])
            await cluster.start(name, app, data_dir="")
            await until(lambda: name in running, timeout_s=20)  # noqa: B023
            await asyncio.sleep(0.1)
            assert running.count(name) == 8
        go.set()
        await group.results(5)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("entry", "crashes"), [("restarts", 0), ("restart_ordered", 0), ("joined", 1)])
@virtual
async def test_an_ordered_restart_is_no_crash_of_the_work(entry: str, crashes: int):
    app, begun = fdn.App(), list[str]()

    @app.task
    async def month_end(node: fdn.Node) -> None:
        begun.append(node.name)
        await asyncio.sleep(3600)

    async with Cluster(1) as cluster:
        run = await cluster[0].submit(month_end)
        await cluster.start("worker", app, data_dir="")
        await until(lambda: begun)
        cluster[0]._parts.get("tasks").kernel.journal.write("member", "worker", "", event=entry)
        for count in (2, 3):  # the order does not excuse the second death
            cluster.kill("worker")
            await cluster.start("worker")
            await until(lambda: len(begun) == count, timeout_s=20)  # noqa: B023
            assert (await run.info()).crashes == crashes + count - 2


@virtual
async def test_a_later_orderly_stop_does_not_excuse_a_crash():
    app, begun = fdn.App(), list[str]()

    @app.task
    async def month_end(node: fdn.Node) -> None:
        begun.append(node.name)
        await asyncio.sleep(3600)

    async with Cluster(1) as cluster:
        run = await cluster[0].submit(month_end)
        await cluster.start("worker", app, stateless=True)
        await until(lambda: begun)
        part = cluster[0]._parts.get("tasks")
        worker, began_at = cluster["worker"].id, part.kernel.wall()
        await cluster.advance(1)
        cluster.kill("worker")
        await cluster.start("worker")
        await until(lambda: len(begun) == 2, timeout_s=20)
        again_at = part.kernel.wall()
        await cluster.stop("worker")
        assert not part._has_stopped(worker, 1, began_at)
        assert part._has_stopped(worker, 2, again_at)
        assert (await run.info()).crashes == 1


@pytest.mark.long
@virtual
async def test_a_task_that_kills_its_nodes_late_still_fails():
    app, killed = fdn.App(), list[str]()

    @app.task
    async def leak(node: fdn.Node) -> None:
        await asyncio.sleep(5)
        killed.append(node.name)
        cluster.kill(node)
        await asyncio.Event().wait()

    async with Cluster(1, parts={"tasks": {"crashes_max": 2}}) as cluster:
        run = await cluster[0].submit(leak)
        for number in range(1, 6):
            await cluster.start(f"w{number}", app, data_dir="")
            await until(lambda: len(killed) == number, timeout_s=20)  # noqa: B023
        with pytest.raises(fdn.Error, match="crashed in 5 runs"):
            await run.result(10)


@pytest.mark.long
@virtual
async def test_a_second_task_that_kills_nodes_does_not_fail_a_suspect():
    app, killed = fdn.App(), list[str]()

    @app.task
    async def poison(node: fdn.Node) -> None:
        await asyncio.sleep(0.5)
        killed.append(node.name)
        cluster.kill(node)
        await asyncio.Event().wait()

    @app.task
    async def healthy() -> None:
        await asyncio.sleep(60)

    async with Cluster(1) as cluster:
        run = await cluster[0].submit(healthy)
        for number in range(1, 6):
            await cluster[0].tasks.cancel_all(poison)
            await cluster[0].submit(poison)
            await cluster.start(f"w{number}", app, data_dir="")
            await until(lambda: len(killed) == number, timeout_s=20)  # noqa: B023
        await cluster[0].tasks.cancel_all(poison)
        await cluster.start("last", app, data_dir="")
        await run.result(90)


@virtual
async def test_a_suspect_that_waits_for_its_suspected_children_lets_them_run():
    app, begun, go = fdn.App(), list[str](), asyncio.Event()

    @app.task
    async def tree(depth: int, node: fdn.Node, task: fdn.TaskContext) -> None:
        begun.append(node.name)
        ids = await node.tasks.submit_many(tree, [(0,)] * 2 * depth, group=task.id)
        await (node.tasks.group(tree, ids).results() if depth else go.wait())

    async with Cluster(1, parts={"tasks": {"probation_s": 12}}) as cluster:
        run = await cluster[0].submit(tree, 1)
        for name in ("w1", "w2", "w3"):
            await cluster.start(name, app, data_dir="")
            await until(lambda: begun.count(name) == 3, timeout_s=20)  # noqa: B023
            cluster.kill(name)
        await cluster.start("w4", app, data_dir="")
        await until(lambda: "w4" in begun, timeout_s=20)
        assert await problems(cluster[0]) == ["task_crashes:tree"]
        assert any(it.progress and "its turn" in it.progress.message for it in await cluster[0].tasks.list())
        go.set()
        await run.result(5)


@virtual
async def test_a_deadlock_on_a_chosen_limit_is_a_problem_and_a_long_wait_is_none():
    app = fdn.App()

    async def relay(path: list[str], user: str = "", *, node: fdn.Node) -> None:
        await ((await node.submit(path[0], path[1:])).result() if path else asyncio.sleep(3600))

    limits: dict[str, dict[str, Any]] = {
        "whole": {"concurrency": 1},
        "slots": {"slots": 1},
        "keyed": {"concurrency": 1, "per": "user"},
        "ping": {"concurrency": 1},
        "left": {"concurrency": 1, "shared": "both"},
        "right": {"concurrency": 1, "shared": "both"},
        "patient": {"concurrency": 1},
        "busy": {"concurrency": 1},
        "free": {},
    }
    for name, options in limits.items():
        app.task(name=name, **options)(relay)
    paths = ["whole whole", "slots slots", "keyed keyed", "ping free ping", "left right", "busy", *["patient busy"] * 2]
    async with Cluster(1, app=app) as cluster:
        await cluster[0].submit("keyed", [], "other")
        for name, *rest in map(str.split, paths):
            await cluster[0].submit(name, rest)
        await asyncio.sleep(20)
        stuck = ("free", "keyed", "left", "ping", "slots", "whole")
        assert await problems(cluster[0]) == [f"task_deadlock:{it}" for it in stuck]
        await cluster[0].tasks.cancel_all()
        await asyncio.sleep(10)
        assert not [it for it in await problems(cluster[0]) if "deadlock" in it]


@virtual
async def test_a_late_schedule_and_a_run_far_older_than_its_kind_are_problems():
    app, lengths = fdn.App(), iter([1, 1, 3600])

    @app.task(every="10s")
    async def poll() -> None:
        await asyncio.sleep(next(lengths, 0))

    @app.task(every="10s", retries=12, backoff="1m")
    async def failing() -> None:
        raise ConnectionError

    @app.task
    async def first_of_its_kind() -> None:
        await asyncio.sleep(3600)

    async with Cluster(1, app=app, parts={"tasks": {"long_run_s": 110}}) as cluster:
        node = cluster[0]
        await node.submit(first_of_its_kind)
        await asyncio.sleep(40)
        assert await problems(node) == []
        await asyncio.sleep(55)
        assert await problems(node) == ["task_run_long:poll", "task_schedule_late:failing", "task_schedule_late:poll"]
        await node.tasks.cancel_all(poll)
        await asyncio.sleep(15)
        assert await problems(node) == ["task_run_long:first_of_its_kind", "task_schedule_late:failing"]


@virtual
async def test_tasks_that_mostly_expire_are_a_problem_and_some_expiries_are_none():
    app = fdn.App()

    async def locate() -> None: ...

    app.task(name="starved", rate="1/m")(locate)
    app.task(name="busy", rate="3/4s")(locate)
    async with Cluster(1, app=app, parts={"tasks": {"backlog_s": 20}}) as cluster:
        node = cluster[0]
        for _ in range(70):
            for name in ("starved", "busy", "misspelt"):
                await node.tasks.submit(name, expires="2s")
            await asyncio.sleep(1)
        assert (await node.tasks.counts("busy"))[0].totals["expired"] > 10
        assert await problems(node) == ["task_failures:misspelt", "task_failures:starved"]
        await asyncio.sleep(30)
        assert await problems(node) == []


@virtual
async def test_a_grant_that_arrives_late_is_confirmed_before_its_run_begins():
    app, begun, thaw = fdn.App(), list[str](), asyncio.Event()

    @app.task
    async def pay(order: str) -> None:
        begun.append(order)

    async with Cluster(1) as cluster:
        await cluster[0].submit(pay, "first")
        worker = await cluster.start("worker", app, data_dir="")
        await until(lambda: begun)
        partitions = worker._parts.get("partitions")
        ask = partitions.request_tenant

        async def frozen(*arguments: Any, **options: Any) -> bytes:
            answer = await ask(*arguments, **options)
            await thaw.wait()
            return answer

        partitions.request_tenant = frozen
        await (await cluster[0].submit(pay, "second")).result()
        ids = await cluster[0].tasks.submit_many(pay, [("withdrawn",), ("wanted",)])
        await asyncio.sleep(5)
        await cluster[0].tasks.cancel(ids[0])
        thaw.set()
        await cluster[0].tasks.run(pay, ids[1]).result(5)
    assert begun == ["first", "second", "wanted"]


def version(app_name: str = "shop", **options: Any) -> fdn.App:
    app = fdn.App(app_name)

    @app.task(**options)
    async def book(account: str = "") -> None: ...

    return app


@virtual
async def test_the_options_follow_the_running_nodes():
    async def options() -> tuple[int, str]:
        await asyncio.sleep(8)
        (counts,) = await node.tasks.counts("book")
        return counts.concurrency, counts.schedule

    async with Cluster(1) as cluster:
        node = cluster[0]
        old = await cluster.start("old", version(concurrency=5, every="1m"), data_dir="")
        await asyncio.sleep(1)
        await cluster.start("canary", version(concurrency=1, every="2m"), data_dir="")
        assert await options() == (1, "every 2m")
        assert await problems(node) == ["task_options_differ:book"]
        await cluster["canary"].stop()
        assert await options() == (5, "every 60s")
        await cluster.start("canary")
        assert await options() == (1, "every 2m")
        cluster.kill("canary")
        assert await options() == (5, "every 60s")
        await old.stop()
        assert await options() == (5, "every 60s")


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("options", [{}, {"per": "user", "concurrency": 1}, {"timeout": "1h"}])
@virtual
async def test_a_new_workflow_goes_to_a_node_whose_signature_it_fits(options: dict[str, Any]):
    def build(kind: type) -> tuple[fdn.App, Any]:
        app = fdn.App("shop")

        @app.workflow(**options)
        async def order(flow: fdn.Flow, user: str, item: kind) -> Any:
            return kind(item), await flow.signal("paid")

        return app, order

    (old, _), (new, order) = build(int), build(str)
    async with Cluster(1, app=old) as cluster:
        node = cluster[0]
        with pytest.raises(fdn.BadRequest, match="do not fit"):
            await (await node.submit("order", "ann", "a")).result(5)
        runs = [await node.submit(order, "ann", "a")]
        await runs[0].signal("paid", 1)
        assert await problems(node) == ["task_failures:order", "task_misfit:order"]
        await cluster.start("new", new, data_dir="")
        assert await runs[0].result(20) == ["a", 1]
        runs = [await node.submit("order", "ann", it) for it in ("b", 2, "c", 3)]
        for run in runs:
            await run.signal("paid", 1)
        assert [await it.result(20) for it in runs] == [["b", 1], [2, 1], ["c", 1], [3, 1]]


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("options", [{}, {"rate": 4}, {"per": "user", "key_rate": 4}, {"per": "user", "ordered": True}])
@virtual
async def test_arguments_go_to_a_node_whose_signature_they_fit(options: dict[str, Any]):
    starts = list[tuple[float, Any]]()

    def build(kind: type) -> tuple[fdn.App, Any]:
        app, letter = fdn.App("shop"), msgspec.defstruct("Letter", [("text", kind)])

        @app.task(slots=2, **options)
        async def greet(user: str, letter: letter) -> None:
            starts.append((asyncio.get_running_loop().time(), letter.text))
            await asyncio.sleep(0.1)

        return app, greet

    (old, _), (new, greet) = build(int), build(str)
    async with Cluster(1, app=old) as cluster:
        node = cluster[0]
        with pytest.raises(fdn.BadRequest, match="do not fit"):
            await (await node.submit("greet", "ann", {"text": "a"})).result(5)
        checked = await node.tasks.submit_many(greet, [("ann", {"text": it}) for it in "abc"])
        await (await node.submit("greet", "bob", {"text": 1})).result(5)
        assert await problems(node) == ["task_failures:greet", "task_misfit:greet"]
        cluster.kill(0)
        node = await cluster.start(0)
        await cluster.start("new", new, data_dir="")
        await node.tasks.group(greet, checked).results(20)
        by_name = await node.tasks.submit_many("greet", [("ann", {"text": it}) for it in "defghi"])
        await node.tasks.group(greet, by_name).results(20)
        assert {it.attempts for it in await node.tasks.list(state="succeeded")} == {1}
        with pytest.raises(fdn.BadRequest, match="do not fit"):
            await (await node.submit("greet", "ann", {"text": None})).result(5)
        assert await problems(node) == ["task_failures:greet"]
    texts = [text for _, text in starts[1:]]
    assert (texts if "ordered" in options else sorted(texts)) == [*"abcdefghi"]
    if "rate" in options or "key_rate" in options:
        assert min(later - start for (start, _), (later, _) in itertools.pairwise(starts[1:])) > 0.2
