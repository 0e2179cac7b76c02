"""The gateway's tokens, permissions, checks of origin and host, and limits."""

import contextlib
import socket

import pytest

import fdn
from fdn.keys.audit import entries
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.rules import Rule
from fdn.services.gateway import operations
from fdn.testing import eventually
from fdn.transports.zmq.keypair import new_keypair
from tests.integration.gateway.conftest import PATIENCE_S, events, gateway_of

pytestmark = pytest.mark.slow

ADD = "POST /v1/calls/math.add"
HEAD = b" HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
RULES = ("call math.add", "call fdn.task.repeat", "read fdn.task/rank", "subscribe news.eu.>", "publish news.eu.a")
NAMES = ("guest", "expired", "keyless")


def bearer(name):
    return {"Authorization": f"Bearer {name * 5}"}


def write_tokens(path, *names):
    path.touch(0o600)
    path.write_text("".join(f"{name} {name * 5}  # a comment\n" for name in names))


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    """The folder of the keys, with the file `tokens`, and the node's key file."""
    path = tmp_path_factory.mktemp("keys")
    folder = KeyFolder(path)
    folder.init()
    for name, rules in (("guest", RULES), ("expired", ("all >",))):
        public, secret = new_keypair()
        folder.issue(AuthorizedKey("client", name, public, until="2020-01-01T00:00:00Z" * (name == "expired")), secret)
        for rule in rules:
            folder.set_rule(Rule.parse(f"allow {name} {rule}"))
    public, secret = new_keypair()
    write_tokens(path / "tokens", *NAMES)
    return path / "tokens", str(folder.issue(AuthorizedKey("node", "n1", public), secret))


@pytest.fixture(scope="module")
def guarded(keys, tmp_path_factory):
    with gateway_of(
        {"tokens_file": str(keys[0])}, key_file=keys[1], data_dir=str(tmp_path_factory.mktemp("data"))
    ) as made:
        yield made


@pytest.fixture(scope="module")
def narrow():
    limits = {"body_bytes_max": 1024, "requests_max": 1, "streams_max": 1, "io_timeout_s": 0.3}
    with gateway_of(limits) as made:
        yield made


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "https://shop.example", "Sec-Fetch-Site": "cross-site"}, 200),
        ({"Origin": "https://shop.example.test"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Host": "localhost:1"}, 200),
        ({"Host": "localhost.test"}, 403),
        ({"Host": ""}, 403),
        ({"Content-Type": "text/plain"}, 415),
        ({"Content-Encoding": "gzip"}, 415),
    ],
)
def test_only_a_listed_web_page_may_use_the_gateway(gateway, headers, status):
    with gateway.open(ADD, [1, 2], headers) as response:
        assert response.status == status
        assert response.headers["Access-Control-Allow-Origin"] == (headers.get("Origin") if status == 200 else None)
    assert gateway.ask("OPTIONS /v1/calls/math.add", None, headers)[0] == (403 if status == 403 else 204)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (bearer("guest") | {"Host": "api.shop.example"}, 200),
        (bearer("guest") | {"Origin": "https://shop.example"}, 403),
        ({}, 401),
        ({"Authorization": "Bearer "}, 401),
        ({"Authorization": f"Basic {'guest' * 5}"}, 401),
        (bearer("other"), 401),
        (bearer("keyless"), 403),
        (bearer("expired"), 403),
    ],
)
def test_a_request_needs_the_token_of_a_valid_key(guarded, headers, status):
    assert guarded.ask(ADD, [1, 2], headers)[0] == status


@pytest.mark.parametrize(
    ("line", "status"),
    [
        ("POST /v1/calls/math.add@n1", 200),
        ("POST /v1/tasks/repeat", 202),
        ("POST /v1/tasks/repeat/a/signals/go", 404),
        ("GET /v1/tasks/rank/a", 404),
        ("POST /v1/events/news.eu.a", 202),
        ("POST /v1/calls/math.half", 403),
        ("POST /v1/calls/math.count/items", 403),
        ("POST /v1/tasks/rank", 403),
        ("GET /v1/tasks/repeat/a", 403),
        ("GET /v1/tasks/repeat/a/events", 403),
        ("DELETE /v1/tasks/rank/a", 403),
        ("POST /v1/tasks/approve/a/signals/go", 403),
        ("POST /v1/actors/cart/a/add", 403),
        ("POST /v1/events/news.eu.b", 403),
        ("GET /v1/events/news.%3E", 403),
        ("POST /v1/workers/tasks/other", 403),
    ],
)
def test_a_token_has_the_permissions_of_its_key(guarded, line, status):
    assert guarded.ask(line, [1, 2], bearer("guest"))[0] == status
    assert guarded.ask(line, [1, 2])[0] == 401


def test_the_description_shows_only_what_the_token_may_use(guarded):
    assert guarded.ask("GET /openapi.json")[0] == 401
    document = guarded.ask("GET /openapi.json", None, bearer("guest"))[1]
    named = {path.split("/")[3] for path in document["paths"] if path.startswith("/v1/")}
    assert named == {"{name}", "{run}", "tasks", "events", "math.add", "repeat"}
    assert all(name.startswith("Fdn") for name in document["components"]["schemas"])


def test_a_removed_token_ends_its_stream_and_an_invalid_line_spares_the_other_tokens(guarded, keys, caplog):
    try:
        with guarded.open("GET /v1/events/news.eu.*", None, bearer("guest")) as response:
            news = events(response)
            assert next(news)[0] == "ready"
            write_tokens(keys[0], "keyless")
            guarded.node.publish("news.eu.a", "secret")
            assert [(kind, it["code"]) for kind, it in news] == [("error", "denied")]
        keys[0].write_text(f"guest {'guest' * 5}\nshort secret\na {'twice' * 5}\nb {'twice' * 5}\n")
        assert [guarded.ask(ADD, [1, 2], bearer(it))[0] for it in ("guest", "twice")] == [200, 401]
        assert caplog.text.count("line 2") == 1
        [problem] = [it for it in guarded.node.problems.ls() if it.kind == "gateway_tokens"]
        assert "line 2" in problem.reason
        assert "secret" not in problem.reason
    finally:
        write_tokens(keys[0], *NAMES)
    assert guarded.ask(ADD, [1, 2], bearer("guest"))[0] == 200


def test_a_removed_token_gets_no_result_from_its_waiting_read(guarded, keys, monkeypatch):
    read = operations.get_task_with_result

    async def read_while_the_token_is_removed(*arguments):
        write_tokens(keys[0], "keyless")
        return await read(*arguments)

    run = guarded.node.submit("rank", {})
    monkeypatch.setattr(operations, "get_task_with_result", read_while_the_token_is_removed)
    try:
        assert guarded.ask(f"GET /v1/tasks/rank/{run.id}?wait_s=30", None, bearer("guest"))[0] == 401
    finally:
        write_tokens(keys[0], *NAMES)


def test_a_refused_token_is_audited_without_the_token(keys, tmp_path):
    audit = tmp_path / "audit"
    with gateway_of(
        {"tokens_file": str(keys[0])}, key_file=keys[1], audit_file=str(audit), data_dir=str(tmp_path / "data")
    ) as gateway:
        for name in ("keyless", "expired", "stranger", "stranger"):
            gateway.ask(ADD, [1, 2], bearer(name))
    refused = [it["who"] for it in entries(audit) if it["what"] == "token refused"]
    assert refused == ["keyless-http", "expired-http", "http"]
    assert "stranger" not in audit.read_text()


@pytest.mark.parametrize(
    ("settings", "has_keys", "text"),
    [
        ({"listen": "0.0.0.0:0"}, False, "needs tokens"),
        ({}, True, "needs tokens"),
        ({"tokens_file": "missing"}, False, "cannot be read"),
        ({"origins": ["*"]}, False, "not an origin"),
        ({"origins": ["null"]}, False, "not an origin"),
    ],
)
def test_an_unsafe_gateway_does_not_start(keys, settings, has_keys, text):
    with pytest.raises(fdn.ConfigError, match=text), gateway_of(settings, key_file=keys[1] if has_keys else ""):
        pass


@pytest.mark.parametrize(
    ("rest", "status"),
    [
        (b"Content-Length: 1025\r\n\r\n", 413),
        (b"Content-Length: 1025\r\nExpect: 100-continue\r\n\r\n", 413),
        (b"Content-Length: 5\r\nExpect: 100-continue\r\n\r\n", 100),
        pytest.param(b"Transfer-Encoding: chunked\r\n\r\n401\r\n" + b" " * 1025, 413, id="chunks"),
        (b"Content-Length: 5\r\n\r\n[1,", 408),
        pytest.param(b"Long: " + b"a" * 9000 + b"\r\n\r\n", 400, id="header"),
    ],
)
def test_a_body_is_refused_without_its_end(narrow, rest, status):
    eventually("no request is open", lambda: not narrow.stats.open, PATIENCE_S)
    with narrow.connect() as connection:
        connection.sendall(ADD.encode() + HEAD + rest)
        assert int(connection.recv(100).split()[1]) == status


@pytest.mark.parametrize("line", ["POST /v1/calls/math.hang?timeout_s=600", "GET /v1/events/a"])
def test_a_full_gateway_refuses_until_a_client_leaves(narrow, line):
    eventually("no request is open", lambda: not narrow.stats.open, PATIENCE_S)
    with narrow.connect() as connection:
        connection.sendall(line.encode() + HEAD + b"\r\n")
        eventually("the request is open", lambda: narrow.stats.open, PATIENCE_S)
        with narrow.open(line) as response:
            assert (response.status, response.headers["Retry-After"]) == (429, "1")
    eventually("no request is open", lambda: not narrow.stats.open, PATIENCE_S)


@pytest.mark.parametrize(
    "request_", [b"POST /v1/calls/math.pad%bContent-Length: 7\r\n\r\n9000000", b"GET /v1/events/a%b\r\n"]
)
def test_a_client_that_does_not_read_is_dropped(narrow, request_):
    eventually("no request is open", lambda: not narrow.stats.open, PATIENCE_S)
    with narrow.connect() as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        connection.sendall(request_ % HEAD)
        assert connection.recv(12) == b"HTTP/1.1 200"
        eventually(
            "the reader is dropped",
            lambda: narrow.node.publish("a", "x" * 200_000) == 0 and not narrow.stats.open,
            PATIENCE_S,
        )


def test_a_connection_above_the_limit_is_closed_and_a_stream_does_not_delay_the_stop():
    with contextlib.ExitStack() as stack:
        with gateway_of({"connections_max": 1}, stop_timeout_s=600) as gateway:
            news = events(stack.enter_context(gateway.open("GET /v1/events/a")))
            assert next(news)[0] == "ready"
            with pytest.raises(ConnectionError):
                gateway.ask(ADD, [1, 2])
        assert not list(news)


@pytest.mark.parametrize("key", ["1", "1" * 128])
def test_two_tokens_share_no_idempotency_key(tmp_path, key):
    write_tokens(tokens := tmp_path / "tokens", "alpha", "bravo")
    tokens.chmod(0o600)
    streams = {"stored": {"subjects": ["stored.>"]}}
    with gateway_of({"tokens_file": str(tokens)}, data_dir=str(tmp_path / "data"), streams=streams) as gateway:
        for name, count, is_repeated in (("alpha", 2, False), ("bravo", 4, False), ("alpha", 2, True)):
            headers = bearer(name) | {"Idempotency-Key": key}
            assert gateway.ask("POST /v1/actors/cart/a/add", [2], headers) == (200, count)
            assert gateway.ask("POST /v1/events/stored.a", 1, headers) == (202, {"duplicate": is_repeated})
            assert gateway.ask("POST /v1/tasks/approve", ["a"], headers)[0] == (202 if name == "alpha" else 409)
            assert gateway.ask(f"POST /v1/tasks/approve/{key}/signals/other", 1, headers) == (202, {"id": key})
        assert gateway.ask(f"GET /v1/tasks/approve/{key}", None, headers)[1]["unread"] == {"signal other": 2}
