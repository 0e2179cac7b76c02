"""The AsyncAPI project's own parser judges the document of `fdn schema`."""

import json
import subprocess
from typing import Annotated, Literal, NamedTuple

import msgspec
import numpy as np
import pydantic
import pytest

import fdn
import fdn.sync
from fdn.cli.root import run
from tests.integration.gateway.shop import Customer, Line
from tests.interop.peers import HERE, why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not("node")), reason=why_not("node"))]

# Reads a list of documents, and prints the errors and the operations of each.
PARSE = """
const { Parser } = require("@asyncapi/parser");
const judge = async (input) => {
  const { document, diagnostics } = await new Parser().parse(JSON.stringify(input));
  const operations = (document?.operations().all() ?? []).map((it) => [it.action(), it.channels()[0].address()]);
  return { errors: diagnostics.filter((it) => it.severity < 2).map((it) => it.message), operations };
};
Promise.all(JSON.parse(fs.readFileSync(0, "utf8")).map(judge)).then((all) => console.log(JSON.stringify(all)));
"""
SPOILERS = {
    '"action": "send"': '"action": "shout"',
    '"#/components/schemas/Line"': '"#/components/schemas/Absent"',
    '"type": "integer"': '"type": "whole"',
}


class Point(NamedTuple):
    x: float
    y: float = 0.0


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]


class Home(pydantic.BaseModel):
    pet: Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]
    size: tuple[int, int]


class Reading(msgspec.Struct, tag=True):
    place: Point
    samples: np.ndarray
    by_hour: dict[int, bytes]


app = fdn.App("sensors")
app.publishes("orders.*.created", Line)
app.publishes("readings.>", Reading)
app.publishes("homes.{odd}?", Home)
app.publishes("tick", None)


@app.subscribe("orders.*.created")
def on_order(line: Line) -> None: ...


@app.service("greet")
def greet(client: fdn.sync.Client, customer: Customer | None = None) -> str: ...


@pytest.mark.long
def test_the_parser_accepts_the_documents_and_refuses_spoiled_ones(tmp_path):
    texts = []
    for name in (__name__, "tests.integration.gateway.shop"):
        assert run(["schema", f"{name}:app", "--format", "asyncapi", "--out", str(tmp_path / name)]) == 0
        texts.append((tmp_path / name).read_text())
    texts += [texts[0].replace(*it) for it in SPOILERS.items()]
    given = json.dumps([*map(json.loads, texts)])
    done = subprocess.run(
        ["node", "-e", PARSE], input=given, cwd=HERE / "node", capture_output=True, text=True, check=True
    )
    sensors, shop, *spoiled = json.loads(done.stdout)
    assert sensors["errors"] == shop["errors"] == []
    assert sensors["operations"] == [
        ["send", None],
        ["send", "orders.{token2}.created"],
        ["send", "readings.{rest}"],
        ["send", "tick"],
        ["receive", "orders.{token2}.created"],
        ["receive", "greet"],
    ]
    assert all(it["errors"] for it in spoiled)
    assert json.loads(texts[0])["components"]["schemas"]["Point"]["items"][0] == {"type": "number"}
