"""Detects the problems of job queues and locks on the Raft leader: backlogs, failed items and long holds. Pure."""

import shlex
from collections.abc import Iterator
from typing import Any, Final

from fdn.consensus.claims import ClaimKind, ClaimQueue
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import Machine
from fdn.coordination.job_queue.failed_items import failed_queue
from fdn.coordination.locks.claim_ages import ClaimAges
from fdn.problems import Problem
from fdn.runtime.parts.trends import Backlog, counted, rough_duration

__all__ = ("ClaimWatch",)

_LATE_S: Final = 30.0
_STUCK_S: Final = 600.0
_NEW_S: Final = 60.0  # a failed item counts as new for this time
_FAILED: Final = failed_queue("")


class ClaimWatch:
    """Samples the wait queues during one term of leadership.

    Args:
        hold_warn_s: Seconds from which a hold is unusually long; 0 for never.
        began: When this node began to apply the log. An item from before then has no known age.
    """

    def __init__(self, hold_warn_s: float, began: float) -> None:
        self._hold_warn_s = hold_warn_s
        self._began = began
        self._sampled_at: float | None = None
        self._queues: dict[str, Backlog] = {}

    def problems(self, machine: Machine, ages: ClaimAges, now: float) -> Iterator[Problem]:
        """Take a sample of each job queue, and yield the problems of queues and locks."""
        known, self._queues, before, self._sampled_at = self._queues, {}, self._sampled_at, now
        for line in (each for each in machine.lines if not each.name.startswith("fdn.")):
            if line.kind is ClaimKind.QUEUE and line.items:
                sizes = self._queues[line.name] = known.get(line.name) or Backlog()
                if before is not None and not sizes.times:  # the queue was empty
                    sizes.add(before, 0)
                sizes.add(now, len(line.items))
                oldest_s = ages.oldest_item_s(line, now)
                if line.name.endswith(_FAILED):
                    yield from _failed(line, sizes, is_all_new=oldest_s < min(_NEW_S, now - self._began - _LATE_S))
                else:
                    yield from _backlog(line, sizes, oldest_s)
            elif _is_exclusive(line) and 0 < self._hold_warn_s <= (held_s := ages.held_s(line, now)):
                session = machine.sessions.get(LogIndex(line.holders[0].session))
                yield self._held(line, held_s, session.owner if session else "")

    def _held(self, line: ClaimQueue, held_s: float, owner: str) -> Problem:
        limit = f"consensus.hold_warn_s is {rough_duration(self._hold_warn_s)}"
        return Problem(
            kind="lock_held",
            subject=line.name if line.kind is ClaimKind.LOCK else f"{line.kind}/{line.name}",
            sentence=f"{line.kind} {line.name} has been held for {rough_duration(held_s)}",
            reason=f"{owner or 'a client'} holds it, with {counted(len(line.waiting), 'waiter')} behind it; {limit}",
            look=f"fdn {line.kind} ls",
            numbers={"held_s": round(held_s, 1), "waiters": len(line.waiting)},
        )


def _is_exclusive(line: ClaimQueue) -> bool:
    """Return whether a long hold is a problem: it is for a lock, and for a semaphore with waiters."""
    is_full = line.kind is ClaimKind.LOCK or (line.kind is ClaimKind.SEMAPHORE and bool(line.waiting))
    return is_full and bool(line.holders) and line.holders[0].token > 0


def _backlog(line: ClaimQueue, sizes: Backlog, oldest_s: float) -> Iterator[Problem]:
    growth, consumers = sizes.growth(), len(line.holders) + len(line.waiting)
    if growth is None and oldest_s < _LATE_S:
        return
    sentence = f"queue {line.name} has {counted(len(line.items), 'waiting item')}"
    numbers: dict[str, Any] = {"waiting_items": len(line.items), "oldest_s": round(oldest_s, 1), "consumers": consumers}
    if growth is not None:
        sentence += f", {growth.items:,} more than {rough_duration(growth.span_s)} ago"
        numbers |= {"growth_items": growth.items, "window_s": round(growth.span_s, 1)}
    is_stuck = oldest_s >= _STUCK_S and sizes.rise(_STUCK_S / 2)[0] >= 0
    yield Problem(
        kind="queue_backlog",
        subject=line.name,
        level="warning" if sizes.is_unrelieved or is_stuck else "notice",
        sentence=sentence,
        reason=f"its oldest item has waited for {rough_duration(oldest_s)}; it has {counted(consumers, 'consumer')}",
        look="fdn queue ls",
        numbers=numbers,
        hold_s=None,
    )


def _failed(line: ClaimQueue, sizes: Backlog, *, is_all_new: bool) -> Iterator[Problem]:
    name, (new, span_s) = (
        line.name.removesuffix(_FAILED),
        (len(line.items), _NEW_S) if is_all_new else sizes.rise(_NEW_S),
    )
    if new > 0 and span_s < 2 * _NEW_S:
        yield Problem(
            kind="queue_failed_items",
            subject=name,
            sentence=f"queue {name} has {counted(new, 'new failed item')} in the last {rough_duration(span_s)}",
            reason=f"queue {line.name} holds {len(line.items):,}; `{shlex.join(['fdn', 'queue', 'retry', name])}` "
            "puts them back",
            look="fdn queue ls",
            numbers={"new_items": new, "total_items": len(line.items), "window_s": round(span_s, 1)},
        )
