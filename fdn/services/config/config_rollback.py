"""The rollback of the live configuration: which release or trial it undoes, and which values it restores.

A rollback undoes what the operator has seen, so it treats the head as follows:

- The healer's trial is reverted, and does not count as the thing to undo.
- Any other trial is reverted. That is the whole rollback, unless it names a release other than the stable one.
- Otherwise a new release restores the values of the named release, or of the stable release's parent.
- Without a number, a release by another writer between two attempts is a `Conflict`. The exception is the healer's
  release directly on top of the one to undo.
- Without a number, it is also a `Conflict` to undo a rollback.
- Without a number, a rollback with the author and reason of the recent one is a retry, and returns that release.
- Without a number, it is a `Conflict` if an operator's trial has just been reverted.
- Without a number, a release that has a reason is undone together with its retries.
- Without a number, a release of self-tuning is undone like any other. A note names the recent release before it.
- The healer undoes exactly its own release, which `base` names.
- The end of a drift repair does not count as the thing to undo. A repair returns only while the local values differ,
  and stays a repair.
"""

import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from fdn.errors import Conflict, NotFound
from fdn.services.config.model import (
    DISPLACED,
    HEALER,
    ROLLBACK_TO,
    ROLLED_BACK_BY,
    Authorship,
    ConfigHead,
    HeadUpdate,
    StoredRelease,
    changes_between,
    end_trial,
)
from fdn.services.config.release_checks import have_one_value
from fdn.services.config.replica import ConfigReplica
from fdn.services.config.requests import ConfigWrite

__all__ = ("ConfigRollback", "tuner_notes")

_RECENT_S: Final = 3600.0
_IDLE_RELEASES_MAX: Final = 16  # read in the search for the last release that has changed a value


class ConfigRollback:
    """One request for a rollback, through all its attempts to write the head.

    Args:
        read: Fetches a release by its number.
        release: Validates changes on the members, and returns the head's next release with them and with a reason.

    Attributes:
        notes: The last attempt's notes for the operator.
    """

    def __init__(
        self,
        request: ConfigWrite,
        replica: ConfigReplica,
        read: Callable[[int], Awaitable[StoredRelease]],
        release: Callable[[ConfigHead, dict[str, Any], str], Awaitable[StoredRelease]],
    ) -> None:
        self.notes: list[str] = []
        self._request = request
        self._replica = replica
        self._wall = replica.port.wall
        self._read = read
        self._release = release
        self._evidence = f"{ROLLED_BACK_BY}{request.author}: {request.why}".removesuffix(": ")
        # the stable and the newest release number at the first attempt, to notice another writer between attempts
        self._first_seen: tuple[int, int] | None = None

    async def step(self, head: ConfigHead) -> HeadUpdate:
        """Return one attempt's update of the head. Its last release is the rollback's result."""
        request = self._request
        self.notes.clear()
        ended: list[StoredRelease] = []
        if head.trial is not None and head.trial.is_by_healer:
            # in `end_trial`, False reverts the trial, and True promotes it
            if request.release == head.stable.number:
                return end_trial(head, False, self._evidence)
            head, ended = end_trial(head, False, DISPLACED)
        head = replace(await self._as_operator_saw(head), learning=None)
        if request.release is None:
            self.notes.extend(await tuner_notes(head, self._read, self._wall()))
        if head.trial is not None:
            head, ended = end_trial(head, False, self._evidence)
            if request.release in (None, head.stable.number):
                return head, ended
        if request.release is not None:
            number = request.release
        elif request.author == HEALER and request.base == head.stable.number:
            number = head.stable.parent
        elif repeated := await self._earlier_result(head):
            return head, [*ended, repeated]
        else:
            number = (await self._release_to_undo(head)).parent
        changes, repairs = await self._changes_back(head.stable, number)
        release = await self._release(head, changes, f"{ROLLBACK_TO}{number}: {request.why}".removesuffix(": "))
        restored = {key: replace(release.values[key], by=by) for key, by in repairs.items()}
        release = replace(release, values=release.values | restored)
        return replace(head, last=release.number, stable=release), [*ended, release]

    async def _as_operator_saw(self, head: ConfigHead) -> ConfigHead:
        """Return the head to roll back. Raise `Conflict` if another writer has changed it, unless the healer did."""
        request = self._request
        newest = (head.trial.release if head.trial else head.stable).number
        first_seen = self._first_seen = self._first_seen or (head.stable.number, newest)
        is_overtaken = request.release is None and first_seen != (head.stable.number, newest)
        # The healer has just released on top of the release to undo. Undo that release, and not the healer's.
        if is_overtaken and head.stable.by.author == HEALER and head.stable.parent == first_seen[1]:
            head = replace(head, stable=await self._read(head.stable.parent))
        elif request.release is not None and request.base not in (None, head.last, newest):
            raise Conflict(f"the configuration has changed since release {request.base}", hint="look at the releases")
        elif is_overtaken or request.base not in (None, head.last, newest):
            raise Conflict("the configuration has just changed", hint="name the release to return to")
        if not head.last:
            raise NotFound("there is no release to undo")
        return head

    async def _earlier_result(self, head: ConfigHead) -> StoredRelease | None:
        """Return the result of the recent rollback that this one repeats, or None."""
        request = self._request
        if reverted := _just_reverted(head, self._wall()):
            trial = await self._read(reverted)
            if not request.why or trial.evidence != self._evidence:
                raise _already_reverted(trial, head.stable)
            self.notes.append(_retry_note(head.stable))
            return trial
        last = await self._last_change(head)
        if not _is_retried_rollback(last, request.author, request.why, self._wall()):
            return None
        self.notes.append(_retry_note(last))
        return last

    async def _release_to_undo(self, head: ConfigHead) -> StoredRelease:
        last = await self._last_change(head)
        _refuse_second_rollback(last)
        undone = await self._first_attempt(last)
        self.notes.extend(await self._undo_notes(undone))
        return undone

    async def _last_change(self, head: ConfigHead) -> StoredRelease:
        """Return the newest stable release that is not the end of a drift repair."""
        last = head.stable
        while last.by.is_drift_end:
            last = await self._read(last.parent)
        return last

    async def _first_attempt(self, release: StoredRelease) -> StoredRelease:
        """Return the release that `release` retries, if the history still has its parent. Otherwise `release`."""
        first = release
        try:
            parent = await self._read(first.parent)
            while not first.changes_values and _is_retried_release(first, parent):
                first, parent = parent, await self._read(parent.parent)
        except NotFound:
            return release
        return first

    async def _undo_notes(self, undone: StoredRelease) -> list[str]:
        """Return the notes for a rollback without a number that may miss its author's intent."""
        if undone.changes_values:
            return []
        effective = undone
        with contextlib.suppress(NotFound):  # the history ends
            for _ in range(_IDLE_RELEASES_MAX):
                if effective.changes_values or not effective.parent:
                    break
                effective = await self._read(effective.parent)
        hint = "`fdn config history` shows the release to return to"
        if effective.changes_values:
            hint = f"to undo release {effective.number}, run `fdn config rollback {effective.parent}`"
        return [f"release {undone.number} has changed no value, so its rollback changes none; {hint}"]

    async def _changes_back(self, stable: StoredRelease, number: int) -> tuple[dict[str, Any], dict[str, Authorship]]:
        """Return the changes from the stable release to an earlier one, and the authorship of each restored repair."""
        try:
            target = await self._read(number)
        except NotFound:
            if number != stable.parent:
                raise
            # A restored store can lack the parent of a release that a node has kept.
            return {it.path: it.before for it in stable.changes if it.before != it.after}, {}
        if target.state != "stable":
            raise Conflict(f"release {number} has not passed its trial", hint="name a stable release")
        values = dict(target.values)
        changed = [it.path for it in changes_between(stable.values, values) if it.path in values]
        repairs = {key: values[key].by for key in changed if values[key].by.is_drift_repair}
        if repairs:
            replies, _ = await self._replica.request_members("local", unset=tuple(repairs))
            for key in [it for it in repairs if have_one_value(replies.values(), it)]:
                del repairs[key], values[key]
        return {it.path: it.after for it in changes_between(stable.values, values)}, repairs


def _retry_note(stable: StoredRelease) -> str:
    hint = f"; to undo release {stable.number}, run `fdn config rollback {stable.parent}`" if stable.number else ""
    return f"this rollback repeats the last one with its reason, so nothing has changed{hint}"


def _refuse_second_rollback(stable: StoredRelease) -> None:
    """Raise `Conflict` if the stable release is a rollback, or the healer has taken another release back with it."""
    if stable.is_rollback or (stable.by.author == HEALER and not stable.by.is_drift_repair):
        raise Conflict(
            f"release {stable.number} is a rollback that {stable.by.author} has made",
            hint=f"nothing has changed; to undo that rollback, run `fdn config rollback {stable.parent}`",
        )


def _already_reverted(trial: StoredRelease, stable: StoredRelease) -> Conflict:
    """Return the error for a rollback without a number that follows the revert of a trial."""
    hint = f"to undo release {stable.number} too, run `fdn config rollback {stable.parent}`"
    return Conflict(
        f"the trial of release {trial.number} is already reverted",
        hint=f"nothing has changed; {hint}" if stable.number else "nothing has changed",
    )


def _is_retried_release(release: StoredRelease, parent: StoredRelease) -> bool:
    """Return whether a release repeats its recent parent, with equal values, author and reason.

    A release without a reason is no retry: a program may try the current value, and then undo only that.
    """
    mine, theirs = ((it.by.author, it.by.why, [(c.path, c.after) for c in it.changes]) for it in (release, parent))
    return mine == theirs and bool(release.by.why) and release.by.at - parent.by.at < _RECENT_S


def _is_retried_rollback(stable: StoredRelease, author: str, why: str, wall: float) -> bool:
    """Return whether the stable release is a recent rollback with this author and this reason, which is not empty."""
    by = stable.by
    reason = by.why.removeprefix(ROLLBACK_TO).partition(": ")[2]
    return stable.is_rollback and bool(why) and (by.author, reason) == (author, why) and wall - by.at < _RECENT_S


def _just_reverted(head: ConfigHead, wall: float) -> int:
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
