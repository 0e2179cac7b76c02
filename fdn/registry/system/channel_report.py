"""The request `fdn.node.channels`: one node's four channels and the links on them, with their counters."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.runtime.membership.view import Member
from fdn.transports.channel import Channel
from fdn.transports.transport import ConnectionStats

if TYPE_CHECKING:
    from fdn.runtime.stats import ControlPlaneStats, DataPlaneStats, FlowStats
    from fdn.transports.stats import ListenerStats

__all__ = ("CHANNELS", "channel_report")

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
