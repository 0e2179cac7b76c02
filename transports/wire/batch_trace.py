"""A batch's trace context: the calls of one span carry it once, in the batch's leading SENT envelope.

A handler that fans out makes many calls in one span, and they leave in one batch. Encoding, decoding and checking the
same context for each of them costs a sixth of a batched call. Wire format: `docs/spec/0001-wire.md`, section 4.2.
"""

from collections.abc import Sequence
from typing import Any, Final

from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("BatchTrace", "common_trace", "set_meta", "spread_trace")

_CALL: Final = int(Kind.CALL)
_TRACE: Final = int(MetaKey.TRACE)
_CALLS_MIN: Final = 4  # fewer calls save less than the SENT envelope costs
_TRACE_BYTES, _SPAN_BYTES = 16, 8  # W3C Trace Context, section 3.2


class BatchTrace(dict[int, Any]):
    """The `meta` that the received calls of one batch share. It holds one valid trace context, and must not change.

    Attributes:
        trace_id: 16 bytes.
        span_id: 8 bytes, the span of the caller.
        flags: The W3C trace flags.
    """

    __slots__ = ("flags", "span_id", "trace_id")

    def __init__(self, trace_id: bytes, span_id: bytes, flags: int) -> None:
        self[_TRACE] = [trace_id, span_id, flags]
        self.trace_id = trace_id
        self.span_id = span_id
        self.flags = flags & 0xFF


def common_trace(envelopes: Sequence[Envelope]) -> dict[int, Any] | None:
    """Return the `meta` object that all envelopes share, if they are calls and it holds only a trace context."""
    meta = envelopes[0].meta
    if meta is None or len(envelopes) < _CALLS_MIN or len(meta) != 1 or _TRACE not in meta:
        return None
    for envelope in envelopes:
        if envelope.meta is not meta or envelope.kind != _CALL:
            return None
    return meta


def set_meta(envelopes: Sequence[Envelope], meta: dict[int, Any] | None) -> None:
    """Replace the `meta` of each envelope."""
    for envelope in envelopes:
        envelope.meta = meta


def spread_trace(meta: dict[int, Any], envelopes: Sequence[Envelope]) -> None:
    """Give the trace context of a SENT envelope's `meta` to each call that has no `meta`. Ignore a malformed one."""
    match meta.get(_TRACE):
        case [bytes(trace_id), bytes(span_id), int(flags)] if (
            len(trace_id) == _TRACE_BYTES and len(span_id) == _SPAN_BYTES
        ):
            shared = BatchTrace(trace_id, span_id, flags)
            for envelope in envelopes:
                if envelope.meta is None and envelope.kind == _CALL:
                    envelope.meta = shared
