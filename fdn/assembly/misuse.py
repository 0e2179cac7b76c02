"""The errors for a node that is not running, or that is used from another thread than its loop's."""

from fdn.errors import Error, Unreachable
from fdn.runtime.diagnostics.call_site import call_site
from fdn.scopes.context import get_scope

__all__ = ("misuse_error",)


def misuse_error(name: str, state: str, *, is_early_handler: bool) -> Error:
    """Return the error for a use of the node `name` in `state`. Sockets must not be used from two threads."""
    if state == "stopping" and get_scope() is not None:  # a handler that is about to be cancelled
        return Unreachable(f"this node is stopping{call_site()}", hint="call another node")
    if state != "running" and not is_early_handler:
        return Error(
            f"this node is {state}{call_site()}",
            hint="use it inside `async with fdn.Node(...)`, or after start()",
        )
    return Error(
        f"node {name} lives on the event loop of another thread",
        hint="use `fdn.sync.Node` from threads, or `asyncio.run_coroutine_threadsafe(..., loop)` with its loop",
    )
