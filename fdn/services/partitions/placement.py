"""Chooses the partitions' first replicas, and balances their leaders. Pure: the caller supplies metadata and health."""

import collections
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from fdn.services.log.placement import REPLICAS_DEFAULT, ReplicaHealth, is_majority
from fdn.services.log.records import LogMetadata, StreamPolicy, node_of
from fdn.services.partitions.store import is_volatile

__all__ = (
    "adjusted_health",
    "has_lost_volatile_majority",
    "initial_metadata",
    "next_leader_transfer",
    "stranded_replicas",
)


def initial_metadata(former: LogMetadata, uid: str, stores: Collection[str], replica_count: int) -> LogMetadata:
    """Return the metadata of a new, empty partition. Leaders are assigned to the stores round-robin."""
    ring, first = sorted(stores), int(former.name)
    chosen = tuple(
        ring[(first + step) % len(ring)] for step in range(min(len(ring), replica_count or REPLICAS_DEFAULT))
    )
    policy = StreamPolicy(copies=replica_count)
    return LogMetadata(former.name, uid, former.version + 1, policy, former.epoch + 1, copies=chosen, heir=chosen[0])


def adjusted_health(
    health: ReplicaHealth,
    records: Sequence[LogMetadata],
    dead: Collection[str],
    visitors: Collection[str] = (),
    draining: Collection[str] = (),
) -> ReplicaHealth:
    """Return the health for partitions, given the ids of the dead nodes, the visitors and the draining nodes.

    A store in memory retires as soon as a disk can replace it. A visitor's store takes no replica, and retires as soon
    as any store can replace it. A dead replica is lost at once if it cannot return. So is one of only two replicas,
    because nothing commits while it is listed. The `stranded_replicas` retire too.
    """
    listed = {replica for metadata in records for replica in metadata.copies}
    in_pairs = {replica for metadata in records if len(metadata.copies) == 2 for replica in metadata.copies}
    gone = {replica for replica in listed if node_of(replica) in dead and (replica in in_pairs or is_volatile(replica))}
    has_disks = not all(map(is_volatile, health.fit | listed))
    replaced = frozenset(filter(is_volatile, health.up)) if has_disks else frozenset()
    visiting = frozenset(replica for replica in health.up if node_of(replica) in visitors)
    fit = health.fit - replaced - visiting
    if fit:
        replaced |= visiting | stranded_replicas(records, dead, draining)
    return replace(health, fit=fit, lost=health.lost | gone | replaced, retiring=health.retiring | replaced)


def stranded_replicas(records: Sequence[LogMetadata], dead: Collection[str], draining: Collection[str]) -> set[str]:
    """Return the draining replicas of each partition in memory whose other replicas are all dead or draining."""
    return {
        replica
        for metadata in records
        if all(is_volatile(it) and (node_of(it) in dead or node_of(it) in draining) for it in metadata.copies)
        for replica in metadata.copies
        if node_of(replica) in draining
    }


def has_lost_volatile_majority(metadata: LogMetadata, dead: Collection[str]) -> bool:
    """Return whether a partition in memory has lost its majority, which no restart can bring back."""
    living = [replica for replica in metadata.copies if node_of(replica) not in dead]
    return bool(metadata.uid) and all(map(is_volatile, metadata.copies)) and not is_majority(living, metadata.copies)


def next_leader_transfer(records: Sequence[LogMetadata], stores: Collection[str]) -> tuple[LogMetadata, str] | None:
    """Return a partition of the busiest leader, and the store that should lead it. One partition moves at a time."""
    if not stores or any(metadata.heir or metadata.moving_to or not metadata.leader for metadata in records):
        return None
    loads = collections.Counter(metadata.leader for metadata in records)
    busiest = max(loads, key=lambda store: (loads[store], store))
    moves = [(metadata, store) for metadata in records if metadata.leader == busiest for store in sorted(stores)]
    metadata, successor = min(moves, key=lambda move: (loads[move[1]], move[1] not in move[0].copies))
    return (metadata, successor) if loads[busiest] - loads[successor] > 1 else None
