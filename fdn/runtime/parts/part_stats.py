"""Counters that `node.stats()` reports as zeros while their part is not loaded."""

from dataclasses import dataclass

__all__ = ("OutsideStats", "TimersStats")


@dataclass(frozen=True, slots=True)
class TimersStats:
    """Counters of the node's timers since the start."""

    timers: int = 0
    running: int = 0  # runs in progress
    runs: int = 0  # runs begun
    failed: int = 0  # runs that raised
    skipped: int = 0  # runs that fell due during the previous run, or while the machine slept


@dataclass(frozen=True, slots=True)
class OutsideStats:
    """Counters of the node's HTTP and DNS listeners since the start."""

    http_requests: int = 0
    http_refused: int = 0  # requests that were malformed, forbidden or over a limit
    http_waiting: int = 0  # blocking queries that wait for a change
    dns_answered: int = 0
    dns_dropped: int = 0  # packets that were not DNS queries
