"""Signals, updates, children and undos outlast the end or the restart of a workflow's run."""

import asyncio
import datetime
from typing import Any

import pytest

import fdn
from fdn.testing import Cluster, virtual

effects: list[Any] = []


@pytest.fixture(autouse=True)
def _no_effects():
    effects.clear()


async def do(what: Any, seconds: float = 0) -> Any:
    effects.append(what)
    await asyncio.sleep(seconds)
    return what


def sessions() -> fdn.App:
    app = fdn.App()

    @app.workflow
    async def session(reads: bool, flow: fdn.Flow) -> None:
        await flow.step(do, "begin")
        while reads and (ended := await flow.race(flow.signal("item"), flow.sleep(10)))[0] == 0:
            await flow.step(do, ended[1])
        await flow.step(do, "end", 2)

    return app


@virtual
async def test_unread_signals_are_shown_and_a_similar_name_is_a_problem(caplog):
    app = fdn.App()

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        await flow.signal("picked_up1")

    async def problems() -> list[str]:
        await cluster.skip("2m")
        await cluster.advance(12)
        return [it.reason for it in await cluster[0].problems.ls() if it.kind == "workflow_signal"]

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order, id="7")
        for name in ("paid", "paid", "picked_up2"):
            await run.signal(name)
        assert not await problems()
        await run.signal("pickedup1")
        assert await problems() == ["7 waits for the signal picked_up1, and has not read the signal pickedup1"]
        await run.signal("picked_up1")
        assert not await problems()
        assert (await run.info()).unread == {"signal paid": 2, "signal picked_up2": 1, "signal pickedup1": 1}
    assert "order 7 has ended without reading: signal paid (2), signal picked_up2 (1)" in caplog.text


@virtual
async def test_a_reopening_signal_is_read_before_during_and_after_the_end():
    async with Cluster(1, app=sessions()) as cluster:
        run = cluster[0].tasks.run("session", "ann")
        for item, pause_s in ((1, 11), (2, 20), (2, 1), (3, 20)):
            await run.signal("item", item, id=item, start=(True,), reopen=True)
            await cluster.advance(pause_s)
        assert effects == [it for item in (1, 2, 3) for it in ("begin", item, "end")]
        with pytest.raises(fdn.Conflict):
            await run.signal("item", 4, start=(True,))
        with pytest.raises(fdn.BadRequest, match="needs start="):
            await run.signal("item", 4, reopen=True)


@virtual
async def test_a_run_that_reads_no_signal_is_not_reopened_for_ever():
    async with Cluster(1, app=sessions()) as cluster:
        run = cluster[0].tasks.run("session", "ann")
        await run.signal("item", start=(False,), reopen=True)
        update = asyncio.ensure_future(run.update("add"))
        await cluster.advance(20)
        assert (effects, (await run.info()).unread) == (["begin", "end"] * 2, {"signal item": 1})
        assert isinstance(update.exception(), fdn.Conflict)


@virtual
async def test_a_restart_takes_large_arguments_and_keeps_the_ids_of_signals_for_a_week():
    app = fdn.App()

    @app.workflow
    async def account(text: str, flow: fdn.Flow) -> None:
        flow.expose("size", len(text))
        await flow.restart(text + "x" * await flow.signal("add"))

    async with Cluster(1, app=app, parts={"tasks": {"signal_ids_keep_s": "7h"}}) as cluster:
        run = await cluster[0].submit(account, "")
        for pause, size in (("6h", 100_001), ("2h", 100_002), ("1s", 100_003), ("1s", 200_004)):
            await run.signal("add", 100_000, id="payment")
            await run.signal("add", 1)
            await cluster.advance(1)
            assert await run.query("size") == size
            await cluster.skip(pause)


@pytest.mark.parametrize("how", ["race", "restart", "cancel", "return", "large"])
@virtual
async def test_an_update_whose_handler_has_begun_gets_a_reply_or_a_refusal(how):
    app = fdn.App()

    @app.workflow
    async def account(flow: fdn.Flow) -> None:
        answered = asyncio.Event()

        async def deposit(size: int) -> str:
            await flow.step(do, "pay", 2)
            answered.set()
            return "x" * size

        if how == "race":
            await flow.race(flow.answer("deposit", deposit), flow.sleep(1))
        else:
            server = asyncio.create_task(flow.answer("deposit", deposit))
            await (answered.wait() if how in ("return", "large") else flow.sleep(1))
            if how == "return":
                return
            await (flow.restart() if how == "restart" else server if how == "large" else asyncio.sleep(0))
            server.cancel()
        await flow.signal("never")

    expected = {"return": "x", "large": "has taken effect, but its answer"}.get(how, "was interrupted")
    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(account)
        for _ in range(2):
            update = run.update("deposit", 300_000 if how == "large" else 1, id=1)
            assert expected in str((await asyncio.gather(update, return_exceptions=True))[0])
        assert (effects, await run.status() != "failed") == (["pay"], True)


@virtual
async def test_a_result_that_cannot_be_stored_skips_and_repeats_no_undo():
    app = fdn.App()

    @app.task
    async def charge() -> str:
        return "x" * 300_000

    async def refund(receipt: str) -> Any:
        effects.append(len(receipt))
        return object()

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        await flow.child(charge, undo=refund)

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order)
        for count in (1, 2):
            with pytest.raises(fdn.BadRequest, match="exceeds"):
                await run.result(10)
            assert effects == [300_000] * count
            await run.retry()


@virtual
async def test_a_childs_result_that_cannot_be_stored_parks_a_workflow_that_owes_its_undo():
    app = fdn.App()

    @app.task
    async def charge() -> Any:
        return object()

    async def refund(receipt: Any) -> None:
        raise AssertionError

    @app.workflow
    async def order(has_undo: bool, flow: fdn.Flow) -> None:
        await (flow.child(charge, undo=refund) if has_undo else flow.child(charge))

    async with Cluster(1, app=app) as cluster:
        owing, free = [await cluster[0].submit(order, it) for it in (True, False)]
        with pytest.raises(fdn.BadRequest, match="cannot be stored"):
            await free.result(10)
        await cluster.advance(1)
        assert (await owing.info()).error.startswith("Error: parked: the result of the child charge")


@virtual
async def test_a_childs_history_lives_while_its_parent_can_be_retried():
    app, bugs = fdn.App(), ["bug"]

    @app.workflow(keep="1m")
    async def part(flow: fdn.Flow) -> None:
        await flow.step(do, "charge")
        assert not bugs

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        await flow.child(part)

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order)
        await cluster.skip("10m")
        bugs.clear()
        await run.retry()
        await run.result(10)
        await cluster.skip("3m")
        assert (effects, await cluster[0].tasks.list("part")) == (["charge"], [])


@virtual
async def test_the_clock_is_stored_and_a_line_is_logged_once():
    app = fdn.App()

    @app.workflow
    async def remind(flow: fdn.Flow) -> float:
        began = await flow.now()
        for hours in (1, 2, -1):
            if not flow.is_replaying:
                effects.append(hours)
            await flow.sleep_until(began + datetime.timedelta(hours=hours))
        with pytest.raises(fdn.BadRequest, match="not a point in time"):
            await flow.sleep_until(60)
        return (await flow.now() - began).total_seconds()

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(remind)
        await cluster.skip("3h")
        assert (round(await run.result(10)), effects) == (7200, [1, 2, -1])


@pytest.mark.parametrize("attempt_s", [0, 0.8])
@virtual
async def test_a_step_that_outlives_its_lost_branch_keeps_its_count_of_attempts(attempt_s):
    app = fdn.App()

    async def refuse(context: fdn.TaskContext) -> None:
        await do(context.attempt, attempt_s)
        raise OSError("refused")

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        background = []

        async def loser() -> None:
            background.append(asyncio.create_task(flow.step(refuse, retries=3, backoff=0.6)))
            await flow.signal("never")

        await flow.race(loser(), flow.sleep(2))
        await asyncio.gather(*background, return_exceptions=True)

    async with Cluster(1, app=app) as cluster:
        await (await cluster[0].submit(order)).result()
    assert effects == [1, 2, 3, 4]
