import logging
import time

import pytest

import fdn
from fdn.runtime.membership.identity import NodeIdentity
from fdn.services.tasks.decisions import task_views
from fdn.testing import Cluster, virtual
from fdn.values.redaction import redacted, redacted_source
from tests.unit.fdn.services.traces.shop import ON, ask


@pytest.mark.parametrize(
    ("template", "secret"),
    [
        ("no db://me:%s@host/shop", "p@ss"),
        ("shortened db://me:%s", "hun..."),
        ("shortened db://me:%s", "h/un..."),
        ("no smtp://me@shop.example:%s@host", "hunter2"),
        ("no db://me:%s@host/shop?by=a@b", "4a/b+c@d"),
        ("Command '['dump', '--password', '%s', '-v']' returned", "two words"),
        ("Command 'dump --db-password %s -v' returned", "hunter2"),
        ("too short [type=string_too_short, input_value=%s, input_type=str]", "'hunter2'"),
        ("Field required [type=missing, input_value=%s, input_type=dict]", "{'a': 1, 'ap...nter2'}"),
        ("GET /?access_token=%s&page=2", "1234-abc"),
        ("DB_PASSWORD=%s user=me", "1234"),
        ('{"apiKey": "%s", "n": 1}', r"two \" words"),
        ("Login(password='%s')", "two words"),
        ("Authorization: %s\nHost: a", "Basic aHVudGVy"),
        ("got %s twice", "eyJhbGciOiJIUzI1NiJ9.e30.abc"),
    ],
)
def test_only_the_credential_is_replaced(template, secret):
    assert redacted(template % secret) == template % "[redacted]"


def test_harmless_text_stays():
    for text in ("KeyError: 'rum'", "tcp://127.0.0.1:7400: refused", "lock a, token=17", "wrong password for me"):
        assert redacted(text) == text
    for text in ("http://a:80/users/@me", "http://[::1]:80/@me", "tcp://a:1,tcp://b:2/@c", "dump --no-password -v"):
        assert redacted(text) == text
    assert redacted_source("login(token=token, pwd='x')") == "login(token=token, pwd='[redacted]')"


@pytest.mark.parametrize(
    "line",
    ['connect("host=db password=%s user=bob")', "run('pwd=%s', token=token)  # secret: %s", 'open("a?token=%s'],
)
def test_a_string_or_comment_in_a_source_line_is_redacted_like_a_log_line(line):
    assert redacted_source(line.replace("%s", "hunter2")) == line.replace("%s", "[redacted]")


@pytest.mark.parametrize("part", ["://a:", "://a:b/", "://@", "a/@", "--token", "--", "[type=a, input_value="])
def test_the_time_is_linear_in_the_length(part):
    started = time.process_time()
    redacted("@ token ://a:" + part * (200_000 // len(part)))
    assert time.process_time() - started < 5  # a quadratic pattern takes minutes


@virtual
async def test_the_error_that_a_leader_of_the_last_release_describes_is_redacted(monkeypatch):
    app = fdn.App()

    @app.task(retries=0)
    async def connect() -> None:
        raise OSError

    async with Cluster(1, app=app) as cluster:
        run = await cluster[0].submit(connect)
        with pytest.raises(fdn.RemoteError):
            await run.result()
        monkeypatch.setattr(task_views, "error_text", lambda _: "OSError: db://me:hunter2@host")
        monkeypatch.setattr(NodeIdentity, "may_write", lambda self, name: False)
        for request in ("task.get", "task.ls"):
            assert "db://me:[redacted]@host" in str(await ask(cluster[0], request, name=run.name, id=run.id))


@virtual
async def test_logs_errors_and_traces_hold_no_credential():
    app = fdn.App()

    @app.service("connect")
    def connect() -> None:
        logging.getLogger("shop").warning("password=%s", "hunter2")
        raise OSError("db://me:hunter2@host")

    async with Cluster(**ON) as cluster:
        node = await cluster.start("", app)
        with fdn.trace() as span, pytest.raises(fdn.RemoteError) as raised:
            await node.call("connect")
        assert "hunter2" not in raised.value.remote_traceback
        node._journal.write("config", "db", "changed", cause="dsn is db://me:hunter2@host")
        node.metrics.gauge("pool", labels=["dsn"]).labels("db://me:hunter2@host").set(1)
        await cluster.advance(1)
        for request in ("debug.logs", "trace.errors", "trace.ls", "trace.get", "journal.read", "metrics.query"):
            answer = str(await ask(node, request, trace_id=span.trace_id))
            assert "[redacted]" in answer
            assert "hunter2" not in answer
