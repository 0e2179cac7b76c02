"""Per-key limits of a task name: concurrency, rate, ordering and fairness for each value of `per`. Pure.

A task's *key* is the digest of the argument or header that `per` names. A task whose key is at its limit is *blocked*:
it moves from the name's ready queue to an index of its key. So granting never scans past it.

Under `key_rate`, `ordered` or `fair`, each key has its own sub-queue, called a *lane* (unrelated to a channel's lanes).
Only a lane's first task is in the ready queue, and its successor joins at the tail. That yields round robin over the
keys.

Without lanes, a task joins the ready queue at once. It is blocked only when it meets a full key: at its submission
(`block_early`), or at its turn (`block_if_limited`).

A task can *own* its key between runs: a suspended workflow does, and so does an `ordered` task that waits for a retry.
An owner counts towards the key's `concurrency`. Under `key_rate`, each start puts the key into a *cooldown*.

Blocked tasks wait for `unblock`, so whatever frees a key must call it. `on_stop` only lowers the count; `TaskQueue`
calls `unblock` after a run has ended.
"""

import collections
from typing import Final

import msgspec

from fdn.services.tasks.arguments import key_digests
from fdn.services.tasks.decisions.key_aliases import KeyAliases
from fdn.services.tasks.decisions.task_store import KEY_TIMER, TaskStore
from fdn.services.tasks.records import HEADER, WHOLE_NAME, TaskRecord
from fdn.services.tasks.requests import ENDED

__all__ = ("KeyLimits",)

# The most tasks that one call of `unblock` moves to the ready queue.
_UNBLOCKED_MAX: Final = 256
_FIRST: Final = " first"  # follows the key of a blocked task that has a share, and so waits only for a run's end


class KeyLimits:
    """Decides which waiting tasks of one name are in the ready queue, and which are blocked behind their key.

    Attributes:
        missing_header: The header that `per` names, once a task has lacked it.
    """

    def __init__(self, store: TaskStore) -> None:
        self.missing_header = ""
        self._store = store
        # The number of runs by key. `store.held` has the tasks that are granted to a node, which is their `holder`.
        self._running = collections.Counter(record.key for record in store.held.values())
        self._aliases = KeyAliases(store, "per", self._is_used)

    def key_of(self, record: TaskRecord) -> str:
        """Return a task's key, or an empty string if the name has no `per`."""
        policy = self._store.row.policy
        if not policy.per:
            return ""
        if policy.per.startswith(HEADER) and (header := policy.per.removeprefix(HEADER)) not in (record.headers or {}):
            self.missing_header = header
        return self._aliases.key_for(*key_digests(record, self._store.arguments(record, (policy.per,)), policy))

    def apply_policy(self, record: TaskRecord) -> None:
        """Recompute a stored task's key, queue position and key ownership after the name's options have changed."""
        store, policy, old_key = self._store, self._store.row.policy, record.key
        # `head` is the task's `WorkflowRow`, which records the key that the task owns.
        head = store.workflows.find(record.id)
        if head is not None and (head.key or (head.is_workflow and record.started_at and record.state not in ENDED)):
            owned_key = head.key
            store.workflows.set_owned_key(
                record.id, head, self.key_of(record) if policy.is_ordered or head.is_workflow else ""
            )
            store.workflows.save(record.id, head)
            self.unblock(owned_key)
        if record.holder:
            key = self.key_of(record)
            self.on_stop(record)
            record.key = key
            self._running[key] += 1
            store.touch(record)
        elif record.state == "waiting" and (policy.per or old_key):
            record = store.get(record.id) or record  # `unblock` may have moved it
            store.unindex(record)
            # `turn` is the ready-queue position of a lane's first task (its "front"), and 0 for every other task.
            record.key, record.is_blocked, record.turn = "", False, 0
            self.enqueue(record)
        if policy.has_lanes:
            self.unblock(old_key)
        else:
            self._aliases.release(old_key)

    def enqueue(self, record: TaskRecord) -> None:
        """Put a waiting task into the ready queue, or into its lane. The record must be in no index."""
        store, policy = self._store, self._store.row.policy
        # `own_priority` keeps the submitted priority while `ordered` replaces it with the declared one.
        if record.own_priority is not None:
            record.priority, record.own_priority = record.own_priority, None
        if not policy.has_lanes:
            store.index(record)
            return
        record.key = self.key_of(record)
        # The task joins its lane as blocked. `unblock` below then picks the lane's first task.
        record.is_blocked = True
        record.turn = 0
        if policy.is_ordered and record.priority != policy.priority:
            record.priority, record.own_priority = policy.priority, record.priority
        store.index(record)
        front = store.front(record.key)
        # A higher priority, or an equal one with an earlier stamp, displaces the lane's first task.
        if front is not None and (record.priority, -record.stamp) > (front.priority, -front.stamp):
            self._move(front, is_blocked=True)
        self.unblock(record.key)

    def block_early(self, record: TaskRecord) -> None:
        """Block a new task at once if its key is at its `concurrency`, so that granting need not skip it later."""
        if self._running and record.state == "waiting" and not self._store.row.policy.has_lanes:
            record.key = self.key_of(record)
            if self.is_full(record.key):
                self._block(record)

    def admits(self, record: TaskRecord) -> bool:
        """Return whether the limits of a task's key let it start now."""
        return not self._is_limited(record.key) and not self._is_owned_by_others(record)

    def block_if_limited(self, record: TaskRecord) -> bool:
        """Block a task of the ready queue if it must wait for its key. Return True if it cannot be granted now."""
        store, policy = self._store, self._store.row.policy
        old_key, key = record.key, self.key_of(record)
        if policy.has_lanes:
            # Only a lane's first task may start, and only if its key is unchanged and within the limits.
            if is_blocked := not (record.turn and key == old_key and self.admits(record)):
                store.unindex(record)
                self.enqueue(record)
        else:
            if record.turn:  # left over from earlier options that had lanes
                self._move(record, is_blocked=False)
            record.key = key
            if is_blocked := not self.admits(record):
                self._block(record)
        if old_key != key:  # `per` has changed, so this task's end would not release the former key
            self.unblock(old_key)
        return is_blocked

    def unblock(self, key: str) -> None:
        """Move as many of a key's blocked tasks to the ready queue as its limits allow."""
        if not (key := key.removesuffix(_FIRST)):
            return
        self._aliases.release(key)
        store, policy = self._store, self._store.row.policy
        if not policy.has_lanes:
            capacity = policy.concurrency - self._running[key] if policy.per else _UNBLOCKED_MAX
            count = min(capacity, _UNBLOCKED_MAX)
            records = [*store.blocked(count, key + _FIRST), *store.blocked(count, key)][:count] if count > 0 else []
        elif self._is_limited(key) or store.front(key) is not None:
            return
        else:
            # A blocked task that owns the key goes before the lane's other tasks.
            owners = map(store.get, store.workflows.owners(key, 1))
            first = [it for it in owners if it is not None and it.is_blocked] or store.blocked(1, key)
            records = [it for it in first if not self._is_owned_by_others(it)]
        for record in records:
            self._move(record, is_blocked=False)

    def retain_key(self, record: TaskRecord) -> None:
        """Let an `ordered` task own its key between runs, so that no later task of the key overtakes it."""
        if self._store.row.policy.is_ordered:
            head = self._store.workflows.head(record.id)
            self._store.workflows.set_owned_key(record.id, head, record.key)
            self._store.workflows.save(record.id, head)

    def release_key(self, record: TaskRecord) -> None:
        """Release the key of a task that is about to get new arguments. The record must be in no index."""
        flows = self._store.workflows
        if (head := flows.find(record.id)) is not None and (owned_key := head.key):
            flows.set_owned_key(record.id, head, "")
            flows.save(record.id, head)
            self.unblock(owned_key)
        self.unblock(record.key)

    def on_start(self, record: TaskRecord, now: float) -> None:
        """Count a new run against its key, and start the key's cooldown or advance its lane."""
        policy = self._store.row.policy
        self._running[record.key] += 1
        if policy.key_gap_s:
            self._set_cooldown(record.key, now + policy.key_gap_s)
        elif policy.has_lanes:
            self.unblock(record.key)

    def on_stop(self, record: TaskRecord) -> None:
        """Stop counting a run against its key."""
        self._running[record.key] -= 1
        if not self._running[record.key]:
            del self._running[record.key]

    def end_cooldown(self, key: str) -> None:
        """End the cooldown that `key_rate` imposes after a key's last start, and unblock the key."""
        if self._set_cooldown(key, None):
            self.unblock(key)

    def clamp_cooldown(self, key: str, now: float) -> bool:
        """Shorten a key's cooldown if an earlier `key_rate` or a wrong clock made it too long.

        Return whether it did.
        """
        # A "rest" row holds the end of a key's cooldown. `key_gap_s` is the cooldown's length.
        stored, latest = self._store.get_row("rest", key), now + self._store.row.policy.key_gap_s
        return stored is not None and msgspec.msgpack.decode(stored) > latest and self._set_cooldown(key, latest)

    def is_full(self, key: str) -> bool:
        """Return whether a key's runs have reached `concurrency`."""
        return 0 < self._store.row.policy.concurrency <= self._running[key]

    def _set_cooldown(self, key: str, until: float | None) -> bool:
        """Set the end of a key's cooldown, or remove the cooldown for None. Return whether the key had one."""
        store = self._store
        if (stored := store.get_row("rest", key)) is not None:
            store.timers.mark(msgspec.msgpack.decode(stored), KEY_TIMER + key, False)
        if until is not None:
            store.timers.mark(until, KEY_TIMER + key, True)
        if stored is not None or until is not None:
            store.put_row("rest", key, None if until is None else msgspec.msgpack.encode(until))
        return stored is not None

    # `KeyAliases` keeps a key's alias rows for as long as this is true.
    def _is_used(self, key: str) -> bool:
        store = self._store
        has_rows = any(store.get_row(kind, key) is not None for kind in ("front", "rest"))
        return bool(self._running[key] or has_rows or store.blocked(1, key) or store.workflows.owners(key, 1))

    def _is_limited(self, key: str) -> bool:
        """Return whether a key is at its `concurrency`, or in a cooldown."""
        is_paced = self._store.row.policy.key_gap_s > 0
        return self.is_full(key) or (is_paced and self._store.get_row("rest", key) is not None)

    def _is_owned_by_others(self, record: TaskRecord) -> bool:
        """Return whether other tasks use up the `concurrency` of a task's key by owning the key or running under it.

        A task that has a share is never held back.
        """
        store, concurrency = self._store, self._store.row.policy.concurrency
        owners = store.workflows.owners(record.key, concurrency + 1) if concurrency else []
        if not owners or self._has_share(record):
            return False
        running = (it.id for it in store.held.values() if it.key == record.key)
        return len({*owners, *running}) >= concurrency

    def _has_share(self, record: TaskRecord) -> bool:
        """Return whether a task owns its key, or uses its ancestor's share of the name's limit."""
        store, head = self._store, self._store.workflows.head(record.id)
        is_descendant = head.parent is not None and store.name in head.parent.lineage
        return head.key == record.key or (is_descendant and store.row.policy.per == WHOLE_NAME)

    def _block(self, record: TaskRecord) -> None:
        if self._store.row.policy.per == WHOLE_NAME and self._has_share(record):
            record.key += _FIRST
        self._move(record, is_blocked=True)

    def _move(self, record: TaskRecord, *, is_blocked: bool) -> None:
        store = self._store
        store.unindex(record)
        record.is_blocked = is_blocked
        record.key = record.key if is_blocked else record.key.removesuffix(_FIRST)
        # Even for the time 0, a new stamp exceeds all earlier ones, so the task joins at the tail.
        record.turn = store.next_stamp(0.0) if store.row.policy.has_lanes and not is_blocked else 0
        store.index(record)
