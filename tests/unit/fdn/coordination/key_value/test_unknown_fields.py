"""An update keeps each unknown field, here `x`, with its own record."""

import dataclasses
import json

import msgspec
import pydantic
import pytest

from fdn.errors import BadRequest
from fdn.testing import Cluster, virtual


@dataclasses.dataclass(frozen=True)
class Line:
    id: str
    n: int = 0


class Order(pydantic.BaseModel):
    line: Line | None = None


class Renamed(pydantic.BaseModel):
    new: int = pydantic.Field(validation_alias=pydantic.AliasChoices("old", "new"))


class Pair(msgspec.Struct, array_like=True):
    n: int


class Sparse(msgspec.Struct, omit_defaults=True):
    __fdn_partial__ = True
    n: int = 0


A, B, C = {"id": "a", "n": 0, "x": 1.5}, {"id": "b", "n": 0, "x": [2]}, {"id": "c", "n": 0}
# The type, the stored value, the function's result, and the written value.
CASES = [
    (Line, A, Line("a", 1), A | {"n": 1}),
    (Order, {"line": A, "x": 3}, Order(line=Line("a", 1)), {"line": A | {"n": 1}, "x": 3}),
    (Order, {"line": A}, Order(), {"line": None}),
    (dict[str, Line], {"a": A, "b": B}, {"b": Line("b", 1)}, {"b": B | {"n": 1}}),
    (dict, A, {"n": 1}, {"n": 1}),
    (list[Line], [A, B], [Line("c"), Line("b"), Line("a", 1)], [C, B, A | {"n": 1}]),
    (list[Line], [A, B], [Line("b", 1)], [B | {"n": 1}]),
    (list[Sparse], [A, B], [Sparse(1), Sparse(2)], [A | {"n": 1}, B | {"n": 2}]),
    (set[Line], [A, B], {Line("b")}, [B]),
    (set[Line], [B, A], {Line("b")}, [B]),
    (Sparse, {"n": 5, "x": 1}, Sparse(), {"x": 1}),
    (Pair, [1, "x"], Pair(2), [2, "x"]),
]
LOSSES = [
    (Renamed, {"old": 1}, Renamed(new=2)),
    (list[Line], [A, B], [Line("b"), Line("c")]),
]


@virtual
async def test_unknown_fields_stay_with_their_records_or_the_update_is_refused():
    async with Cluster(1) as cluster:
        kv = cluster.client().kv
        for kind, stored, result in LOSSES:
            revision = await kv.put("k", json.dumps(stored))
            with pytest.raises(BadRequest, match="would drop stored fields"):
                await kv.update("k", kind, lambda _, result=result: result)
            assert (await kv.get("k")).modified == revision
        for kind, stored, result, written in CASES:
            await kv.put("k", json.dumps(stored))
            assert await kv.update("k", kind, lambda _, result=result: result) == result
            assert json.loads((await kv.get("k")).value) == written
