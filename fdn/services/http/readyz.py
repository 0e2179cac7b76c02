"""The readiness probe `/readyz`.

It fails with 503 while one of these conditions holds:

- The node takes no new work, as during its drain.
- One of the node's own problems is marked `unready`.
- The node's apps are starting, and a member has shown that they can start in the present cluster. Without that
  evidence, a lifespan may wait for nodes that discovery lists, or an orchestrator starts, only once this node is ready.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aiohttp import web

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("readyz",)

# The longest time for which a start fails the probe. The generated startup probe kills a pod after 180 s.
_STARTING_S_MAX: Final = 150.0


async def readyz(kernel: "Kernel", lags_behind_member: Callable[[], bool]) -> web.Response:
    """Return the probe's response. `lags_behind_member` tells whether a member is ahead with this node's apps."""
    problems = (*await kernel.problems("data"), *await kernel.problems("control"))
    reasons = [each.sentence for each in problems if each.unready]
    # A startup probe counts from the start of the process.
    age_s = kernel.node._import_s + kernel.loop.time() - kernel.started_at
    if age_s <= _STARTING_S_MAX and lags_behind_member():
        reasons.insert(0, "the apps are starting")
    if reasons:
        return web.Response(status=503, text="".join(f"not ready: {reason}\n" for reason in reasons))
    return web.Response(text="ok\n") if kernel.is_ready() else web.Response(status=503, text="not ready\n")
