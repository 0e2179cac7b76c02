"""The values of numerical programs arrive equal, are refused with a remedy, or cause a warning."""

import collections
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


def warned(caplog) -> list[str]:
    found = re.findall(r"fdn warning (\w+)", caplog.text)
    caplog.clear()
    return found


@virtual
async def test_a_map_warns_of_an_item_that_loses_its_type(caplog):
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
        assert warned(caplog) == []
        assert [it async for it in cluster[0].map(functools.partial(untyped, 2), [span])] == ["PT5SPT5S"]
        assert "parameter it of untyped" in caplog.text
        assert warned(caplog) == ["type_lost"]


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
async def test_a_post_init_that_converts_a_field_again_warns(kind, caplog):
    app, value = fdn.App(), kind(-180.0)

    @app.task
    async def take(it: list[kind]) -> None: ...

    @app.service("ignore")
    async def ignore(it: kind) -> None: ...

    async with Cluster(1, app=app, strict=True) as cluster:
        for sender in (cluster[0], cluster.client(strict=True)):
            for send, arguments in (
                (sender.submit, (take, [value])),
                (sender.call, ("ignore", value)),
                (sender.kv.put, ("k", value)),
            ):
                await send(*arguments)
                assert (f"{kind.__name__}.angle" in caplog.text) == (kind is not Steady)
                assert warned(caplog) == ([] if kind is Steady else ["model_changes"])


@virtual
async def test_the_store_refuses_pointers_and_warns_of_a_lost_mask_or_unit(caplog):
    async with Cluster(1, strict=True) as cluster:
        for sender in (cluster[0], cluster.client(strict=True)):
            for pointers in (numpy.array(["ann"], object), numpy.zeros(1, "i4,O")):
                with pytest.raises(fdn.BadRequest, match="Python objects"):
                    await sender.kv.put("k", pointers)
                with pytest.raises(fdn.BadRequest, match="Python objects"):
                    await sender.queue("q").put(pointers)
            for whole in (numpy.ones(2), numpy.ma.array([1.0], mask=[0])):
                await sender.kv.put("k", whole)
            assert warned(caplog) == []
            for partial in (numpy.ma.array([1.0], mask=[1]), numpy.datetime64("2020-01-01"), numpy.timedelta64(1, "s")):
                await sender.kv.put("k", partial)
                assert warned(caplog) == ["type_lost"]
