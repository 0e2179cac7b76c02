"""Fork detection for a replicated log: tells two histories apart by their metadata records. Pure.

After a restore from disk snapshots, consensus hands out versions and epochs a second time, so a log can have two
*histories*. A `LogLeadership` cannot repeat, because it holds the random `boot` of its leader. Each record therefore
lists the latest leaderships under its name.

- A replica stores a record before any batch of that record's leader. So the record says which history the replica's log
  belongs to.
- Only a leader that consensus has named acknowledges a write. So consensus wins once it has named a leader after the
  restore.
- Until then, a node writes its later record back to consensus, and the newest data survives.

A stored record may lack the list, and the list has a limit. Two records may thus prove nothing about each other.
Versions and times then order them, and `LogReplica` compares the batches themselves.
"""

from typing import Final

from msgspec.structs import replace

from fdn.services.log.records import LogLeadership, LogMetadata, LogMetadataHistory

__all__ = (
    "descends",
    "is_fork",
    "last_leadership",
    "new_leaderships",
    "shared_index",
    "with_history",
    "write_back_record",
)

_LEADERSHIPS_MAX: Final = 16
_ROOT: Final = LogLeadership("", 0, 0, 0)  # the first item of a complete list of leaderships


def with_history(
    former: LogMetadata, metadata: LogMetadata, now_ms: int, *, is_declaration: bool = False
) -> LogMetadata:
    """Return `metadata` with the history that it has as the successor of `former`."""
    before = former.history
    now_ms = max(now_ms, before.written_ms + 1)
    leaderships = _leaderships(former)
    named = [it for it in _current(metadata) if it not in leaderships]
    history = LogMetadataHistory(
        leaderships=(*leaderships, *named)[-_LEADERSHIPS_MAX:],
        written_ms=now_ms,
        led_ms=now_ms if named else before.led_ms,
        declared_ms=now_ms if is_declaration else before.declared_ms,
    )
    return replace(metadata, history=history)


def last_leadership(metadata: LogMetadata) -> LogLeadership | None:
    """Return a record's last leadership, which identifies its history; None if the record lists none."""
    return next(reversed(_leaderships(metadata)), None)


def descends(metadata: LogMetadata, former: LogMetadata) -> bool | None:
    """Return whether the history of `metadata` has every leadership of `former`; None if the records cannot show it.

    Suppose that `former` lists the leaderships A, B. The list A, B, C descends from it. The list A, D does not:
    consensus was restored to A, and then named D. A truncated list that begins after the epoch of B gives None.
    """
    listed, last = _leaderships(metadata), last_leadership(former)
    if last is None:
        return None
    if last == _ROOT or last in listed:
        return True
    earlier = {_ROOT, *_leaderships(former)}
    # The absence of `last` proves a fork only if the list goes back far enough to have included it.
    reaches_back = any(it in earlier or (it.uid == last.uid and it.epoch <= last.epoch) for it in listed)
    return False if reaches_back else None


def is_fork(former: LogMetadata, metadata: LogMetadata) -> bool:
    """Return whether the record that replaces `former` belongs to another history."""
    if (is_descendant := descends(metadata, former)) is not None:
        return not is_descendant
    return metadata.version < former.version or (metadata.uid == former.uid and metadata.epoch < former.epoch)


def new_leaderships(former: LogMetadata, metadata: LogMetadata) -> list[LogLeadership]:
    """Return the leaderships of the log of `metadata` that follow the two records' common history, the oldest first."""
    listed, known = _leaderships(metadata), _leaderships(former)
    if common := [position for position, it in enumerate(listed) if it in known]:
        listed = listed[common[-1] + 1 :]
    elif metadata.uid == former.uid and not is_fork(former, metadata):
        listed = tuple(it for it in listed if it.epoch >= former.epoch)
    return [it for it in listed if it.uid == metadata.uid and it != _ROOT]


def shared_index(former: LogMetadata, metadata: LogMetadata) -> int:
    """Return the index up to which the logs of two histories are known to be equal."""
    if metadata.uid != former.uid or set(_leaderships(metadata)).isdisjoint(_leaderships(former)):
        return 0
    # `sealed` is the index at which the epoch before that leadership ended.
    return min((it.sealed for it in new_leaderships(former, metadata) + new_leaderships(metadata, former)), default=0)


def write_back_record(
    stored: LogMetadata, known: LogMetadata, now_ms: int, *, has_replica: bool = False
) -> LogMetadata | None:
    """Return the record to write back if consensus (`stored`) is behind a node (`known`); None if `stored` wins.

    The node must have had `known` before the read of `stored` began. The result ends the epochs of both records. The
    only replica of a log keeps its history, because no other replica could refill it.
    """
    is_only_replica = (
        has_replica and len(known.all_replicas) == 1 and (stored.uid, stored.copies) == (known.uid, known.copies)
    )
    if not (_is_ahead(known, stored) or (is_only_replica and is_fork(known, stored))):
        return None
    if stored.history.declared_ms > known.history.declared_ms:  # an operator has changed it after the restore
        if stored.uid != known.uid:
            return None
        history = replace(known.history, declared_ms=stored.history.declared_ms)
        known = replace(known, policy=stored.policy, apps=stored.apps, history=history)
    version = max(known.version, stored.version) + 1
    epoch = max(known.epoch, stored.epoch) + 1
    metadata = replace(known, version=version, epoch=epoch, leader="", boot=0)
    return with_history(known, metadata, max(now_ms, stored.history.written_ms + 1))


def _is_ahead(known: LogMetadata, stored: LogMetadata) -> bool:
    """Return whether consensus was rolled back behind `known`, and no leader has continued the log since."""
    is_descendant = descends(known, stored)
    if is_descendant is False or not (known.version > stored.version or descends(stored, known) is False):
        return False
    if is_descendant is None:
        return known.history.led_ms >= stored.history.led_ms
    # A leader that has outlived the restore may never have heard of its successors.
    # `committed` is an epoch and an index. Consensus wins if it records a commit beyond a later seal in `known`.
    return known.uid != stored.uid or all(stored.committed[1] <= it.sealed for it in new_leaderships(stored, known))


def _leaderships(metadata: LogMetadata) -> tuple[LogLeadership, ...]:
    """Return a record's leaderships: only the current one if the list was dropped, and `_ROOT` for an unknown log."""
    return (metadata.history.leaderships or _current(metadata)) if metadata.version else (_ROOT,)


def _current(metadata: LogMetadata) -> tuple[LogLeadership, ...]:
    """Return a record's current leadership as a tuple of one; empty while the log has no leader."""
    return (LogLeadership(metadata.uid, metadata.epoch, metadata.boot, metadata.sealed),) if metadata.leader else ()
