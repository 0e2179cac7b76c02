"""`fdn.trace`, `fdn.headers` and `fdn.deadline` around a `yield`."""

import asyncio
import contextlib
import contextvars

import pytest

import fdn
from fdn.scopes.context import current_scope, nested
from fdn.testing import Cluster, virtual


@contextlib.contextmanager
def all_three():
    with fdn.trace(), fdn.headers({"tenant": "a"}), fdn.deadline(60):
        yield


each_block = pytest.mark.parametrize(
    "block", [fdn.trace, lambda: fdn.headers({"tenant": "a"}), lambda: fdn.deadline(60), all_three]
)


def steps(block):
    with block():
        yield current_scope()


async def rows(block):
    with block():
        yield current_scope()
        yield current_scope()


def is_clean():
    return current_scope() in (None, nested(None))


@each_block
def test_each_step_of_a_generator_may_run_in_another_context(block):
    generator = steps(block)
    assert contextvars.copy_context().run(next, generator) != nested(None)
    assert contextvars.copy_context().run(next, generator, None) is None
    assert is_clean()


@each_block
def test_a_generator_that_ends_after_an_outer_block_leaves_nothing(block):
    generator = steps(block)
    with fdn.headers({"outer": "1"}):
        next(generator)
    generator.close()
    assert is_clean()


@each_block
@virtual
async def test_the_call_right_after_break_inherits_nothing(block):
    with fdn.headers({"outer": "1"}):
        outer = current_scope()
        async for inner in rows(block):
            assert inner != outer
            break
        assert current_scope() == outer
        await asyncio.sleep(1)
        assert current_scope() == outer
    assert is_clean()


@each_block
@virtual
async def test_a_call_after_break_sends_nothing_of_the_call_before_it(block):
    app = fdn.App("shop")

    @app.service("received")
    def received() -> tuple[str, dict[str, str]]:
        scope = current_scope()
        return scope.trace_id.hex(), dict(scope.headers or {})

    async with Cluster(2, app=app) as cluster:
        async for _ in rows(block):
            trace_inside, _ = await cluster[0].call("received@n2")
            break
        trace_after, headers = await cluster[0].call("received@n2")
    assert not headers
    assert trace_after != trace_inside or not trace_after


@each_block
@virtual
async def test_an_async_dependency_passes_its_scope_on_and_a_started_task_keeps_it(block):
    async def later():
        await asyncio.sleep(1)
        return is_clean()

    @contextlib.asynccontextmanager
    async def dependency():
        with block():
            yield

    async with dependency():
        assert not is_clean()
        task = asyncio.create_task(later())
    assert is_clean()
    assert not await task


@each_block
@virtual
async def test_break_ends_the_blocks_of_nested_generators(block):
    async def pages():
        with fdn.headers({"page": "1"}):
            async for row in rows(block):
                yield row

    async def managed():
        async with contextlib.asynccontextmanager(rows_once)():
            yield

    async def rows_once():
        with block():
            yield

    for generator in (pages, managed):
        async for _ in generator():
            assert not is_clean()
            break
        assert is_clean()
        await asyncio.sleep(1)
        assert is_clean()


async def read_in_tasks():
    generator = rows(all_three)
    for _ in range(3):
        await asyncio.ensure_future(anext(generator, None))


async def read_in_turn():
    for generator in (rows(all_three), rows(all_three)) * 3:
        await anext(generator, None)


async def read_nested():
    async for _ in rows(all_three):
        async for _ in rows(all_three):
            pass


async def read_the_rest_in_a_task():
    async def rest():
        return [it async for it in generator]

    await anext(generator := rows(all_three))
    await asyncio.create_task(rest())


async def exit_a_context_manager_in_another_task():
    @contextlib.asynccontextmanager
    async def managed():
        with all_three():
            yield

    stack = contextlib.AsyncExitStack()
    await asyncio.create_task(stack.enter_async_context(managed()))
    await stack.aclose()


@pytest.mark.parametrize(
    "read", [read_in_tasks, read_in_turn, read_nested, read_the_rest_in_a_task, exit_a_context_manager_in_another_task]
)
@virtual
async def test_an_async_generator_that_loses_its_block_warns(read, caplog):
    async with Cluster(1):
        await read()
    assert ("block_loses_context" in caplog.text) == (read in (read_in_tasks, read_in_turn))
