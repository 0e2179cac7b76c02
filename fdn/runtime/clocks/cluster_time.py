"""The rules that choose the cluster's time from readings of several nodes' clocks. Pure; `ClusterClock` uses them.

Each clock is expressed as its offset from this process's monotonic clock. An offset stays valid until its clock steps.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from fdn.runtime.membership.view import Member, View

__all__ = ("TOLERANCE_S", "VOTING", "ClockReading", "agreed_offset", "offset_between", "references_of")

TOLERANCE_S: Final = 0.25  # a smaller difference from the own clock is not corrected
VOTING: Final = ("leader", "voter", "witness")
_AGREEMENT_S: Final = 2.0
_REFERENCES_MIN: Final = 3


class ClockReading(msgspec.Struct, frozen=True):
    """The clocks that one reference node has reported, as offsets.

    Attributes:
        machine_s: The offset of the node's wall clock.
        cluster_s: The offset of the cluster's time, if the node has confirmed that time.
        former_s: The offset of the last time that the node stored before its start, if there is one.
    """

    machine_s: float
    cluster_s: float | None = None
    former_s: float | None = None


def references_of(view: View) -> list[Member]:
    """Return the live members whose clocks are read: all voters, filled up to three with nodes that hold state."""
    voters, others = [], []
    for member in view.members.values():
        if (raft_status := member.raft_status) is None or member.status not in ("alive", "suspect"):
            continue
        if raft_status.role in VOTING:
            voters.append(member)
        # `aside`: the node is configured to hold no Raft log. `few_links`: the overlay is partial.
        elif not (raft_status.stateless or raft_status.aside or view.few_links):
            others.append(member)
    others.sort(key=lambda it: (not (it.raft_status and it.raft_status.role), it.name))
    return voters + others[: max(0, _REFERENCES_MIN - len(voters))]


def offset_between(low_s: float, high_s: float, known_s: float) -> float:
    """Estimate a clock's offset from the lower and upper bound that the request's round trip gives.

    If the known offset fits the bounds, the nearest bounded value is returned, so that a slow reply does not move the
    time. Otherwise the midpoint has the smallest worst-case error.
    """
    nearest_s = min(max(known_s, low_s), high_s)
    return nearest_s if abs(nearest_s - known_s) <= TOLERANCE_S else (low_s + high_s) / 2


def agreed_offset(readings: Sequence[ClockReading], known_s: float | None) -> tuple[float, bool]:
    """Return the offset of the cluster's time, and whether it is confirmed.

    A time is *confirmed* if one wrong clock cannot have caused it: it is the median of three or more clocks, two clocks
    agree on it, or it continues a confirmed time. One clock alone therefore yields to any confirmed time.

    With three clocks, the median wins. If two clocks disagree, the cluster's previous time decides. Without a previous
    time the earlier clock wins, because it expires nothing and starts nothing too early. But the later clock wins if
    the earlier one is behind the last stored time of both nodes.

    Args:
        readings: At least one reading.
        known_s: The offset that this node has confirmed before, or None.
    """
    clocks = sorted(it.machine_s for it in readings)
    # The two middle clocks, which are the same one if their number is odd.
    low, high = clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2]
    if len(clocks) > 1 and high - low <= _AGREEMENT_S:
        return low, True
    # The confirmed times: this node's own first, and then those of the references.
    kept = [it for it in (known_s, *(it.cluster_s for it in readings)) if it is not None]
    if len(clocks) == 1:
        # All nodes follow the only reference's confirmed time, so that they stay together.
        return (kept[-1], True) if kept else (low, False)
    if kept:  # the previous time holds while it lies between the two clocks
        return min(max(kept[0], low), high), True
    is_behind = all(it.former_s is not None and low + _AGREEMENT_S < it.former_s <= high for it in readings)
    return high if is_behind else low, False
