"""Translates a node's settings into the transport limits of its two planes."""

import math

import msgspec

from fdn.runtime.links.link import JOIN_STORM_TIMEOUT_FACTOR
from fdn.settings import Settings
from fdn.transports.limits import FRAME_SLACK_BYTES, Limits

__all__ = ("control_limits", "data_limits")

_WAN_SLOWNESS = 5.0  # the factor by which the preset `wan` slows its probes


def data_limits(settings: Settings) -> Limits:
    """Return the limits of the data plane's transport."""
    data, links = settings.data, settings.links
    # The cores' own messages have up to 64 KiB, however small the limit on bodies is.
    in_one_frame = max(min(data.body_bytes_max, data.frame_bytes_max), FRAME_SLACK_BYTES)
    return Limits(
        frame_bytes_max=in_one_frame + FRAME_SLACK_BYTES,
        chunk_bytes=min(data.chunk_bytes, in_one_frame),
        transfer_bytes_max=data.body_bytes_max,
        bulk_window_bytes=data.bulk_window_bytes,
        assembly_bytes_max=data.assembly_bytes_max,
        bulk_bytes_per_s=data.bulk_bytes_per_s or math.inf,
        introduction_s=links.introduction_timeout_s,
        strangers_max=links.strangers_max,
        flood_per_s=links.flood_per_s,
        unread_bytes_max=links.unread_bytes_max,
        gossip_slowness=_WAN_SLOWNESS if settings.pace == "wan" else 1.0,
    )


def control_limits(limits: Limits, settings: Settings) -> Limits:
    """Derive the limits of the control plane, which has no credit and little traffic.

    A link times its own dial, and waits longer in a join storm. The transport must not time out before the link does.
    """
    dial_s = JOIN_STORM_TIMEOUT_FACTOR * settings.links.handshake_timeout_s
    return msgspec.structs.replace(
        limits,
        unread_bytes_max=limits.unread_bytes_max // 4,
        connect_timeout_s=max(dial_s, limits.connect_timeout_s),
        handshake_timeout_s=max(dial_s, limits.handshake_timeout_s),
    )
