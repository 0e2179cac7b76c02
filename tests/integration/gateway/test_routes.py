"""Each route of the gateway, over real HTTP."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.fuzz.test_parsers import fuzz, mutated_text
from tests.integration.gateway.conftest import events
from tools.testing import components

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
DUE = "2027-01-31T12:00:00Z"
LINES = [{"articleId": "0" * 32, "count": 2}]
RECEIPT = {"total": 2, "due": DUE, "image": "AgEA"}


@pytest.mark.parametrize(
    ("line", "body", "result"),
    [
        ("POST /v1/calls/math.add", {"a": 1, "b": 2}, 3),
        ("POST /v1/calls/math.add?timeout_s=30", [1, 2], 3),
        ("POST /v1/calls/math.half", [[1, 2], [3, 4]], [[0.5, 1], [1.5, 2]]),
        ("POST /v1/calls/greet", {"name": "Ada", "photo": "AAE="}, r"Ada b'\x00\x01'"),
        ("POST /v1/actors/cart/a%2Fb/add", {"count": 2}, 2),
        ("DELETE /v1/tasks/bill/unknown", None, {"cancelled": False}),
    ],
)
def test_a_request_gets_its_result(gateway, line, body, result):
    assert gateway.ask(line, body) == (200, result)


@pytest.mark.parametrize(
    ("line", "body", "status", "text"),
    [
        ("POST /v1/calls/math.add", {"a": 1, "b": "2"}, 400, "int"),
        ("POST /v1/calls/math.add", b"{", 400, "not JSON"),
        ("POST /v1/calls/math.add", b"[" * 33 + b"]" * 33, 400, "nesting_max"),
        pytest.param("POST /v1/calls/math.add", b"[" * 100_000, 400, "nesting_max", id="deep"),
        ("POST /v1/calls/math.half", ["a"], 400, "numbers"),
        ("POST /v1/calls/greet", {"name": "Ada", "photo": "!"}, 400, "does not fit"),
        ("POST /v1/calls/fdn.node.leave", None, 400, "system's own"),
        ("POST /v1/calls/fdn.map@n1", None, 400, "system's own"),
        ("POST /v1/actors/fdn/a/map", None, 400, "system's own"),
        ("POST /v1/actors/cart/a/_call", None, 400, "public method"),
        ("POST /v1/events/fdn.x", None, 400, "system's"),
        ("GET /v1/events/fdn.%3E", None, 400, "system's"),
        ("POST /v1/tasks/bill?after=5", None, 400, "'after' is unknown"),
        ("POST /v1/tasks/bill?after_s=nan", None, 400, "after_s"),
        ("POST /v1/tasks/bill?at=20261227", None, 400, "year 1970"),
        ("POST /v1/tasks/bill?at=2030-12-27T04:30:00", None, 400, "timezone"),
        ("POST /v1/tasks/bill", 5, 400, "not an object"),
        ("POST /v1/calls/nothing", None, 404, "nothing"),
        ("POST /v1/calls/nothing/items", None, 404, "nothing"),
        ("GET /v1/tasks/bill/unknown", None, 404, "unknown"),
        ("GET /v1/tasks/bill/unknown/events", None, 404, "unknown"),
        ("GET /", None, 404, "no route"),
        ("GET /v1/calls/math.add", None, 405, "no route"),
        ("POST /v1/calls/math.pad", 2**62, 500, "MemoryError"),
        ("POST /v1/calls/math.hang?timeout_s=0.05", None, 504, "math.hang"),
    ],
)
def test_an_error_gets_the_usual_status(gateway, line, body, status, text):
    found, error = gateway.ask(line, body)
    assert (found, list(error)) == (status, ["code", "message", "hint", "retryable"])
    assert text in error["message"]


@pytest.mark.parametrize(
    ("target", "body", "result"),
    [
        ("bill", {"lines": LINES, "due": DUE, "logo": "AAEC"}, RECEIPT),
        ("bill?priority=3&after_s=0.01&expires_s=60", [LINES, DUE, "small", "AAEC"], RECEIPT),
        ("rank?unique=true", {"scores": {"1": 0.5, "2": 0.25}}, [2, 1]),
        pytest.param("repeat", ["ab" * 20_000, 20], "ab" * 400_000, id="large"),
    ],
)
def test_a_task_is_read_at_its_location(gateway, target, body, result):
    with gateway.open(f"POST /v1/tasks/{target}", body) as response:
        assert response.status == 202
    status, task = gateway.ask(f"GET {response.headers['Location']}?wait_s=50")
    assert (status, task["state"], task["result"]) == (200, "succeeded", result)
    assert len(task["args"]) + len(task["kwargs"]) == len(body)


@pytest.mark.parametrize("at", ["4102444800", "2100-01-01T00:00:00Z", "2100-01-01T01:00:00%2B01:00"])
def test_a_start_is_unix_seconds_or_a_time_with_its_zone(gateway, at):
    _, stored = gateway.ask(f"POST /v1/tasks/repeat?at={at}", ["a", 1])
    _, task = gateway.ask(f"GET /v1/tasks/repeat/{stored['id']}")
    assert (task["state"], task["due_at"]) == ("scheduled", 4102444800)
    assert task["args"] == ["a", 1]


def test_a_call_of_a_stream_names_the_route_for_streams(gateway):
    status, error = gateway.ask("POST /v1/calls/math.count", 2)
    assert (status, error["hint"]) == (400, "read its stream with POST /v1/calls/math.count/items")


def test_a_repeated_request_takes_effect_once(gateway):
    key = {"Idempotency-Key": '"order/7"'}
    for is_repeated in (False, True):
        assert gateway.ask("POST /v1/tasks/approve", ["a"], key) == (202, {"id": "order/7", "name": "approve"})
        assert gateway.ask("POST /v1/actors/cart/once/add", [2], key) == (200, 2)
        assert gateway.ask("POST /v1/events/stored.a", 1, key) == (202, {"duplicate": is_repeated})
        assert gateway.ask("POST /v1/tasks/approve/order%2F7/signals/other", 1, key) == (202, {"id": "order/7"})
    assert gateway.ask("POST /v1/tasks/approve", ["b"], key)[0] == 409
    assert gateway.ask("POST /v1/calls/math.add", [1, 2], key)[0] == 400
    assert gateway.ask("POST /v1/tasks/approve/order%2F7/signals/approved", "Ada")[0] == 202
    assert gateway.ask("GET /v1/tasks/approve/order%2F7?wait_s=50")[1]["result"] == "a by Ada"


def test_progress_comes_as_events_until_the_end(gateway):
    path = f"/v1/tasks/crawl/{gateway.ask('POST /v1/tasks/crawl')[1]['id']}"
    with gateway.open(f"GET {path}/events") as response:
        news = events(response)
        assert next(it["progress"] for _, it in news if it["progress"]) == {"done": 1, "total": 4, "message": ""}
        assert gateway.ask(f"DELETE {path}") == (200, {"cancelled": True})
        kind, task = [*news][-1]
    assert (kind, task["state"]) == ("end", "cancelled")


def test_a_streamed_reply_ends_with_its_end_or_its_error(gateway):
    with gateway.open("POST /v1/calls/math.count/items", 2) as response:
        assert [*events(response)] == [("item", 3), ("item", 6), ("end", None)]
    with gateway.open("POST /v1/calls/math.count/items", 3) as response:
        *_, (kind, error) = events(response)
    assert (kind, error["code"]) == ("error", "remote")


def test_a_subscriber_gets_what_is_published(gateway):
    with gateway.open("GET /v1/events/news.*") as response:
        news = events(response)
        assert next(news) == ("ready", None)
        assert gateway.ask("POST /v1/events/news.a", "a\n\nevent: end") == (202, {"duplicate": False})
        assert next(news) == ("message", {"subject": "news.a", "payload": "a\n\nevent: end"})


def test_a_call_continues_the_trace_of_its_request(gateway):
    parent = {"traceparent": f"00-{'ab' * 16}-{'cd' * 8}-01"}
    assert gateway.ask("POST /v1/calls/math.trace", None, parent) == (200, "ab" * 16)


def test_a_mutated_request_is_served_or_refused_and_never_fails_the_gateway(gateway, caplog):
    """`~` parts the request line, a header and the body."""
    samples = (
        'POST /v1/calls/math.add?timeout_s=5~traceparent: 00-ab-cd-01~{"a": 1, "b": 2}',
        "POST /v1/calls/math.half~Expect: nothing~[[1, 2.5], [3, 4]]",
        'POST /v1/calls/greet@n1~Origin: https://shop.example~{"name": "a", "photo": "AAE="}',
        'POST /v1/tasks/rank?after_s=900&unique=a&priority=1~Idempotency-Key: a1~{"scores": {"1": 2}}',
        'POST /v1/tasks/approve/a%20b/signals/go~Idempotency-Key: "b"~[null]',
        "POST /v1/events/news.a?key=a&durable=false~Authorization: Bearer a~true",
        'POST /v1/actors/cart/k%C3%A4/add~Idempotency-Key: c~{"count": 0}',
        "GET /v1/tasks/rank/a?wait_s=0~Sec-Fetch-Site: none~",
    )

    def send(text):
        line, header, body = (it.encode(errors="surrogatepass") for it in [*text.split("~"), "", ""][:3])
        head = b"Host: localhost\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: %d" % len(
            body
        )
        with gateway.connect() as connection:
            connection.sendall(b"%b HTTP/1.1\r\n%b\r\n%b\r\n\r\n%b" % (line, head, header, body))
            answer = connection.recv(4096)
        assert answer[9:10] in (b"2", b"4") or b'"code":"remote"' in answer, answer
        if answer[9:10] == b"4":
            raise LookupError

    assert fuzz(lambda rng: mutated_text(rng, samples), send, lambda error: type(error) is LookupError)
    assert not [it for it in caplog.records if it.name.startswith("fdn.services.gateway")]


CLIENT = """
import datetime, sys, uuid
from shop_client import Client, models
from shop_client.api.default import call_math_add, get_bill, submit_bill

with Client(sys.argv[1]) as client:
    lines = [models.Line(article_id=uuid.uuid4(), count=3)]
    body = models.SubmitBillBody(lines=lines, due=datetime.datetime.now(datetime.UTC), size=models.Size.LARGE)
    task = submit_bill.sync(client=client, body=body, idempotency_key="generated")
    print(task.id, get_bill.sync(task.id, client=client, wait_s=50).result.total)
    print(call_math_add.sync(client=client, body=models.CallMathAddBody(a=1, b=2)))
    print(get_bill.sync("unknown", client=client).code)
"""


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_generated_client_submits_a_task_and_reads_its_result(gateway, tmp_path):
    if missing := components.missing_library("openapi_python_client", ROOT):
        pytest.skip(missing)
    (tmp_path / "config.json").write_text('{"post_hooks": []}')
    generate = f"-m openapi_python_client generate --url {gateway.url}/openapi.json --fail-on-warning --meta none"
    environment = os.environ | {"PYTHONPATH": str(ROOT / components.OPENAPI_CLIENT), "NO_PROXY": "127.0.0.1"}
    for arguments in (
        f"{generate} --config config.json --output-path shop_client".split(),
        ["-c", CLIENT, gateway.url],
    ):
        command = [ROOT / ".venv/bin/python", *arguments]  # the interpreter that has installed the generator
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.split() == ["generated", "6", "3", "not_found"]
