"""The gateway, the bridge, the commands and the dashboard show a noted value in its plain form."""

import asyncio
import concurrent.futures
import contextlib
import datetime as dt
import json
import pathlib
import uuid
import zoneinfo
from decimal import Decimal
from typing import Any

import msgpack
import pydantic
import pytest
import zmq

import fdn
from fdn.cli.frame_decoder import explain_frame
from fdn.cli.root import run
from fdn.client import codec
from fdn.services.dashboard.feeds import FeedHub
from fdn.services.dashboard.server import serve_as_client
from fdn.services.dashboard.settings import DashboardSettings
from fdn.testing import eventually
from fdn.values.type_notes import always_note
from tests.integration.bridge.linking import Link
from tests.integration.gateway.conftest import PATIENCE_S, events
from tests.integration.gateway.test_receivers import gateway_of
from tests.integration.gateway.test_workers import fetch, report

VALUE = {
    "at": dt.datetime(2030, 2, 1, 0, 30, tzinfo=zoneinfo.ZoneInfo("Europe/Oslo")),
    "price": Decimal("19.90"),
    "sizes": {1, 2},
    "more": [uuid.UUID(int=7), dt.timedelta(seconds=90), pathlib.Path("a/b")],
}
SHOWN = {
    "at": "2030-01-31T23:30:00Z",
    "price": "19.90",
    "sizes": [1, 2],
    "more": [str(uuid.UUID(int=7)), "PT90S", "a/b"],
}
PLAIN = SHOWN | {"at": VALUE["at"].astimezone(dt.UTC)}
ZONED = "2030-02-01T00:30:00+01:00"
MASKED = {"since": "2030-01-01", "phrase": "**********"}
app = fdn.App("forms")
app.stream("kept", "kept.>")


class Login(pydantic.BaseModel):
    since: Any = dt.date(2030, 1, 1)
    phrase: pydantic.SecretStr = pydantic.SecretStr("hunter2")


class Declined(fdn.Conflict):
    def __init__(self) -> None:
        super().__init__("declined", value=VALUE, count=1)
        self.code = "card_expired"
        self.login = Login()


def outcome(which: str) -> Any:
    if which == "error":
        raise Declined
    return {"value": VALUE, "secret": [Decimal(1), Login()]}[which]


app.service("get")(outcome)


@app.service("items")
async def items(which: str):
    yield outcome(which)


@app.task(retries=0)
async def make(which: str, argument=None):
    return outcome(which)


async def keep(value):
    return value


@app.workflow
async def cart(flow: fdn.Flow) -> None:
    flow.expose("value", await flow.step(keep, VALUE))
    await flow.answer("value", lambda _: VALUE)
    await flow.signal("end")


@app.actor("shelf")
class Shelf:
    state: dict[str, Any]

    async def get(self, which: str):
        self.state = VALUE
        return outcome(which)

    async def place(self) -> None:
        self.state = {"grid": {(1, 2): "rook"}}

    async def when(self, at: dt.datetime) -> str:
        return at.isoformat()


@app.service("when")
def when(at: dt.datetime) -> str:
    return at.isoformat()


@app.task(name="when")
async def when_task(at: dt.datetime) -> str:
    return at.isoformat()


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with gateway_of(app, data_dir=str(tmp_path_factory.mktemp("data"))) as made:
        assert made.node.call("get", "value") == VALUE  # the cluster writes notes
        yield made


@pytest.fixture
def typed(gateway, capsys):
    def typed(line, status=0):
        assert run([*line.split(), "-j", gateway.node.endpoint, "--timeout", "60"]) == status
        printed = capsys.readouterr()[bool(status)]
        return json.loads(printed) if "--json" in line else printed

    return typed


@pytest.fixture
def link(gateway):
    context = zmq.Context()
    context.rcvtimeo = context.sndtimeo = PATIENCE_S * 1000
    with contextlib.ExitStack() as stack:
        yield lambda line: stack.enter_context(contextlib.closing(Link([line], gateway.node.endpoint, context)))
        context.destroy(0)


@pytest.mark.parametrize(("which", "shown"), [("value", SHOWN), ("secret", ["1", MASKED])])
def test_the_gateways_answers(gateway, which, shown):
    assert gateway.ask("POST /v1/calls/get", which) == (200, shown)
    assert gateway.ask("POST /v1/actors/shelf/a/get", [which]) == (200, shown)
    with gateway.open("POST /v1/calls/items/items", which) as response:
        assert [*events(response)] == [("item", shown), ("end", None)]
    task = gateway.node.submit(make, which, outcome(which))
    info = gateway.ask(f"GET /v1/tasks/make/{task.id}?wait_s=50")[1]
    assert (info["args"], info["result"]) == ([which, shown], shown)
    with gateway.open("GET /v1/events/live") as response:
        assert next(received := events(response))[0] == "ready"
        gateway.node.publish("live", outcome(which))
        assert next(received)[1]["payload"] == shown


def test_an_error_shows_no_encoded_value(gateway, typed):
    shown = {"code": "conflict", "message": "declined", "hint": "", "retryable": False}
    assert gateway.ask("POST /v1/calls/get", "error") == (409, shown)
    task = gateway.node.submit(make, "error")
    assert gateway.ask(f"GET /v1/tasks/make/{task.id}?wait_s=50")[1]["error"] == "Declined: declined"
    for line in ("request get error --json", f"task result {task.id} --json"):
        assert typed(line, 8)["error"] == shown | {"exit": 8, "notes": [], "details": {"count": 1}}


def test_the_runs_of_http_workers(gateway):
    gateway.node.submit("outside", VALUE, value=VALUE)
    run = fetch(gateway, "tasks/outside")
    assert (run["args"], run["kwargs"]) == ([SHOWN], {"value": SHOWN})
    report(gateway, run, "result")
    gateway.node.publish("kept.http", VALUE)
    run = fetch(gateway, "events/http", {"pattern": "kept.http"})
    assert run["payload"] == SHOWN
    report(gateway, run, "result")


def test_a_text_with_an_offset_reaches_a_datetime(gateway, typed):
    assert gateway.ask("POST /v1/calls/when", ZONED) == (200, ZONED)
    assert gateway.ask("POST /v1/actors/shelf/a/when", [ZONED]) == (200, ZONED)
    task = gateway.ask("POST /v1/tasks/when", [ZONED])[1]
    assert gateway.node.tasks.run("when", task["id"]).result(PATIENCE_S) == ZONED
    with gateway.node.subscribe("times", payload=dt.datetime) as times:
        gateway.ask("POST /v1/events/times", ZONED)
        typed(f'pub times "{ZONED}"')
        assert [times.next(PATIENCE_S).payload.isoformat() for _ in range(2)] == [ZONED] * 2
    assert typed(f'request when "{ZONED}" --json') == ZONED
    assert typed(f"task submit when at={ZONED} --wait --json") == ZONED


@pytest.mark.parametrize("body", ["raw", "text", "json", "msgpack"])
def test_the_bridges_messages(gateway, link, body):
    node = gateway.node

    def assert_plain(frame):
        assert msgpack.unpackb(frame, timestamp=3) == PLAIN if body == "msgpack" else json.loads(frame) == SHOWN

    node.serve(f"constant.{body}", lambda _: VALUE)
    caller = link(f"req call=constant.{body} body={body}").program()
    caller.send(b"1")
    assert_plain(caller.recv())

    for option, request in (("serve", node.call), ("work", lambda *it: node.submit(*it).result(PATIENCE_S))):
        replier = link(f"rep {option}={option}.{body} body={body}").program()
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            if option == "serve":
                eventually("it is offered", lambda: node.registry.instances(f"serve.{body}"), PATIENCE_S)
            reply = pool.submit(request, f"{option}.{body}", VALUE)
            assert_plain(replier.recv())
            replier.send(b"1")
            reply.result(PATIENCE_S)

    node.publish(f"kept.{body}", VALUE)
    worker = link(f"rep subscribe=kept.{body} queue={body} durable topic=none body={body}").program()
    assert_plain(worker.recv())

    subscriber = link(f"sub subscribe=live.{body} topic=none body={body}").program(subscribe=b"")
    eventually("it is subscribed", lambda: (node.publish(f"live.{body}", VALUE), subscriber.poll(50))[1], PATIENCE_S)
    assert_plain(subscriber.recv())


def test_the_commands_for_calls_tasks_and_actors(gateway, typed):
    node = gateway.node
    assert typed("request get value --json") == typed("request items value --json") == SHOWN
    assert typed("request get value --all --json")["reply"] == SHOWN
    assert typed("task submit make value --wait --json") == SHOWN
    task = node.submit(make, "value", VALUE)
    task.result(PATIENCE_S)
    assert typed(f"task result {task.id} --json") == SHOWN
    info = typed(f"task show {task.id} --json")
    assert (info["args"], info["result"]) == (["value", SHOWN], SHOWN)
    keyed = node.submit(make, "value", {(1, 2): 3})
    assert typed(f"task show {keyed.id} --json")["args"] == ["value", {"[1, 2]": 3}]
    node.tasks.schedule(make, ("value", {(1, 2): 3}), id="keyed", every="1d")
    assert typed("task schedules --json")[0]["args"] == ["value", {"[1, 2]": 3}]
    assert '{"[1, 2]": 3}' in typed("task schedules")
    node.actor(Shelf, "a").get("value")
    assert typed("actor show shelf/a --json")["state"] == SHOWN
    node.actor(Shelf, "b").place()
    assert typed("actor show shelf/b --json")["state"] == {"grid": {"[1, 2]": "rook"}}
    assert '{"grid": {"[1, 2]": "rook"}}' in typed("actor show shelf/b")
    secret = node.submit(make, "secret", outcome("secret"))
    secret.result(PATIENCE_S)
    assert "hunter2" not in typed(f"task show {secret.id}")


def test_the_commands_for_workflows(gateway, typed, tmp_path):
    workflow = gateway.node.submit(cart)
    assert typed(f"task update {workflow.id} value --json") == SHOWN
    assert typed(f"task query {workflow.id} value --json") == SHOWN
    assert typed(f"task show {workflow.id} --json")["steps"][0]["result"] == SHOWN
    workflow.signal("end")
    workflow.result(PATIENCE_S)
    typed(f"task export {workflow.id} {tmp_path}/history")  # a replay needs the notes
    assert (tmp_path / "history").read_bytes() == workflow.export()


def test_the_commands_for_events(gateway, typed):
    node = gateway.node
    node.publish("kept.cli", VALUE)
    assert typed("sub kept.cli --durable cli --count 1 --json")["payload"] == SHOWN
    assert typed("stream replay kept.cli --json")["payload"] == SHOWN
    assert SHOWN["at"] in json.dumps(typed(f"events story {uuid.UUID(int=7)} --json"))
    with node.subscribe("kept.cli", durable="dead", retries=0) as kept:
        sequence = kept.next(PATIENCE_S).sequence
        kept.mark_failed(KeyError())
    assert typed(f"stream dead show kept/dead/{sequence} --json")["payload"] == SHOWN
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        printed = pool.submit(typed, "sub live.cli --count 1 --json")
        eventually("it is printed", lambda: (node.publish("live.cli", VALUE), printed.done())[1], PATIENCE_S)
        assert printed.result()["payload"] == SHOWN


def test_the_frame_decoder():
    def body_of(body):
        frame = codec.batch([codec.envelope(codec.Kind.REPLY, "", 1, 0, None, body)])
        return explain_frame(frame)["envelopes"][0]["body"]

    assert body_of(codec.array([codec.encode(VALUE, always_note)])) == body_of(codec.encode([PLAIN]))


def test_the_events_on_a_dashboard_outside_the_cluster(gateway):
    async def first_row():
        settings = DashboardSettings(listen="127.0.0.1:0")
        async with serve_as_client([gateway.node.endpoint], "fdn", "", settings, PATIENCE_S) as server:
            hub, changed = FeedHub(server._source, 1), asyncio.Event()
            with hub.watch("events?subject=seen", changed) as feed:
                while not (feed.state and feed.state["events"]):
                    await changed.wait()
                    changed.clear()
                    await asyncio.to_thread(gateway.node.publish, "seen", [{Decimal(1)}, Login()])
            await hub.close()
            return feed.state["events"]["1"]["payload"]

    assert asyncio.run(asyncio.wait_for(first_row(), PATIENCE_S)) == repr([["1"], dict(sorted(MASKED.items()))])


def test_a_command_without_a_body_omits_the_argument(gateway, typed):
    gateway.node.serve("limit", lambda limit=100: limit)
    assert [typed(f"request limit {body} --json") for body in ("", "null")] == [100, None]
