"""Diagnostic system requests: channels, round trips, counters, stacks and the event loop.

They run on the control plane's loop, so they are served while user code is stuck. Data that has to come from the user's
loop is left out if that loop is blocked.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.registry.system.round_trips import RTT, RoundTrips
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.control.control_requests import SystemRequestHandler
from fdn.runtime.diagnostics.inspection import loop_state, source_lines, thread_stacks
from fdn.runtime.loops.loop_call import run_on
from fdn.runtime.membership.view import Member
from fdn.transports.channel import Channel
from fdn.transports.offload import offload
from fdn.transports.transport import ConnectionStats

if TYPE_CHECKING:
    from fdn.runtime.stats import ControlPlaneStats, DataPlaneStats, FlowStats
    from fdn.transports.stats import ListenerStats

__all__ = ("CHANNELS", "channel_report", "diagnostics")

_USER_LOOP_TIMEOUT_S: Final = 0.5  # longest wait for the user's loop
CHANNELS: Final = "fdn.node.channels"
_RELAYED: Final = (Channel.DATA.value, Channel.EVENTS.value)
# The counters that are summed over a channel's links.
_LINK_COUNTERS: Final = (
    "messages_sent",
    "bytes_sent",
    "queued_messages",
    "queued_bytes",
    "credit_stalls",
    "hwm_hits",
    "dropped",
    "expired",
    "superseded",
    "shed",
    "packed_bytes_in",
    "packed_bytes_out",
)
_NO_FLOWS: "Final[Mapping[str, FlowStats]]" = {}  # the control plane's traffic has no governor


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


def channel_report(
    control: "ControlPlaneStats",
    data: "DataPlaneStats | None",
    endpoints: Mapping[str, str],
    members: Mapping[str, Member],
) -> list[dict[str, Any]]:
    """Return a map for each channel: its endpoint, sums over its open links, its listener's counters, and `links`.

    Each entry of `links` is one lane to one peer, with its counters and its remaining credit (None for no limit). A
    lane with a governor, which tunes its flow control, also has its round trip, its window and the reasons for them
    (`explain`).

    Args:
        data: Counters of the data plane. None if its loop did not respond: its channels then have `answered` false, and
            no counters.
        members: The members by node id, for the names of peers.
    """
    rows = []
    for channel in Channel:
        stats = control if channel.value in control.listeners else data
        row: dict[str, Any] = {
            "channel": channel.value,
            "endpoint": endpoints.get(channel.value, ""),
            "answered": stats is not None,
        }
        if stats is not None:
            flows = data.flows if stats is data and data is not None else _NO_FLOWS
            row |= _channel_counters(stats.links, flows, stats.listeners.get(channel.value), channel.value, members)
        rows.append(row)
    return rows


def _channel_counters(
    links: Mapping[str, ConnectionStats],
    flows: "Mapping[str, FlowStats]",
    listener: "ListenerStats | None",
    channel: str,
    members: Mapping[str, Member],
) -> dict[str, Any]:
    open_links: list[dict[str, Any]] = []
    for key, link in links.items():
        node, of, *lane = key.split(" ")
        if of == channel:
            counts = {count: getattr(link, count) for count in _LINK_COUNTERS}
            open_links.append(
                {
                    "node": node,
                    "name": members[node].name if node in members else "",
                    "lane": int(lane[0]) if lane else 0,
                    "via": _relays_to(node, members) if channel in _RELAYED else [],
                    **counts,
                    "credit_messages": None if link.credit_messages == -1 else max(0, link.credit_messages),
                    **_governor_fields(flows.get(key)),
                }
            )
    received = {
        "messages_received": 0 if listener is None else listener.messages_received,
        "bytes_received": 0 if listener is None else listener.bytes_received,
        "malformed": 0 if listener is None else listener.malformed,
        "refused": 0 if listener is None else listener.refused_sends,
    }
    sums = {key: sum(link[key] for link in open_links) for key in _LINK_COUNTERS}
    return {
        **sums,
        **received,
        "links": sorted(open_links, key=lambda link: (link["name"], link["node"], link["lane"])),
    }


def _relays_to(node: str, members: Mapping[str, Member]) -> list[str]:
    """Return the names of the members that relay messages to a node."""
    via = members[node].via if node in members else ()
    return [members[relay].name if relay in members else relay for relay in via]


def _governor_fields(flow: "FlowStats | None") -> dict[str, Any]:
    if flow is None:
        return {}
    return {
        "rtt_us": flow.rtt_us or None,
        "rtt_min_us": flow.rtt_min_us or None,
        "window_messages": flow.window_messages or None,
        "share": flow.share,
        "batch_bytes": flow.batch_bytes,
        "congested": flow.congested,
        "explain": list(flow.explain),
    }
