"""A manual retry of a workflow keeps some work, and repeats the rest. The tests see only effects."""

import asyncio
import contextlib
import textwrap
from collections.abc import AsyncIterator
from typing import Any

import pytest

import fdn
from fdn.testing import Cluster, virtual

effects: list[str] = []
keys: dict[str, set[str]] = {}
broken: set[str] = set()
clusters: list[Cluster] = []


async def do(what: str, task: fdn.TaskContext) -> str:
    effects.append(what)
    keys.setdefault(what, set()).add(task.id)
    await asyncio.sleep(0.1)
    if what in broken:
        raise OSError(what)
    return what


async def undo(what: str) -> None:
    await asyncio.sleep(3)
    effects.append(f"-{what}")


async def work(what: str, task: fdn.TaskContext) -> str:
    return await do(what, task)


async def part(steps: str, flow: fdn.Flow) -> None:
    """Run a step for each letter. A capital has an undo, and a dot is a pause."""
    for it in steps:
        await (flow.sleep(1) if it == "." else flow.step(do, it, undo=undo if it.isupper() else None))


async def guarded(steps: str, flow: fdn.Flow) -> None:
    try:
        await part(steps, flow)
    finally:
        await flow.step(do, "f")


@contextlib.asynccontextmanager
async def started(source: str, failing: str, seconds: float = 20) -> AsyncIterator["fdn.TaskRun[Any]"]:
    """Run a workflow for a while, with the steps in `failing` broken."""
    app, names = fdn.App(), dict(globals())
    body = textwrap.indent(
        f"step = lambda *args, **options: flow.step(do, *args, **options)\n{textwrap.dedent(source)}", "    "
    )
    exec(f"async def order(flow: fdn.Flow):\n{body}", names)  # noqa: S102
    app.workflow(names["order"])
    app.workflow(part)
    app.workflow(guarded)
    app.task(work)
    for each in (effects, keys, broken, clusters):
        each.clear()
    broken.update(failing)
    async with Cluster(1, app=app) as cluster:
        clusters.append(cluster)
        run = await cluster[0].submit("order")
        await asyncio.sleep(seconds)
        yield run


async def retried(run: "fdn.TaskRun[Any]", failing: str = "", step: str = "", *, keep: bool = False) -> str:
    """Retry with the steps in `failing` broken, and return the new effects."""
    effects.clear()
    broken.clear()
    broken.update(failing)
    assert await (run.resume(keep=True) if keep else run.retry(step=step))
    await asyncio.sleep(20)
    return "".join(effects)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("await step('S', undo=undo); await flow.child(work, 'a'); await step('x')", "Sax"),
        ("await flow.child(work, 'a'); await step('S', undo=undo); await step('x')", "Sx"),
        ("await step('S', undo=undo); await flow.child(part, 'ab'); await step('x')", "Sabx"),
        ("await step('S', undo=undo); await flow.child(part, 'ax')", "Sax"),
        ("await step('s'); await flow.child(part, 'ax')", "x"),
        ("await step('S', undo=undo); await asyncio.gather(flow.child(part, 'a..b'), step('x'))", "Sxab"),
        ("await step('s'); await asyncio.gather(flow.child(part, 'a..b'), step('x'))", "xb"),
    ],
)
@virtual
async def test_a_retry_from_a_step_repeats_the_later_children_with_their_keys(source, expected):
    async with started(source.replace("undo=undo", "undo=undo, name='S'"), "x") as run:
        name = "S" * ("S" in expected)
        assert (sorted(await retried(run, step=name)), await run.status()) == (sorted(expected), "succeeded")
        assert [what for what, it in keys.items() if len(it) > 1] == ["S"] * ("S" in expected)
        assert not (await run.info()).warnings


@pytest.mark.parametrize(
    "source",
    [
        "await step('S', undo=undo); await flow.child(work, 'a')",
        "await step('S', undo=undo); await flow.child(part, 'ab')",
        "await flow.child(work, 'a'); await step('S', undo=undo)",
        "await asyncio.gather(flow.child(part, '.a'), step('S', undo=undo))",
    ],
)
@virtual
async def test_a_plain_retry_keeps_a_succeeded_child(source):
    async with started(f"{source}; await step('x')", "x") as run:
        assert (await retried(run), await run.status()) == ("Sx", "succeeded")


@virtual
async def test_a_child_is_repeated_once_even_if_only_a_later_retry_reaches_it():
    source = "await step('s', name='s'); await step('t'); await flow.child(work, 'a'); await step('x')"
    async with started(source, "x") as run:
        assert [await retried(run, "t", "s"), await retried(run, "x"), await retried(run)] == ["st", "tax", "x"]


@virtual
async def test_a_retry_waits_for_a_child_that_still_runs_its_undos():
    async with started("await asyncio.gather(flow.child(part, '.x'), flow.child(part, 'A...b'))", "x", 2) as run:
        assert await run.status() == "failed"
        assert (await retried(run), await run.status()) == ("x-AAb", "succeeded")


@virtual
async def test_a_cancellation_withdraws_the_retry_of_a_child_that_still_runs_its_undos():
    async with started("await asyncio.gather(flow.child(part, '.x'), flow.child(part, 'A...b'))", "x", 2) as run:
        effects.clear()
        await run.retry()
        await asyncio.sleep(20)
        assert (effects, await run.status()) == (["x", "-A"], "failed")


@pytest.mark.parametrize(
    "handler",
    [
        "except Exception: await step('p', name='p'); raise",
        "except Exception as error: await step('p', name='p'); raise ValueError from error",
        "except* Exception: await step('p', name='p'); raise",
        "except Exception: await flow.signal('go'); await step('p', name='p'); raise",
        "except Exception: await asyncio.gather(step('p', name='p')); raise",
        "except Exception: await flow.child(work, 'p'); raise",
    ],
)
@virtual
async def test_a_plain_retry_is_refused_after_the_finished_steps_of_except_and_finally_blocks(handler):
    source = f"try: await step('a'); await step('b')\n{handler}\nfinally: await step('f', name='f')"
    async with started(source, "a") as run:
        if "signal" in handler:
            await run.signal("go")
            await asyncio.sleep(20)
        assert effects == ["a", "p", "f"]
        with pytest.raises(fdn.Conflict, match=f"fdn task retry {run.id} --step"):
            await run.retry()
        assert (await retried(run, "b", keep=True), await run.status()) == ("ab", "failed")
        assert (await retried(run), await run.status()) == ("b", "succeeded")


@pytest.mark.parametrize("failure", ["await step('x')", "assert not broken", "await flow.sleep(99 * bool(broken))"])
@pytest.mark.parametrize("before", ["", "await step('R', undo=undo); "])
@virtual
async def test_a_refunded_charge_is_retried_only_from_a_step(failure, before):
    source = f"await step('c', name='c')\ntry: {before}{failure}\nexcept BaseException: await step('r'); raise"
    async with started(source, "x") as run:
        await run.cancel()
        await asyncio.sleep(10)
        with pytest.raises(fdn.Conflict):
            await run.retry()
        assert ((await retried(run, step="c")).rstrip("Rx"), await run.status()) == ("c", "succeeded")


@virtual
async def test_a_parents_retry_parks_a_child_that_has_cleaned_up():
    async with started("await flow.child(guarded, 'x')", "x") as run:
        assert await retried(run) == ""
        child = clusters[-1][0].tasks.run("guarded", (await clusters[-1][0].tasks.list("guarded"))[0].id)
        assert "parked: workflow guarded" in (await child.info()).error
        assert (await retried(child, step="do"), await run.status()) == ("xf", "succeeded")


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("try: await step('a')\nexcept Exception: await step('b')\nawait step('x')", "x"),
        ("try: await step('a')\nexcept Exception: await step('b')\nassert not broken", ""),
        ("try: await step('a')\nexcept Exception: await step('b'); await step('x')", "ax"),
        ("try: await step('a')\nexcept Exception: await step('b'); assert 'x' not in broken", "a"),
        ("try: await asyncio.gather(step('x'), part('bcd', flow))\nfinally: await flow.sleep(1)", "x"),
    ],
)
@virtual
async def test_a_retry_keeps_a_fallback_and_the_work_of_other_branches(source, expected):
    async with started(source, "ax") as run:
        assert await retried(run, "a", keep="a" in expected) == expected


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("call", ["step(it)", "flow.child(work, it)", "flow.child(part, it)"])
@pytest.mark.parametrize(
    "source",
    [
        "await asyncio.gather(*(CALL for it in 'abcd'))",
        "try: await asyncio.gather(*(CALL for it in 'abcd'))\nfinally: await flow.sleep(1)",
        "it = await asyncio.gather(*(CALL for it in 'abcd'), return_exceptions=True)\nassert 'Error' not in str(it)",
        "async with asyncio.TaskGroup() as group: [group.create_task(CALL) for it in 'abc']",
    ],
)
@virtual
async def test_one_retry_repeats_all_failed_branches(source, call):
    async with started(source.replace("CALL", call), "abc") as run:
        assert (sorted((await retried(run)).replace("d", "")), await run.status()) == (["a", "b", "c"], "succeeded")


@virtual
async def test_a_retry_ends_the_backoff_of_a_step_and_no_sleep():
    source = "await step('x', retries=1, backoff='1h', backoff_max='2h'); await flow.sleep('1h'); await step('y')"
    async with started(source, "x") as run:
        assert [await retried(run), await retried(run)] == ["x", ""]


@virtual
async def test_a_retry_from_a_signal_delivers_that_signal():
    async with started("await step(await flow.signal('done'))", "x") as run:
        await run.signal("done", "x")
        await asyncio.sleep(20)
        assert (await retried(run, step="done"), await run.status()) == ("x", "succeeded")


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("await asyncio.wait_for(flow.signal('go'), 5); await step('y')", "y"),
        (
            "try: await step(await asyncio.wait_for(flow.signal('go'), 5))\nexcept OSError: pass\nawait step('x')",
            "x",
        ),
    ],
)
@virtual
async def test_a_retry_starts_again_only_the_timer_that_has_failed_the_workflow(source, expected):
    async with started(source, "x") as run:
        effects.clear()
        broken.clear()
        await run.retry()
        await run.signal("go", "late")
        await run.result(10)
        assert effects == [expected]
