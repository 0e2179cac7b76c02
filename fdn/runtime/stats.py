"""Snapshots of the counters of the two planes, and of the parts that `node.stats()` always reports.

The module loads at the first snapshot, because each dataclass would slow a node's start.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from fdn.topologies.stats import PlumtreeStats, RecordsStats, RelayStats, SwimStats, SwitcherStats
from fdn.transports.stats import AssemblyStats, ListenerStats
from fdn.transports.transport import ConnectionStats

__all__ = (
    "BulkReceiverStats",
    "BulkSenderStats",
    "BulkStats",
    "ControlPlaneStats",
    "DataPlaneStats",
    "FlowStats",
    "OutsideStats",
    "RelayingStats",
    "SessionsStats",
    "TimersStats",
)


@dataclass(frozen=True, slots=True)
class SessionsStats:
    """Counters since the start."""

    open: int
    admitted: int
    refused: int
    unintroduced: int  # envelopes dropped because their connection had not said HELLO
    evicted: int  # sessions given up because `links.sessions_max` was reached


@dataclass(frozen=True, slots=True)
class BulkSenderStats:
    """Counters and current sizes of outgoing bulk transfers."""

    delivered: int  # messages that peers have acknowledged
    failed: int  # transfers that were refused, were abandoned, or lost their peer
    pieces: int
    resent: int  # chunks retransmitted
    queued: int  # transfers in flight or waiting now
    queued_bytes: int  # unacknowledged bytes of queued transfers


@dataclass(frozen=True, slots=True)
class BulkReceiverStats:
    """Counters and current sizes of incoming bulk transfers."""

    delivered: int  # messages that came whole
    pieces: int  # chunks with new data
    repeated: int  # duplicate or out-of-order chunks
    refused: int
    expired: int  # transfers dropped after a timeout or the loss of their peer
    held: int  # transfers that are incomplete now
    held_bytes: int  # bytes received of incomplete transfers


@dataclass(frozen=True, slots=True)
class BulkStats:
    """Incoming and outgoing bulk transfers."""

    sent: BulkSenderStats
    received: BulkReceiverStats


@dataclass(frozen=True, slots=True)
class ControlPlaneStats:
    """Counters since the start."""

    swim: SwimStats
    records: RecordsStats
    bulk: BulkStats
    relay: RelayStats | None  # None if relaying is disabled
    topology: SwitcherStats
    broadcasts: PlumtreeStats
    sessions: SessionsStats
    listeners: Mapping[str, ListenerStats]
    links: Mapping[str, ConnectionStats]
    unsent: int  # messages dropped for lack of a usable link to the peer
    malformed: int  # messages of core protocols that could not be read
    unknown_kinds: int
    data_lag_s: float  # latest lag of the application's event loop
    data_lag_worst_s: float


@dataclass(frozen=True, slots=True)
class FlowStats:
    """The congestion control state of one link."""

    rtt_us: int  # round trip, smoothed; 0 as long as none was measured
    rtt_min_us: int  # shortest round trip in the last minutes
    share: float  # usable share of the peer's credit, above 0 and up to 1
    window_messages: int  # congestion window in messages; 0 means no limit
    batch_bytes: int
    lanes: int  # lanes in use to this peer on this channel
    congested: bool
    explain: tuple[str, ...]  # reasons for the window, batch size, lane count and last lane choice


@dataclass(frozen=True, slots=True)
class RelayingStats:
    """Open relayed connections, and counters since the start."""

    connections: int  # outgoing connections through relays
    inbound: int  # incoming connections through relays
    relayed: int  # envelopes forwarded for other members
    unrelayed: int  # envelopes that this node failed or refused to forward
    lost: int  # outgoing relayed connections closed after a lost frame
    malformed: int  # invalid relay messages


@dataclass(frozen=True, slots=True)
class DataPlaneStats:
    """Counters since the start, and the state of each link now."""

    sessions: SessionsStats
    listeners: Mapping[str, ListenerStats]  # by channel
    links: Mapping[str, ConnectionStats]  # open links by "node channel", plus the lane unless it is 0
    unknown_kinds: int  # envelopes of a kind that has no handler
    expired: int  # messages dropped because a reply would have missed the deadline
    malformed: int  # CREDITs that could not be read
    unanswerable: int  # replies dropped because the requester cannot be reached
    bulk: AssemblyStats  # incoming large messages
    handler_faults: int  # exceptions in fdn's internal handlers; each is a bug
    flows: Mapping[str, FlowStats]  # congestion control state, keyed like `links`
    overdrawn: int  # messages that were sent without the credit that they need
    relaying: RelayingStats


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
