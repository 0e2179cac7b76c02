"""Chooses the partitions' first replicas, and balances their leaders. Pure: the caller supplies metadata and health."""

import collections
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from fdn.services.log.placement import REPLICAS_DEFAULT, ReplicaHealth, is_majority
from fdn.services.log.records import LogMetadata, StreamPolicy, node_of

__all__ = ("adjusted_health", "has_lost_volatile_majority", "initial_metadata", "is_volatile", "next_leader_transfer")


def is_volatile(replica: str) -> bool:
    """Return whether a member of 0.6.0 holds a replica in memory. The id of any other store is hexadecimal."""
    return replica.partition("/")[2].startswith("m")


def initial_metadata(former: LogMetadata, uid: str, stores: Collection[str], replica_count: int) -> LogMetadata:
    """Return the metadata of a new, empty partition. Leaders are assigned to the stores round-robin."""
    ring, first = sorted(stores), int(former.name)
    chosen = tuple(
        ring[(first + step) % len(ring)] for step in range(min(len(ring), replica_count or REPLICAS_DEFAULT))
    )
    policy = StreamPolicy(copies=replica_count)
    return LogMetadata(former.name, uid, former.version + 1, policy, former.epoch + 1, copies=chosen, heir=chosen[0])


def adjusted_health(health: ReplicaHealth, records: Sequence[LogMetadata], dead: Collection[str]) -> ReplicaHealth:
    """Return the health for partitions, given the ids of the dead nodes.

    A store in memory retires at once. A dead replica is lost at once if it cannot return. So is one of only two
    replicas, because nothing commits while it is listed.
    """
    listed = {replica for metadata in records for replica in metadata.copies}
    in_pairs = {replica for metadata in records if len(metadata.copies) == 2 for replica in metadata.copies}
    gone = {replica for replica in listed if node_of(replica) in dead and (replica in in_pairs or is_volatile(replica))}
    volatile = frozenset(filter(is_volatile, health.up))
    return replace(
        health, fit=health.fit - volatile, lost=health.lost | gone | volatile, retiring=health.retiring | volatile
    )


def has_lost_volatile_majority(metadata: LogMetadata, dead: Collection[str]) -> bool:
    """Return whether a partition in memory has a living replica, but has lost its majority for good."""
    living = [replica for replica in metadata.copies if node_of(replica) not in dead]
    return bool(living) and all(map(is_volatile, metadata.copies)) and not is_majority(living, metadata.copies)


def next_leader_transfer(records: Sequence[LogMetadata], stores: Collection[str]) -> tuple[LogMetadata, str] | None:
    """Return a partition of the busiest leader, and the store that should lead it. One partition moves at a time."""
    if not stores or any(metadata.heir or metadata.moving_to or not metadata.leader for metadata in records):
        return None
    loads = collections.Counter(metadata.leader for metadata in records)
    busiest = max(loads, key=lambda store: (loads[store], store))
    moves = [(metadata, store) for metadata in records if metadata.leader == busiest for store in sorted(stores)]
    metadata, successor = min(moves, key=lambda move: (loads[move[1]], move[1] not in move[0].copies))
    return (metadata, successor) if loads[busiest] - loads[successor] > 1 else None
