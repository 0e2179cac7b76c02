"""Checks whether a change of the live configuration undoes another writer's work, and whether a node runs it."""

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import UNSET

from fdn.errors import Conflict
from fdn.keys.sealed_secrets import unseal
from fdn.services.config.model import StoredRelease
from fdn.services.config.replica import masked_text

__all__ = ("has_applied", "have_one_value", "refuse_overlap")


def refuse_overlap(base: StoredRelease, current: StoredRelease, release: StoredRelease) -> None:
    """Raise `Conflict` if `release` alters a key that has changed between `base` and `current`."""
    for change in release.changes:
        now = current.values.get(change.path)
        if now != base.values.get(change.path) and change.before != change.after:
            how = (
                f"release {now.release} by {now.by.author} set it to {masked_text(change.before)}"
                if now
                else "it is unset"
            )
            raise Conflict(
                f"{change.path} has changed since release {base.number}: {how}",
                hint="edit the current release",
                path=change.path,
            )


def have_one_value(replies: Iterable[Mapping[str, Any]], path: str) -> bool:
    """Return whether the nodes' replies to the operation "local" agree on a path that some node declares."""
    values = [reply[path] for reply in replies if path in reply]
    return bool(values) and values.count(values[0]) == len(values)


def has_applied(release: StoredRelease, rows: Iterable[Mapping[str, Any]], *, is_override: bool) -> bool:
    """Return whether one node's rows of `ConfigTree.describe` show all changes of the fields that it declares."""
    by_path = {row["path"]: row for row in rows}
    for change in release.changes:
        path, _, node = change.path.partition("@")
        row = by_path.get(path)
        if row is not None and node in ("", row["node"]) and not path.startswith("fdn."):
            layer = "override" if is_override else "node" if node else "cluster"
            running = next((it["value"] for it in (row, *row["below"]) if it["layer"] == layer), UNSET)
            if unseal(running) != unseal(change.after):
                return False
    return True
