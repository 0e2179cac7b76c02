"""The limits of each value of `per`: concurrency, rate, order and fairness. Pure.

A task whose key must wait is blocked: it leaves the queue for an index of its key, so no grant has to look at it.
Under `key_rate`, `ordered` or `fair`, each key is a lane. Only its first task stands in the queue, and the next one
joins the queue's end. That is round robin over the keys.
"""

import collections
from typing import Final

import msgspec

from fdn.services.tasks.arguments import key_of
from fdn.services.tasks.decisions.ledger import KEY_TIMER, TaskLedger
from fdn.services.tasks.records import TaskRecord

__all__ = ("KeyLimits",)

_UNBLOCKED_MAX: Final = 256


class KeyLimits:
    """Decides which waiting tasks of one name stand in the queue."""

    def __init__(self, ledger: TaskLedger) -> None:
        self._ledger = ledger
        self._running = collections.Counter(record.key for record in ledger.held.values())

    def line_up(self, record: TaskRecord) -> None:
        """Put a waiting record into its lane. The record is in no index."""
        ledger, policy = self._ledger, self._ledger.row.policy
        record.key = key_of(record.packed, policy)
        record.is_blocked = True
        record.turn = 0
        if policy.is_ordered:
            record.priority = policy.priority
        ledger.put_in(record)
        front = ledger.front(record.key)
        if front is not None and (record.priority, -record.stamp) > (front.priority, -front.stamp):
            self._move(front, is_blocked=True)
        self.unblock(record.key)

    def admits(self, record: TaskRecord) -> bool:
        """Return whether the limits of a task's key let it start now."""
        return not self._is_closed(record.key) and not self._is_kept(record)

    def blocks(self, record: TaskRecord) -> bool:
        """Set a task of the queue aside if it must wait for its key, and return whether it was."""
        ledger, policy = self._ledger, self._ledger.row.policy
        former, key = record.key, key_of(record.packed, policy)
        if policy.has_lanes:
            if is_blocked := not (record.turn and key == former and self.admits(record)):
                ledger.take_out(record)
                self.line_up(record)
        else:
            if record.turn:  # the name has had lanes
                self._move(record, is_blocked=False)
            record.key = key
            if is_blocked := not self.admits(record):
                self._move(record, is_blocked=True)
        if former != key:  # `per` has changed, so this task's end would not release the former key
            self.unblock(former)
        return is_blocked

    def unblock(self, key: str) -> None:
        """Return as many blocked tasks to the queue as their key has room for."""
        if not key:
            return
        ledger, policy = self._ledger, self._ledger.row.policy
        if not policy.has_lanes:
            room = policy.concurrency - self._running[key] if policy.per else _UNBLOCKED_MAX
            records = ledger.blocked(min(room, _UNBLOCKED_MAX), key) if room > 0 else []
        elif self._is_closed(key) or ledger.front(key) is not None:
            return
        else:
            owners = map(ledger.get, ledger.flows.owners(key, 1))
            first = [it for it in owners if it is not None and it.is_blocked] or ledger.blocked(1, key)
            records = [it for it in first if not self._is_kept(it)]
        for record in records:
            self._move(record, is_blocked=False)

    def keep(self, record: TaskRecord) -> None:
        """Let an `ordered` task keep its key until it has ended, although its run is over."""
        if self._ledger.row.policy.is_ordered:
            head = self._ledger.flows.head(record.id)
            self._ledger.flows.own(record.id, head, record.key)
            self._ledger.flows.save(record.id, head)

    def on_start(self, record: TaskRecord, now: float) -> None:
        """Count a grant."""
        ledger, policy = self._ledger, self._ledger.row.policy
        self._running[record.key] += 1
        if policy.key_gap_s:
            ledger.put_row("rest", record.key, msgspec.msgpack.encode(now + policy.key_gap_s))
            ledger.timers.mark(now + policy.key_gap_s, KEY_TIMER + record.key, True)
        elif policy.has_lanes:
            self.unblock(record.key)

    def on_stop(self, record: TaskRecord) -> None:
        """Count the end of a grant."""
        self._running[record.key] -= 1
        if not self._running[record.key]:
            del self._running[record.key]

    def end_rest(self, key: str) -> None:
        """End the pause that `key_rate` has put after a key's last start."""
        if (stored := self._ledger.get_row("rest", key)) is not None:
            self._ledger.put_row("rest", key, None)
            self._ledger.timers.mark(msgspec.msgpack.decode(stored), KEY_TIMER + key, False)
            self.unblock(key)

    def bound_rest(self, key: str, at: float, now: float) -> bool:
        """Shorten a key's pause that a clock which was ahead has prolonged. Return whether it had."""
        ledger, latest = self._ledger, now + self._ledger.row.policy.key_gap_s
        if at <= latest + 1 or (stored := ledger.get_row("rest", key)) is None:
            return False
        ledger.timers.mark(msgspec.msgpack.decode(stored), KEY_TIMER + key, False)
        ledger.put_row("rest", key, msgspec.msgpack.encode(latest))
        ledger.timers.mark(latest, KEY_TIMER + key, True)
        return True

    def is_full(self, key: str) -> bool:
        """Return whether a key's runs have reached `concurrency`."""
        return 0 < self._ledger.row.policy.concurrency <= self._running[key]

    def _is_closed(self, key: str) -> bool:
        is_paced = self._ledger.row.policy.key_gap_s > 0
        return self.is_full(key) or (is_paced and self._ledger.get_row("rest", key) is not None)

    def _is_kept(self, record: TaskRecord) -> bool:
        """Whether waiting workflows, or an `ordered` task between its runs, keep the rest of a task's key."""
        ledger, concurrency = self._ledger, self._ledger.row.policy.concurrency
        owners = ledger.flows.owners(record.key, concurrency + 1) if concurrency else []
        if not owners or ledger.flows.head(record.id).key == record.key:
            return False
        running = (it.id for it in ledger.held.values() if it.key == record.key)
        return len({*owners, *running}) >= concurrency

    def _move(self, record: TaskRecord, *, is_blocked: bool) -> None:
        ledger = self._ledger
        ledger.take_out(record)
        record.is_blocked = is_blocked
        record.turn = ledger.next_stamp(0.0) if ledger.row.policy.has_lanes and not is_blocked else 0
        ledger.put_in(record)
