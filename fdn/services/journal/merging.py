"""Merges the journals of several nodes, so that one change is one entry. Pure."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from fdn.runtime.diagnostics.journal import JournalEntry

__all__ = ("merge_journals",)

_SAME_CHANGE_S: Final = 600.0  # covers slow gossip and wall clocks that disagree


def merge_journals(journals: Mapping[str, Iterable[JournalEntry]]) -> list[dict[str, Any]]:
    """Return the changes in hybrid logical clock order, each with the nodes that recorded it in `seen_by`.

    Entries of different nodes are one change if their kind, subject and key are equal and their times are close. A key
    that one node has recorded twice stands for two changes.
    """
    merged: list[dict[str, Any]] = []
    latest: dict[tuple[str, str, str], dict[str, Any]] = {}
    pairs = [(node, entry) for node, entries in journals.items() for entry in entries]
    for node, entry in sorted(pairs, key=lambda pair: (pair[1].hlc, pair[0])):
        change = latest.get((entry.kind, entry.subject, entry.key)) if entry.key else None
        if change is None or node in change["seen_by"] or abs(entry.at - change["at"]) > _SAME_CHANGE_S:
            change = {"id": f"{entry.hlc:016x}-{node}", **msgspec.structs.asdict(entry), "node": node, "seen_by": set()}
            latest[entry.kind, entry.subject, change.pop("key")] = change
            merged.append(change)
        change["seen_by"].add(node)
        change["cause"] = change["cause"] or entry.cause
        if entry.actor and (not change["actor"] or (change["actor"] in journals and entry.actor not in journals)):
            change["actor"] = entry.actor  # a node that forwards a request knows its real caller
    return [change | {"seen_by": sorted(change["seen_by"])} for change in merged]
