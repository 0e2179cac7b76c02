"""Chooses the partitions' first replicas, and balances their leaders. Pure: the caller supplies metadata and health."""

import collections
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from fdn.services.log.placement import COPIES_DEFAULT, CopyHealth, is_majority
from fdn.services.log.records import StreamPolicy, StreamRow, node_of
from fdn.services.partitions.store import is_volatile

__all__ = ("adjusted_health", "first_row", "is_wrecked", "next_hand_over")


def first_row(former: StreamRow, uid: str, stores: Collection[str], copies: int) -> StreamRow:
    """Return the metadata of a new, empty partition. Leaders are assigned to the stores round-robin."""
    ring, first = sorted(stores), int(former.name)
    chosen = tuple(ring[(first + step) % len(ring)] for step in range(min(len(ring), copies or COPIES_DEFAULT)))
    policy = StreamPolicy(copies=copies)
    return StreamRow(former.name, uid, former.version + 1, policy, former.epoch + 1, copies=chosen, heir=chosen[0])


def adjusted_health(
    health: CopyHealth, rows: Sequence[StreamRow], dead: Collection[str], visitors: Collection[str] = ()
) -> CopyHealth:
    """Return the health for partitions, given the ids of the dead nodes and of the visitors.

    A store in memory retires as soon as a disk can replace it. A visitor's store takes no replica, and retires as soon
    as any store can replace it. A dead replica is lost at once if it cannot return. So is one of only two replicas,
    because nothing commits while it is listed.
    """
    listed = {copy for row in rows for copy in row.copies}
    in_pairs = {copy for row in rows if len(row.copies) == 2 for copy in row.copies}
    gone = {copy for copy in listed if node_of(copy) in dead and (copy in in_pairs or is_volatile(copy))}
    has_disks = not all(map(is_volatile, health.fit | listed))
    replaced = frozenset(filter(is_volatile, health.up)) if has_disks else frozenset()
    visiting = frozenset(copy for copy in health.up if node_of(copy) in visitors)
    fit = health.fit - replaced - visiting
    if fit:
        replaced |= visiting
    return replace(health, fit=fit, lost=health.lost | gone | replaced, retiring=health.retiring | replaced)


def is_wrecked(row: StreamRow, dead: Collection[str]) -> bool:
    """Return whether a partition in memory has lost its majority, which no restart can bring back."""
    living = [copy for copy in row.copies if node_of(copy) not in dead]
    return bool(row.uid) and all(map(is_volatile, row.copies)) and not is_majority(living, row.copies)


def next_hand_over(rows: Sequence[StreamRow], stores: Collection[str]) -> tuple[StreamRow, str] | None:
    """Return a partition of the busiest leader, and the store that should lead it. One partition moves at a time."""
    if not stores or any(row.heir or row.moving_to or not row.leader for row in rows):
        return None
    loads = collections.Counter(row.leader for row in rows)
    busiest = max(loads, key=lambda store: (loads[store], store))
    moves = [(row, store) for row in rows if row.leader == busiest for store in sorted(stores)]
    row, heir = min(moves, key=lambda move: (loads[move[1]], move[1] not in move[0].copies))
    return (row, heir) if loads[busiest] - loads[heir] > 1 else None
