"""Queries, updates, labels, the time limit, errors as their own class, and what an operator sees of steps."""

import asyncio
from typing import Any

import msgspec
import pytest

import fdn
from fdn.testing import Cluster, virtual


class Item(msgspec.Struct):
    name: str


class Declined(Exception):
    def __init__(self, code: int, reason: str) -> None:
        super().__init__(f"{code}: {reason}")
        self.code = code


class Stolen(Declined):
    pass


def shop(effects: list[Any]) -> fdn.App:
    app = fdn.App()

    async def reserve(item: Item, note: str, task: fdn.TaskContext) -> str:
        effects.append(task.id)
        return item.name.upper()

    @app.workflow
    async def cart(user: str, flow: fdn.Flow) -> list[str]:
        items = list[str]()
        flow.label(user=user, open=True)
        flow.expose("items", items)
        flow.expose("first", lambda: items[0])

        async def add(item: Item) -> int:
            if item.name in items:
                raise ValueError("twice")
            items.append(await flow.step(reserve, item, "x" * 600) and item.name)
            return len(items)

        while (ended := await flow.race(flow.answer("add", add), flow.signal("next")))[0] == 0:
            pass
        if ended[1] == "restart":
            await flow.restart(user)
        flow.label(open=None)
        items.append("receipt")
        return items

    return app


@virtual
async def test_an_update_gets_one_reply_or_refusal_and_a_query_sees_it(caplog):
    effects: list[Any] = []
    async with Cluster(3, app=shop(effects)) as cluster, cluster.client() as client:
        run = client.tasks.run("cart", "ann")
        with pytest.raises(fdn.NotFound):
            await run.update("add", Item("tea"))
        assert await run.update("add", Item("tea"), id=1, start=("ann",)) == 1
        assert await run.update("add", Item("cups"), start=("other",)) == 2
        assert await run.update("add", Item("tea"), id=1) == 1
        for name, item in (("add", "jam"), ("drop", "tea")):
            with pytest.raises(fdn.Conflict, match="its own id="):
                await run.update(name, Item(item), id=1)
        with pytest.raises(fdn.RemoteError):
            await run.update("add", Item("tea"))
        with pytest.raises(fdn.BadRequest, match="do not fit update add"):
            await run.update("add", 7)
        with pytest.raises(fdn.DeadlineExceeded, match="has not answered the update ad"):
            await run.update("ad", timeout=2)
        assert await run.query("items", returns=tuple[str, ...]) == ("tea", "cups")
        with pytest.raises(fdn.NotFound, match="does not expose"):
            await run.query("item")
        assert sorted((await run.info()).waits_for) == ["signal next", "update add"]
        step = next(it for it in await run.steps() if it.name == "reserve")
        assert (step.key, step.result) == (effects[0], "TEA")
        assert step.arguments == {"item": {"name": "tea"}, "note": "<603 bytes>"}
        await run.signal("next", "restart")
        await cluster.advance(1)
        assert (await run.update("add", Item("tea"), id=1), await run.query("items")) == (1, [])
        with pytest.raises(fdn.RemoteError, match="IndexError"):
            await run.query("first")
        await run.signal("next")
        assert await run.query("items") == await run.result(10) == ["receipt"]
        with pytest.raises(fdn.Conflict):
            await run.update("add", Item("late"))
        assert len(effects) == 2


@virtual
async def test_a_signal_starts_a_workflow_once_and_labels_select_it():
    async with Cluster(1) as cluster:
        tasks = cluster[0].tasks
        for user, value in (("ann", "restart"), ("ann", None), ("bob", "restart"), ("eve", "restart")):
            await tasks.run("cart", user).signal("next", value, start=[user])
        await cluster.start("worker", shop([]), stateless=True)
        await cluster.advance(2)
        assert [it.id for it in await tasks.list(labels={"user": "ann"}, state="succeeded")] == ["ann"]
        assert {it.id for it in await tasks.list(labels={"open": True})} == {"bob", "eve"}
        assert await tasks.cancel_all(labels={"open": True, "user": "bob"}) == 1


@pytest.mark.parametrize(
    ("where", "expected"),
    [("wait", ["undo charge"]), ("step", ["undo charge"]), ("undoable step", ["undo slow", "undo charge"])],
)
@virtual
async def test_the_time_limit_runs_the_undos_and_a_retry_gets_it_again(where, expected):
    app, effects = fdn.App(), list[str]()

    async def do(what: str, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return what

    async def undo(what: str) -> None:
        effects.append(f"undo {what}")

    @app.workflow(timeout="5s")
    async def order(flow: fdn.Flow) -> None:
        await flow.step(do, "charge", 0, undo=undo)
        if where == "step":
            await flow.step(do, "endless", 1e6)
        elif where == "undoable step":
            await flow.step(do, "slow", 6, undo=undo)
        await flow.signal("never")

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order, after=10)
        for seconds in (14, 4):
            await cluster.advance(seconds)
            assert not effects
            with pytest.raises(fdn.DeadlineExceeded, match="passed its timeout of 5"):
                await run.result(5)
            assert effects == expected
            effects.clear()
            await run.retry()


@virtual
async def test_an_error_arrives_as_its_own_class_on_request_in_each_replay():
    app, seen = fdn.App(), list[Any]()

    async def pay(kind: str) -> None:
        raise Stolen(43, "stolen") if kind == "own" else KeyError("other")

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        for kind, options in (("own", {"raises": Declined}), ("own", {}), ("other", {"raises": [Declined]})):
            try:
                await flow.step(pay, kind, **options)
            except Exception as error:
                seen.append((type(error), getattr(error, "code", "") == 43 and str(error)))
        await flow.sleep(1)

    async with Cluster(1, app=app) as cluster:
        await (await cluster[0].submit(order)).result(10)
    assert seen == [(Stolen, "43: stolen"), (fdn.RemoteError, False), (fdn.RemoteError, False)] * 2


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("end", ["mended", "cancelled", "lost race", "given up"])
@virtual
async def test_a_step_that_keeps_failing_is_a_problem_until_that_is_over(end):
    app, broken = fdn.App(), {"ann"}

    async def pay(user: str) -> None:
        if user in broken:
            raise OSError("bank down")

    @app.workflow
    async def order(user: str, flow: fdn.Flow) -> None:
        paying = flow.step(pay, user, retries=1000, backoff=1, backoff_max=2)
        if end == "given up":
            task = asyncio.ensure_future(paying)
            await flow.signal("stop")
            task.cancel()
        else:
            await flow.race(paying, flow.signal("stop"))
        await flow.signal("never")

    async def problems(after_s: float) -> list[fdn.Problem]:
        await cluster.advance(after_s)
        return [it for it in await cluster[0].problems.ls() if it.kind.startswith(("task", "workflow"))]

    async with Cluster(1, app=app) as cluster:
        for _ in range(2):
            broken.add("ann")
            run = await cluster[0].submit(order, "ann")
            assert not await problems(4)
            await cluster[0].submit(order, "bob")
            for after_s in (7, 1, 1, 1):
                (problem,) = await problems(after_s)
                assert (problem.id, problem.numbers["workflows"]) == ("workflow_retrying:order", 1)
            assert f"the step pay of {run.id} has failed" in problem.reason
            assert problem.reason.endswith("OSError: bank down")
            if end == "mended":
                broken.clear()
            else:
                await (run.cancel() if end == "cancelled" else run.signal("stop"))
            assert not await problems(7)
