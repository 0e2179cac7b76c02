"""The OpenTelemetry spans of a client's handlers. A program without the SDK imports nothing further."""

import sys
from collections.abc import Container
from typing import Any, Final

__all__ = ("SDK", "begin_span", "end_span")

SDK: Final = "opentelemetry.sdk.trace"  # hot paths test for it in `sys.modules` themselves
_EXPORTED: Final = 47  # `MetaKey.EXPORTED`, whose module imports msgspec


def begin_span(activity: str, target: str, meta: Container[int] = ()) -> Any:
    """Begin the span of the running handler, unless its node exports that span. Return a token, or None."""
    if SDK not in sys.modules or _EXPORTED in meta:
        return None
    try:
        from fdn.messages.observers import begin
        from fdn.messages.otel_spans import shared_observer
    except ImportError:  # a version of the SDK that fdn cannot use
        return None
    return begin(shared_observer(), activity, target)  # type: ignore[arg-type]


def end_span(token: Any, client: str, peer: str, error: BaseException | None) -> None:
    """Export the span of a token of `begin_span`, under the name of its client."""
    from fdn.messages.observers import end
    from fdn.messages.otel_spans import shared_observer

    end(shared_observer(), token._replace(client=client), peer, error)
