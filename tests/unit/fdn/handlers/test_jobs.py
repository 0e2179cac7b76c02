"""The scope in which a message is handled."""

from typing import Any

from fdn.handlers.jobs import scope_of
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey


def test_a_scope_from_an_envelope():
    trace = (b"t" * 16, b"p" * 8, 1)
    scope = scope_of(Envelope(Kind.CALL, meta={MetaKey.TRACE: trace}), 5.0)
    assert (scope.trace_id, scope.deadline_at) == (b"t" * 16, 5.0)
    assert scope.span_id not in (b"p" * 8, b"")
    odd: list[dict[int, Any] | None] = [None, {}, {MetaKey.TRACE: 7}, {99: 1}]
    for meta in odd:
        assert scope_of(Envelope(Kind.CAST, meta=meta), 0.0).trace_id == b""
        assert len(scope_of(Envelope(Kind.CALL, meta=meta), 0.0).trace_id) == 16  # a trace of its own
