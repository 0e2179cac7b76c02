"""A buffer that is refilled for each message arrives with the content that it had for that message."""

import asyncio
import contextlib
import itertools
import mmap
import tempfile
import threading
from collections.abc import AsyncIterator

import numpy
import pydantic
import pytest
from numpy.lib.stride_tricks import sliding_window_view

import fdn
from fdn.settings import DataSettings, SharedSettings
from fdn.testing import Cluster, virtual
from fdn.transports.buffer_ownership import can_change, give_to_socket, lent_parcel
from fdn.transports.parcel import Parcel

NUMBERS = list(range(8))


def read_only(array):
    array.flags.writeable = False
    return array


FORMS = {
    "array": lambda it: numpy.frombuffer(it, "u1"),
    "bytearray": lambda it: it,
    "memoryview": memoryview,
    "read-only array": lambda it: read_only(numpy.frombuffer(it, "u1")[:]),
    "read-only memoryview": lambda it: memoryview(it).toreadonly(),
}


def filler(form="array", size=100_000):
    memory = bytearray(size)

    def fill(number: int):
        memory[:] = bytes([number]) * size
        return {"image": FORMS[form](memory)}

    return fill


def numbers(messages):
    return [int(message["image"][-1]) for message in messages]


class Waiting(fdn.Interceptor):
    async def on_dispatch(self, incoming, proceed):
        result = await proceed(incoming)
        await asyncio.sleep(0.01)
        return result


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("interceptors", [[], [Waiting()]])
@virtual
async def test_replies_and_items_arrive_as_they_were_given(form, interceptors):
    fill = filler(form)
    app = fdn.App(interceptors=interceptors)
    app.service("plain")(fill)

    @app.service("awaited")
    async def awaited(number: int):
        return fill(number)

    @app.service("film")
    async def film():
        for number in NUMBERS:
            yield fill(number)

    @app.service("upload")
    async def upload(items: AsyncIterator[dict]):
        return numbers([item async for item in items])

    @app.model("model", batch_max=1)
    class Model:
        async def run(self, inputs: list[int]) -> list[dict]:
            return [fill(inputs[0])]

    async with Cluster() as cluster:
        callers = await cluster.start("n1", app), await cluster.start("n2"), cluster.client()
        await callers[2].serve("on_client", awaited)
        for caller in callers:
            for target in ("plain", "awaited", "model", "on_client"):
                assert numbers(await asyncio.gather(*(caller.call(target, it) for it in NUMBERS))) == NUMBERS, target
            assert numbers([item async for item in caller.stream("film")]) == NUMBERS
            assert await caller.call("upload", items=film()) == NUMBERS


@pytest.mark.parametrize("size", [100, 100_000])
@virtual
async def test_a_threads_reply_is_fixed_before_the_thread_does_anything_else(size):
    fill = filler(size=size)

    class Refilling(fdn.Interceptor):
        @contextlib.contextmanager
        def on_run(self, run):
            yield
            assert threading.current_thread() is not threading.main_thread()
            fill(9)

    app = fdn.App(interceptors=[Refilling()])
    app.service("render", threads=2)(fill)
    async with Cluster(1, app=app) as cluster:
        assert numbers([await cluster[0].call("render", 1)]) == [1]


@pytest.mark.parametrize("verb", ["cast", "publish"])
@virtual
async def test_a_lender_may_refill_after_flush_however_slow_the_receiver_is(verb):
    kept = []

    async def keep(message):
        await asyncio.sleep(6 if not kept else 0)
        kept.append(message)

    async with Cluster(2, data=DataSettings(credit_bytes=65_536)) as cluster:
        cluster[0].serve("frames", keep, concurrency=1)
        await cluster[0].subscribe("frames", keep)
        for sender in (cluster[0], cluster[1]):
            for options, size in (({}, 100_000), ({"priority": 1}, 100_000), ({"key": "k"}, 1_500_000)):
                fills = filler(size=size), filler()  # a small message follows a transfer of its key
                for number in NUMBERS:
                    await getattr(sender, verb)("frames", fills[number % 2](number), copy=False, **options)
                    await sender.flush()
                await asyncio.sleep(7)
                assert numbers(kept) == NUMBERS, (sender, options)
                kept.clear()


@virtual
async def test_flush_waits_for_a_socket_and_raises_at_its_timeout():
    async with Cluster(1) as cluster:
        socket = [give_to_socket(lent_parcel(Parcel.of_buffer(memoryview(bytearray(1)))).attachments[0])]
        with pytest.raises(fdn.DeadlineExceeded, match="still reads 1 buffer"):
            await cluster[0].flush(0.01)
        asyncio.get_running_loop().call_later(0.05, socket.clear)
        await cluster[0].flush()
        assert not socket


@pytest.mark.parametrize("verb", ["cast", "publish"])
@virtual
async def test_a_sender_may_refill_at_once_however_slow_the_receiver_is(verb):
    kept = []

    async def keep(message):
        await asyncio.sleep(3 if not kept else 0)
        kept.append(message)

    async with Cluster(2, data=DataSettings(credit_bytes=65_536, bulk_window_bytes=2**20)) as cluster:
        cluster[0].serve("frames", keep, concurrency=1)
        await cluster[0].subscribe("frames", keep)
        choices = ({}, {"priority": 1}, {"when_full": "refuse"}, {"delivery": "at_least_once"})
        for sender, options in itertools.product(cluster, choices):
            fills = filler("read-only array", 1_500_000), filler(size=1_500_000), filler(), filler("bytearray")
            for number in NUMBERS:
                await getattr(sender, verb)("frames", fills[number % 4](number), **options)
                fills[number % 4](99)
            await asyncio.sleep(4)
            assert numbers(kept) == NUMBERS, (sender, options)
            kept.clear()


@pytest.mark.parametrize("size", [100_000, 1_500_000])
@virtual
async def test_the_memory_of_a_send_that_ends_early_may_be_refilled(size):
    kept, fill = [], filler(size=size)

    async def keep(message):
        kept.append(message)

    async with Cluster(2, data=DataSettings(bulk_bytes_per_s=1e6)) as cluster:
        cluster[0].serve("frames", keep)
        await cluster[0].subscribe("frames", kept.append)
        for sender in cluster:
            for send in (sender.cast, sender.publish, sender.call):
                await send("frames", filler(size=1_500_000)(1))
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0.0001):
                        await send("frames", fill(1))
                fill(2)
                await asyncio.sleep(4)
        assert len(kept) >= 10
        assert {int(message["image"].max()) for message in kept} == {1}


@virtual
async def test_a_cast_that_is_not_awaited_is_sent_as_it_was():
    kept, fill = [], filler()
    async with Cluster(2) as cluster:
        cluster[0].serve("frames", kept.append)
        await cluster[0].subscribe("other")
        await cluster[1].call("frames", fill(0))
        for number in NUMBERS[1:]:
            cluster[1].cast("frames", fill(number))
        await cluster[1].call("frames", fill(8))
        assert numbers(kept) == [*NUMBERS, 8]


class Picture(pydantic.BaseModel, arbitrary_types_allowed=True):
    image: numpy.ndarray


@virtual
async def test_an_array_in_a_model_is_fixed_while_an_interceptor_holds_the_result():
    fill, app = filler(), fdn.App(interceptors=[Waiting()])
    app.service("render")(lambda number: Picture(**fill(number)))
    async with Cluster(1, app=app) as cluster:
        assert numbers(await asyncio.gather(*(cluster[0].call("render", it) for it in NUMBERS))) == NUMBERS


@pytest.mark.parametrize(
    ("memory", "is_constant"),
    [
        (read_only(numpy.zeros(8)), True),
        (read_only(numpy.zeros(8))[2:], True),
        (numpy.frombuffer(bytes(8)), True),
        (sliding_window_view(read_only(numpy.zeros(8)), 2), True),
        (sliding_window_view(numpy.zeros(8), 2), False),
        (read_only(numpy.zeros(8)[2:]), False),
        (numpy.frombuffer(memoryview(bytearray(8)).toreadonly()), False),
        (numpy.zeros(8), False),
    ],
)
def test_memory_is_constant_only_if_all_its_bases_are_read_only(memory, is_constant):
    assert can_change(memory) == can_change(memoryview(memory)) == (not is_constant)


@virtual
async def test_a_read_only_mapping_that_a_driver_refills_arrives_as_it_was_sent():
    with tempfile.TemporaryFile(buffering=0) as driver:
        driver.truncate(100_000)
        ring = numpy.frombuffer(mmap.mmap(driver.fileno(), 0, access=mmap.ACCESS_READ), "u1")
        async with Cluster(1) as cluster, await cluster[0].subscribe("frames") as frames:
            for number in NUMBERS:
                driver.seek(0)
                driver.write(bytes([number]) * len(ring))
                await cluster[0].publish("frames", {"image": ring})
            assert numbers([(await anext(frames)).payload for _ in NUMBERS]) == NUMBERS


@virtual
async def test_the_arguments_of_a_local_inline_call_are_not_copied():
    image = numpy.zeros(100_000, "u1")
    async with Cluster(1) as cluster:
        cluster[0].serve("echo", lambda received: received)
        assert numpy.shares_memory(await cluster[0].call("echo", image), image)


@virtual
async def test_constant_memory_is_not_copied():
    image = read_only(numpy.zeros(100_000, "u1"))
    async with Cluster(1) as cluster:
        cluster[0].serve("echo", lambda received: received)
        assert numpy.shares_memory(await cluster[0].call("echo", image), image)


@virtual
async def test_a_shared_array_in_private_memory_is_not_copied():
    async with Cluster(1, shared=SharedSettings(enabled=False)) as cluster:
        part = cluster[0].shared_array(100_000, "uint8")[8:].data
        assert give_to_socket(part) is part
