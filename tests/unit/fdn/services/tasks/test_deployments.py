"""Stored work meets new signatures and cancellations, in the cases that `sim signatures` and `sim cancels` omit."""

import asyncio
import contextlib
import functools
import inspect
from typing import Any

import msgspec
import pydantic
import pytest

import fdn
from fdn.messages.kv_codec import kv_value_decoder
from fdn.services.client_workers.client_task_runner import _positional_call
from fdn.services.tasks.messages import PullTasks
from fdn.services.tasks.part import TasksPart
from fdn.testing import Cluster, virtual
from fdn.values.stored_arguments import rebind

effects: list[Any] = []


@pytest.fixture(autouse=True)
def _no_effects():
    effects.clear()


@pytest.mark.parametrize(
    ("stored", "current", "expected"),
    [
        ("", "b,a", ([1, 2], {})),
        ("*args,**kwargs", "a,*args", ([1, 2], {})),
        ("a,b", "a,*,b", ([1], {"b": 2})),
        ("a,b", "a,*rest", ([1, 2], {})),
        ("a,*rest", "a,*more", ([1, 2], {})),
        ("a,*rest", "x,*more", None),
        ("a,*rest", "a,flag,*rest", None),
        ("a,b,*rest", "a,*rest", None),
        ("a,b,*,c", "a,c", None),
        ("a,b", "a,**more", None),
    ],
)
def test_variadic_and_keyword_parameters_take_only_their_own_values(stored, current, expected):
    with contextlib.nullcontext() if expected else pytest.raises(fdn.BadRequest):
        assert rebind([1, 2], {}, stored, current) == expected


def test_a_worker_in_another_language_gets_positions_or_nothing():
    packed = msgspec.msgpack.encode(([1, 2], {}))
    for declared, expected in (("", [1, 2]), ("a", [1, 2]), ("b,a", [2, 1])):
        assert [*map(msgspec.msgpack.decode, _positional_call(packed, "a,b", declared)[0])] == expected
    with pytest.raises(fdn.BadRequest, match="its worker takes"):
        _positional_call(packed, "a,b", "a,new,b")


def releases() -> tuple[fdn.App, Any, fdn.App, Any]:
    old, new = fdn.App(), fdn.App()

    @old.task(name="pay", concurrency=1, per="user")
    async def before(fee: int, user: str, note: str = "") -> None: ...

    @new.task(name="pay", concurrency=1, per="user")
    async def after(user: str, fee: int, note: str = "") -> None:
        effects.append(fee)
        await asyncio.sleep(1)
        effects.append(user)

    return old, before, new, after


@pytest.mark.parametrize("worker", ["node", "client"])
@virtual
async def test_keys_duplicates_and_large_arguments_follow_the_names(worker):
    _, before, new, after = releases()
    async with Cluster(1) as cluster, cluster.client() as client:
        runs = [await client.submit(before, fee, "ann", "x" * size, id=fee) for fee, size in ((1, 0), (2, 20_000))]
        await (cluster.start("new", new, stateless=True) if worker == "node" else client.work(after))
        for run in runs:
            await run.result(timeout=30)
        await client.submit(after, "ann", 1, "", id=1)
    assert effects == [1, "ann", 2, "ann"]


@pytest.mark.parametrize("is_running", [False, True])
@virtual
async def test_a_task_with_a_lost_parameter_waits_for_a_clients_worker_that_takes_it(is_running):
    @fdn.App().task(name="pay", slots=1)
    async def fitting(amount: int) -> int:
        await asyncio.sleep(1)
        return amount

    @fdn.App().task(name="pay")
    async def renamed(cents: int = 0) -> int:
        return -1

    async with Cluster(1) as cluster, cluster.client() as client:
        if is_running:
            await cluster.client().work(fitting)
        await client.work(renamed)
        runs = [await client.submit(fitting, it) for it in range(3)]
        if not is_running:
            await cluster.advance(5)
            assert [await it.status() for it in runs] == ["scheduled"] * 3
            await cluster.client().work(fitting)
        assert [await it.result(30) for it in runs] == [0, 1, 2]


@virtual
async def test_a_submission_before_the_first_declaration_gets_its_names():
    old, _, new, _ = releases()
    async with Cluster(1) as cluster:
        run = await cluster[0].submit("pay", 1, "ann", after="1h")
        for name, app in (("old", old), ("new", new)):
            await cluster.start(name, app, stateless=True)
            await asyncio.sleep(1)
        await cluster.stop("old")
        await run.retry()
        await run.result(timeout=30)
    assert effects == [1, "ann"]


class Renamed(pydantic.BaseModel):
    balance: int = 0


class Aliased(pydantic.BaseModel):
    balance: int = pydantic.Field(0, validation_alias="cents")


class Tagged(msgspec.Struct, tag_field="cents", tag=5):
    added: int = 0


@pytest.mark.parametrize(("kind", "is_lost"), [(Renamed, True), (Aliased, False), (Tagged, False)])
def test_only_a_lost_field_of_a_key_is_refused(kind, is_lost):
    with pytest.raises(fdn.VersionMismatch) if is_lost else contextlib.nullcontext():
        assert len(kv_value_decoder(list[kind])("key", b'[{"cents":5}]')) == 1


@pytest.mark.parametrize(("fails", "state"), [(True, "cancelled"), (False, "succeeded")])
@virtual
async def test_a_revoked_task_ends_its_run_and_is_not_retried(fails, state):
    app = fdn.App()

    @app.task(retries=5)
    async def remind() -> None:
        await asyncio.sleep(2)
        effects.append("run")
        if fails:
            raise fdn.RetryAfter(0)

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(remind)
        await asyncio.sleep(1)
        await run._cancel_after_run()
        await asyncio.sleep(5)
        assert (await run.status(), effects) == (state, ["run"])


@pytest.mark.long
@virtual
async def test_a_revocation_stops_no_run_that_begins_at_that_moment():
    app, ends = fdn.App(), []

    @app.task
    async def remind() -> None:
        ends.append(False)
        await asyncio.sleep(2)
        ends[-1] = True

    cluster = Cluster(3, app=app)
    cluster.use_latencies()
    async with cluster, cluster.client() as client:
        await (await client.submit(remind)).result()
        for step in range(20):
            run = await client.submit(remind, after=1)
            await asyncio.sleep(0.89 + step / 250)
            await run._cancel_after_run()
            await asyncio.sleep(3)
    assert all(ends)
    assert 1 < len(ends) < 21


def test_celerys_spellings_work():
    assert fdn.AsyncResult("one", app=fdn.App()) == "one"


@virtual
async def test_forget_drops_the_due_runs_of_schedules_but_no_submitted_task():
    app = fdn.App()

    @app.task(every="1s")
    async def tick() -> None: ...

    async with Cluster(1, app=app) as cluster:
        await cluster[0].tasks.schedule(tick, id="stored", every="1s")
        run = await cluster[0].submit(tick, after="1h")
        await asyncio.sleep(1)
        await cluster.stop(0)
        node = await cluster.start(0, fdn.App())
        await asyncio.sleep(3)
        with pytest.raises(fdn.Conflict, match="unfinished"):
            await node.tasks.forget("tick")
        await node.tasks.run("tick", run.id).cancel()
        await node.tasks.forget("tick")
        await asyncio.sleep(3)
        assert await node.tasks.counts() == []


async def charge(task: fdn.TaskContext) -> str:
    effects.append(task.id)
    await asyncio.sleep(2)
    return task.id


async def refund(payment: str) -> None:
    effects.append(f"refund {payment}")


async def refuse(payment: str) -> None:
    raise PermissionError


@virtual
async def test_a_step_that_waits_for_a_slot_does_not_begin_after_the_cancellation():
    app = fdn.App()

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        await asyncio.gather(*(flow.step(charge, undo=refund) for _ in range(120)))

    async with Cluster(1, app=app, parts={"tasks": {"concurrency": 1}}) as cluster:
        run = await cluster[0].submit(order)
        await asyncio.sleep(1)
        await run.cancel()
        with pytest.raises(fdn.Cancelled):
            await run.result(timeout=5)
        assert effects == [effects[0], f"refund {effects[0]}"]
        assert not (await run.info()).warnings


@virtual
async def test_a_retry_repeats_an_undone_step_under_a_new_key():
    app = fdn.App()

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(flow.step(charge, undo=refund), 1)
        await flow.step(refuse, "")

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order)
        await asyncio.sleep(4)
        assert ("undo", "refund") in [(it.kind, it.name) for it in await run.steps()]
        await run.retry()
        await asyncio.sleep(4)
    assert effects[1::2] == [f"refund {it}" for it in effects[::2]]
    assert len({*effects}) == 4


@pytest.mark.parametrize("case", ["failed undo", "restart", "child"])
@virtual
async def test_an_effect_that_may_remain_is_named(case):
    app = fdn.App()

    @app.task(name="charge")
    async def child() -> None:
        await asyncio.sleep(60)

    @app.workflow
    async def order(case: str, flow: fdn.Flow) -> None:
        if case == "child":
            await flow.child(child, undo=refund)
        elif case:
            await flow.race(flow.step(charge, undo=refuse), flow.sleep(1))
        if case == "restart":
            await flow.restart("")

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order, case)
        await asyncio.sleep(4)
        await run.cancel()
        await asyncio.sleep(2)
        assert "step charge may remain" in (await run.info()).warnings[0]
        assert ["charge" in it.reason for it in await cluster[0].problems.ls() if "undo" in it.kind] == [True]


@pytest.mark.parametrize("then", ["end", "restart", "wait"])
@pytest.mark.parametrize("has_undo", [True, False])
@virtual
async def test_a_child_with_an_undo_is_named_if_a_lost_race_stops_it(then, has_undo):
    app = fdn.App()

    @app.task(name="charge")
    async def child() -> None:
        await asyncio.sleep(60)

    @app.workflow
    async def order(then: str, flow: fdn.Flow) -> None:
        if then:
            await flow.race(flow.child(child, undo=refund if has_undo else None), flow.sleep(2))
        if then == "restart":
            await flow.restart("")
        if then != "end":
            await flow.signal("never")

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(order, then)
        await asyncio.sleep(10)
        assert ["step charge may remain" in it for it in (await run.info()).warnings] == [True] * has_undo
        assert ["charge" in it.reason for it in await cluster[0].problems.ls() if "undo" in it.kind] == [
            True
        ] * has_undo


@virtual
async def test_a_moved_step_after_a_removed_one_causes_no_warning():
    def release(module: str, has_first: bool) -> fdn.App:
        app = fdn.App()

        async def second() -> None:
            effects.append(module)

        second.__module__ = module

        @app.workflow
        async def order(flow: fdn.Flow) -> None:
            if has_first:
                await flow.step(refund, "")
            await flow.step(second)
            await flow.signal("go")

        return app

    async with Cluster(1, app=release("old", True)) as cluster:
        await cluster[0].submit("order", id="one")
        await asyncio.sleep(1)
        await cluster.stop(0)
        run = (await cluster.start(0, release("new", False))).tasks.run("order", "one")
        await run.signal("go")
        await asyncio.sleep(2)
        info = await run.info()
    assert (info.state, info.warnings, effects) == ("succeeded", [], ["refund ", "old"])


@virtual
async def test_a_submission_does_not_merge_into_a_revoked_task():
    app = fdn.App()

    @app.task(unique="page", retries=3)
    async def sync(page: str, version: int) -> int:
        await asyncio.sleep(2)
        effects.append(version)
        if version == 1:
            raise ConnectionError
        return version

    async with Cluster(1, app=app) as cluster:
        revoked = await cluster[0].submit(sync, "home", 1)
        await asyncio.sleep(1)
        await revoked._cancel_after_run()
        assert await (await cluster[0].submit(sync, "home", 2)).result(timeout=30) == 2
    assert effects == [1, 2]


@pytest.mark.parametrize("case", ["held up", "not due", "deleted", "not yet parked"])
@virtual
async def test_a_schedule_with_mended_arguments_makes_up_its_parked_run(case):
    old, new = fdn.App(), fdn.App()

    @old.task(name="remind")
    async def before(user: str) -> None: ...

    @new.task(name="remind")
    async def after(user: str, language: str) -> None:
        effects.append(language)

    async with Cluster(1, app=new) as cluster:
        tasks = cluster[0].tasks
        if case == "not yet parked":
            await tasks.pause(after)
        await tasks.schedule(before, ["ann"], id="ann", every=10)
        await asyncio.sleep(22 if case == "held up" else 12)
        if case == "deleted":
            await tasks.unschedule(after, "ann")
        await tasks.schedule(after, ["ann", "de"], id="ann", every=10)
        await tasks.resume(after)
        await asyncio.sleep(1)
        assert effects == ["de"]
        await asyncio.sleep(10)
        assert effects == ["de", "de"]
        assert not await cluster[0].problems.ls()


@pytest.mark.parametrize("worker", ["node", "client"])
@virtual
async def test_a_retry_keeps_a_large_argument(worker):
    app = fdn.App()

    @app.task(retries=2)
    async def upload(data: bytes, offset: int = 0) -> tuple[int, int]:
        if offset < 2:
            raise fdn.RetryAfter(0, kwargs={"offset": offset + 1})
        return len(data), offset

    async with Cluster(1, app=app if worker == "node" else ()) as cluster, cluster.client() as client:
        if worker == "client":
            await client.work(upload)
        assert await (await client.submit(upload, bytes(1_200_000))).result(timeout=30) == (1_200_000, 2)


@virtual
async def test_a_decorator_declares_the_argument_that_it_supplies():
    async def pay(session: str, cents: int) -> tuple[str, int]:
        return session, cents

    def with_session(signature: inspect.Signature | None) -> Any:
        @functools.wraps(pay)
        async def wrapper(*args: Any, **kwargs: Any) -> Any:
            return await pay("session", *args, **kwargs)

        if signature:
            wrapper.__signature__ = signature
        return wrapper

    app, whole = fdn.App(), inspect.signature(pay)
    silent = app.task(name="silent")(with_session(None))
    declared = app.task(name="declared")(with_session(whole.replace(parameters=[*whole.parameters.values()][1:])))
    async with Cluster(1, app=app) as cluster:
        assert await (await cluster[0].submit(declared, 9)).result() == ("session", 9)
        with pytest.raises(fdn.BadRequest) as refusal:
            await cluster[0].submit(silent, 9)
        assert "__signature__" in refusal.value.hint


@virtual
async def test_a_repeated_id_compares_values_by_parameter():
    old, new = fdn.App(), fdn.App()

    @old.task(name="pay")
    async def before(data: bytes, fee: int = 0) -> None: ...

    @new.task(name="pay")
    async def after(data: bytes, discount: int = 0, fee: int = 0) -> None: ...

    async with Cluster(1, app=new) as cluster:
        for size in (1, 1_100_000):
            await cluster[0].submit(before, bytes(size), 30, id=size)
            await asyncio.sleep(1)
            await cluster[0].submit(after, data=bytes(size), fee=30, id=size)
            for args, kwargs in (((bytes(size), 30), {}), ((), {"data": b"x" * size, "fee": 30})):
                with pytest.raises(fdn.Conflict):
                    await cluster[0].submit(after, *args, **kwargs, id=size)


@virtual
async def test_a_positional_only_parameter_may_be_inserted():
    old, new = fdn.App(), fdn.App()

    @old.task(name="pay")
    async def before(cents: int, fee: int = 0, /) -> Any: ...

    @new.task(name="pay")
    async def after(cents: int, discount: int = 7, fee: int = 0, /) -> Any:
        return cents, discount, fee

    async with Cluster(1, app=new) as cluster:
        assert await (await cluster[0].submit(before, 900, 30)).result(timeout=30) == [900, 7, 30]


@virtual
async def test_a_name_can_be_paused_before_its_first_pull(monkeypatch):
    _, _, app, pay = releases()
    paused, send = asyncio.Event(), TasksPart._send

    async def send_late(part, message, *args):
        if isinstance(message, PullTasks):
            await paused.wait()
        return await send(part, message, *args)

    monkeypatch.setattr(TasksPart, "_send", send_late)
    async with Cluster(1, app=app) as cluster:
        assert await cluster[0].tasks.pause(pay)
        paused.set()
        run = await cluster[0].submit(pay, "ann", 1)
        await asyncio.sleep(3)
        assert await run.status() == "waiting"


@pytest.mark.parametrize("change", ["parameter", "type"])
@virtual
async def test_work_that_is_stored_by_name_outlasts_a_release_that_it_does_not_fit(change):
    old, new = fdn.App(), fdn.App()

    @old.task(name="sync")
    async def before(who: str) -> None:
        effects.append(who)

    async def with_parameter(who: str, region: str) -> None: ...

    async def with_type(who: int) -> None: ...

    new.task(name="sync")(with_parameter if change == "parameter" else with_type)
    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.submit("sync", "early", after=60)
        await cluster.start("old", old, stateless=True)
        await cluster.advance(1)
        with pytest.raises(fdn.BadRequest, match="do not fit"):
            await (await node.submit("sync", [])).result(5)
        await node.submit("sync", "task", after=60)
        await node.tasks.schedule("sync", ["schedule"], id="s", every=60)
        await cluster.stop("old")
        await cluster.start("new", new, stateless=True)
        await cluster.advance(65)
        await cluster.stop("new")
        await cluster.start("back", old, stateless=True)
        await cluster.advance(5)
    assert sorted(effects) == ["early", "schedule", "task"]


@pytest.mark.parametrize("is_running", [False, True])
@virtual
async def test_stored_tasks_get_the_unique_key_that_a_release_adds(is_running):
    async def sync(account: str, number: int) -> None:
        if number == 0 and not new_runs:
            raise OSError("down")
        effects.append(number)
        await asyncio.sleep(5)
        effects.append(number)

    old, new, new_runs = fdn.App(), fdn.App(), False
    old.task(slots=1)(sync)
    new.task(unique="account")(sync)
    async with Cluster(1, app=old) as cluster:
        node = cluster[0]
        failed = await node.submit("sync", "acme", 0)
        await cluster.advance(1)
        if not is_running:
            await node.tasks.pause("sync")
        for number, after in ((1, 0), (3, 3), (2, 0)):
            await node.submit("sync", "acme", number, after=after)
        await cluster.start("new", new, stateless=True)
        await cluster.advance(1)
        new_runs = await failed.retry()
        await node.tasks.resume("sync")
        await cluster.advance(30)
    assert effects == [1, 1, 2, 2, 3, 3, 0, 0]
