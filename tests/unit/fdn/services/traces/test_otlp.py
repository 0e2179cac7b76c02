import msgspec
from google.protobuf.json_format import ParseDict
from opentelemetry.proto.trace.v1.trace_pb2 import TracesData

from fdn.messages.spans import SpanFailure
from fdn.services.traces.otlp import to_otlp
from fdn.services.traces.tree import SpanRecord, assemble


def test_the_protocols_own_schema_reads_the_export():
    root = SpanRecord("1" * 32, "2" * 16, "", "call.in", "shop.order", "n1", "n2", 5.0, 2.0)
    failure = SpanFailure("KeyError", "x", "a.py", 3)
    child = msgspec.structs.replace(root, span_id="3" * 16, parent_id="2" * 16, failure=failure)
    (resource,) = ParseDict(to_otlp([{"trace_id": "1" * 32, **assemble([root, child])}]), TracesData()).resource_spans
    first, second = resource.scope_spans[0].spans
    assert resource.resource.attributes[0].value.string_value == "shop"
    assert (first.kind, first.end_time_unix_nano) == (first.SPAN_KIND_SERVER, 7 * 10**9)
    assert (second.parent_span_id, second.status.code) == (first.span_id, second.status.STATUS_CODE_ERROR)
