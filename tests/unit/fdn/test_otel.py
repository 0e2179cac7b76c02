import subprocess
import sys

PROGRAM = """
from opentelemetry.sdk.trace import TracerProvider
from fdn.client.scopes import meta_of

span = TracerProvider().get_tracer("t").start_as_current_span
parent = lambda: [int.from_bytes(it[1]) for it in meta_of(None, 0).values()]
with span("open before the first message") as outer:
    assert parent() == [outer.context.span_id]
    with span("inner") as inner:
        assert parent() == [inner.context.span_id]
    assert parent() == [outer.context.span_id]
assert parent() == []
"""


def test_a_client_sends_the_current_span():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (0, "")


LATE = """
import sys, fdn, fdn.sync

app = fdn.App()
app.service("id")(lambda: fdn.current_span().trace_id)
made_before = fdn.sync.Node(app, bind="tcp://127.0.0.1:0")
from opentelemetry.sdk.trace import TracerProvider

with made_before as node, TracerProvider().get_tracer("t").start_as_current_span("web") as span:
    assert int(node.call("id", timeout=60), 16) == span.context.trace_id
del sys.modules["fdn.services.traces.otel_spans"], sys.modules["opentelemetry.sdk.trace"].ReadableSpan
fdn.Node()
"""


def test_the_sdk_may_be_imported_until_the_start_and_another_version_only_warns():
    done = subprocess.run([sys.executable, "-c", LATE], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert "gets no spans" in done.stderr
