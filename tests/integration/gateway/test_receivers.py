"""Values for which the gateway has no signature, answers beyond their signature, and several gateways."""

import concurrent.futures
import contextlib
import queue

import msgspec
import pydantic
import pytest

import fdn
import fdn.sync
from fdn.events.handler_runs import HandlerRuns
from fdn.messages.binding import signature_of
from fdn.messages.json_forms.json_schema import TypeDescriber
from fdn.messages.payloads import decode, decoder_of
from fdn.testing import eventually
from fdn.values.unset_marks import has_json_mark, with_json_mark, without_marks
from tests.integration.gateway.conftest import PATIENCE_S, Gateway
from tests.integration.gateway.test_workers import fetch, report

app = fdn.App("files")
arrived = queue.Queue()
sent = []


class File(pydantic.BaseModel):
    data: bytes


@app.subscribe("files.>")
async def audit(event: dict) -> None:
    pass


@app.subscribe("files.up")
async def on_upload(file: File) -> None:
    arrived.put(file)


@app.subscribe("files.up", durable="up")
async def on_stored_upload(file: File) -> None:
    arrived.put(file)


@app.workflow
async def collect(flow: fdn.Flow) -> File:
    return await flow.signal("file", type=File)


@app.service("files")
class Files:
    def __init__(self, node: fdn.Node):
        self.node = node

    async def plain(self) -> File:
        return File(data=b"")

    async def forward(self) -> None:
        await self.node.call("gone.get")

    async def look_up(self, what: str) -> None:
        if what == "task":
            await self.node.tasks.get("typo")
        run = self.node.tasks.run(collect, "typo")
        await (run.signal("file") if what == "signal" else run.query("file") if what == "query" else run.result())

    async def absent(self) -> None:
        raise fdn.NotFound("no such file")


class Recorder(fdn.Interceptor):
    def on_send(self, outgoing, proceed):
        sent.append(outgoing.payload)
        return proceed(outgoing)


@contextlib.contextmanager
def gateway_of(*apps, **options):
    with fdn.sync.Node(*apps, bind="tcp://127.0.0.1:0", parts={"gateway": {"listen": "127.0.0.1:0"}}, **options) as it:
        yield Gateway(it)


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    streams = {"files": {"subjects": ["files.>"]}}
    data_dir = str(tmp_path_factory.mktemp("data"))
    with gateway_of(app, data_dir=data_dir, streams=streams, interceptors=[Recorder()]) as made:
        yield made


@pytest.mark.parametrize(
    ("name", "kind", "value"),
    [
        ("model", File, File(data=b"\x89PNG")),
        ("small", bytes, b"\x89PNG"),
        ("large", bytes, b"\xff" * 100_000),
        ("keys", dict[int, list[File]], {1: [File(data=b"\xff" * 100_000)]}),
        ("text", str, "aGk="),
    ],
    ids=lambda it: it if isinstance(it, str) else "",
)
def test_a_value_passes_an_http_worker_and_arrives_equal(gateway, name, kind, value):
    async def echo(value: kind) -> kind: ...

    task = gateway.node.submit(fdn.task_stub(name=name)(echo), value)
    run = fetch(gateway, f"tasks/{name}")
    report(gateway, run, "result", run["args"][0])
    assert task.result(PATIENCE_S) == value


def test_a_task_without_a_signature_gets_its_bytes(gateway):
    @fdn.App("client").task
    def store(file: File, raw: bytes, size: float) -> str:
        return f"{file.data!r} {raw!r}"

    task = gateway.ask("POST /v1/tasks/store", b'[{"data": "aGk="}, "aGk=", 0.10000000000000001]')[1]
    with fdn.sync.Client(gateway.node.endpoint) as client:
        client.work(store)
        assert client.tasks.run("store", task["id"]).result(PATIENCE_S) == "b'hi' b'hi'"


@pytest.mark.parametrize("repeats", [1, 100_000])
def test_a_second_subscriber_does_not_change_an_events_bytes(gateway, repeats):
    event = {"data": "////" * repeats}
    assert gateway.ask("POST /v1/events/files.up", event)[0] == 202
    assert [arrived.get(timeout=PATIENCE_S) for _ in range(2)] == [File(data=b"\xff" * 3 * repeats)] * 2
    assert event in sent


def test_an_interceptor_sees_a_value_that_is_too_long_for_the_mark(gateway):
    assert gateway.ask("POST /v1/events/long", text := "a" * 65_536)[0] == 202
    assert text in sent


def test_a_clients_model_gets_its_bytes_from_the_gateway_and_takes_other_text_as_it_is(gateway):
    def measure(files: list[File], extra: File) -> list[int]:
        return [len(it.data) for it in (*files, extra)]

    with fdn.sync.Client(gateway.node.endpoint) as client, client.subscribe("other", payload=File) as events:
        client.serve("measure", measure)
        for body in ([[{"data": "aGk="}], {"data": "////" * 99}], {"files": [], "extra": {"data": "////" * 99_000}}):
            assert gateway.ask("POST /v1/calls/measure", body)[1] in ([2, 297], [297_000])
        assert gateway.node.call("measure", [[], {"data": "aGk="}]) == [4]
        gateway.ask("POST /v1/events/other", {"data": "aGk="})
        assert next(events).payload == File(data=b"hi")


def test_a_signal_gets_its_bytes(gateway):
    task = gateway.node.submit(collect)
    gateway.ask(f"POST /v1/tasks/collect/{task.id}/signals/file", {"data": "aGk="})
    assert task.result(PATIENCE_S) == File(data=b"hi")


def test_only_a_marked_value_is_converted():
    plain = msgspec.msgpack.encode({"data": "aGk="})
    marked = with_json_mark(plain)
    assert [decode(msgspec.Raw(it), decoder_of(File)).data for it in (plain, marked)] == [b"aGk=", b"hi"]
    with pytest.raises(fdn.BadRequest):
        decode(msgspec.Raw(plain), decoder_of(dict[str, bytes]))
    runs = HandlerRuns(on_upload, signature_of("on_upload", on_upload), None, None, None)
    assert runs._decode(msgspec.Raw(b"\x92" + plain + marked)) is None  # each event is then decoded alone


@pytest.mark.parametrize("length", [0, 15, 16, 31, 32, 255, 256, 65535])
def test_the_json_mark_changes_no_value_and_no_digest(length):
    for value in ("a" * length, [1] * length, dict.fromkeys(range(length))):
        marked = with_json_mark(packed := msgspec.msgpack.encode(value))
        assert has_json_mark(marked)
        assert (msgspec.msgpack.decode(marked), without_marks(marked)) == (value, packed)


@pytest.mark.parametrize(
    ("name", "body", "status"),
    [
        ("files.forward", None, 500),
        *(("files.look_up", it, 404) for it in ("task", "result", "signal", "query")),
        ("files.absent", None, 404),
        ("gone.get", None, 404),
        ("files.plain", {}, 200),
        ("files.plain", [], 200),
        ("files.plain", [1], 400),
    ],
)
def test_the_status_says_whether_the_request_or_the_handler_is_at_fault(gateway, name, body, status):
    assert gateway.ask(f"POST /v1/calls/{name}", body)[0] == status


def test_rolled_back_options_apply_at_once(gateway):
    for retries in (0, 3, 0):
        gateway.ask("POST /v1/workers/tasks/rolled?wait_s=0.1", {"retries": retries})
    task = gateway.node.submit("rolled")
    report(gateway, fetch(gateway, "tasks/rolled", {"retries": 0}), "error", {"message": "once"})
    with pytest.raises(fdn.Error, match="once"):
        task.result(PATIENCE_S)


def test_a_draining_gateway_serves_and_takes_its_reports_through_another_gateway(gateway):
    with gateway_of(join=[gateway.node.endpoint]) as leaving, concurrent.futures.ThreadPoolExecutor() as pool:
        eventually("it knows the service", lambda: leaving.ask("POST /v1/calls/files.plain")[0] == 200, PATIENCE_S)
        task = gateway.node.submit("roaming")
        run = fetch(leaving, "tasks/roaming")
        drained = pool.submit(leaving.node.drain)
        eventually("it drains", lambda: leaving.ask("GET /openapi.json")[0] == 503, PATIENCE_S)
        statuses = [leaving.ask(f"POST /v1/{it}")[0] for it in ("calls/files.forward", "tasks/a", "workers/tasks/a")]
        assert statuses == [500, 202, 503]
        assert report(gateway, run, "lease") == (200, {"cancelled": False})
        assert report(gateway, run, "error", {"massage": ""})[0] == 400
        assert report(gateway, run, "result", "a" * 1_000_000)[0] == 200
        assert (report(gateway, run, "result")[0], task.result(PATIENCE_S)) == (404, "a" * 1_000_000)
        drained.result(PATIENCE_S)
        with pytest.raises(ConnectionRefusedError):
            leaving.connect()
    eventually("the run is gone", lambda: report(gateway, run, "lease")[0] == 404, PATIENCE_S)


def test_two_classes_of_one_name_have_one_definition_each():
    first, second = (msgspec.defstruct("Order", [it]) for it in ("id", "sku"))
    describer = TypeDescriber()
    each = [describer.describe(it) for it in (first, second)]
    assert describer.describe(tuple[second, first])["prefixItems"] == each[::-1]
    assert list(describer.definitions) == ["Order", "Order2"]
