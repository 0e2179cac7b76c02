"""Diagnostic system requests: channels, round trips, counters, stacks and the event loop.

They run on the control plane's loop, so they are served while user code is stuck. Data that has to come from the user's
loop is left out if that loop is blocked.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.registry.system.channel_report import CHANNELS, channel_report
from fdn.registry.system.round_trips import RTT, RoundTrips
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.control.control_requests import SystemRequestHandler
from fdn.runtime.diagnostics.inspection import loop_state, source_lines, thread_stacks
from fdn.runtime.loops.loop_call import run_on
from fdn.transports.channel import Channel
from fdn.transports.offload import offload

if TYPE_CHECKING:
    from fdn.runtime.stats import DataPlaneStats

__all__ = ("diagnostics",)

_USER_LOOP_TIMEOUT_S: Final = 0.5  # longest wait for the user's loop


def diagnostics(
    control: ControlPlane,
    loop: asyncio.AbstractEventLoop,
    endpoints: Callable[[], Mapping[str, str]],
    data_stats: "Callable[[], DataPlaneStats]",
    work_stats: Callable[[], Coroutine[Any, Any, Mapping[str, Any]]],
    ping: Callable[[str, Channel, float], Awaitable[None]],
) -> dict[str, SystemRequestHandler]:
    """Return the handlers of the diagnostic requests, by name.

    Args:
        control: The control plane, on whose loop the handlers run.
        data_stats: Returns the data plane's counters; called on the user's loop.
        work_stats: Returns the counters of the components and parts above the planes; called on the user's loop.
        ping: Pings a member on `data` or `events`; called on the user's loop.
    """

    async def channels(payload: Any) -> list[dict[str, Any]]:
        return channel_report(
            control.stats(), await _call_on_loop(loop, data_stats), endpoints(), control.view().members
        )

    async def work(payload: Any) -> Mapping[str, Any] | None:
        try:
            return await run_on(loop, work_stats, _USER_LOOP_TIMEOUT_S)
        except TimeoutError:
            return None

    async def stacks(payload: Any) -> list[dict[str, Any]]:
        return await offload(source_lines, thread_stacks())

    def state(payload: Any) -> dict[str, Any]:
        me = next(member for member in control.view().members.values() if member.me)
        counted = control.stats()
        return {
            "state": me.state,
            "lag_ms": round(counted.data_lag_s * 1000, 3),
            "lag_worst_ms": round(counted.data_lag_worst_s * 1000, 3),
            "where": control.blocking_code(),
            **loop_state(loop),
        }

    return {
        CHANNELS: channels,
        RTT: RoundTrips(control, loop, ping).handle_request,
        "fdn.node.work": work,
        "fdn.node.stacks": stacks,
        "fdn.node.loop": state,
    }


async def _call_on_loop(loop: asyncio.AbstractEventLoop, function: Callable[[], Any]) -> Any:
    """Call a plain function on the user's loop, and return its result; None if that loop is blocked."""

    async def run() -> Any:
        return function()

    try:
        return await run_on(loop, run, _USER_LOOP_TIMEOUT_S)
    except TimeoutError:
        return None
