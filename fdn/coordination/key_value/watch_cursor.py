"""The cursor of a watch, which detects that the cluster was restored from disk snapshots. Pure.

Revisions are reused after such a restore, but the nonce of the leader that wrote a revision is not. Each reply to a
poll has two `nonces`: that of the revision before the poll's `since`, and that of the revision before the reply's
`next`. Within one history, the first nonce of a reply equals the second nonce of the previous reply.

The watcher compares them, so requests carry no nonce.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

__all__ = ("UNREACHED", "is_cursor", "next_cursor", "revision_of", "with_cursor")

UNREACHED: Final = -1  # the nonce of a revision that the cluster has not reached; 0 is an unknown nonce


class _WatchCursor(int):
    """A revision, with the nonce of the revision before it. `min` and `max` keep the nonce."""

    nonce: int


def is_cursor(since: int) -> bool:
    """Return whether a poll from `since` detects a different history."""
    return isinstance(since, _WatchCursor)


def revision_of(since: int) -> int:
    """Return a cursor as the plain number that a request can carry."""
    return int(since) if isinstance(since, _WatchCursor) else since


def next_cursor(since: int, next_revision: int, nonces: Sequence[int]) -> int | None:
    """Return the `since` of the next poll, or None if `since` belongs to a different history than the reply."""
    before, after = nonces
    if isinstance(since, _WatchCursor) and before not in (0, since.nonce):
        return None
    if after <= 0:
        return since if next_revision == since else next_revision
    cursor = _WatchCursor(next_revision)
    cursor.nonce = after
    return cursor


def with_cursor(since: int, reply: Mapping[str, Any]) -> dict[str, Any]:
    """Return a reply of `fdn.kv.watch` with a cursor as its `next`. A different history counts as `compacted`."""
    cursor = next_cursor(since, reply["next"], reply["nonces"])
    return {"changes": [], "next": 0, "compacted": 1} if cursor is None else {**reply, "next": cursor}
