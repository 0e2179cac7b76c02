"""Replica placement: chooses the nodes that store a log. Pure: the caller supplies the health of all replicas."""

import hashlib
from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from fdn.services.log.records import StreamRow

__all__ = (
    "COPIES_DEFAULT",
    "CopyHealth",
    "is_majority",
    "ranked",
    "recovered",
    "renamed",
    "switched",
    "wanted_copies",
    "without_lost_half",
)

COPIES_DEFAULT: Final = 3


class CopyHealth(msgspec.Struct, frozen=True):
    """The health of the cluster's stores, as sets of replica names. Only progress depends on it, never safety.

    Attributes:
        up: Replicas on living members.
        fit: Replicas that can take work: up, not suspected, not stalled, not silent, not draining and not full.
        full: Replicas that are up, and whose disk is full or failing.
        lost: Replicas that have been unfit for `streaming.repair_after_s`, or whose node has left or retires.
        retiring: Replicas on nodes that retire. They are unfit and lost.
        damaged: Replicas in `full` whose store has failed a checksum.
        hanging: Replicas in `full` whose disk finishes nothing.
    """

    up: frozenset[str] = frozenset()
    fit: frozenset[str] = frozenset()
    full: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()
    retiring: frozenset[str] = frozenset()
    damaged: frozenset[str] = frozenset()
    hanging: frozenset[str] = frozenset()


def is_majority(some: Collection[str], copies: Collection[str]) -> bool:
    """Return whether `some` includes more than half of `copies`."""
    return 2 * sum(copy in some for copy in copies) > len(copies)


def ranked(name: str, copies: Iterable[str]) -> list[str]:
    """Order replicas by rendezvous hash, which spreads logs and their leaders evenly."""
    return sorted(copies, key=lambda copy: hashlib.blake2b(f"{name} {copy}".encode(), digest_size=8).digest())


def wanted_copies(row: StreamRow, health: CopyHealth) -> tuple[str, ...]:
    """Return the replicas that a log with a leader should have.

    A lost replica stays until another node can replace it, or its own node has a new store. A retiring replica stays
    only if no other replica is fit.
    """
    count = row.policy.copies or COPIES_DEFAULT
    heirs = health.fit.intersection([row.heir])
    if len(row.copies) == count and health.lost.isdisjoint(row.copies) and heirs.issubset(row.copies):
        return row.copies
    preferred = (
        *heirs,
        row.leader,
        *(copy for copy in row.copies if copy in health.fit),
        *(copy for copy in row.copies if copy not in health.lost),
        *(copy for copy in row.moving_to if copy in health.fit),
        *ranked(row.name, health.fit),
        *row.copies,
    )
    wanted = [copy for copy in dict.fromkeys(preferred) if copy not in health.retiring][:count]
    names = {_store_of(copy)[0] for copy in wanted if copy in health.fit} - {""}
    wanted = [copy for copy in wanted if copy not in health.lost or _store_of(copy)[0] not in names]
    if not health.retiring.isdisjoint(row.copies) and not is_majority(health.fit, wanted):
        wanted = [copy for copy in wanted if copy in health.fit]
    return tuple(ranked(row.name, wanted)) or row.copies


def renamed(row: StreamRow, copies: Iterable[str]) -> StreamRow:
    """Return the metadata with the current names of `copies`, and the same version.

    A node that has lost its consensus log gets a new id, which changes the name of its replicas. Its store keeps its
    own id, and all that it has acknowledged.
    """
    present = {_store_of(copy): copy for copy in copies}
    old, new = (
        tuple(dict.fromkeys(present.get(_store_of(copy), copy) for copy in listed))
        for listed in (row.copies, row.moving_to)
    )
    return row if (old, new) == (row.copies, row.moving_to) else msgspec.structs.replace(row, copies=old, moving_to=new)


def recovered(row: StreamRow, up: Collection[str]) -> StreamRow | None:
    """Return the metadata that lists only the surviving replicas, or None if no replica survives."""
    present = renamed(row, up)
    survivors = tuple(copy for copy in present.copies if copy in up)
    if is_majority(survivors, row.copies) and (row.leader or survivors == row.copies) and present is row:
        return row
    # A replica that was still being filled is better than none.
    if not (survivors := survivors or tuple(copy for copy in present.moving_to if copy in up)):
        return None
    return row.changed(epoch=row.epoch + 1, leader="", boot=0, copies=survivors, moving_to=(), committed=(0, 0))


def _store_of(copy: str) -> tuple[str, str]:
    """Return a replica's node name and store id, which both survive a change of the node's id."""
    node, _, store = copy.partition("/")
    return node.rpartition("-")[0], store


def switched(row: StreamRow) -> StreamRow:
    """Return the metadata in which `moving_to` has replaced the replicas. The epoch ends if its leader is dropped."""
    if row.leader in row.moving_to:
        return row.changed(copies=row.moving_to, moving_to=())
    return row.changed(copies=row.moving_to, moving_to=(), epoch=row.epoch + 1, leader="", boot=0)


def without_lost_half(row: StreamRow, me: str, health: CopyHealth) -> StreamRow | None:
    """Return the metadata in which `me` continues alone, if the other of two replicas is gone; otherwise None.

    Each committed batch is on both replicas, so nothing is lost. A log whose policy sets the number of replicas waits
    instead.
    """
    gone = [copy for copy in row.copies if copy in health.lost and copy not in health.up]
    if row.policy.copies or len(row.copies) != 2 or len(gone) != 1 or me not in health.fit.intersection(row.copies):
        return None
    return row.changed(copies=(me,), moving_to=(), epoch=row.epoch + 1, leader="", boot=0)
