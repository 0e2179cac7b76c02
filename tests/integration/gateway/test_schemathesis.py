"""Schemathesis draws requests for every operation of `/openapi.json`, and judges the answers by that document."""

import datetime
import decimal
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pydantic
import pytest

import fdn
import fdn.sync
from tests.integration.gateway.conftest import Gateway
from tests.integration.gateway.shop import Customer, Line, Size
from tools.testing import components

ROOT = Path(__file__).parents[3]
CONFIG = """
# The document calls these text, and leaves their rules to the error messages. A tiny timeout rightly gives 504.
[parameters]
"path.name" = "other"
"path.id" = "first"
"path.key" = "ann"
"path.method" = "add"
"path.signal" = "go"
"path.group" = "mailers"
"header.Idempotency-Key" = "first"
"query.at" = "2030-01-31T12:00:00Z"
"query.key" = "k"
"query.unique" = "false"
"query.wait_s" = 0.1
"query.timeout_s" = 60

# A task's arguments and an event's payload are checked by their receivers, after the answer.
[[operations]]
include-path-regex = "^/v1/(tasks|events|actors/.name.)"
checks.negative_data_rejection.enabled = false

# A worker's options depend on each other, which the document does not describe.
[[operations]]
include-path-regex = "^/v1/workers/"
checks.positive_data_acceptance.enabled = false
"""
STREAMS = {"all": {"subjects": ["paid", "other"]}}
app = fdn.App("drawn")


@app.service("book")
async def book(line: Line, amount: decimal.Decimal, cents: pydantic.PositiveInt, due: datetime.date) -> decimal.Decimal:
    return amount


@app.service("greet")
async def greet(customer: Customer) -> Customer:
    return customer


@app.service("sizes")
async def sizes(counts: dict[Size, bytes]) -> AsyncIterator[Size]:
    for size in counts:
        yield size


@app.task
async def bill(lines: list[Line], size: Size = Size.SMALL) -> list[Line]:
    return lines


@app.actor("cart")
class Cart:
    async def add(self, line: Line) -> Line:
        return line


@app.subscribe("paid")
async def on_paid(line: Line) -> None:
    pass


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_every_operation_passes(tmp_path):
    if missing := components.ensure_library("schemathesis", ROOT):
        pytest.skip(missing)
    (tmp_path / "schemathesis.toml").write_text(CONFIG)
    paths = os.pathsep.join(map(str, (ROOT / components.SCHEMATHESIS, Path(__file__).parent)))
    environment = os.environ | {"PYTHONPATH": paths, "SCHEMATHESIS_HOOKS": "schemathesis_hooks", "NO_PROXY": "*"}
    with fdn.sync.Node(
        app,
        bind="tcp://127.0.0.1:0",
        parts={"gateway": {"listen": "127.0.0.1:0"}},
        streams=STREAMS,
        data_dir=str(tmp_path / "data"),
    ) as node:
        command = [sys.executable, "-c", "from schemathesis.cli import schemathesis; schemathesis()", "run"]
        options = ["--seed", "1", "--max-examples", "10", "--phases", "examples,coverage,fuzzing", "--no-shrink"]
        options += ["--suppress-health-check", "too_slow"]  # a busy machine draws slowly
        done = subprocess.run(
            [*command, f"{Gateway(node).url}/openapi.json", *options],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
    print(done.stdout, done.stderr)
    assert done.returncode == 0
