"""The warnings about calls and events: each fires for its mistake, and for no correct look-alike."""

import asyncio
import contextlib
import contextvars
import functools
import threading
from collections.abc import AsyncIterator

import pytest

import fdn
import fdn.sync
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
        await client.publish("a", 1, delivery="at_least_once")
        with reported(caplog, "message_option_ignored", strict), fdn.deadline(1):
            await client.publish("a", 1, delivery="at_least_once")


@virtual
async def test_a_channel_beside_items_is_reported_and_never_refused(caplog):
    async def count(items: AsyncIterator[int]) -> int:
        return len([item async for item in items])

    async with Cluster(1) as cluster, cluster.client(strict=True) as client:
        cluster[0].serve("count", count)
        with reported(caplog, "message_option_ignored", False):
            assert await client.call("count", items=[1], channel="coordination") == 1


@pytest.mark.parametrize("sender", [0, 1])
@virtual
async def test_an_acknowledged_cast_to_a_clients_service(sender, caplog):
    async with Cluster(2) as cluster, cluster.client(0) as client:
        await client.serve("mail", lambda: None)
        await cluster[sender].cast("mail")
        await asyncio.sleep(0.1)
        with reported(caplog, "delivery_ends_early"):
            await cluster[sender].cast("mail", confirm=True)


@STRICT
@virtual
async def test_a_new_loop_after_an_unhandled_event(strict, caplog):
    async with Cluster(1, strict=strict) as cluster, cluster.client(strict=strict) as client:
        for reader in (cluster[0], client):
            async with await reader.subscribe("jobs", queue="workers") as events:
                for delivery in ("at_most_once", "at_least_once", "at_least_once"):
                    await cluster[0].publish("jobs", delivery=delivery)
                await anext(aiter(events))
                await anext(aiter(events))
                events.mark_handled()
                await anext(aiter(events))
                try:
                    raise ConnectionError("the handling has failed")
                except ConnectionError:
                    with reported(caplog, "loop_acknowledges", strict):
                        aiter(events)
                    aiter(events)
                caplog.clear()


def test_a_new_blocking_loop_after_an_unhandled_event(caplog):
    with fdn.sync.Node(bind="tcp://127.0.0.1:0", stateless=True) as node, fdn.sync.Client(node.endpoint) as client:
        for reader in (node, client):
            with reader.subscribe("jobs", queue=f"group{id(reader)}") as events:
                node.publish("jobs", delivery="at_least_once")
                assert iter(events).next(10)
                with reported(caplog, "loop_acknowledges"):
                    iter(events)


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


@pytest.mark.parametrize("delivery", [None, "at_least_once"])
@virtual
async def test_a_client_publishes_through_a_node_that_is_cut_off(delivery, caplog):
    async with Cluster(3) as cluster, cluster.client(cluster[0]) as alone, cluster.client(cluster[1]) as other:
        await alone.publish("a", delivery=delivery)
        cluster.partition([cluster[0]], [cluster[1], cluster[2]])
        await asyncio.sleep(30)
        await other.publish("a", delivery=delivery)
        with reported(caplog, "published_while_cut_off"):
            await alone.publish("a", "secret", delivery=delivery)


GROUPS = pytest.mark.parametrize("group", ["queue", "durable"])


@GROUPS
@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_close_acknowledges_the_event_at_which_a_loop_was_left_and_warns(group, is_client, caplog):
    async with Cluster(1, strict=True) as cluster, cluster.client(strict=True) as client:
        await client.streams.create("jobs", "durable")
        subscribe = functools.partial((client if is_client else cluster[0]).subscribe, group, **{group: "workers"})
        async with await subscribe() as events:
            await cluster[0].publish(group, 1, delivery="at_least_once")
            assert await events.next(5)
        assert "loop_acknowledges" not in caplog.text
        with reported(caplog, "loop_acknowledges"):
            async with await subscribe() as events:
                await cluster[0].publish(group, 2, delivery="at_least_once")
                async for _ in events:
                    break
        async with await subscribe() as events:
            assert await events.next(5) is None


@GROUPS
def test_a_blocking_close_warns_after_an_interrupted_loop(group, caplog, tmp_path):
    with (
        fdn.sync.Node(bind="tcp://127.0.0.1:0", data_dir=str(tmp_path)) as node,
        fdn.sync.Client(node.endpoint) as client,
    ):
        if group == "durable":
            node.streams.create("jobs", "jobs")
        for reader in (node, client):
            with reported(caplog, "loop_acknowledges"), reader.subscribe("jobs", **{group: f"g{id(reader)}"}) as events:
                node.publish("jobs", delivery="at_least_once")
                with contextlib.suppress(KeyboardInterrupt):
                    for _ in events:
                        raise KeyboardInterrupt
