"""Snapshots of the counters of sent calls and casts.

The module loads at the first snapshot, because each dataclass would slow a node's start.
"""

from dataclasses import dataclass

__all__ = ("CallerStats",)


@dataclass(frozen=True, slots=True)
class CallerStats:
    """A node's counters of outgoing calls and casts, since its start."""

    calls: int
    casts: int
    in_flight: int
    deadline_exceeded: int
    cancelled: int
    retried: int
    stray_answers: int  # replies that were late, matched no call, or came from the wrong node
    streams: int  # calls with streams that are open now
    overruns: int  # items of streamed replies beyond the granted credit
