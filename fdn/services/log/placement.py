"""Replica placement: chooses the nodes that store a log. Pure: the caller supplies the health of all replicas.

A replica is named `NODE_ID/STORE_ID`. In a log's metadata, `copies` lists the current replicas, `moving_to` those that
will replace them, and `heir` the replica that should lead next. A record with a higher epoch and no leader starts a
failover.
"""

import hashlib
from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from fdn.services.log.records import LogMetadata

__all__ = (
    "REPLICAS_DEFAULT",
    "ReplicaHealth",
    "is_majority",
    "ranked",
    "wanted_replicas",
    "with_current_names",
    "with_move_finished",
    "with_survivors",
    "without_lost_peer",
)

REPLICAS_DEFAULT: Final = 3


class ReplicaHealth(msgspec.Struct, frozen=True):
    """The health of the cluster's stores, as sets of replica names. Only progress depends on it, never safety.

    Attributes:
        up: Replicas on living members.
        fit: Replicas that can take work: up, not suspected, not stalled, not silent, not draining and not full.
        full: Replicas that are up, and whose disk is full or failing.
        lost: Replicas that have been unfit for `streaming.repair_after_s`, or whose node has left or retires.
        retiring: Replicas on nodes that retire. They are unfit and lost.
        damaged: Replicas in `full` whose store has failed a checksum.
        hanging: Replicas in `full` whose disk finishes nothing.
        outranked: Stores that keep their replicas and get no new one, because other members have better folders.
    """

    up: frozenset[str] = frozenset()
    fit: frozenset[str] = frozenset()
    full: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()
    retiring: frozenset[str] = frozenset()
    damaged: frozenset[str] = frozenset()
    hanging: frozenset[str] = frozenset()
    outranked: frozenset[str] = frozenset()

    @property
    def open(self) -> frozenset[str]:
        """The stores that can take a new replica."""
        return self.fit - self.outranked


def is_majority(subset: Collection[str], replicas: Collection[str]) -> bool:
    """Return whether `subset` includes more than half of `replicas`."""
    return 2 * sum(replica in subset for replica in replicas) > len(replicas)


def ranked(name: str, replicas: Iterable[str]) -> list[str]:
    """Order replicas by rendezvous hash, which spreads logs and their leaders evenly."""
    return sorted(replicas, key=lambda replica: hashlib.blake2b(f"{name} {replica}".encode(), digest_size=8).digest())


def wanted_replicas(metadata: LogMetadata, health: ReplicaHealth) -> tuple[str, ...]:
    """Return the replicas that a log with a leader should have.

    A lost replica stays until another node can replace it, or its own node has a new store. A retiring replica stays
    only if no other replica is fit.
    """
    count = metadata.policy.copies or REPLICAS_DEFAULT
    # The heir, if there is one and it is fit.
    successors = health.fit.intersection([metadata.heir])
    if (
        len(metadata.copies) == count
        and health.lost.isdisjoint(metadata.copies)
        and successors.issubset(metadata.copies)
    ):
        return metadata.copies
    # The candidates, best first. The first `count` distinct ones are chosen.
    preferred = (
        *successors,
        metadata.leader,
        *(replica for replica in metadata.copies if replica in health.fit),
        *(replica for replica in metadata.copies if replica not in health.lost),
        *(replica for replica in metadata.moving_to if replica in health.fit),
        *ranked(metadata.name, health.open),
        *metadata.copies,
    )
    wanted = [replica for replica in dict.fromkeys(preferred) if replica not in health.retiring][:count]
    # Drop a lost replica if its node has a new, fit store among the wanted ones.
    names = {_store_of(replica)[0] for replica in wanted if replica in health.fit} - {""}
    wanted = [replica for replica in wanted if replica not in health.lost or _store_of(replica)[0] not in names]
    # If the fit replicas would be no majority without the retiring one, keep only them.
    if not health.retiring.isdisjoint(metadata.copies) and not is_majority(health.fit, wanted):
        wanted = [replica for replica in wanted if replica in health.fit]
    return tuple(ranked(metadata.name, wanted)) or metadata.copies


def with_current_names(metadata: LogMetadata, replicas: Iterable[str]) -> LogMetadata:
    """Return the metadata with the current names of `replicas`, and the same version.

    A node that has lost its consensus log gets a new id, which changes the name of its replicas. Its store keeps its
    own id, and all that it has acknowledged.
    """
    present = {_store_of(replica): replica for replica in replicas}
    old, new = (
        tuple(dict.fromkeys(present.get(_store_of(replica), replica) for replica in listed))
        for listed in (metadata.copies, metadata.moving_to)
    )
    return (
        metadata
        if (old, new) == (metadata.copies, metadata.moving_to)
        else msgspec.structs.replace(metadata, copies=old, moving_to=new)
    )


def with_survivors(metadata: LogMetadata, up: Collection[str]) -> LogMetadata | None:
    """Return the metadata that lists only the surviving replicas, or None if no replica survives."""
    present = with_current_names(metadata, up)
    survivors = tuple(replica for replica in present.copies if replica in up)
    if (
        is_majority(survivors, metadata.copies)
        and (metadata.leader or survivors == metadata.copies)
        and present is metadata
    ):
        return metadata
    # A replica that was still being filled is better than none.
    if not (survivors := survivors or tuple(replica for replica in present.moving_to if replica in up)):
        return None
    return metadata.next_version(
        # `committed` is cleared, because it would keep a survivor with a shorter log from leading.
        epoch=metadata.epoch + 1,
        leader="",
        boot=0,
        copies=survivors,
        moving_to=(),
        committed=(0, 0),
    )


def _store_of(replica: str) -> tuple[str, str]:
    """Return a replica's node name and store id, which both survive a change of the node's id."""
    node, _, store = replica.partition("/")
    # A node id is the node's name, a hyphen and a suffix.
    return node.rpartition("-")[0], store


def with_move_finished(metadata: LogMetadata) -> LogMetadata:
    """Return the metadata in which `moving_to` has replaced the replicas. The epoch ends if its leader is dropped."""
    if metadata.leader in metadata.moving_to:
        return metadata.next_version(copies=metadata.moving_to, moving_to=())
    return metadata.next_version(copies=metadata.moving_to, moving_to=(), epoch=metadata.epoch + 1, leader="", boot=0)


def without_lost_peer(metadata: LogMetadata, me: str, health: ReplicaHealth) -> LogMetadata | None:
    """Return the metadata in which `me` continues alone, if the other of two replicas is gone; otherwise None.

    Each committed batch is on both replicas, so nothing is lost. A log whose policy sets the number of replicas waits
    instead.
    """
    gone = [replica for replica in metadata.copies if replica in health.lost and replica not in health.up]
    if (
        metadata.policy.copies
        or len(metadata.copies) != 2
        or len(gone) != 1
        or me not in health.fit.intersection(metadata.copies)
    ):
        return None
    return metadata.next_version(copies=(me,), moving_to=(), epoch=metadata.epoch + 1, leader="", boot=0)
