"""The cluster's time, chosen from readings of the state nodes' clocks. Pure.

A clock is written as its offset from this process's monotonic clock. Such an offset stays valid until that clock steps.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from fdn.runtime.membership.view import Member, View

__all__ = ("TOLERANCE_S", "VOTING", "ClockReading", "agreed_offset", "offset_between", "references_of")

TOLERANCE_S: Final = 0.25  # a smaller difference from the own clock is left alone
VOTING: Final = ("leader", "voter", "witness")
_AGREEMENT_S: Final = 2.0
_REFERENCES_MIN: Final = 3


class ClockReading(msgspec.Struct, frozen=True):
    """One state node's answer.

    Attributes:
        machine_s: The offset of the node's own clock.
        cluster_s: The offset of the cluster's time, if the node knows that time.
        former_s: The offset of the last time that the node has stored before its start, if there is one.
    """

    machine_s: float
    cluster_s: float | None = None
    former_s: float | None = None


def references_of(view: View) -> list[Member]:
    """Return the members whose clocks count: the voters, and further state nodes until they are three."""
    voters, others = [], []
    for member in view.members.values():
        if (standing := member.standing) is None or member.status not in ("alive", "suspect"):
            continue
        if standing.role in VOTING:
            voters.append(member)
        elif not (standing.stateless or standing.aside or view.few_links):
            others.append(member)
    others.sort(key=lambda it: (not (it.standing and it.standing.role), it.name))
    return voters + others[: max(0, _REFERENCES_MIN - len(voters))]


def offset_between(low_s: float, high_s: float, known_s: float) -> float:
    """Return a clock's offset, given the bounds that the round trip of its answer leaves.

    A slow answer is no reason to move the known time. If that time is wrong, the middle errs least.
    """
    nearest_s = min(max(known_s, low_s), high_s)
    return nearest_s if abs(nearest_s - known_s) <= TOLERANCE_S else (low_s + high_s) / 2


def agreed_offset(readings: Sequence[ClockReading], known_s: float | None) -> tuple[float, bool]:
    """Return the offset of the cluster's time, and whether more than one clock stands behind it.

    The median decides among three clocks. Of two clocks that disagree, the time that the cluster has kept so far
    decides. Without such a time the earlier clock wins, because it deletes nothing and starts nothing early.
    It loses if it shows a time before the last one that either node has stored.

    Args:
        readings: At least one reading.
        known_s: The offset that this node has confirmed before, or None.
    """
    clocks = sorted(it.machine_s for it in readings)
    low, high = clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2]
    if len(clocks) > 1 and high - low <= _AGREEMENT_S:
        return low, True
    kept = [it for it in (known_s, *(it.cluster_s for it in readings)) if it is not None]
    if len(clocks) == 1:
        return (kept[-1], True) if kept else (low, False)
    if kept:
        return min(max(kept[0], low), high), True
    is_behind = all(it.former_s is not None and low + _AGREEMENT_S < it.former_s <= high for it in readings)
    return high if is_behind else low, False
