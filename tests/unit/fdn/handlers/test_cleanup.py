"""The clean-up of a cancelled handler, and the error that its caller gets."""

import asyncio
import contextlib
import functools
import math

import pytest

import fdn
from fdn.testing import Cluster, virtual


async def read(stream):
    got = []
    try:
        async for item in stream:
            got += [item]
    except fdn.Error as error:
        got.append(error)
    return got


def ticking(clean_up):
    async def ticks():
        try:
            while True:
                yield 1
                await asyncio.sleep(0.3)
        finally:
            await clean_up()

    return ticks


def waiting(clean_up):
    async def wait():
        try:
            await asyncio.sleep(math.inf)
        finally:
            await clean_up()

    return wait


def decorated(make):
    def make_decorated(clean_up):
        function = make(clean_up)
        return functools.wraps(function)(lambda: function())

    return make_decorated


@pytest.mark.parametrize("handler", [ticking, waiting])
@pytest.mark.parametrize("latency_s", [0, 0.02])
@virtual
async def test_a_cleanup_ends_after_a_deadline(handler, latency_s):
    saved = []

    async def save():
        await asyncio.sleep(2)
        saved.append(1)

    async with Cluster(2) as cluster, cluster.client() as client:
        cluster[0].serve("work", handler(save))
        await asyncio.sleep(1)
        for caller in (cluster[1], client):
            with fdn.deadline(1):
                async with caller.stream("work") as stream:
                    with contextlib.suppress(fdn.DeadlineExceeded):
                        await anext(stream)
                    await asyncio.sleep(latency_s)
                    await read(stream)
        await asyncio.sleep(3)
        assert saved == [1, 1]


@virtual
async def test_a_cleanup_that_hangs_past_its_deadline_frees_its_slot(caplog):
    async with Cluster(1) as cluster:
        cluster[0].serve("work", ticking(asyncio.Event().wait))
        with fdn.deadline(1):
            await read(cluster[0].stream("work"))
        await asyncio.sleep(11)
        assert cluster[0]._dispatcher.unfinished == 0
        assert "a handler of work still runs 10 s after its cancellation" in caplog.text


@virtual
async def test_a_cleanup_sends_an_at_least_once_cast_after_a_deadline():
    billed = []
    async with Cluster(2) as cluster:
        cluster[1].serve("bill", lambda tokens: billed.append(tokens))
        cluster[0].serve("work", ticking(lambda: cluster[0].cast("bill", 7, delivery="at_least_once")))
        await asyncio.sleep(1)
        with fdn.deadline(1):
            await read(cluster[1].stream("work"))
        await asyncio.sleep(1)
        assert billed == [7]


@pytest.mark.parametrize("cause", ["handler_timeout", "stop", "withdrawal"])
@virtual
async def test_a_generator_that_swallows_its_cancellation_does_not_look_complete(cause):
    async def tokens():
        with contextlib.suppress(asyncio.CancelledError):
            for number in range(50):
                yield number
                await asyncio.sleep(1)

    async with Cluster(2, drain_timeout_s=1) as cluster:
        cluster[1].serve("tokens", tokens, handler_timeout=2.5 if cause == "handler_timeout" else None)
        await asyncio.sleep(1)
        reading = asyncio.create_task(read(cluster[0].stream("tokens")))
        await asyncio.sleep(1.5)
        if cause == "stop":
            await cluster[1].stop()
        elif cause == "withdrawal":
            await cluster[1].withdraw("tokens")
        assert isinstance((await reading)[-1], fdn.Error)


@virtual
async def test_a_lifespan_may_end_a_generator_that_outlasts_the_drain():
    app, closing = fdn.App(), asyncio.Event()

    @app.lifespan
    async def signal_end(node: fdn.Node):
        yield
        closing.set()
        await asyncio.sleep(1)

    @app.service("feed")
    async def feed():
        await closing.wait()
        yield "bye"

    async with Cluster(1, app=app, drain_timeout_s=1) as cluster:
        reading = asyncio.create_task(read(cluster[0].stream("feed", timeout=60)))
        await asyncio.sleep(1)
        await cluster[0].stop()
        assert await reading == ["bye"]


@pytest.mark.parametrize("reader", ["n1", "n2", "client of n1", "client of n2"])
@virtual
async def test_a_stopping_node_is_unreachable_for_its_readers(reader):
    async with Cluster(2, drain_timeout_s=1) as cluster:
        cluster[1].serve("work", ticking(lambda: asyncio.sleep(1)))
        await asyncio.sleep(1)
        caller = cluster.client(reader[-2:]) if reader.startswith("client") else cluster[reader]
        reading = asyncio.create_task(read(caller.stream("work", timeout=60)))
        await asyncio.sleep(1)
        await cluster[1].stop()
        assert type((await reading)[-1]) is fdn.Unreachable


@virtual
async def test_a_lifespan_may_read_a_stream_of_its_own_node_until_it_ends():
    app, got = fdn.App(), []

    @app.lifespan
    async def follow(node: fdn.Node):
        async def run():
            await asyncio.sleep(1)
            got.extend(await read(node.stream("work")))

        reading = asyncio.create_task(run())
        yield
        await asyncio.sleep(1)
        reading.cancel()

    app.service("work")(ticking(lambda: asyncio.sleep(1)))
    async with Cluster(1, app=app, drain_timeout_s=1) as cluster:
        await asyncio.sleep(2)
        await cluster[0].stop()
        assert got == []


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("server", ["node", "client"])
@pytest.mark.parametrize("handler", [ticking, waiting, decorated(ticking), decorated(waiting)])
@pytest.mark.parametrize("error", [None, RuntimeError("not saved"), fdn.Unreachable("not saved")])
@virtual
async def test_a_cleanup_that_fails_after_its_caller_has_left_is_logged(server, handler, error, caplog):
    async def save():
        if error is not None:
            raise error

    async with Cluster(1) as cluster, cluster.client() as client:
        if server == "client":
            await client.serve("work", handler(save))
        else:
            cluster[0].serve("work", handler(save))
        async with cluster[0].stream("work"):
            await asyncio.sleep(1)
        await asyncio.sleep(2)
        lines = [it.getMessage() for it in caplog.records if "after" in it.getMessage() and "work" in it.getMessage()]
        assert ["not saved" in it for it in lines] == ([] if error is None else [True])
