import contextvars
import subprocess
import sys
from unittest import mock

import pytest
from opentelemetry import trace
from opentelemetry.context.contextvars_context import ContextVarsRuntimeContext

from fdn.scopes import otel
from fdn.scopes.context import Scope, scope_var

PROGRAM = """
from opentelemetry.sdk.trace import TracerProvider
from fdn.client.scopes import meta_of

span = TracerProvider().get_tracer("t").start_as_current_span
parent = lambda: [int.from_bytes(it[1]) for it in meta_of(None, None, 0).values()]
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
del sys.modules["fdn.messages.otel_spans"], sys.modules["opentelemetry.sdk.trace"].ReadableSpan
fdn.Node()
"""


@pytest.mark.long
def test_the_sdk_may_be_imported_until_the_start_and_another_version_only_warns():
    done = subprocess.run([sys.executable, "-c", LATE], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert "gets no spans" in done.stderr


def join_privately(runtime):
    with mock.patch.object(otel, "context", mock.Mock(_RUNTIME_CONTEXT=runtime)):
        otel.wrap_otel_context.__wrapped__()


def test_unknown_runtime_is_reported():
    with mock.patch.object(otel, "logging") as logging:
        join_privately(None)
    assert "cannot share" in logging.getLogger().warning.call_args.args[0]


@pytest.mark.parametrize(("flags", "state"), [(1, ""), (0, "fdn=drop")])
def test_scope_and_private_runtime_follow_each_other(flags, state):
    def scenario():
        scope = Scope(b"t" * 16, b"s" * 8, flags=flags, tracestate=state)
        current = trace.set_span_in_context(trace.NonRecordingSpan(otel.span_context(scope, scope.span_id)))
        runtime = ContextVarsRuntimeContext()
        early = runtime.attach(current)
        join_privately(runtime)
        assert scope_var.get() == scope
        assert runtime.get_current() is current
        runtime.detach(runtime.attach(current))
        assert scope_var.get() == scope
        runtime.detach(early)
        runtime.attach({})
        assert scope_var.get() is None
        scope_var.set(scope)
        assert trace.get_current_span(runtime.get_current()).get_span_context().span_id.to_bytes(8) == scope.span_id

    contextvars.Context().run(scenario)
