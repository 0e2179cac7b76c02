"""`fdn schema`: real type checkers and a real client use what it writes."""

import importlib
import json
import re
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import jsonschema
import msgspec
import pytest

import fdn
import fdn.sync
from fdn.cli.root import run
from fdn.services.gateway.openapi import openapi_of
from fdn.services.schema.asyncapi import to_asyncapi
from fdn.services.schema.python_stubs import to_python
from fdn.services.schema.requests import DescribeCluster
from fdn.services.schema.signature_document import describe_apps, merge, mixed_names
from fdn.services.schema.typescript import to_typescript
from fdn.testing import Cluster, virtual
from tests.integration.gateway import shop
from tools.clients.typescript_build import PACKAGE, TSC, build
from tools.testing.components import missing_typescript

APP = "tests.integration.gateway.shop:app"
PYTHON = """
import datetime, uuid
import fdn
import shop_stubs as shop

async def right(client: fdn.Client) -> tuple[int, bytes, list[int], int, str, int, list[int]]:
    due = datetime.datetime.now(datetime.UTC)
    run = await client.submit(shop.bill, [shop.Line(articleId=uuid.uuid4(), count=2)], due, "large", b"ab")
    receipt = await run.result()
    return (
        receipt.total,
        receipt.image,
        await (await client.submit(shop.rank, {1: 0.5, 2: 0.25}, unique=True)).result(),
        await client.proxy(shop.Math, "math").add(1, 2),
        await client.proxy(shop.Greet, "greet")(shop.Customer(name="Ada")),
        await client.actor(shop.Cart, "a").add(2),
        [it async for it in client.proxy(shop.Math, "math").count(2)],
    )

async def wrong(client: fdn.Client) -> None:
    await client.submit(shop.repeat, "a", "2")  # wrong
    await client.submit(shop.rank, {1: 0.5}, "sideways")  # wrong
    (await (await client.submit(shop.repeat, "a", 2)).result()) + 1  # wrong
    await client.proxy(shop.Math, "math").add(1)  # wrong
    await client.actor(shop.Cart, "a").add("2")  # wrong
    shop.Line(count=2)  # wrong
"""
TYPESCRIPT = """
import { connect } from "fdn-client";
import type { Api, Line } from "./api.js";

const client = await connect<Api>(process.argv[2]);
const lines: Line[] = [{ articleId: "0".repeat(32), count: 2 }];
const due = new Date(0);
const receipt = await (await client.submit("bill", { lines, due, logo: new Uint8Array([1, 2]) })).result();
const ranks = await (await client.submit("rank", { scores: new Map([[1, 0.5], [2, 0.25]]) })).result();
const greeting = await client.call("greet", { name: "Ada" });
const count = await client.actor("cart", "typed").add({ count: 2 });
console.log(receipt.total, receipt.due.getTime(), receipt.image[0], ranks[0], greeting.length, count + 1);
await client.close();

export async function wrong() {
  await client.submit("repeat", { text: "a", times: "2" }); // wrong
  await client.submit("repeat", { text: "a" }); // wrong
  await client.submit("repaet", { text: "a", times: 2 }); // wrong
  await client.submit("bill", { lines, due, size: "huge" }); // wrong
  await client.submit("bill", { lines, due: "today" }); // wrong
  await client.submit("bill", { lines, due, colour: 1 }); // wrong
  (await client.task("repeat", "a").result()).toFixed(); // wrong
  await client.call("math.add", { a: 1, b: "2" }); // wrong
  await client.actor("cart", "a").remove({ count: 2 }); // wrong
  await client.publish("orders.eu.paid", { count: 2 }); // wrong
  await client.publish("receipts.eu", { total: "2" }); // wrong
  await client.work("repeat", ({ times }) => times); // wrong
}
"""


def export(path, *arguments):
    assert run(["schema", *arguments, "--out", str(path)]) == 0
    return path.read_text()


def marked(name, program):
    return {(name, str(number)) for number, line in enumerate(program.splitlines(), 1) if line.endswith(" wrong")}


def output_of(*command, cwd=None):
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=500, check=False)
    return done.stdout + done.stderr


@pytest.fixture
def stubs(tmp_path, monkeypatch):
    export(tmp_path / "shop_stubs.py", APP, "--format", "python")
    (tmp_path / "stub_user.py").write_text(PYTHON)
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("arguments", "is_valid"),
    [
        ({"lines": [{"articleId": "a", "parts": [{"articleId": "b"}]}], "due": "", "size": "large"}, True),
        ({"lines": [{"articleId": "a", "parts": [{"articleId": "b", "count": 0}]}], "due": ""}, False),
        ({"lines": [], "due": "", "size": "huge"}, False),
        ({"lines": [], "due": "", "other": 1}, False),
        ({"lines": []}, False),
    ],
)
def test_a_signature_is_json_schema(tmp_path, arguments, is_valid):
    document = json.loads(export(tmp_path / "api.json", APP))
    schema = document["tasks"]["bill"]["input"] | {"$defs": document["$defs"]}
    jsonschema.Draft202012Validator.check_schema(schema)
    assert jsonschema.Draft202012Validator(schema).is_valid(arguments) == is_valid


@pytest.mark.slow
@virtual
async def test_a_handler_that_takes_its_node_has_its_own_description():
    app = fdn.App("texts")

    @app.service("described")
    async def described(node: fdn.Node) -> None:
        """Say hello."""

    @app.service("bare")
    async def bare(node: fdn.Node) -> None: ...

    async with Cluster(1, app=app) as cluster:
        document = json.dumps(await cluster.client().call(DescribeCluster.NAME, channel="coordination"))
    assert re.findall(r'"description": "(.*?)"', document) == ["Say hello."]


engine = fdn.App("engine")
engine.publishes("loads.*", int)


@engine.service("generate")
def generate(prompt: str, client: fdn.Client, blocking: fdn.sync.Client) -> str: ...


def test_an_app_of_clients_has_its_services_and_events(tmp_path):
    document = json.loads(export(tmp_path / "api.json", f"{__name__}:engine"))
    assert document["services"]["generate"]["input"] == {"type": "string"}
    assert document["publications"]["loads.*"]["input"]["type"] == "integer"


@virtual
async def test_the_stub_of_a_handler_with_a_request_stream_calls_it():
    app = fdn.App()

    @app.service("total")
    async def total(start: int, numbers: AsyncIterator[int]) -> int:
        return start + sum([it async for it in numbers])

    document = describe_apps([app], {})
    assert document["services"]["total"]["request_stream"]["items"]["type"] == "integer"
    assert "/total" not in str(openapi_of(document, "c", lambda *_: True, has_tokens=False)["paths"])
    assert "request_item" in json.loads(to_asyncapi(document, ""))["channels"]["call.total"]["messages"]
    exec(to_python(document), written := {"__name__": "written"})  # noqa: S102
    async with Cluster(1, app=app) as cluster:
        assert await cluster[0].proxy(written["Total"], "total")([1, 2], start=4) == 7


def test_no_subscription_widens_a_declared_event_in_typescript():
    app = fdn.App()
    app.publishes("loads.*", int)
    for pattern in ("loads.gpu", ">", "other.*"):
        app.subscribe(pattern)(lambda payload: None)
    written = re.findall(r"subject: `(.*?)`; payload: (\w+)", to_typescript(describe_apps([app], {})))
    assert written == [("loads.${string}", "number"), ("other.${string}", "unknown")]


def test_the_gateway_reads_json_by_the_declared_type(gateway):
    receipt = {"total": 2, "due": "2030-01-01T00:00:00Z", "image": "AAE="}
    with gateway.node.subscribe("receipts.*") as receipts:
        assert gateway.ask("POST /v1/events/receipts.eu", receipt | {"total": "2"})[0] == 400
        assert gateway.ask("POST /v1/events/receipts.eu", receipt)[0] == 202
        assert next(receipts).payload["image"] == b"\0\1"


def test_the_cluster_has_the_signatures_of_its_apps(gateway, tmp_path):
    assert export(tmp_path / "a", "--join", gateway.node.endpoint) == export(tmp_path / "b", APP)


@pytest.mark.parametrize(
    ("fields", "result", "is_other_code"),
    [
        ({"count": {"type": "integer"}}, "string", False),  # without the range
        ({"count": {"type": "string"}}, "string", True),
        ({"amount": {"type": "integer"}}, "string", True),
        ({"count": {"type": "integer"}}, "boolean", True),
    ],
)
def test_only_a_contradiction_counts_between_versions_of_fdn(fields, result, is_other_code):
    app = fdn.App("shop")
    line = msgspec.defstruct("Line", [("count", int)])

    @app.task
    async def bill(lines: list[line]) -> str: ...

    new, old = describe_apps([app], {}), describe_apps([app], {})
    old["$defs"]["Line"]["properties"] = fields
    old["tasks"]["bill"]["result"] = {"type": result}
    assert mixed_names({"0.6.0": [old], "0.7.0": [new]}) == ["bill"] * is_other_code
    assert mixed_names({"0.7.0": [old, new]}) == ["bill"]


@virtual
async def test_members_that_differ_are_named_and_their_classes_stay_apart():
    other = fdn.App("other")
    line = msgspec.defstruct("Line", [("text", str)])

    @other.task(name="repeat")
    async def repeat(first: line) -> None: ...

    async with Cluster(1, app=shop.app) as cluster:
        await cluster.advance(5)
        await cluster.start("n2", other)
        await cluster.settle()
        found = DescribeCluster().read_reply(await cluster.client().call(DescribeCluster.NAME, channel="coordination"))
    tasks, definitions = found.document["tasks"], found.document["$defs"]
    assert (found.mixed, found.missing) == (["repeat"], {})
    assert tasks["repeat"]["input"]["properties"] == {"first": {"$ref": "#/$defs/Line"}}
    assert tasks["bill"]["input"]["properties"]["lines"]["items"] == {"$ref": "#/$defs/Line2"}
    assert definitions["Line2"]["properties"]["parts"]["items"] == {"$ref": "#/$defs/Line2"}
    assert merge([found.document, describe_apps([other], {}), found.document]) == found.document


@virtual
async def test_the_python_stubs_call_the_real_handlers(stubs):
    async with Cluster(1, app=shop.app) as cluster:
        found = await importlib.import_module("stub_user").right(cluster.client())
    assert found == (4, b"ba", [2, 1], 3, "Ada None", 2, [3, 6])
    written = importlib.import_module("shop_stubs")
    assert [(it.pattern, it.kind) for it in written.events.publications] == [("receipts.*", written.Receipt)]


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_mypy_finds_each_misuse_of_the_stubs_and_nothing_else(stubs):
    printed = output_of(sys.executable, "-m", "mypy", "--strict", stubs / "stub_user.py", stubs / "shop_stubs.py")
    assert set(re.findall(r"(\w+)\.py:(\d+): error", printed)) == marked("stub_user", PYTHON), printed


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_tsc_finds_each_misuse_of_the_types_and_the_rest_runs(gateway, tmp_path):
    if missing := missing_typescript(Path(__file__).parents[3]):
        pytest.skip(missing)
    build(tmp_path)
    export(tmp_path / "api.ts", APP, "--format", "typescript")
    (tmp_path / "package.json").write_text('{"type": "module"}')
    (tmp_path / "main.ts").write_text(TYPESCRIPT)
    options = ["--strict", "--module", "nodenext", "--target", "es2022", "--types", "node", "--typeRoots"]
    printed = output_of(TSC, "main.ts", *options, PACKAGE / "node_modules" / "@types", cwd=tmp_path)
    assert set(re.findall(r"(\w+)\.ts\((\d+),\d+\): error", printed)) == marked("main", TYPESCRIPT), printed
    assert output_of("node", "main.js", gateway.node.endpoint, cwd=tmp_path) == "2 0 2 2 8 3\n"
