"""`fdn.trace`, `fdn.headers` and `fdn.deadline` around a `yield`."""

import asyncio
import contextlib
import contextvars
import functools
from collections.abc import AsyncIterator, Iterator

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


def delegating(block):
    with block():
        yield from [1]


def stacked(block):
    with contextlib.ExitStack() as stack:
        stack.enter_context(block())
        yield


async def rows(block):
    with block():
        try:
            await asyncio.sleep(0)
            yield dict(current_scope().headers or {})
        finally:
            await asyncio.sleep(0)


async def managed_rows(block):
    @contextlib.asynccontextmanager
    async def managed():
        with block():
            yield

    async with managed():
        yield


def is_clean():
    return current_scope() in (None, nested(None))


@each_block
@pytest.mark.parametrize("generator", [steps, delegating, stacked, rows, managed_rows])
@virtual
async def test_a_block_around_a_yield_is_refused_before_its_body(block, generator):
    items = generator(block)
    with pytest.raises(fdn.ConfigError, match=f"encloses a yield of {generator.__name__}"):
        await anext(items) if hasattr(items, "asend") else next(items)
    assert is_clean()


@each_block
@virtual
async def test_a_generator_may_have_a_block_between_its_yields(block):
    async def pages():
        with contextlib.nullcontext():
            for _ in range(2):
                with block():
                    await asyncio.sleep(0)
                    was_clean = is_clean()
                yield was_clean or block()(is_clean)()  # as a decorator

    assert [(it, is_clean()) async for it in pages()] == [(False, True)] * 2


@pytest.mark.parametrize("on_client", [False, True])
@virtual
async def test_a_handlers_generator_may_yield_in_a_block(on_client):
    async def tenants() -> AsyncIterator[str]:
        with fdn.headers({"tenant": "a"}):
            for _ in range(2):
                yield current_scope().headers["tenant"]

    def plain_tenants() -> Iterator[str]:
        with fdn.headers({"tenant": "a"}):
            for _ in range(2):
                yield current_scope().headers["tenant"]

    async with Cluster(1) as cluster, cluster.client() as client:
        for handler in (tenants, plain_tenants) if on_client else (tenants,):
            await client.serve(handler.__name__, handler) if on_client else cluster[0].serve(handler.__name__, handler)
            assert [it async for it in cluster[0].stream(handler.__name__)] == ["a", "a"]


@pytest.mark.parametrize("on_client", [False, True])
@virtual
async def test_a_decorated_handler_may_yield_in_a_block_only_to_fdn(on_client):
    def logged(function):
        @functools.wraps(function)
        async def wrapper():
            async for item in function():
                yield item

        return wrapper

    @logged
    @logged
    async def tenants() -> AsyncIterator[str]:
        with fdn.headers({"tenant": "a"}):
            for _ in range(2):
                yield current_scope().headers["tenant"]

    async with Cluster(1) as cluster, cluster.client() as client:
        await (client if on_client else cluster[0]).serve("tenants", tenants)
        assert [it async for it in cluster[0].stream("tenants")] == ["a", "a"]
        with pytest.raises(fdn.ConfigError, match="encloses a yield"):
            await anext(tenants())


@each_block
def test_a_context_manager_whose_steps_run_in_copies_of_the_context_raises_at_its_end(block):
    dependency = contextlib.contextmanager(steps)(block)
    assert contextvars.copy_context().run(dependency.__enter__) != nested(None)
    with pytest.raises(fdn.ConfigError, match="has not applied after its yield"):
        contextvars.copy_context().run(dependency.__exit__, None, None, None)
    assert is_clean()


@each_block
def test_a_block_that_ends_after_an_outer_block_leaves_nothing(block):
    with contextlib.ExitStack() as stack, fdn.headers({"outer": "1"}):
        stack.enter_context(block())
    assert is_clean()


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


@virtual
async def test_another_task_may_end_a_context_manager():
    @contextlib.asynccontextmanager
    async def managed():
        with all_three():
            yield

    stack = contextlib.AsyncExitStack()
    await asyncio.create_task(stack.enter_async_context(managed()))
    await stack.aclose()
    assert is_clean()


@pytest.fixture
def tenant():
    with fdn.headers({"tenant": "a"}):
        yield


def test_a_fixtures_block_applies_to_its_test(tenant):
    assert current_scope().headers == {"tenant": "a"}
