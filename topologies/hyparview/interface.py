"""The status that HyParView reports. Its inputs and effects are those of every overlay (`fdn.topologies.overlay`)."""

from dataclasses import dataclass

__all__ = ("HyParViewStats",)


@dataclass(frozen=True, slots=True)
class HyParViewStats:
    """Current sizes, and counters since the start."""

    active: int
    passive: int
    links: int  # open links of any purpose
    joins: int  # members that joined through this node
    asked: int  # neighbour requests sent
    refused: int  # neighbour requests that a full peer refused
    failed: int  # neighbour requests that failed or timed out
    demoted: int  # neighbours evicted to free a slot
    lost: int  # neighbours whose link or process failed
    stale: int  # messages about a neighbour link that has ended
    ignored: int  # invalid peers, unknown messages
