"""Snapshots of the counters of events.

The module loads at the first snapshot, because each dataclass would slow a node's start.
"""

from dataclasses import dataclass

from fdn.topologies.stats import PlumtreeStats

__all__ = ("EventTreesStats", "EventsStats")


@dataclass(frozen=True, slots=True)
class EventTreesStats:
    """Counters since the start."""

    plumtree: PlumtreeStats
    lost: int  # events from other nodes that never arrived
    late: int  # events dropped because they arrived after being counted as lost
    malformed: int


@dataclass(frozen=True, slots=True)
class EventsStats:
    """Counters since the start."""

    published: int  # events published here
    sent: int  # envelopes sent to other nodes; an event without subscribers is not sent
    unreachable: int  # nodes that wanted an event and could not be reached
    received: int  # events received from other nodes
    unwanted: int  # received events that matched no subscription
    malformed: int
    dropped: int  # events dropped by full subscriptions
    failed: int  # invalid payloads, and handlers that raised
    expired: int  # events whose deadline had passed
    pending: int  # events queued in subscriptions
    subscriptions: int
    trees: EventTreesStats
    broadcast: int = 0  # envelopes that sending each event to every other member would have taken
    saved: int = 0  # of `broadcast`, the envelopes that no subscription wanted

    @property
    def saved_ratio(self) -> float:
        """The share of event traffic that routing by interest has saved."""
        return self.saved / max(1, self.broadcast)
