"""The values of numerical programs arrive equal, or are refused with a remedy."""

import dataclasses
import datetime
import functools
import math
import re
from typing import Any

import msgspec
import numpy
import pandas
import pydantic
import pytest

import fdn
from fdn.messages.payloads import decode, encode
from fdn.testing import Cluster, virtual
from fdn.values.durations import to_seconds


@virtual
async def test_an_item_of_a_map_keeps_its_type():
    app, span = fdn.App(), datetime.timedelta(seconds=5)

    @app.task
    async def untyped(node: fdn.Node, factor: int, it) -> str:
        return str(it * factor)

    @app.task
    async def typed(task: fdn.TaskContext, factor, it: datetime.timedelta) -> str:
        return str(it * factor)

    async with Cluster(1, app=app, strict=True) as cluster:
        assert [it async for it in cluster[0].map(functools.partial(typed, 2), [span])] == ["0:00:10"]
        assert [it async for it in cluster[0].map(functools.partial(untyped, 2), ["a"])] == ["aa"]
        assert [it async for it in cluster[0].map(functools.partial(untyped, 2), [span])] == ["0:00:10"]


@dataclasses.dataclass
class Beam:
    angle: float

    def __post_init__(self):
        self.angle = math.radians(self.angle)


class Ray(msgspec.Struct):
    angle: float

    def __post_init__(self):
        self.angle = math.radians(self.angle)


@dataclasses.dataclass
class Steady:
    angle: float
    extra: Any = (1, 2)
    stamp: int = dataclasses.field(default=0, compare=False)

    def __post_init__(self):
        self.angle = abs(self.angle)
        self.stamp += 1


@pytest.mark.parametrize("kind", [Beam, Ray, Steady])
@virtual
async def test_a_post_init_converts_its_field_only_once(kind):
    app, value = fdn.App(), kind(-180.0)

    @app.task
    async def take(it: list[kind]) -> float:
        return it[0].angle

    @app.service("angle")
    async def angle(it: kind) -> float:
        return it.angle

    async with Cluster(1, app=app) as cluster:
        for sender in (cluster[0], cluster.client()):
            assert await (await sender.submit(take, [value])).result(30) == value.angle
            assert await sender.call("angle", value) == value.angle


@virtual
async def test_the_store_refuses_pointers_a_mask_and_a_unit():
    partial = {
        "Python objects": (numpy.array(["ann"], object), numpy.zeros(1, "i4,O")),
        "mask": (numpy.ma.array([1.0], mask=[1]),),
        "unit": (numpy.datetime64("2020-01-01"), numpy.zeros(2, "m8[s]")),
    }
    async with Cluster(1) as cluster:
        for sender in (cluster[0], cluster.client()):
            for write in (functools.partial(sender.kv.put, "k"), sender.queue("q").put):
                for lost, value in [(lost, it) for lost, values in partial.items() for it in values]:
                    with pytest.raises(fdn.BadRequest, match=lost):
                        await write(value)
                for whole in (numpy.ones(2), numpy.ma.array([1.0], mask=[0])):
                    await write(whole)


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (numpy.datetime64("2020-01-02"), datetime.date(2020, 1, 2)),
        (numpy.datetime64("2020-01-02T03:04:05.000006", "ns"), datetime.datetime(2020, 1, 2, 3, 4, 5, 6)),
        (pandas.Timestamp("2020-01-02"), datetime.datetime(2020, 1, 2)),
        (pandas.Timestamp("2020-01-02", tz="UTC"), datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC)),
        (pandas.Timedelta("1s"), datetime.timedelta(seconds=1)),
    ],
)
@virtual
async def test_a_time_of_numpy_or_pandas_travels_as_the_equal_python_value(value, plain):
    app = fdn.App()

    @app.task
    async def untyped(it) -> bool:
        return it == plain

    async def is_equal(it: type(plain)) -> bool:
        return it == plain

    async with Cluster(1, app=app) as cluster:
        cluster[0].serve("is_equal", is_equal)
        for sender in (cluster[0], cluster.client()):
            assert await sender.call("is_equal", value)
            assert await (await sender.submit(untyped, value)).result(30)


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (1j, "value.real, value.imag"),
        (numpy.complex64(1j), "value.real, value.imag"),
        (numpy.zeros(1, "i4,f8")[0], "value.item()"),
        (pandas.NaT, "send None"),
        (numpy.datetime64("NaT", "s"), "send None"),
        (numpy.datetime64(1, "ns"), "datetime64[us]"),
        (numpy.datetime64("2020-01"), "datetime64[us]"),
        (pandas.Timestamp(1), 'round("us")'),
        (pandas.Timedelta(1), 'round("us")'),
        (2**100, "as text"),
    ],
)
@virtual
async def test_the_refusal_of_a_scalar_says_what_to_send(value, advice):
    async with Cluster(1) as cluster:
        for sender in (cluster[0], cluster.client()):
            with pytest.raises(fdn.BadRequest, match=re.escape(advice)):
                await sender.publish("values", value)


def test_a_timestamp_in_a_model_keeps_its_offset():
    class Reading(pydantic.BaseModel):
        at: datetime.datetime

    assert decode(encode(Reading(at=pandas.Timestamp("2020-01-02T00:00+01:00")))) == {"at": "2020-01-02T00:00:00+01:00"}


@virtual
async def test_a_numpy_integer_counts_as_a_whole_number():
    one = numpy.int64(1)
    async with Cluster(1) as cluster:
        cluster[0].serve("echo", lambda it: it)
        for count, sender in enumerate((cluster[0], cluster.client()), 1):
            assert await sender.counter("c").add(one) == count
            await sender.submit("later", priority=one)
            assert await sender.call("echo", 2, priority=one, retry=one) == 2
            await sender.publish("values", priority=one)
            await sender.kv.cas(f"k{count}", b"v", revision=numpy.int64(0))
            assert len(await sender.kv.list("k", limit=one)) == 1
            with pytest.raises(fdn.BadRequest):
                await sender.submit("later", priority=numpy.float64(1.5))


@pytest.mark.filterwarnings("ignore:The 'generic' unit for NumPy timedelta is deprecated")
def test_a_numpy_time_span_is_a_duration_in_its_own_unit():
    for span in (numpy.timedelta64(3600 * 10**9, "ns"), numpy.timedelta64(1, "h"), numpy.timedelta64(3600)):
        assert to_seconds("after", span) == 3600
    for unclear in (numpy.timedelta64(1, "M"), numpy.timedelta64("NaT", "s")):
        with pytest.raises(fdn.BadRequest, match="expected seconds"):
            to_seconds("after", unclear)


@virtual
async def test_the_refusal_of_an_array_for_a_list_names_numpy():
    async def total(numbers: list[float]) -> None: ...

    async with Cluster(1) as cluster:
        cluster[0].serve("total", total)
        with pytest.raises(fdn.BadRequest, match=r"numpy array.*tolist"):
            await cluster[0].call("total", numpy.ones(2))


@virtual
async def test_a_sparse_array_that_is_a_dict_is_refused():
    class Sparse(dict):  # as scipy's `dok_array`, which keeps its entries in an attribute
        def todense(self): ...

    async with Cluster(1, strict=True) as cluster:
        cluster[0].serve("echo", lambda it: it)
        for send in (cluster[0].call, cluster[0].submit):
            with pytest.raises(fdn.BadRequest, match=r"would lose its shape - at `\$.matrix`"):
                await send("echo", {"matrix": Sparse()})


_registered = []


@dataclasses.dataclass
class Registered:
    name: str

    def __post_init__(self):
        self.name = self.name.strip()
        _registered.append(self)


@virtual
async def test_a_caller_does_not_repeat_the_side_effect_of_a_post_init():
    _registered.clear()
    async with Cluster(1) as cluster:
        cluster[0].serve("ignore", lambda it: None)
        for sender in (cluster[0], cluster.client()):
            await sender.call("ignore", Registered("a"))
    assert len(_registered) == 2
