"""Detects the problems of job queues and locks on the Raft leader: backlogs, failed items and long holds. Pure."""

import shlex
from collections.abc import Iterator
from typing import Any, Final

from fdn.consensus.claims import ClaimKind
from fdn.consensus.claims.wait_queue import ClaimQueue
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine.machine import Machine
from fdn.coordination.job_queue.dead_letter_queue import dead_letter_queue
from fdn.coordination.locks.claim_ages import ClaimAges
from fdn.runtime.parts.trends import Backlog, counted, rough_duration
from fdn.warnings.problems import Problem

__all__ = ("ClaimMonitor",)

_LATE_S: Final = 30.0
_STUCK_S: Final = 600.0
_NEW_S: Final = 60.0  # a failed item counts as new for this time
_DEAD_LETTER_SUFFIX: Final = dead_letter_queue("")


class ClaimMonitor:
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
        # Start a new table of samples, so that a queue that has become empty is forgotten.
        known, self._queues, before, self._sampled_at = self._queues, {}, self._sampled_at, now
        for queue in (each for each in machine.wait_queues if not each.name.startswith("fdn.")):
            if queue.kind is ClaimKind.QUEUE and queue.items:
                sizes = self._queues[queue.name] = known.get(queue.name) or Backlog()
                if before is not None and not sizes.times:  # the queue was empty
                    sizes.add(before, 0)
                sizes.add(now, len(queue.items))
                oldest_s = ages.oldest_item_s(queue, now)
                if queue.name.endswith(_DEAD_LETTER_SUFFIX):
                    yield from _failed(queue, sizes, is_all_new=oldest_s < min(_NEW_S, now - self._began - _LATE_S))
                else:
                    yield from _backlog(queue, sizes, oldest_s)
            elif _is_exclusive(queue) and 0 < self._hold_warn_s <= (held_s := ages.held_s(queue, now)):
                session = machine.sessions.get(LogIndex(queue.holders[0].session))
                yield self._held(queue, held_s, session.owner if session else "")

    def _held(self, queue: ClaimQueue, held_s: float, owner: str) -> Problem:
        limit = f"consensus.hold_warn_s is {rough_duration(self._hold_warn_s)}"
        return Problem(
            kind="lock_held",
            subject=queue.name if queue.kind is ClaimKind.LOCK else f"{queue.kind}/{queue.name}",
            sentence=f"{queue.kind} {queue.name} has been held for {rough_duration(held_s)}",
            reason=f"{owner or 'a client'} holds it, with {counted(len(queue.waiting), 'waiter')} behind it; {limit}",
            look=f"fdn {queue.kind} ls",
            numbers={"held_s": round(held_s, 1), "waiters": len(queue.waiting)},
        )


def _is_exclusive(queue: ClaimQueue) -> bool:
    """Return whether a long hold is a problem: it is for a lock, and for a semaphore with waiters."""
    is_full = queue.kind is ClaimKind.LOCK or (queue.kind is ClaimKind.SEMAPHORE and bool(queue.waiting))
    # A negative token marks a lock delay, in which no owner holds the claim.
    return is_full and bool(queue.holders) and queue.holders[0].token > 0


def _backlog(queue: ClaimQueue, sizes: Backlog, oldest_s: float) -> Iterator[Problem]:
    growth, consumers = sizes.growth(), len(queue.holders) + len(queue.waiting)
    if growth is None and oldest_s < _LATE_S:
        return
    sentence = f"queue {queue.name} has {counted(len(queue.items), 'waiting item')}"
    numbers: dict[str, Any] = {
        "waiting_items": len(queue.items),
        "oldest_s": round(oldest_s, 1),
        "consumers": consumers,
    }
    if growth is not None:
        sentence += f", {growth.items:,} more than {rough_duration(growth.span_s)} ago"
        numbers |= {"growth_items": growth.items, "window_s": round(growth.span_s, 1)}
    # `rise` returns the growth in items and its time span. A stuck queue has old items, and has not shrunk.
    is_stuck = oldest_s >= _STUCK_S and sizes.rise(_STUCK_S / 2)[0] >= 0
    yield Problem(
        kind="queue_backlog",
        subject=queue.name,
        level="warning" if sizes.is_unrelieved or is_stuck else "notice",
        sentence=sentence,
        reason=f"its oldest item has waited for {rough_duration(oldest_s)}; it has {counted(consumers, 'consumer')}",
        look="fdn queue ls",
        numbers=numbers,
        hold_s=None,
    )


def _failed(queue: ClaimQueue, sizes: Backlog, *, is_all_new: bool) -> Iterator[Problem]:
    name, (new, span_s) = (
        queue.name.removesuffix(_DEAD_LETTER_SUFFIX),
        (len(queue.items), _NEW_S) if is_all_new else sizes.rise(_NEW_S),
    )
    if new > 0 and span_s < 2 * _NEW_S:
        yield Problem(
            kind="queue_failed_items",
            subject=name,
            sentence=f"queue {name} has {counted(new, 'new failed item')} in the last {rough_duration(span_s)}",
            reason=f"queue {queue.name} holds {len(queue.items):,}; `{shlex.join(['fdn', 'queue', 'retry', name])}` "
            "puts them back",
            look="fdn queue ls",
            numbers={"new_items": new, "total_items": len(queue.items), "window_s": round(span_s, 1)},
        )
