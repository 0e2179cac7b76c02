"""The numbers that JSON or a float cannot hold: NaN, the infinities, and numbers with many digits."""

import dataclasses
import decimal
import math
from typing import Any, Literal

import numpy as np
import pydantic
import pytest

import fdn
from fdn.bridge.bodies import BODIES
from fdn.messages.json_forms.json_schema import TypeDescriber
from fdn.services.gateway.bodies import from_json, read_json, write_json
from tests.integration.gateway.conftest import PATIENCE_S
from tests.integration.gateway.test_receivers import gateway_of
from tests.integration.gateway.test_workers import fetch, report

app = fdn.App("numbers")
TEXTS = ["NaN", "Infinity", "-Infinity"]
LONG = b"1.123456789012345678"


@dataclasses.dataclass
class Reading:
    value: float


class Cat(pydantic.BaseModel):
    weight: float


class Dog(pydantic.BaseModel):
    height: float


@app.service("floats")
def floats(values: list[float]) -> list[float]:
    return [it * 2 for it in values]


@app.task
def double(value: float) -> float:
    return value * 2


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with gateway_of(app, data_dir=str(tmp_path_factory.mktemp("data"))) as made:
        yield made


def converted(kind, body):
    describer = TypeDescriber()
    return from_json(read_json(body, 32), describer.describe(kind), describer.definitions)


@pytest.mark.parametrize("write", [write_json, BODIES["json"].encode, BODIES["raw"].encode, BODIES["text"].encode])
@pytest.mark.parametrize(
    ("value", "written"),
    [
        (math.nan, b'"NaN"'),
        ({"a": [None, math.inf, -math.inf, 1.5]}, b'{"a":[null,"Infinity","-Infinity",1.5]}'),
        (np.array([[1, math.nan]], "f4"), b'[[1.0,"NaN"]]'),
        (np.array([(1, math.inf)], "i4,f8"), b'[[1,"Infinity"]]'),
        ([None, b"\xcb\x7f\xf0"], b'[null,"y3/w"]'),
    ],
)
def test_the_gateway_and_the_bridge_write_nan_and_the_infinities_as_text(write, value, written):
    assert write(value) == written


@pytest.mark.parametrize(
    ("kind", "body", "value"),
    [
        (float, b'"NaN"', math.nan),
        (float | None, b'"-Infinity"', -math.inf),
        (float | Literal["auto"], b'"Infinity"', math.inf),
        (Reading | list[int], b'{"value": "NaN"}', {"value": math.nan}),
        (Cat | Dog, b'{"height": "NaN"}', {"height": math.nan}),
        (np.ndarray, b'[[1, "NaN"]]', np.array([[1, math.nan]])),
        (float, b'"1.5"', "1.5"),
        (int, b'"NaN"', "NaN"),
        (float | str, b'"NaN"', "NaN"),
        (decimal.Decimal, b'"NaN"', "NaN"),
        (Any, b'"NaN"', "NaN"),
        (float, LONG, 1.1234567890123457),
        (decimal.Decimal, LONG, LONG.decode()),
        (Reading, b'{"value": 1, "ignored": %b}' % LONG, {"value": 1, "ignored": 1.1234567890123457}),
        (Any, b"[1.10, 0.10000000000000001, 0.5600000000000001]", [1.1, 0.1, 0.56]),
    ],
)
def test_the_annotation_decides_what_a_number_or_its_text_means(kind, body, value):
    assert repr(converted(kind, body)) == repr(value)


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (Any, LONG),
        (Any, b"1e-400"),
        (Any, b"1e-9999999999999999999"),
        (dict, b'{"a": [%b]}' % LONG),
        (list | dict, b"[%b]" % LONG),
        (pydantic.create_model("Open", __config__={"extra": "allow"}), b'{"a": %b}' % LONG),
    ],
)
def test_a_number_is_rounded_only_for_a_float(kind, body):
    with pytest.raises(fdn.BadRequest, match=r"would be rounded to .* write it in quotes"):
        converted(kind, body)


def test_nan_and_the_infinities_pass_calls_tasks_and_http_workers(gateway):
    assert gateway.ask("POST /v1/calls/floats", TEXTS) == (200, TEXTS)
    task = gateway.ask("POST /v1/tasks/double", ["-Infinity"])[1]
    info = gateway.ask(f"GET /v1/tasks/double/{task['id']}?wait_s=50")[1]
    assert (info["args"], info["result"]) == (["-Infinity"], "-Infinity")

    async def echo(value: float) -> float: ...

    task = gateway.node.submit(fdn.task_stub(name="echo")(echo), math.inf)
    run = fetch(gateway, "tasks/echo")
    assert run["args"] == ["Infinity"]
    assert report(gateway, run, "result", LONG)[0] == 400
    report(gateway, run, "result", "Infinity")
    assert task.result(PATIENCE_S) == math.inf


@pytest.mark.parametrize("path", ["tasks/unknown", "calls/unknown", "events/any", "tasks/double/id/signals/any"])
def test_the_gateway_refuses_a_number_that_it_would_round_without_a_signature(gateway, path):
    status, error = gateway.ask(f"POST /v1/{path}", b"[%b]" % LONG)
    assert (status, error["message"]) == (400, f"the number {LONG.decode()} would be rounded to 1.1234567890123457")


@pytest.mark.parametrize("repeats", [1, 30_000])
def test_a_float_takes_these_texts_from_any_sender(gateway, repeats):
    assert repr(gateway.node.call("floats", TEXTS * repeats)) == repr([*map(float, TEXTS)] * repeats)
    with pytest.raises(fdn.BadRequest, match=r"Expected `float`, got `str` - at `\$\[1\]`"):
        gateway.node.call("floats", ["NaN", "1.5"] * repeats)
