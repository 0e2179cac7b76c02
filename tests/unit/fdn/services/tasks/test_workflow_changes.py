"""Stored workflows meet changed code, retries and cancellations. The tests see only effects."""

import asyncio
import contextlib
import dataclasses
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pydantic
import pytest

import fdn
from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.testing import Cluster, replay, virtual

effects: list[Any] = []


@pytest.fixture(autouse=True)
def _no_effects():
    effects.clear()


async def do(what: Any) -> Any:
    effects.append(what)
    return what


async def charge(amount: Any) -> str:
    effects.append("charge")
    return "payment"


async def refund(payment: str) -> None:
    effects.append(f"refund {payment}")


async def screen() -> list[bool]:
    effects.append("screen")
    return [True]


class Payments:
    @staticmethod
    async def create(user: str) -> None:
        effects.append("charge")


class Screenings:
    @staticmethod
    async def create(user: str) -> None:
        effects.append("screen")


class Order(msgspec.Struct):
    id: str
    count: int = 1


class NotedOrder(Order):
    note: str = ""


@dataclasses.dataclass
class Line:
    item: str


@dataclasses.dataclass
class TaggedLine(Line):
    tags: list[str] = dataclasses.field(default_factory=list)


class Cart(pydantic.BaseModel):
    items: set[str]


class NotedCart(Cart):
    note: str = ""


async def pay(amount: Any) -> str:
    return await charge(amount)


async def settle(amount: Any) -> str:
    effects.append("charge")
    return "payment"


class Account:
    def __init__(self, owner: str) -> None:
        self.owner = owner

    async def charge(self) -> None:
        effects.append("charge")


def app_of(lines: str) -> fdn.App:
    """Make a build. A line such as `charge, 1` is a step, and the workflow ends with the signal `go`."""
    body = [it if " " in it.split(",")[0] else f"await flow.step({it})" for it in lines.split("; ") if it]
    body += [] if "'go'" in lines else ["await flow.signal('go')"]
    names = dict(globals())
    exec("async def order(flow: fdn.Flow):\n" + "".join(f"    {it}\n" for it in body), names)  # noqa: S102
    app = fdn.App("shop")
    app.workflow(names["order"])
    return app


@contextlib.asynccontextmanager
async def rollout(old: str, new: str) -> AsyncIterator[tuple[Cluster, "fdn.TaskRun[Any]"]]:
    async with Cluster(1) as cluster:
        node = await cluster.start("old", app_of(old), stateless=True)
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await node.stop()
        await cluster.start("new", app_of(new), stateless=True)
        await cluster.advance(1)
        yield cluster, run


MARKED = "await flow.step(charge, 2 if await flow.patched('price') else 1)"
LOSER = (
    "async def slow(): {}await flow.step(do, 'a');await flow.sleep(9); "
    "await flow.race(slow(), flow.sleep(1)); {}await flow.signal('go')"
)
BRANCHES = (
    "async def a(): {}effects.append(0) if (await flow.race(flow.signal('x'), flow.sleep(1)))[0] == 0 else 0; "
    "async def b(): await flow.sleep(0.5);await flow.race(flow.step(do, 'b'), flow.sleep(9)); "
    "await asyncio.gather(a(), b())"
)
PAUSED = "await asyncio.sleep(0.5); charge, 1"
LOOP = "for _ in range({}): await flow.step(charge, 1)"
SAFE = {
    "races in another order": (BRANCHES.format(""), BRANCHES.format("await flow.step(do, 'a');"), ["b", "a"]),
    "pydantic field": ("charge, Cart(items={*'abc'})", "charge, NotedCart(items={*'cba'})", ["charge"]),
    "renamed with name=": ("charge, 1", "pay, 1, name='charge'", ["charge"]),
    "added to a loser": (LOSER.format("", ""), LOSER.format("await flow.step(do, 'b');", "do, 'c'; "), ["a", "c"]),
    "added": ("charge, 1", "screen; charge, 1", ["charge", "screen"]),
    "removed": ("screen; charge, 1", "charge, 1", ["screen", "charge"]),
    "added before a sleep of asyncio": (PAUSED, f"screen; {PAUSED}", ["charge", "screen"]),
    "function and arguments behind a marker": (
        "charge, 1",
        "await (flow.step(pay, 2) if await flow.patched('pay') else flow.step(charge, 1))",
        ["charge"],
    ),
    "reordered": ("screen; charge, 1", "charge, 1; screen", ["screen", "charge"]),
    "method moved behind the wait": ("Account('a').charge", "await flow.signal('go'); Account('a').charge", ["charge"]),
    "equal function added": ("charge, 1", "await flow.signal('go'); settle, 2; charge, 1", ["charge"] * 2),
    "namesake": ("Payments.create, 'a'", "Screenings.create, 'a'; Payments.create, 'a'", ["charge", "screen"]),
    "lambda": ("lambda:effects.append(1)", "lambda:effects.append(2); lambda:effects.append(1)", [1, 2]),
    "edited lambda": ("lambda:effects.append(1)", "lambda:effects.append(2)", [1]),
    "field": ("charge, Order('7')", "charge, NotedOrder('7')", ["charge"]),
    "field taken back": ("charge, [TaggedLine('tea')]", "charge, [Line('tea')]", ["charge"]),
    "marker": ("charge, 1", MARKED, ["charge"]),
    "marker dropped": (MARKED, "charge, 2", ["charge"]),
    "last wait removed": ("charge, 1, undo=refund", "charge, 1, undo=refund; pass # 'go'", ["charge"]),
    "equal call added later": ("charge, 1; screen", "charge, 1; screen; charge, 1", ["charge", "screen", "charge"]),
    "longer loop": (LOOP.format(1), LOOP.format(2), ["charge"] * 2),
    "call taken back": ("do, 'a'", "await flow.signal('go'); do, 'b'", ["a", "b"]),
}


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize(
    ("edit", "has_bare_keys"), [*((it, True) for it in SAFE), ("field", False), ("field taken back", False)]
)
@virtual
async def test_a_safe_edit_repeats_nothing_and_parks_nothing(edit, has_bare_keys, monkeypatch):
    def index_with_full_keys(store, record, index=TaskStore.index):
        record.has_bare_keys = False
        index(store, record)

    if not has_bare_keys:
        monkeypatch.setattr(TaskStore, "index", index_with_full_keys)
    old, new, expected = SAFE[edit]
    async with rollout(old, new) as (_, run):
        replay(app_of(new), await run.export())
        await run.signal("go")
        await run.result(10)
        assert effects == expected


OUTLIVING = (
    "async def late(): await flow.step(charge, {}); "
    "async def slow(): job = asyncio.create_task(late());await flow.sleep(9);await job; "
    "await flow.race(slow(), flow.sleep(1))"
)
MISFITS = {
    "arguments in the background of a loser": (OUTLIVING.format(1), OUTLIVING.format(2)),
    "pydantic value": ("charge, Cart(items={'a'})", "charge, Cart(items={'b'})"),
    "renamed": ("async def bill(amount): await charge(1); bill, 1", "pay, 1"),
    "renamed, with other arguments": ("charge, 1", "pay, 2"),
    "renamed and moved": ("charge, 1; await flow.sleep(1)", "await flow.sleep(1); pay, 2"),
    "renamed and moved behind the wait": ("charge, 1", "await flow.signal('go'); settle, 2"),
    "the call of another object removed": ("Account('a').charge", "await flow.signal('go'); Account('b').charge"),
    "renamed as a child": ("charge, 1", "await flow.child('pay', 2)"),
    "added, with a result that the code needs": ("charge, 1", "assert (await flow.step(screen))[0]; charge, 1"),
    "arguments": ("charge, 1, undo=refund", "charge, 2, undo=refund"),
    "function and arguments with name=": ("charge, 1", "pay, 2, name='charge'"),
    "arguments behind an added wait": ("charge, 1", "await flow.sleep(1); charge, 2"),
    "another function": ("Payments.create, 'a'", "Screenings.create, 'a'"),
    "early error": ("charge, 1, undo=refund", "charge, 1, undo=refund; raise ValueError"),
    "late NameError": ("charge, 1, undo=refund", "charge, 1, undo=refund; await flow.signal('go'); return unknown"),
    "step becomes a child": ("charge, 1", "await flow.child('charge', 1)"),
    "early return": ("charge, 1", "if effects: return; charge, 1"),
    "equal call added before": ("charge, 1", "charge, 1; charge, 1"),
    "marker rolled back": (MARKED, "charge, 1"),
}


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("edit", MISFITS)
@virtual
async def test_a_mismatched_workflow_parks_without_an_effect_and_resumes_on_a_matching_build(edit):
    old, new = MISFITS[edit]
    async with rollout(old, new) as (cluster, run):
        with pytest.raises(AssertionError, match="does not fit"):
            replay(app_of(new), await run.export())
        await run.signal("go")
        await cluster.advance(3)
        assert (await run.info()).error.startswith("Error: parked")
        await cluster.start("old")
        await run.result(10)
        assert effects == ["charge"]


@virtual
async def test_a_step_with_its_old_name_keeps_its_result_for_another_function_and_other_arguments():
    async with rollout(*MISFITS["function and arguments with name="]) as (cluster, run):
        await run.signal("go")
        await cluster.advance(1)
        await run.resume(keep=True)
        await run.result(10)
        assert effects == ["charge"]


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(
    ("how", "expected"), [("keep", ["charge"]), ("force", ["charge"] * 2), ("undo", ["charge", "refund payment"])]
)
@virtual
async def test_an_operator_decides_for_a_mismatched_workflow(how, expected):
    async with rollout(*MISFITS["arguments"]) as (cluster, run):
        await run.signal("go")
        await cluster.advance(1)
        await run.resume(**{how: True})
        await cluster.advance(1)
        assert (effects, await run.status()) == (expected, "cancelled" if how == "undo" else "succeeded")


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("charge, 1", "charge, 1, undo=refund"),
        ("charge, 1, undo=refund", ""),
        ("charge, 1, undo=refund", "assert (await flow.step(screen))[0]; charge, 1, undo=refund"),
    ],
)
@virtual
async def test_a_cancellation_refunds_under_changed_code(old, new):
    async with rollout(old, new) as (cluster, run):
        await run.cancel()
        await cluster.advance(1)
        assert (effects, await run.status()) == (["charge", "refund payment"], "cancelled")


@pytest.mark.parametrize(("old", "new"), [("undo", "undo_before"), ("undo_before", "undo")])
@virtual
async def test_a_step_is_undone_once_after_its_kind_of_undo_has_changed(old, new):
    lines = "charge, 1, {0}=refund; await flow.signal('go'); raise ValueError('{0}')"
    async with rollout(lines.format(old), lines.format(new)) as (cluster, run):
        await run.signal("go")
        await cluster.advance(2)
        await run.retry()
        await cluster.advance(2)
        assert (await run.info()).error.startswith("ValueError")
    assert [it.split()[0] for it in effects] == ["charge", "refund"] * 2


@pytest.mark.parametrize("new", ["await flow.race(flow.signal('stop'), flow.signal('go'))", ""])
@virtual
async def test_a_call_that_has_moved_in_a_race_is_named_so(new):
    async with rollout("await flow.race(flow.signal('go'))", new) as (_, run):
        with pytest.raises(AssertionError, match="has moved the signal go into, out of or within a race"):
            replay(app_of(new), await run.export())


@virtual
async def test_a_race_takes_signals_in_their_order_also_after_a_retry():
    loop = "while (it := await flow.race(flow.signal('go'), flow.signal('add')))[0]: await flow.step(do, it[1])"
    async with Cluster(1, app=app_of(f"charge, 1, undo=refund; {loop}; raise ValueError")) as cluster:
        run = await cluster[0].submit("order")
        await asyncio.gather(run.signal("add", 1), run.signal("add", 2), run.signal("go"))
        await cluster.advance(2)
        await run.retry()
        await cluster.advance(2)
    assert effects == ["charge", 1, 2, "refund payment"] * 2


@virtual
async def test_skipped_undos_are_named_and_can_run_later():
    async with rollout(*MISFITS["arguments"]) as (cluster, run):
        await run.signal("go")
        await cluster.advance(1)
        await run.cancel()
        await cluster.advance(15)
        assert "without the undos of charge" in (await run.info()).error
        assert "workflow_undo_skipped" in str(await cluster[0].problems.ls())
        await run.resume(undo=True)
        await cluster.advance(1)
        assert (effects, (await run.info()).error) == (["charge", "refund payment"], "")


OTHER_BRANCH = "await (flow.step(do, 'card') if effects else flow.step(screen))"


@pytest.mark.parametrize(
    ("lines", "skipped"),
    [
        (OTHER_BRANCH, "screen"),
        ("if not effects: await flow.step(charge, 1, undo=refund)", "charge"),
        (f"async def a(): {OTHER_BRANCH}; await asyncio.gather(flow.sleep(0.1), a())", "screen"),
    ],
)
@virtual
async def test_unchanged_code_that_takes_another_branch_parks(lines, skipped):
    async with Cluster(1, app=app_of(lines)) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await run.signal("go")
        await cluster.advance(1)
        assert f"unchanged code does not reach the step {skipped}" in (await run.info()).error
        assert effects == [skipped]


CLOCK = "asyncio.get_running_loop().time()"
UNTIL = f"await flow.sleep(at - {CLOCK}) if at > {CLOCK} else 0"


@pytest.mark.parametrize(
    ("lines", "expected", "passed"),
    [
        (
            "if not effects: await flow.step(screen); await flow.race(flow.sleep(3)); do, 1",
            ["screen", 1],
            "step screen",
        ),
        (f"for at in (1005, 1010): {UNTIL};await flow.step(do, at)", [1005, 1010], "sleep sleep"),
    ],
)
@virtual
async def test_unchanged_code_may_pass_over_a_cached_step_or_a_past_sleep(lines, expected, passed, caplog):
    async with Cluster(1, app=app_of(lines)) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(15)
        await run.signal("go")
        await run.result(10)
    assert effects == expected
    assert f"passes over the {passed}" in caplog.text


@virtual
async def test_a_step_added_to_a_restarting_loop_loses_no_signal():
    def version(has_audit: bool) -> fdn.App:
        app = fdn.App()

        @app.workflow
        async def collect(total: int, flow: fdn.Flow) -> int:
            while flow.steps < 10:
                if not (amount := await flow.signal("deposit")):
                    return total
                total += amount
                if has_audit:
                    await flow.step(do, total)
            return await flow.restart(total)

        return app

    async with Cluster(1) as cluster:
        old = await cluster.start("old", version(False), stateless=True)
        run = await cluster[0].submit("collect", 0)
        for _ in range(8):
            await run.signal("deposit", 1)
        await cluster.advance(1)
        await old.stop()
        await cluster.start("new", version(True), stateless=True)
        for amount in (1, 1, 0):
            await run.signal("deposit", amount)
            await cluster.advance(1)
        assert (await run.result(10), effects) == (10, [*range(1, 11)])


@virtual
async def test_only_an_undone_step_gets_a_new_key_and_an_unknown_outcome_is_undone():
    app, keys = fdn.App(), dict[str, list[str]]()

    async def note(what: str, task: fdn.TaskContext) -> None:
        keys.setdefault(what, []).append(task.id)
        assert what != "pay"

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        await flow.step(note, "reserve", undo=do)
        await flow.step(note, "mail")
        await flow.step(note, "pay", undo_before=do)

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order)
        await cluster.advance(2)
        await run.retry()
        await cluster.advance(2)
        assert {what: len(set(it)) for what, it in keys.items()} == {"reserve": 2, "mail": 1, "pay": 2}
        assert effects == [keys["pay"][0], None, keys["pay"][1], None]


@virtual
async def test_children_end_before_their_parent_undoes_and_an_unstorable_result_is_undone():
    app = fdn.App()

    async def odd() -> str:
        return 7  # type: ignore[return-value]

    async def slowly(what: str) -> None:
        await asyncio.sleep(3)
        effects.append(f"undo {what}")

    @app.workflow
    async def part(what: str, flow: fdn.Flow) -> str:
        if what == "ship":
            await flow.step(do, what, undo=slowly)
            await flow.signal("never")
        return what

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        with contextlib.suppress(fdn.BadRequest):
            await flow.step(odd, undo=refund)
        await flow.child(part, "book", undo=refund)
        await flow.child(part, "ship")

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order)
        await cluster.advance(3)
        await run.cancel()
        await cluster.advance(5)
        assert (effects, await run.status()) == (["refund 7", "ship", "undo ship", "refund book"], "cancelled")


async def keyed(what: str, task: fdn.TaskContext) -> None:
    effects.append((what, task.id))


class Audits:
    @staticmethod
    async def keyed(what: str, task: fdn.TaskContext) -> None:
        effects.append(("audit", task.id))


RACES = (
    "async def one(what, pause): await flow.sleep(pause);await flow.race(flow.step(keyed, what), flow.sleep(9)); "
    "await asyncio.gather(one('a', {}), one('b', {}))"
)


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(
    ("old", "new", "count"),
    [
        ("keyed, 'a'", "Audits.keyed, 'a'; keyed, 'a'", 2),
        ("keyed, 'a'; keyed, 'a'", "Audits.keyed, 'a'; keyed, 'a'; keyed, 'a'", 3),
        (RACES.format(0.1, 0.2), RACES.format(0.2, 0.1), 2),
    ],
    ids=["namesake", "equal calls", "races"],
)
@virtual
async def test_a_retried_step_keeps_its_key_when_calls_come_in_another_order(old, new, count):
    failing = "charge, 1, undo=refund; {}; raise ValueError('go')"
    async with rollout(failing.format(old), failing.format(new)) as (cluster, run):
        for _ in range(2):
            await run.retry()
            await cluster.advance(2)
        keys = [it for it in effects if isinstance(it, tuple)]
        assert len(keys) >= 5
        assert len({*keys}) == len({key for _, key in keys}) == count


@virtual
async def test_a_replay_in_a_test_names_what_it_cannot_judge_and_a_renamed_signal(tmp_path):
    async with rollout("charge, 1", "charge, 1") as (_, run):
        (path := tmp_path / "order.history").write_bytes(await run.export())
    screened = app_of("assert (await flow.step(screen))[0]; charge, 1")
    with pytest.raises(AssertionError, match=r'pass name="charge".*flow.patched\("screen"\)'):
        replay(screened.tasks["order"].function, str(path), results={"screen": [True]})
    later = app_of("charge, 1; await flow.signal('go'); assert (await flow.step(screen))[0]")
    replay(later, path, results={"screen": [True]})
    with pytest.raises(AssertionError, match="waits for the signal start, and not for go"):
        replay(app_of("charge, 1; await flow.signal('start') # 'go'"), path)
    with pytest.raises(fdn.BadRequest):
        replay(screened, b"other")
    assert effects == ["charge"]


async def stubborn() -> str:
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Future()
    return "late"


@pytest.mark.parametrize("before", ["", "charge, 1, undo=refund; "])
@virtual
async def test_a_step_that_finishes_as_its_workflow_is_cancelled_is_undone(before):
    async with Cluster(1, app=app_of(f"{before}stubborn, undo=refund")) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await run.cancel()
        await cluster.advance(32)  # the step returns only when it is interrupted
        info = await run.info()
    assert (info.state, info.error) == ("cancelled", "")
    assert effects == (["charge", "refund late", "refund payment"] if before else ["refund late"])


def lock(path: str) -> Any:
    Path(path).write_text(Path(path).read_text() + "x")
    return threading.Lock()


@virtual
async def test_a_result_that_cannot_leave_its_worker_does_not_repeat_the_step(tmp_path):
    (path := tmp_path / "calls").touch()
    async with Cluster(1, app=app_of(f"lock, {str(path)!r}, processes=1, retries=2")) as cluster:
        with pytest.raises(fdn.BadRequest, match="cannot leave"):
            await (await cluster[0].submit("order")).result()
    assert path.read_text() == "x"


async def slow_refund(payment: str) -> None:
    await asyncio.sleep(3)
    await refund(payment)


@pytest.mark.long
@virtual
async def test_a_second_cancellation_skips_no_undo_that_a_draining_node_runs():
    async with Cluster(1) as cluster:
        node = await cluster.start("old", app_of("charge, 1, undo=slow_refund"), stateless=True)
        run = await cluster[0].submit("order")
        await cluster.advance(5)
        await run.cancel()
        await cluster.advance(0.5)
        stopping = asyncio.ensure_future(node.stop())
        await cluster.advance(0.5)
        await run.cancel()
        await stopping
        assert effects == ["charge", "refund payment"]


async def draw(fails_at: int) -> int:
    effects.append("draw")
    if effects.count("draw") == fails_at:
        raise ValueError
    return 1


CLEANED = "try: await flow.step(draw, {}, retries=0); finally: await flow.step(do, 'end')"
BILL = "async def bill(amount): await charge(1); bill, 1"


@pytest.mark.parametrize(
    ("old", "new", "fails_at", "reason", "added"),
    [
        ("charge, 1; screen", "charge, 1; charge, 1; screen", 1, "one more call", []),
        (f"{BILL}; screen", "pay, 2; screen", 1, "in place of bill", []),
        ("charge, 1", "screen; charge, 1", 1, "", ["screen", "draw"]),
        ("draw, 2", "draw, 2; mended = True", 2, "", ["draw"]),  # the repeated call equals a stored one
    ],
)
@virtual
async def test_a_retry_excuses_no_edit_before_the_failed_step(old, new, fails_at, reason, added):
    async with rollout(*(f"{it}; {CLEANED.format(fails_at)}" for it in (old, new))) as (cluster, run):
        assert (await run.info()).state == "failed"
        effects.append("retry")
        await run.resume(keep=True)
        await cluster.advance(2)
        error = (await run.info()).error
        assert effects[effects.index("retry") + 1 :] == added
        assert reason in error if reason else not error


@virtual
async def test_a_workflow_whose_arguments_no_longer_fit_does_not_fail_without_its_undos():
    new = fdn.App("shop")

    @new.workflow
    async def order(flow: fdn.Flow, coupon: str) -> None:
        await flow.step(charge, 1, undo=refund)

    async with Cluster(1) as cluster:
        old = await cluster.start("old", app_of("charge, 1, undo=refund"), stateless=True)
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        await old.stop()
        await cluster.start("new", new, stateless=True)
        await run.cancel()
        await cluster.advance(3)
        await run.resume(force=True)  # it has parked, because the former code may have a clean-up
        await cluster.advance(3)
        assert effects == ["charge", "refund payment"]


async def decline() -> None:
    raise ValueError("declined")


async def hold(seconds: int) -> None:
    await asyncio.sleep(seconds)


UNDECIDED = (
    "async def winner(): await flow.step(hold, 0){}; "
    "await flow.race(flow.signal('stop'), winner()); hold, 1, undo_before=refund"
)
AFTER_A_CANCELLED_SLEEP = (
    "job = asyncio.create_task(flow.sleep(99));await asyncio.sleep(0);job.cancel(); "
    "{}screen; charge, 1; await flow.sleep(99)"
)
FORESEEN = {
    "a removed step decides a race": (
        UNDECIDED.format(";await flow.step(hold, 99, undo_before=refund)"),
        UNDECIDED.format(""),
    ),
    "an equal call follows a cancelled sleep": (
        AFTER_A_CANCELLED_SLEEP.format(""),
        AFTER_A_CANCELLED_SLEEP.format("charge, 1; "),
    ),
}


@pytest.mark.parametrize("edit", FORESEEN)
@virtual
async def test_a_check_foresees_the_parking_when(edit):
    old, new = FORESEEN[edit]
    async with Cluster(1, app=app_of(old), drain_timeout_s=1) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(2)
        with pytest.raises(AssertionError, match="does not fit"):
            replay(app_of(new), await run.export())


@virtual
async def test_a_stored_failure_that_overtakes_an_added_step_fails_the_workflow_and_does_not_park_it():
    lines = (
        "async def fails(): await flow.step(decline); "
        "async def goes_on(): {}await flow.step(hold, 1);await flow.step(charge, 1);await flow.signal('go'); "
        "await asyncio.gather(fails(), goes_on(), return_exceptions={})"
    )
    async with rollout(lines.format("", True), lines.format("await flow.step(screen);", False)) as (cluster, run):
        await run.signal("go")
        await cluster.advance(2)
        assert (await run.status(), (await run.info()).error) == ("failed", "ValueError: declined")


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("how", ["keep", "force"])
@pytest.mark.parametrize("edit", [it for it in MISFITS if it != "late NameError"])
@virtual
async def test_each_command_that_a_parked_workflow_offers_works(edit, how):
    async with rollout(*MISFITS[edit]) as (cluster, run):
        await run.signal("go")
        await cluster.advance(15)
        error = (await run.info()).error
        if f"{run.id} --{how}" in str(await cluster[0].problems.ls()):
            await run.resume(**{how: True})
            await cluster.advance(3)
            assert (await run.info()).error != error
        else:
            assert (edit, how) not in (("arguments", "keep"), ("renamed", "keep"), ("renamed", "force"))


@pytest.mark.parametrize("is_inside", [True, False])
@virtual
async def test_the_undoing_of_a_mismatched_workflow_skips_no_clean_up(is_inside):
    first = "await flow.step(do, 'book', undo=refund)"
    step, wait = "await flow.step({}, 1)", "await flow.signal('go')"
    block = f"try: {step};{wait}" if is_inside else f"{step}; try: {wait}"
    lines = f"{first}; {block}; finally: await flow.step(do, 'return')"
    async with rollout(lines.format("charge"), lines.format("pay")) as (cluster, run):
        await run.signal("go")
        await cluster.advance(3)
        await run.resume(undo=True)
        await cluster.advance(3)
        if not is_inside:
            assert (effects, await run.status()) == (["book", "charge"], "scheduled")
            await run.resume(keep=True)
            await cluster.advance(3)
        assert (effects, await run.status()) == (["book", "charge", "return", "refund book"], "cancelled")
