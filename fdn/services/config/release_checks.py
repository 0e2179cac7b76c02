"""Checks whether a change of the live configuration undoes another writer's work, and whether a node runs it."""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final

from msgspec import UNSET

from fdn.errors import Conflict, NotFound
from fdn.keys.sealed_secrets import unseal
from fdn.services.config.model import HEALER, ROLLBACK_TO, ConfigHead, StoredRelease
from fdn.services.config.replica import masked_text

__all__ = (
    "already_reverted",
    "has_applied",
    "have_one_value",
    "is_retried_release",
    "is_retried_rollback",
    "just_reverted",
    "refuse_overlap",
    "refuse_second_rollback",
    "tuner_notes",
)

_RECENT_S: Final = 3600.0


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


def refuse_second_rollback(stable: StoredRelease) -> None:
    """Raise `Conflict` if the stable release is a rollback, or the healer has taken another release back with it."""
    if stable.is_rollback or (stable.by.author == HEALER and not stable.by.is_drift_repair):
        raise Conflict(
            f"release {stable.number} is a rollback that {stable.by.author} has made",
            hint=f"nothing has changed; to undo that rollback, run `fdn config rollback {stable.parent}`",
        )


def already_reverted(trial: StoredRelease, stable: StoredRelease) -> Conflict:
    """Return the error for a rollback without a number that follows the revert of a trial."""
    hint = f"to undo release {stable.number} too, run `fdn config rollback {stable.parent}`"
    return Conflict(
        f"the trial of release {trial.number} is already reverted",
        hint=f"nothing has changed; {hint}" if stable.number else "nothing has changed",
    )


def is_retried_release(release: StoredRelease, parent: StoredRelease) -> bool:
    """Return whether a release repeats its recent parent, with equal values, author and reason.

    A release without a reason is no retry: a program may try the current value, and then undo only that.
    """
    mine, theirs = ((it.by.author, it.by.why, [(c.path, c.after) for c in it.changes]) for it in (release, parent))
    return mine == theirs and bool(release.by.why) and release.by.at - parent.by.at < _RECENT_S


def is_retried_rollback(stable: StoredRelease, author: str, why: str, wall: float) -> bool:
    """Return whether the stable release is a recent rollback with this author and this reason, which is not empty."""
    by = stable.by
    reason = by.why.removeprefix(ROLLBACK_TO).partition(": ")[2]
    return stable.is_rollback and bool(why) and (by.author, reason) == (author, why) and wall - by.at < _RECENT_S


def just_reverted(head: ConfigHead, wall: float) -> int:
    """Return the number of an operator's trial that was reverted recently, with no write since. Otherwise 0."""
    trial, stable = (0, 0) if head.reverted is UNSET else head.reverted
    written_at = head.version / 1000  # the wall time of the last write, in ms; any later write clears `reverted`
    return trial if stable == head.stable.number and wall - written_at < _RECENT_S else 0


async def tuner_notes(head: ConfigHead, read: Callable[[int], Awaitable[StoredRelease]], wall: float) -> list[str]:
    """Return a note if self-tuning gives a rollback without a number two readings. `read` fetches a release.

    The operator may mean the recent release that only self-tuning has followed, so the note names that release.
    """
    newest = head.trial.release if head.trial else head.stable
    if not newest.is_by_tuner:
        return [] if head.trial else await _reverted_tuner_notes(head, read, wall)
    hint = "`fdn config history` shows the other releases"
    earlier = head.stable
    with contextlib.suppress(NotFound):  # the history ends
        while (earlier.is_by_tuner or earlier.by.is_drift_end) and wall - earlier.by.at < _RECENT_S:
            earlier = await read(earlier.parent)
        if earlier.number and wall - earlier.by.at < _RECENT_S:
            hint = f"to undo release {earlier.number}, run `fdn config rollback {earlier.parent}`"
    return [f"only release {newest.number} is undone, which self-tuning has made; {hint}"]


async def _reverted_tuner_notes(
    head: ConfigHead, read: Callable[[int], Awaitable[StoredRelease]], wall: float
) -> list[str]:
    """Return a note if the operator may mean a recent trial of self-tuning that fdn has already reverted."""
    stable = head.stable.number
    with contextlib.suppress(NotFound):  # the history ends
        if 0 < stable < head.last:
            trial = await read(head.last)
            if trial.is_by_tuner and not trial.is_rolled_back and wall - trial.by.at < _RECENT_S:
                hint = f"to restore it, run `fdn config rollback {stable}`"
                return [f"the trial of self-tuning was already reverted, so release {stable} is undone; {hint}"]
    return []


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
