"""Ordinary Python in a workflow: each await and each cancellation is recorded, and no edit confuses two steps."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import dataclasses
import functools
import gc
import itertools
import textwrap
import uuid
from typing import Any
from unittest import mock

import anyio
import msgspec
import pytest

import fdn
from fdn.testing import Cluster, virtual

UNCACHED = {"tasks": {"cache_bytes_max": 0}}
effects: list[Any] = []


@pytest.fixture(autouse=True)
def _no_effects():
    effects.clear()


async def note(what: Any, seconds: float = 0) -> Any:
    effects.append(what)
    await asyncio.sleep(seconds)
    return what


async def renamed(what: str, currency: str) -> None:
    effects.append(what)


def later(seconds: float, callback: Any) -> None:
    asyncio.get_running_loop().call_later(seconds, callback, context=contextvars.Context())


def thread() -> "asyncio.Future[None]":
    """Stand for a job that takes two virtual seconds. A real thread stops the clock."""
    job = concurrent.futures.Future[None]()
    job.set_running_or_notify_cancel()
    later(2, functools.partial(job.set_result, None))
    return asyncio.wrap_future(job)


def app_of(source: str, **names: Any) -> fdn.App:
    app, names = fdn.App("shop"), globals() | {"anyio": anyio, "contextlib": contextlib} | names
    body = textwrap.indent(textwrap.dedent(source), "    ")
    exec(f"async def order(flow: fdn.Flow, node: fdn.Node):\n{body}", names)  # noqa: S102
    app.workflow(names["order"])

    @app.service("price")
    async def price() -> None:
        await asyncio.sleep(2)

    return app


@pytest.mark.parametrize(
    "line",
    [
        "await thread()",
        "await asyncio.gather(thread(), thread())",
        "await asyncio.wait_for(thread(), 9)",
        "await node.call('price')",
        "await asyncio.wait_for(node.call('price'), 9)",
        "await lock.acquire(); later(2, lock.release); await lock.acquire(); lock.release()",
    ],
)
@virtual
async def test_a_branch_goes_on_after_outside_work_and_a_replay_waits_for_it(line):
    source = f"""
        async def work():
            {line}
            await flow.step(note, "shipped")
            await flow.sleep(999)
        await flow.race(work(), flow.signal("abort"))
        return await flow.step(note, "aborted")
    """
    async with Cluster(1, app=app_of(source, lock=asyncio.Lock()), parts=UNCACHED) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(5)
        assert (effects, await run.status()) == (["shipped"], "scheduled")
        await run.signal("abort")
        assert (await run.result(10), effects) == ("aborted", ["shipped", "aborted"])


@virtual
async def test_branches_that_wait_for_each_other_are_at_rest():
    source = """
        async def hold(lock):
            async with lock:
                await flow.signal("go")
        async def promise():
            await asyncio.gather(thread(), asyncio.Future())
        send, receive = anyio.create_memory_object_stream()
        async with send, receive, anyio.create_task_group() as group:
            for lock in 2 * [asyncio.Lock(), anyio.Lock(), anyio.Semaphore(1), anyio.CapacityLimiter(1)]:
                group.start_soon(hold, lock)
            for wait in (promise, anyio.Event().wait, asyncio.Queue().get, receive.receive):
                group.start_soon(wait)
    """
    async with Cluster(1, app=app_of(source)) as cluster:
        run = await cluster[0].submit("order")
        await cluster.advance(3)
        assert await run.status() == "scheduled"


@pytest.mark.parametrize(
    "line",
    [
        "with anyio.move_on_after(1): return await buy",
        "with anyio.fail_after(1): return await buy",
        "task = asyncio.create_task(buy); loop.call_later(1, task.cancel); return await task",
        "task = asyncio.create_task(buy); loop.call_later(1, lambda: task.cancel()); return await task",
        "task = asyncio.create_task(buy); await thread(); task.cancel(); return await task",
        "task = asyncio.create_task(buy); effects or later(1, task.cancel); return await task",
    ],
)
@virtual
async def test_a_cancelled_step_stays_cancelled(line):
    source = f"""
        loop, buy = asyncio.get_running_loop(), flow.step(note, "buy", 30)
        with contextlib.suppress(TimeoutError, asyncio.CancelledError):
            {line}
        await flow.step(note, "fallback")
        await flow.sleep(5)
        return "gave up"
    """
    async with Cluster(1, app=app_of(source), parts=UNCACHED) as cluster:
        run = await cluster[0].submit("order")
        assert (await run.result(20), effects) == ("gave up", ["buy", "fallback"])


@virtual
async def test_a_query_sees_a_completed_update_and_a_failure_keeps_the_reply():
    source = """
        seen, last = [], asyncio.Event()
        flow.expose("seen", seen)
        async def pay(cents):
            seen.append(await flow.step(note, cents))
            if cents == 2:
                last.set()
            return cents
        await flow.answer("pay", pay)
        await asyncio.sleep(0.5)
        seen.append("after")
        handler = asyncio.create_task(flow.answer("pay", pay))
        await last.wait()
        raise ValueError
    """
    async with Cluster(1, app=app_of(source)) as cluster:
        run = await cluster[0].submit("order")
        assert (await run.update("pay", 1), await run.query("seen")) == (1, [1, "after"])
        assert await run.update("pay", 2) == 2
        with pytest.raises(fdn.RemoteError):
            await run.result(5)


@pytest.mark.parametrize("handler", ["pass", "await asyncio.sleep(3)"])
@pytest.mark.parametrize("wait", ["flow.sleep(20)", "asyncio.create_task(flow.sleep(20))"])
@virtual
async def test_a_bare_except_spares_the_node_and_the_workflow(wait, handler):
    source = f"""
        while True:
            try:
                await {wait}
                return await flow.step(note, "paid")
            except:
                {handler}
    """
    async with Cluster(1, app=app_of(source)) as cluster:
        run = await cluster[0].submit("order")
        assert (await run.result(30), effects) == ("paid", ["paid"])
    gc.collect(1)


@virtual
async def test_the_parent_of_an_abandoned_branch_cleans_up():
    source = """
        async def poll():
            while True:
                with contextlib.suppress(BaseException):
                    await flow.sleep(20)
        async def branch():
            async with asyncio.TaskGroup():
                await poll()
        try:
            await asyncio.gather(branch(), branch())
        finally:
            await asyncio.sleep(0.1)
            effects.append("closed")
    """
    async with Cluster(1, app=app_of(source)) as cluster:
        await cluster[0].submit("order")
        await cluster.advance(3)
        assert effects == ["closed"]


class Other:
    @staticmethod
    async def note(what: Any, seconds: float) -> None:
        pass


async def after_edit(old: fdn.App, new: fdn.App, **resumes: bool) -> Any:
    """Kill the old build's node, and return the result under the new build, or the reason for its parking."""
    async with Cluster(1) as cluster:
        await cluster.start("old", old, stateless=True)
        run = await cluster[0].submit("order")
        await cluster.advance(4)
        cluster.kill("old")
        await cluster.start("new", new, stateless=True)
        await run.signal("go")
        await cluster.advance(30)
        if resumes:
            await run.resume(**resumes)
            await cluster.advance(15)
        return (info := await run.info()).error or info.result


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("await flow.step(note, 'a')", "await flow.step(renamed, 'a', 'EUR')", 'pass name="note"'),
        ("await flow.step(note, 'a')", "await flow.step(renamed, 'a', 'EUR'); await flow.step(note, 'a')", None),
        ("await flow.step(note, 'a')", "pass", None),
        ("with anyio.move_on_after(1): await flow.step(note, 1, 2)", "await flow.step(note, 1, 2)", None),
        ("await flow.step(note, 1, 9)", "await flow.step(Other.note, 1, 9); await flow.step(note, 1, 9)", "stable key"),
        ("pass", "await flow.step(limited)", "without the limits"),
    ],
)
@virtual
async def test_an_edit_that_may_repeat_an_effect_parks_with_its_remedy(old, new, reason):
    @fdn.App().task(concurrency=1)
    async def limited() -> None:
        raise AssertionError

    apps = (app_of(f"await flow.now()\n{it}\nawait flow.signal('go')", limited=limited) for it in (old, new))
    ended = await after_edit(*apps)
    assert reason in ended if reason else ended is None


@virtual
async def test_a_forced_step_runs_beside_its_namesake():
    old, new = "await flow.step(note, 1, 9)", "await flow.step(Other.note, 1, 9); await flow.step(note, 1, 9)"
    assert await after_edit(*(app_of(f"await flow.now()\n{it}") for it in (old, new)), force=True) is None


@virtual
async def test_a_mock_and_a_partial_are_steps_with_their_functions_names():
    source = "return await flow.step(charge, 1), await flow.step(functools.partial(note, 2))"
    async with Cluster(1, app=app_of(source, charge=mock.MagicMock(name="charge", return_value=1))) as cluster:
        run = await cluster[0].submit("order")
        assert (await run.result(9), [it.name for it in await run.steps()]) == ([1, 2], ["charge", "note"])


@virtual
async def test_a_replay_gets_a_childs_end_where_the_first_run_has_learnt_of_it():
    """The child ends just before a step of another branch, but the run learns of the step's end first."""
    source = """
        seen = []
        async def branch(name, work):
            await work
            seen.append(name)
        await asyncio.gather(branch("child", flow.child("child")), branch("step", flow.step(outlast_child)))
        await flow.step(note, seen[0])
        await flow.sleep(5)
        return seen[0]
    """
    has_ended = asyncio.Event()

    async def outlast_child() -> None:
        await has_ended.wait()
        await asyncio.sleep(0.02)

    app = app_of(source, outlast_child=outlast_child)

    @app.task
    async def child() -> None:
        await asyncio.sleep(1.1)
        has_ended.set()

    async with Cluster(1, app=app, parts=UNCACHED) as cluster:
        assert [await (await cluster[0].submit("order")).result(20)] == effects


@virtual
async def test_a_step_cannot_change_the_workflows_objects():
    async def spoil(items: list[int]) -> None:
        items.append(2)

    source = "items = [1]; await flow.step(spoil, items); return items"
    async with Cluster(1, app=app_of(source, spoil=spoil)) as cluster:
        assert await (await cluster[0].submit("order")).result(10) == [1]


@virtual
async def test_a_step_gets_a_struct_without_another_run_of_its_hook():
    class Ticket(msgspec.Struct, frozen=True):
        stamps: list[int]

        def __post_init__(self) -> None:
            self.stamps.append(len(self.stamps))

    @dataclasses.dataclass
    class Trip:
        legs: dict[str, tuple[Ticket]]

    async def stamp(trip: Trip) -> list[int]:
        trip.legs["out"][0].stamps.append(7)
        return trip.legs["out"][0].stamps

    source = "it = Ticket([]); return await flow.step(stamp, Trip({'out': (it,)})), it.stamps"
    async with Cluster(1, app=app_of(source, stamp=stamp, Ticket=Ticket, Trip=Trip)) as cluster:
        assert await (await cluster[0].submit("order")).result(10) == [[0, 7], [0]]


class Carrier:
    """A plain object whose step changes it."""

    def __init__(self, name: str) -> None:
        self.settings = {"name": name}

    async def quote(self) -> str:
        return await note(self.settings["name"])


class CountingCarrier(Carrier):
    calls = 0

    async def quote(self) -> str:
        self.calls += 1
        return await super().quote()


@pytest.mark.long(keep_one_in=10)
@pytest.mark.parametrize(
    "step",
    [
        "lambda: add(it)",
        "lambda it=it: add(it)",
        "functools.partial(add, it)",
        "Carrier(it).quote",
        "functools.partial(Carrier.quote, Carrier(it))",
        "(lambda table: lambda: add(table['name']))({'name': it})",
    ],
)
@pytest.mark.parametrize("tables", ["abc", "xabc", "cab", "bc"])
@virtual
async def test_steps_that_differ_only_in_captured_values_never_get_another_result(step, tables):
    source = f"""
        add = effects.append
        for it in TABLES:
            await flow.step({step})
            if it == TABLES[1]: await flow.signal('go')
    """
    ended = await after_edit(app_of(source, TABLES="abc"), app_of(f"{source}    len(TABLES)", TABLES=tables))
    if tables == "abc":
        assert (ended, effects) == (None, [*"abc"])
    else:
        assert ("differ only by their object" in ended, effects) == (True, [*"ab"])


@virtual
async def test_an_object_that_its_steps_change_survives_an_edit():
    source = "await flow.step(air.quote); await flow.sleep(2); await flow.step(air.quote); await flow.signal('go')"
    air = CountingCarrier("air")
    assert await after_edit(app_of(source, air=air), app_of(f"{source}; return 7", air=air)) == 7


@virtual
async def test_a_history_without_the_checksums_of_objects_parks_when_a_call_is_gone(monkeypatch):
    source = "prices = [await flow.step(Carrier(it).quote) for it in {}]; await flow.signal('go'); return prices"
    monkeypatch.setattr("fdn.services.workflows.captured_values._state", lambda *_: None)
    assert "has fewer calls" in await after_edit(app_of(source.format("'ab'")), app_of(source.format("'b'")))


@pytest.mark.parametrize(("options", "outcome"), [({}, "late"), ({"timeout": 60}, "done")])
@virtual
async def test_a_step_has_the_timeout_of_its_task_unless_it_gives_its_own(options, outcome):
    app = fdn.App()

    @app.task(timeout=1)
    async def slow() -> str:
        return await asyncio.sleep(50, "done")

    @app.workflow
    async def order(flow: fdn.Flow) -> str:
        try:
            return await flow.step(slow, **options)
        except fdn.DeadlineExceeded:
            return "late"

    async with Cluster(1, app=app) as cluster:
        assert await (await cluster[0].submit(order)).result(100) == outcome


class Session(Carrier):
    """A client whose token differs in each process."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.token = uuid.uuid4().hex


def deployed(source: str, **names: Any) -> fdn.App:
    """Make a build that differs from all others, but not in the workflow's own function."""
    app = app_of(source, **names)
    app.tasks["order"].function.__qualname__ = uuid.uuid4().hex
    return app


@pytest.mark.parametrize("step", ["Session(it).quote", "functools.partial(note, Session(it).token)"])
@virtual
async def test_a_new_token_does_not_park_an_unedited_workflow(step):
    source = f"[await flow.step({step}) for it in 'ab']; await flow.signal('go'); return 7"
    assert (await after_edit(deployed(source), deployed(source)), len(effects)) == (7, 2)


@virtual
async def test_a_pool_may_hand_out_another_member_in_each_replay():
    source = """
        for turn in range(5):
            await flow.step(next(pool).quote)
            await (flow.signal('go') if turn == 3 else flow.sleep(0.1))
    """
    old, new = (deployed(source, pool=itertools.cycle([*map(Carrier, "abc")])) for _ in range(2))
    async with Cluster(1, app=old, parts=UNCACHED) as cluster:
        await cluster[0].submit("order", id="7")
        await cluster.advance(5)
        await cluster.stop(0)
        await cluster.start(0, new)
        await (run := cluster[0].tasks.run("order", "7")).signal("go")
        await run.result(10)
    assert len(effects) == 5


@pytest.mark.parametrize(("kind", "names"), [(Carrier, "b"), (Carrier, "ba"), (Session, "b")])
@virtual
async def test_an_edit_outside_the_workflows_function_gives_no_step_another_result(kind, names):
    source = "prices = [await flow.step(kind(it).quote) for it in names]; await flow.signal('go'); return prices"
    assert "differ only" in await after_edit(*(deployed(source, kind=kind, names=it) for it in ("ab", names)))


@virtual
async def test_an_edit_that_replaces_one_of_several_objects_parks():
    source = "[await flow.step(Carrier(it).quote) for it in {!r}]; await flow.signal('go')"
    assert "differ only" in await after_edit(app_of(source.format("ab")), app_of(source.format("xb")))


@pytest.mark.parametrize("step", ["partial(ask, air), 1", "partial(ask, air, 1)", "partial(ask, count=1), 'air'"])
@virtual
async def test_a_partial_gets_the_parameters_that_fdn_supplies(step):
    async def ask(who: Any, count: int, context: fdn.Context, task: fdn.TaskContext, node: fdn.Node | None) -> list:
        return [count, isinstance(context, fdn.Context), task.name, isinstance(node, fdn.Node)]

    app = app_of(f"return await flow.step({step})", partial=functools.partial, ask=ask, air=Carrier("air"))
    async with Cluster(1, app=app) as cluster:
        assert await (await cluster[0].submit("order")).result(10) == [1, True, "ask", True]
