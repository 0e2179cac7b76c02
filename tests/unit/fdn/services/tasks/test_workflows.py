"""Workflows as their users see them, in virtual time."""

import asyncio
import dataclasses
import os
import time
from typing import Any

import pytest

import fdn
from fdn.services.tasks.worker.task_runner import TaskRunner
from fdn.services.workflows.history_check import HistoryVerdict, check_history, read_export
from fdn.services.workflows.replay import Replay
from fdn.testing import Cluster, until, virtual


@dataclasses.dataclass
class Payment:
    key: str


class Shop:
    """Steps that note their calls."""

    def __init__(self) -> None:
        self.calls: list[Any] = []
        self.broken = {"ship"}

    def charge(self, task: fdn.TaskContext) -> Payment:
        self.calls.append("charge")
        return Payment(task.id)

    async def refund(self, payment: Payment) -> None:
        self.calls.append(payment)

    async def do(self, what: Any) -> Any:
        self.calls.append(what)
        if what in self.broken:
            raise ValueError(what)
        return what


async def rests(run: "fdn.TaskRun[Any]") -> fdn.TaskInfo:
    await asyncio.sleep(1)
    info = await run.info()
    assert info.state == "scheduled", info
    return info


@pytest.mark.long
@virtual
async def test_a_workflow_outlives_its_node_and_repeats_no_step():
    app, shop = fdn.App(), Shop()

    @app.workflow
    async def fulfil(flow: fdn.Flow) -> list[Any]:
        try:
            assert isinstance(await flow.step(shop.charge, undo=shop.refund), Payment)
            packed = await asyncio.gather(*(flow.step(shop.do, it) for it in "aab"))
            with pytest.raises(fdn.RemoteError, match="ship"):
                await flow.step(shop.do, "ship", retries=1)
            early, late = await flow.signal("go"), await flow.signal("go", type=Payment)
            await flow.sleep("1d")
            with pytest.raises(fdn.DeadlineExceeded):
                await flow.signal("go", timeout=1)
            return [*packed, early, late.key]
        finally:
            await flow.step(shop.do, "finally")

    async with Cluster(1) as cluster:
        run = await cluster[0].submit(fulfil)
        for _ in range(2):
            await run.signal("go", 1, id="once")
        worker = await cluster.start("worker", app, stateless=True)  # as one of two voters, it would be missed
        await asyncio.sleep(3)
        await rests(run)
        cluster.kill(worker)
        await run.signal("go", Payment("two"))
        await cluster.start("other", app)
        await asyncio.sleep(20)
        assert (await rests(run)).due_at
        await cluster.skip("1d")
        assert await run.result(30) == ["a", "a", "b", 1, "two"]
        assert shop.calls == ["charge", "a", "a", "b", "ship", "ship", "finally"]
        assert [it.kind for it in await run.steps()][-4:] == ["signal", "sleep", "signal", "step"]
        with pytest.raises(fdn.Conflict):
            await run.signal("go")


@virtual
async def test_failure_and_cancellation_undo_in_reverse_and_a_retry_redoes():
    app, shop = fdn.App(), Shop()

    @app.workflow
    async def fulfil(flow: fdn.Flow) -> None:
        await flow.step(shop.do, "check")
        await flow.step(shop.charge, undo=shop.refund)
        await flow.step(shop.do, "pack", undo=shop.do)
        await flow.step(shop.do, "ship")
        await flow.signal("never")

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(fulfil)
        with pytest.raises(fdn.RemoteError, match="ship"):
            await run.result(30)
        first = shop.calls.pop()
        assert shop.calls == ["check", "charge", "pack", "ship", "pack"]
        shop.calls, shop.broken = [], set()
        await run.retry()
        await rests(run)
        shop.broken = {"pack"}
        await run.cancel()
        assert "the undo do has failed" in (await rests(run)).error
        shop.broken = set()
        await run.resume()
        with pytest.raises(fdn.Cancelled):
            await run.result(30)
        assert shop.calls.pop().key != first.key
        assert shop.calls == ["charge", "pack", "ship", "pack", "pack"]
        with pytest.raises(fdn.NotFound, match="no step named"):
            await run.retry(step="od")
        shop.calls = []
        await run.retry(step="do")
        await rests(run)
        assert shop.calls == ["check", "charge", "pack", "ship"]


@virtual
async def test_a_new_step_is_safe_and_other_arguments_park():
    app, shop, code = fdn.App(), Shop(), ["old"]

    @app.workflow
    async def fulfil(flow: fdn.Flow) -> None:
        if "added" in code:
            await flow.step(shop.charge)
            assert (await flow.step(shop.do, "before")).isalpha()
            await flow.sleep(2)
        await flow.step(shop.do, code[0])
        await flow.sleep(0.1)
        await flow.signal("go")

    async with Cluster(1, app=app) as cluster:
        runs = [await cluster[0].submit(fulfil) for _ in range(3)]
        await rests(runs[2])
        code.append("added")
        await runs[0].signal("go")
        await runs[0].result(30)
        assert shop.calls == ["old"] * 3 + ["charge", "before"]
        code[0] = "new"
        for run in runs[1:]:
            await run.signal("go")
            assert "the step do with other arguments" in (await rests(run)).error
        await asyncio.sleep(15)
        assert "workflow_parked" in str(await cluster[0].problems.ls())
        await runs[1].resume(force=True)
        await runs[1].result(30)
        assert await runs[2].cancel()
        assert await runs[2].status() == "cancelled"


@virtual
async def test_a_failure_in_a_task_group_names_its_cause_and_a_misspelt_name_is_logged(caplog):
    app, shop = fdn.App(), Shop()

    @app.workflow
    async def fulfil(flow: fdn.Flow) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(flow.step(shop.do, "ship"))

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(fulfil)
        with pytest.raises(fdn.RemoteError, match="ValueError: ship"):
            await run.result(30)
        assert (await run.info()).error.startswith("ExceptionGroup: ValueError: ship")
        assert await cluster[0].tasks.list("fulfill") == []
        assert 'no task is named "fulfill"; did you mean "fulfil"?' in caplog.text


@virtual
async def test_a_race_keeps_its_winner_and_a_loser_takes_no_signal():
    app = fdn.App()

    @app.workflow
    async def wait(flow: fdn.Flow) -> list[Any]:
        first = await flow.race(flow.signal("a"), flow.step(asyncio.sleep, 100), flow.sleep(2))
        return [first, await flow.race(flow.sleep("1d"), flow.signal("a")), await flow.signal("b")]

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(wait)
        await asyncio.sleep(5)
        for name in "ab":
            await rests(run)
            await run.signal(name, name)
        assert await run.result(30) == [[2, None], [1, "a"], "b"]
        assert {it.state for it in await run.steps()} == {"succeeded"}


@virtual
async def test_waiting_frees_the_slot_and_keeps_the_key_and_cancelling_reaches_children():
    app, begun = fdn.App(), []

    @app.workflow(slots=1)
    async def tree(depth: int, flow: fdn.Flow) -> int:
        return sum(await asyncio.gather(*(flow.child(tree, depth - 1) for _ in "ab"))) if depth else 1

    @app.task
    async def hang(user: str) -> None:
        begun.append(user)
        await asyncio.Event().wait()

    @app.workflow(concurrency=1, per="user")
    async def order(user: str, flow: fdn.Flow) -> None:
        await flow.child(hang, user)

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        assert await (await node.submit(tree, 2)).result(30) == 4
        runs = [await node.submit(order, user) for user in ("ann", "ann", "bob")]
        await rests(runs[0])
        assert sorted(begun) == ["ann", "bob"]
        (child,) = await runs[0].steps()
        await runs[0].cancel()
        await until(lambda: len(begun) == 3)
        assert (await node.tasks.get(child.child_id)).state == "cancelled"


@virtual
async def test_a_long_history_warns_and_parks_and_a_restart_empties_it():
    app = fdn.App()

    @app.workflow
    async def count(done: int, restarts: bool, flow: fdn.Flow) -> int:
        while done < 12:
            done = await flow.step(abs, done + 1)
            if restarts and flow.steps >= 3:
                await flow.restart(done, True)
        return done

    async with Cluster(1, app=app, parts={"tasks": {"steps_max": 5}}) as cluster:
        assert await (await cluster[0].submit(count, 0, True)).result(30) == 12
        run = await cluster[0].submit(count, 0, False)
        assert "tasks.steps_max" in (await rests(run)).error
        await asyncio.sleep(15)
        assert "workflow_history" in str(await cluster[0].problems.ls())
        assert await run.cancel()
        assert len(await run.steps()) == 5


@virtual
async def test_a_step_runs_in_a_worker_process_within_its_timeout():
    app = fdn.App()

    @app.workflow
    async def crunch(flow: fdn.Flow) -> int:
        pid = await flow.step(os.getpid, processes=1)
        with pytest.raises(fdn.DeadlineExceeded, match="step sleep"):
            await flow.step(time.sleep, 60, processes=1, timeout=0.1)
        return pid

    async with Cluster(1, app=app) as cluster:
        assert await (await cluster[0].submit(crunch)).result() != os.getpid()


@virtual
async def test_equal_calls_in_two_branches_keep_their_results_in_a_replay():
    app, shop, tickets = fdn.App(), Shop(), iter(range(9))

    async def ticket() -> int:
        return next(tickets)

    @app.workflow
    async def fulfil(flow: fdn.Flow) -> list[int]:
        async def serve(user: str) -> int:
            await flow.signal(user)
            number = await flow.step(ticket)
            await flow.step(shop.do, f"{user} {number}")
            return number

        numbers = await asyncio.gather(serve("ann"), serve("bob"))
        await flow.sleep("1m")
        return list(numbers)

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(fulfil)
        for user in ("bob", "ann"):
            await run.signal(user)
            assert not (await rests(run)).error
        assert await run.result(90) == [1, 0]
        assert shop.calls == ["bob 0", "ann 1"]


@pytest.mark.parametrize("goes_on", [False, True])
@virtual
async def test_mended_code_does_not_build_on_an_undone_step(goes_on):
    app, shop, bugs = fdn.App(), Shop(), ["bug"]

    async def unpack(what: str) -> None:
        assert not bugs

    @app.workflow
    async def fulfil(flow: fdn.Flow) -> None:
        await flow.step(shop.do, "pack", undo=unpack)
        await flow.step(shop.charge, undo=shop.refund)
        assert not bugs
        if goes_on:
            await flow.step(shop.do, "send")

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(fulfil)
        assert "the undo unpack has failed" in (await rests(run)).error
        bugs.clear()
        await run.resume()
        with pytest.raises(fdn.Error, match="had begun its undos"):
            await run.result(30)
        shop.calls = []
        await run.retry()
        await run.result(30)
        assert shop.calls == ["pack", "charge", "send"][: 2 + goes_on]


@virtual
async def test_a_revoked_run_that_loads_a_cancelled_history_logs_no_failure(monkeypatch, caplog):
    app, shop, ended = fdn.App(), Shop(), asyncio.Event()
    late_runs = []

    @app.workflow
    async def fulfil(flow: fdn.Flow) -> None:
        await flow.step(shop.charge, undo=shop.refund)
        await flow.sleep("1m")
        await flow.signal("never")

    async def load_late(replay: Replay) -> float:
        monkeypatch.undo()
        late_runs.append(asyncio.current_task())
        monkeypatch.setattr(TaskRunner, "_revoke", lambda runner, token: None)  # the revocation is still under way
        await ended.wait()
        return await replay._load()

    async with Cluster(1) as cluster:
        await cluster.start("late", app, stateless=True)
        run = await cluster[0].submit(fulfil)
        await rests(run)
        monkeypatch.setattr(Replay, "_load", load_late)
        await until(lambda: late_runs, "the workflow wakes", 90)
        await cluster.start("other", app, stateless=True)
        cluster.pause("late")
        await run.cancel()
        await until(lambda: len(shop.calls) == 2, "the other node refunds", 90)
        await cluster.advance(1)
        cluster.resume("late")
        ended.set()
        await until(late_runs[0].done, "the late run ends")
        assert (await run.info()).state == "cancelled"
        assert "had begun its undos" not in caplog.text


async def restock(what: str) -> None:
    assert what == "label" or "DEPOT" in os.environ


@virtual
async def test_code_that_fails_before_its_history_keeps_its_error_in_the_hint(monkeypatch):
    app, shop = fdn.App(), Shop()
    monkeypatch.delenv("DEPOT", raising=False)

    @app.workflow
    async def fulfil(flow: fdn.Flow) -> None:
        if "DEPOT" in os.environ:
            raise ValueError("no such depot")
        await flow.step(shop.do, "pack", undo=restock)
        await flow.step(shop.do, "label", undo=restock)
        raise ValueError("sold out")

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(fulfil)
        assert "has failed" in (await rests(run)).error
        monkeypatch.setenv("DEPOT", "north")
        await run.resume()
        with pytest.raises(fdn.Error, match="had begun its undos") as raised:
            await run.result(30)
        assert "no such depot" in raised.value.hint


@virtual
async def test_a_check_takes_a_running_step_for_no_change_of_a_removed_namesake():
    app, is_edited = fdn.App(), False

    async def hold(what: str) -> None:
        await asyncio.sleep(60 if what == "last" else 0)

    @app.workflow
    async def fulfil(flow: fdn.Flow) -> None:
        if not is_edited:
            await flow.step(hold, "first")
        await flow.sleep(0.1)
        await flow.step(hold, "last", undo_before=restock)

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(fulfil)
        await asyncio.sleep(1)
        history, is_edited = await run.export(), True
        assert await check_history(app.tasks["fulfil"], read_export(history)) == HistoryVerdict()


@virtual
async def test_a_check_names_no_call_whose_branch_the_history_cancels():
    app, shop, is_edited = fdn.App(), Shop(), False

    async def hold(what: str) -> None:
        await asyncio.sleep(60 if what == "cancelled" else 0)

    @app.workflow
    async def fulfil(flow: fdn.Flow) -> None:
        branch = asyncio.create_task(flow.step(hold, "cancelled"))
        await flow.step(shop.do, "pack")
        branch.cancel()
        if not is_edited:
            await flow.step(hold, "removed")
        await flow.signal("paid")

    async with Cluster(1, app=app) as cluster:
        await rests(run := await cluster[0].submit(fulfil))
        history, is_edited = await run.export(), True
        assert await check_history(app.tasks["fulfil"], read_export(history)) == HistoryVerdict()
