"""The warnings about calls and events: each fires for its mistake, and for no correct look-alike."""

import contextlib
import contextvars
import threading
from collections.abc import AsyncIterator

import pytest

import fdn
from fdn.scopes.scope_blocks import warning_logs
from fdn.testing import Cluster, virtual

STRICT = pytest.mark.parametrize("strict", [False, True])


@contextlib.contextmanager
def reported(caplog, id, strict=False):
    """Expect one refusal under `strict`, and one warning otherwise. No warning may precede the block."""
    assert "fdn warning" not in caplog.text
    with pytest.raises(fdn.Error, match=f"strict refuses {id}") if strict else contextlib.nullcontext():
        yield
    assert caplog.text.count(f"[fdn warning {id}]") == (not strict)
    assert "secret" not in caplog.text
    caplog.clear()


@STRICT
@virtual
async def test_options_without_an_effect(strict, caplog):
    async def count(items: AsyncIterator[int]) -> int:
        return len([item async for item in items])

    def typed(number: int) -> None: ...

    async with Cluster(1, strict=strict) as cluster, cluster.client(strict=strict) as client:
        cluster[0].serve("count", count)
        for caller in (cluster[0], client):
            await caller.call("count", items=[1], retry=0)
            with reported(caplog, "message_option_ignored", strict):
                assert await caller.call("count", items=[1], retry=2) == 1
        await cluster[0].subscribe("a", typed, payload=int)
        with reported(caplog, "message_option_ignored", strict):
            await cluster[0].subscribe("a", lambda number: None, payload=int)


@virtual
async def test_a_channel_beside_items_is_reported_and_never_refused(caplog):
    async def count(items: AsyncIterator[int]) -> int:
        return len([item async for item in items])

    async with Cluster(1) as cluster, cluster.client(strict=True) as client:
        cluster[0].serve("count", count)
        with reported(caplog, "message_option_ignored", False):
            assert await client.call("count", items=[1], channel="coordination") == 1


@virtual
async def test_a_block_whose_steps_run_in_copies_of_the_context(caplog):
    def dependency():
        with fdn.headers({"tenant": "secret"}):
            yield

    def interleave(run):
        def steps():
            for generator in [dependency(), dependency()] * 2:
                run(generator)

        thread = threading.Thread(target=steps)
        thread.start()
        thread.join(10)

    warning_logs.clear()  # of the nodes that other tests have killed
    async with Cluster(1):
        interleave(lambda generator: next(generator, None))
        with reported(caplog, "block_loses_context"):
            interleave(lambda generator: contextvars.copy_context().run(next, generator, None))
            assert "dependency" in caplog.text
