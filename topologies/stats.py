"""Snapshots of the counters of the protocols that every node runs.

The module loads at the first snapshot, because each dataclass would slow a node's start.
"""

from dataclasses import dataclass

__all__ = ("AntiEntropyStats", "PlumtreeStats", "RecordsStats", "RelayStats", "SwimStats", "SwitcherStats")


@dataclass(frozen=True, slots=True)
class SwimStats:
    """Counters since the start, and three sizes."""

    members: int  # alive or suspect members, excluding this node
    suspects: int
    remembered: int  # remembered members that died or left
    probes: int
    probes_failed: int
    indirect_probes: int  # probes repeated through other members
    suspicions: int
    deaths: int
    refutations: int
    claims_ignored: int  # membership claims that were invalid, or over the message or table limit
    health_score: int  # local health: 0 is healthy; higher means missed replies and slower probing
    acks_unexpected: int  # late or unsolicited acknowledgements
    pauses: int  # times when this node itself had not run


@dataclass(frozen=True, slots=True)
class AntiEntropyStats:
    """Current sizes, and counters since the start."""

    entries: int
    total_bytes: int  # bytes of all keys and values
    rounds: int  # rounds that this node started
    parts: int  # subtrees of the Merkle tree that differed
    taken: int  # entries accepted from peers
    given: int  # entries sent to peers
    deferred: int  # requests that exceeded the limit of one reply
    ignored: int  # inputs that were invalid, too large, or over the capacity


@dataclass(frozen=True, slots=True)
class RecordsStats:
    """Sizes, and counters since the start."""

    records: int
    total_bytes: int
    pushed: int
    compared: int  # replica comparisons that this node started
    ignored: int  # records that were too long, invalid, from or about a departed member, or over the limit
    version: tuple[int, int] = (0, 0)  # of our own record


@dataclass(frozen=True, slots=True)
class PlumtreeStats:
    """Current sizes, and counters since the start."""

    neighbours: int
    eager_push_peers: int  # eager peers on the shared tree
    trees: int  # trees that belong to a single root
    missing: int  # messages announced but not yet received
    stored: int
    delivered: int
    duplicates: int
    announced: int  # ids sent in IHave messages
    grafts: int  # Graft messages sent
    prunes: int
    optimisations: int  # times that a tree adopted a shorter path
    missed: int
    ignored: int  # invalid or oversized messages


@dataclass(frozen=True, slots=True)
class RelayStats:
    """Current routes, and counters since the start."""

    in_use: int  # members whose direct route is measured
    relayed: int  # members reached through relays
    changes: int  # route changes
    asked: int  # path requests received
    ignored: int  # replies that were unsolicited or invalid


@dataclass(frozen=True, slots=True)
class SwitcherStats:
    """Counters since the start."""

    epoch: int  # epoch of the last decision
    switches: int  # topology switches on this node
    rolled_back: int  # switches that this node prepared and rolled back
    ignored: int  # messages that were invalid or for a former overlay
