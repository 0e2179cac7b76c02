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
