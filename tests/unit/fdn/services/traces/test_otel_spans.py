"""The SDK runs in a process of its own: importing it changes every later node of a process."""

import contextvars
import subprocess
import sys
from unittest import mock

import pytest
from opentelemetry.sdk.trace import TracerProvider, sampling

import fdn
from fdn.errors import Unreachable
from fdn.messages import otel_spans
from fdn.scopes.context import Scope, scope_var

PROGRAM = """
import fdn, fdn.testing
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export, sampling
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

asked, out = [], InMemorySpanExporter()

class Sampler(sampling.StaticSampler):
    def should_sample(self, parent_context, trace_id, name, *more, **named):
        asked.append(name)
        return (sampling.ALWAYS_OFF if name == "quiet" else sampling.ALWAYS_ON).should_sample(None, trace_id, name)

provider = TracerProvider(sampling.ParentBased(Sampler(None)))
provider.add_span_processor(export.BatchSpanProcessor(out))
trace.set_tracer_provider(provider)
span, app = trace.get_tracer("t").start_as_current_span, fdn.App()

@app.service("order")
async def order(node: fdn.Node) -> str:
    with span("check"), span("inner"):
        await node.call("stock")
    await node.publish("done")
    async for _ in node.stream("items"):
        pass
    return fdn.current_span().trace_id

@app.service("stock", threads=1)
def stock() -> None:
    with span("sql"):
        pass

@app.service("items")
async def items():
    with span("read"):
        yield 1

@app.subscribe("done")
def done(nothing: None) -> None:
    with span("mail"):
        pass

def tree():
    provider.force_flush()
    spans = {it.context.span_id: it for it in out.get_finished_spans()}
    out.clear()
    return {it.name: it.parent and spans[it.parent.span_id].name for it in spans.values()}

BELOW = dict(check="order", inner="check", stock="inner", sql="stock")
BELOW |= dict(done="order", mail="done", items="order", read="items")

@fdn.testing.virtual
async def main():
    async with fdn.testing.Cluster(1) as cluster:
        await cluster.start("", app)
        await cluster.settle()
        with span("web"):
            trace_id = await cluster[0].call("order")
        assert (got := tree()) == {**BELOW, "order": "web", "web": None}, got
        own = await cluster[0]._control.requests.handle_locally("fdn.trace.get", {"trace_id": trace_id})
        assert [it["depth"] for it in own["spans"]] == [0, 1, 1, 1], own
        with span("quiet"):
            await cluster[0].call("order")
        assert tree() == {}
        await cluster[0].call("order")
        assert (got := tree()) == {**BELOW, "order": None}, got
        assert asked == ["web", "quiet", "order"], asked

main()
"""


@pytest.mark.long
def test_the_programs_spans_form_one_tree_and_its_sampler_decides_once():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("activity", "flags", "sampler", "error", "wanted"),
    [
        ("call.in", 0, sampling.ALWAYS_ON, None, ["SERVER UNSET"]),
        ("call.in", 0, sampling.ALWAYS_OFF, None, []),
        ("call.in", 1, None, None, []),
        ("cast.in", 1, sampling.ALWAYS_OFF, ValueError(), ["CONSUMER ERROR"]),
        ("cast.out", 1, sampling.ALWAYS_ON, None, []),
        ("call.out", 1, sampling.ALWAYS_ON, None, []),
        ("call.out", 1, sampling.ALWAYS_ON, Unreachable("gone"), ["CLIENT ERROR"]),
    ],
)
def test_which_spans_are_exported(monkeypatch, activity, flags, sampler, error, wanted):
    processor = mock.Mock()
    provider = sampler and mock.Mock(TracerProvider, sampler=sampler, _active_span_processor=processor)
    monkeypatch.setattr(otel_spans, "wrap_otel_context", lambda: None)
    monkeypatch.setattr(otel_spans.trace, "get_tracer_provider", lambda: provider)
    observer, context = otel_spans.OtelObserver(), contextvars.Context()
    context.run(scope_var.set, Scope(b"t" * 16, b"s" * 8, flags=flags))
    observer.end(context.run(observer.begin, activity, "a.b", None), "n2", error)
    spans = [call.args[0] for call in processor.on_end.call_args_list]
    assert [f"{span.kind.name} {span.status.status_code.name}" for span in spans] == wanted


@pytest.mark.parametrize("flags", [0, 1])
def test_an_upstream_decision_about_sampling_is_respected(monkeypatch, flags):
    processor = mock.Mock()
    provider = mock.Mock(TracerProvider, sampler=sampling.DEFAULT_ON, _active_span_processor=processor)
    monkeypatch.setattr(otel_spans, "wrap_otel_context", lambda: None)
    monkeypatch.setattr(otel_spans.trace, "get_tracer_provider", lambda: provider)
    observer = otel_spans.OtelObserver()
    with fdn.trace(f"00-{'1' * 32}-{'2' * 16}-0{flags}", "a=b"):
        observer.end(observer.begin("call.in", "stock", None), "n2", OSError("password=hunter2"))
        assert fdn.current_span()[3:] == (flags, "a=b")
    spans = [call.args[0] for call in processor.on_end.call_args_list]
    assert len(spans) == flags
    assert not any("hunter2" in f"{it.status.description} {dict(it.events[0].attributes)}" for it in spans)


TASKS = """
import fdn, fdn.sync
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

exporter, provider = InMemorySpanExporter(), TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)
span = trace.get_tracer("t").start_as_current_span
app = fdn.App()

@app.task(retries=1)
async def wait(task: fdn.TaskContext) -> None:
    if task.attempt == 1:
        raise fdn.RetryAfter(0)

def trace_id() -> str:
    with span("db") as own:
        return hex(own.get_span_context().trace_id)

app.service("process", processes=1)(trace_id)
app.task(name="task")(trace_id)

@app.workflow()
async def flow(flow: fdn.Flow) -> str:
    return await flow.step(trace_id)

def main():
    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0", data_dir=":temp:") as node, span("web"):
        found = [node.submit(name).result(timeout=60) for name in ("task", "flow")]
        assert [*found, node.call("process", timeout=60)] == [trace_id()] * 3, found
        node.submit(wait).result(timeout=60)
    assert [it.status.is_ok for it in exporter.get_finished_spans() if it.name == "task wait"] == [True, True]
"""


@pytest.mark.long
def test_the_spans_of_tasks_steps_and_worker_processes_join_their_callers_trace(tmp_path):
    (tmp_path / "program.py").write_text(TASKS)
    command = [sys.executable, "-c", "import program; program.main()"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stderr
