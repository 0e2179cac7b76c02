"""Records the names that each service calls, up to `CALLEES_MAX` names per service.

Running code finds its service's set of names through the context variable `callees_var`. The service's worker tasks
have that variable from their start, so no message pays for setting it. Tasks and threads that a handler starts inherit
it.
"""

from typing import Final

from fdn.scopes.context import callees_var

__all__ = ("CALLEES_MAX", "callees_var", "note_callee")

CALLEES_MAX: Final = 1000  # per service


def note_callee(target: str) -> None:
    """Record that the current service calls `target`, without its `@node` suffix."""
    callees = callees_var.get()
    if callees is not None and target not in callees and len(callees) < CALLEES_MAX:
        callees.add(target.partition("@")[0])
