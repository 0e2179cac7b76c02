"""Three-way merge of the edits that nodes made without a majority. Pure.

A path that is declared `eventual` stays writable on the minority side of a network partition. Each such write is an
`EventualEdit`, which is merged into a release once a majority is reachable. The merge is deterministic, so all nodes
compute the same result. As in git, `ours` is the cluster's value, and `theirs` is the edit's value.
"""

from collections.abc import Sequence
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from fdn.keys.sealed_secrets import is_sealed, seal, unseal
from fdn.services.config.model import (
    AssignedValue,
    Authorship,
    ConfigHead,
    EventualEdit,
    MergeConflict,
    StoredRelease,
    changes_between,
    value_at,
)

__all__ = ("merge", "merge_edits")

# Node incarnations that `ConfigHead.merged` remembers. An edit from a forgotten one would be merged and logged twice.
_BOOTS_MAX: Final = 256


def merge(base: Any, ours: Any, theirs: Any, policy: str, our: Authorship, their: Authorship) -> Any:
    """Return the value that survives two concurrent changes of `base`.

    `latest` takes the later change. `majority` takes the change that reached more nodes, then the later one.
    `structural` merges maps key by key, and takes the later change where both sides changed one key.
    """
    if policy == "structural":
        if is_sealed(ours) and is_sealed(theirs):
            return seal(merge(unseal(base), unseal(ours), unseal(theirs), policy, our, their))
        if base in (ours, theirs):
            return theirs if ours == base else ours
        if all(isinstance(it, dict) and not is_sealed(it) for it in (ours, theirs)):
            old = base if isinstance(base, dict) else {}
            merged = {
                key: merge(old.get(key, UNSET), ours.get(key, UNSET), theirs.get(key, UNSET), policy, our, their)
                for key in sorted({*ours, *theirs})
            }
            return {key: value for key, value in merged.items() if value is not UNSET}
    if policy == "majority" and our.reached != their.reached:
        return ours if our.reached > their.reached else theirs
    return ours if our.at > their.at else theirs


def merge_edits(head: ConfigHead, edits: Sequence[EventualEdit]) -> ConfigHead:
    """Return a head with a new stable release that includes `edits`, and lists each conflict."""
    stable, number = head.stable, head.last + 1
    values, merged, conflicts = dict(stable.values), dict(head.merged), []
    for edit in edits:
        key, base, theirs = edit.change.path, edit.change.before, edit.change.after
        ours, kept = value_at(values, key), theirs
        if ours not in (base, theirs):
            our = values[key].by if key in values else stable.by
            # `below` is the value of the local layers, which is the base if the key had no released value
            kept = merge(edit.below if base is UNSET else base, ours, theirs, edit.policy, our, edit.by)
            conflicts.append(MergeConflict(key, edit.policy, ours, theirs, kept))
        if kept is UNSET:
            values.pop(key, None)
        elif kept != ours:
            values[key] = AssignedValue(kept, number, edit.by)
        # `boot` is the editing node's incarnation. The `pop` moves it to the end, so the oldest are forgotten first.
        merged[edit.boot] = max(edit.sequence, merged.pop(edit.boot, 0))
    last = edits[-1].by
    by = replace(last, why=f"merge {len(edits)} cut-off edit(s): {last.why}", at=max(last.at, stable.by.at))
    by = replace(by, never_take_back=any(it.by.never_take_back for it in edits))
    release = StoredRelease(number, stable.number, by, values, changes_between(stable.values, values), tuple(conflicts))
    return replace(head, last=number, stable=release, merged=dict(list(merged.items())[-_BOOTS_MAX:]))
