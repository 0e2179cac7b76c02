"""Records the names that each service calls, as the calls happen. The number of names is bounded.

The running code knows its service by a context variable that the service's workers have from their start, so no message
pays for it. Tasks and threads that a handler starts have it, too.
"""

from typing import Final

from fdn.scopes.context import callees_var

__all__ = ("CALLEES_MAX", "callees_var", "note_callee")

CALLEES_MAX: Final = 1000  # of one service


def note_callee(target: str) -> None:
    """The running code calls this, whichever node it asks."""
    callees = callees_var.get()
    if callees is not None and target not in callees and len(callees) < CALLEES_MAX:
        callees.add(target.partition("@")[0])
