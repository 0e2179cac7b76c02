"""`snapshot`, which keeps the items and results of a chunk apart from their producer."""

import array
import collections
import dataclasses
from typing import Any

import msgspec
import numpy
import pydantic
import pytest

from fdn.messages.payloads import encode
from fdn.workers.snapshots import snapshot


class Record(msgspec.Struct, frozen=True):
    value: Any


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    value: Any


class Model(pydantic.BaseModel):
    value: Any
    unset: int = 0


class LastValues(dict):
    def values(self):
        return [it[-1] for it in super().values()]


class Tags(set):
    def __init__(self, first, second):
        super().__init__((first, second))


Pair = collections.namedtuple("Pair", "value other")


@pytest.mark.parametrize(
    "wrap",
    [
        lambda it: it,
        lambda it: [*range(200), (it,)],
        lambda it: collections.defaultdict(list, key=it),
        lambda it: LastValues(key=[1, it]),
        lambda it: Pair(it, 1),
        lambda it: Model(value=[it]),
        Record,
        Row,
    ],
)
def test_a_snapshot_encodes_as_its_value_did(wrap):
    for part in ([1], {0: 1}, bytearray(1), memoryview(bytearray(1)), array.array("b", [1]), numpy.ones(1)):
        if type(value := wrap(part)) is Model and type(part) not in (list, dict):
            continue
        encoded, taken = encode(value), snapshot(value)
        part[0] = 7
        assert encode(taken) == encoded != encode(value)


def test_a_large_constant_array_and_a_cycle_are_not_copied():
    constant, cycle = numpy.zeros(10_000), []
    constant.flags.writeable = False
    cycle.append(cycle)
    assert snapshot([constant])[0] is constant
    assert snapshot(cycle) is cycle


def test_a_value_that_can_be_sent_but_not_copied_stays_as_it_is():
    assert encode(snapshot(Tags(1, 2))) == encode({1, 2})
