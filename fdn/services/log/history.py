"""Fork detection for a replicated log: tells two histories apart by their metadata records. Pure.

After a restore from disk snapshots, consensus hands out versions and epochs a second time, so a log can have two
*histories*. A `LogLeadership` cannot repeat, because it holds the random `boot` of its leader. Each record therefore
lists the latest leaderships under its name.

- A replica stores a record before any batch of that record's leader. So the record says which history the replica's log
  belongs to.
- Only a leader that consensus has named acknowledges a write. So consensus wins once it has named a leader after the
  restore.
- Until then, a node writes its later record back to consensus, and the newest data survives.

An earlier release drops the list when it changes a record, and the list has a limit. Two records may thus prove nothing
about each other. Versions and times then order them, and `StreamCopy` compares the batches themselves.
"""

from typing import Final

from msgspec.structs import replace

from fdn.services.log.records import LogLeadership, RowHistory, StreamRow

__all__ = ("descends", "is_fork", "last_leadership", "new_leaderships", "recorded", "reinstated", "shared_index")

_LEADERSHIPS_MAX: Final = 16
_ROOT: Final = LogLeadership("", 0, 0, 0)  # the first item of a complete list of leaderships


def recorded(former: StreamRow, row: StreamRow, now_ms: int, *, is_declaration: bool = False) -> StreamRow:
    """Return `row` with the history that it has as the successor of `former`."""
    before = former.history
    now_ms = max(now_ms, before.written_ms + 1)
    leaderships = _leaderships(former)
    named = [it for it in _current(row) if it not in leaderships]
    history = RowHistory(
        leaderships=(*leaderships, *named)[-_LEADERSHIPS_MAX:],
        written_ms=now_ms,
        led_ms=now_ms if named else before.led_ms,
        declared_ms=now_ms if is_declaration else before.declared_ms,
    )
    return replace(row, history=history)


def last_leadership(row: StreamRow) -> LogLeadership | None:
    """Return a record's last leadership, which identifies its history; None if an earlier release has dropped it."""
    return next(reversed(_leaderships(row)), None)


def descends(row: StreamRow, former: StreamRow) -> bool | None:
    """Return whether the history of `row` has every leadership of `former`; None if the records cannot show it."""
    listed, last = _leaderships(row), last_leadership(former)
    if last is None:
        return None
    if last == _ROOT or last in listed:
        return True
    earlier = {_ROOT, *_leaderships(former)}
    reaches_back = any(it in earlier or (it.uid == last.uid and it.epoch <= last.epoch) for it in listed)
    return False if reaches_back else None


def is_fork(former: StreamRow, row: StreamRow) -> bool:
    """Return whether the record that replaces `former` belongs to another history."""
    if (is_descendant := descends(row, former)) is not None:
        return not is_descendant
    return row.version < former.version or (row.uid == former.uid and row.epoch < former.epoch)


def new_leaderships(former: StreamRow, row: StreamRow) -> list[LogLeadership]:
    """Return the leaderships of the log of `row` that follow the two records' common history, the oldest first."""
    listed, known = _leaderships(row), _leaderships(former)
    if common := [place for place, it in enumerate(listed) if it in known]:
        listed = listed[common[-1] + 1 :]
    elif row.uid == former.uid and not is_fork(former, row):
        listed = tuple(it for it in listed if it.epoch >= former.epoch)
    return [it for it in listed if it.uid == row.uid and it != _ROOT]


def shared_index(former: StreamRow, row: StreamRow) -> int:
    """Return the index up to which the logs of two histories are known to be equal."""
    if row.uid != former.uid or set(_leaderships(row)).isdisjoint(_leaderships(former)):
        return 0
    return min((it.sealed for it in new_leaderships(former, row) + new_leaderships(row, former)), default=0)


def reinstated(stored: StreamRow, known: StreamRow, now_ms: int, *, has_copy: bool = False) -> StreamRow | None:
    """Return the record to write back if consensus (`stored`) is behind a node (`known`); None if `stored` wins.

    The node must have had `known` before the read of `stored` began. The result ends the epochs of both records. The
    only replica of a log keeps its history, because no other replica could refill it.
    """
    is_only_copy = has_copy and len(known.holders) == 1 and (stored.uid, stored.copies) == (known.uid, known.copies)
    if not (_is_ahead(known, stored) or (is_only_copy and is_fork(known, stored))):
        return None
    if stored.history.declared_ms > known.history.declared_ms:  # an operator has changed it after the restore
        if stored.uid != known.uid:
            return None
        history = replace(known.history, declared_ms=stored.history.declared_ms)
        known = replace(known, policy=stored.policy, apps=stored.apps, history=history)
    version = max(known.version, stored.version) + 1
    epoch = max(known.epoch, stored.epoch) + 1
    row = replace(known, version=version, epoch=epoch, leader="", boot=0)
    return recorded(known, row, max(now_ms, stored.history.written_ms + 1))


def _is_ahead(known: StreamRow, stored: StreamRow) -> bool:
    """Return whether consensus was rolled back behind `known`, and no leader has continued the log since."""
    is_descendant = descends(known, stored)
    if is_descendant is False or not (known.version > stored.version or descends(stored, known) is False):
        return False
    if is_descendant is None:
        return known.history.led_ms >= stored.history.led_ms
    # A leader that has outlived the restore may never have heard of its successors.
    return known.uid != stored.uid or all(stored.committed[1] <= it.sealed for it in new_leaderships(stored, known))


def _leaderships(row: StreamRow) -> tuple[LogLeadership, ...]:
    return (row.history.leaderships or _current(row)) if row.version else (_ROOT,)


def _current(row: StreamRow) -> tuple[LogLeadership, ...]:
    return (LogLeadership(row.uid, row.epoch, row.boot, row.sealed),) if row.leader else ()
