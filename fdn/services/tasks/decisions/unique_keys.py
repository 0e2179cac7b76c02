"""Deduplication of submissions by unique key (`unique=`), and debouncing (`debounce=`). Pure.

A submission normally *merges* into the unfinished task with the same key, and no new task is stored. Under `debounce`,
that task takes the new arguments and a later start.

Some tasks cannot merge: a submission with other headers, a schedule's run, a workflow's child, a retried task, or a
submission that a task which has begun would not fulfil. So each key has a stored FIFO queue of its unfinished tasks.
Invariant: only the first task of that queue may run, so two tasks with one key never run at once.

`resolve_key` finds a submission's key from its `unique`:

- Unset: the declared parameters give the key, if the name has `unique` or the submission is debounced.
- True: all arguments give the key.
- A string: the submitter may have derived it. If the leader can derive the same string, it counts as derived. Any other
  string is a literal key, and stays unchanged.

A derived key gives way to the key under which equal arguments are already queued in another encoding. When the
declared parameters change, `rekey` derives the keys of the unfinished tasks anew. When a name gets `unique`,
`add_key` gives them their first.
"""

import bisect
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from fdn.services.tasks.arguments import (
    apply_declared_times,
    canonical_key,
    differing_headers,
    legacy_encodings,
    unique_key,
)
from fdn.services.tasks.decisions.key_aliases import KeyAliases
from fdn.services.tasks.decisions.parked_tasks import has_unfit_arguments
from fdn.services.tasks.decisions.periodic_scheduler import is_queued_run
from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.records import TaskRecord
from fdn.services.tasks.requests import ENDED, NewTask

__all__ = ("DIGEST_CHARACTERS", "QUEUED_MAX", "UniqueKeys", "debounced_until", "expiry_of")

# the longest postponement, in multiples of the debounce, so that steady submissions cannot starve a task
_POSTPONED_MAX: Final = 10
# The length of a key that is derived from arguments. A given key of another length is always literal.
DIGEST_CHARACTERS: Final = 32
# The tasks that may queue behind one key. Each submission of that key reads them.
QUEUED_MAX: Final = 1000
_SAME_START_S: Final = 0.01  # the tasks of one batch are due microseconds apart
_decode = msgspec.msgpack.Decoder(list[str]).decode


def debounced_until(task: NewTask, submitted_at: float, now: float) -> float:
    """Return the start time of a task that was first submitted at `submitted_at`, and last by `task`."""
    debounce_s = task.debounce_s or 0.0
    return max(now + task.after_s, task.at, min(now + debounce_s, submitted_at + _POSTPONED_MAX * debounce_s))


def expiry_of(task: NewTask, target: TaskRecord | None, now: float) -> float:
    """Return when a submission expires, or 0 for never. If it merges into `target`, the later expiry applies."""
    own = task.expires_at or (task.expires_s and debounced_until(task, now, now) + task.expires_s)
    # If either never expires, the result is 0.
    return own if target is None else own and target.expires_at and max(own, target.expires_at)


def _start_order(record: TaskRecord, now: float) -> tuple[float, float]:
    return max(record.ready_at, now), record.debounced_at or record.submitted_at


class UniqueKeys:
    """The stored queue of unfinished tasks for each unique key of one task name.

    Args:
        requeue: Lets a task wait for a due time, and for the tasks before it. It takes the task, now and that time.
    """

    def __init__(self, store: TaskStore, requeue: Callable[[TaskRecord, float, float], None]) -> None:
        self._store = store
        self._requeue = requeue
        self._aliases = KeyAliases(store, "unique", lambda key: bool(self._queued_ids(key)))

    def resolve_key(self, task: NewTask) -> str:
        """Apply the declared options that a submission lacks, and resolve `task.unique` to a key if one applies.

        Returns:
            The key's canonical form if that differs from the key, and otherwise an empty string.
        """
        policy, given = self._store.row.policy, task.unique
        apply_declared_times(task, policy)
        if not given and policy.unique is None and task.debounce_s is None:
            return ""
        declared = policy.unique or ()
        # Each pair is a policy and the parameters from which the key may be derived. `()` selects all parameters.
        derivations = [(policy, () if given is True else declared)]
        if isinstance(given, str) and given:
            # A submitter without the function derives its key without the defaults and the headers.
            stub = msgspec.structs.replace(policy, defaults=(), unique_headers=())
            derivations = [*derivations, (policy, ()), (stub, ())] if len(given) == DIGEST_CHARACTERS else []
        for known, parameters in derivations:
            packed = self._store.arguments(task, parameters)
            own = unique_key(task, packed, known, parameters)
            if own == given or isinstance(given, bool) or not given:
                # `filled` lists dataclass defaults that the submitter has added. An equal task may be queued without
                # them.
                if task.filled and not self._queued_ids(own):
                    former = (unique_key(task, it, known, parameters) for it in legacy_encodings(task, policy))
                    if key := next(filter(self._queued_ids, former), ""):
                        task.unique = key
                        return ""
                canonical = canonical_key(task, packed, policy, parameters)
                task.unique = self._aliases.key_for(canonical if policy.unique_headers else own, canonical)
                return canonical if canonical != task.unique else ""
        return ""

    def resolved_copy(self, task: NewTask) -> NewTask:
        """Return a copy of a submission after `resolve_key`, without leaving an alias for its key."""
        task = msgspec.structs.replace(task)
        self.resolve_key(task)
        self._aliases.release(str(task.unique))
        return task

    def refresh_key(self, record: TaskRecord) -> None:
        """Give an ended task that is retried the key under which equal tasks are queued now."""
        if not record.holder and (canonical := record.canonical or record.unique or self._declared_key(record)):
            record.unique = self._aliases.key_for(record.unique or canonical, canonical)
            record.canonical = canonical if canonical != record.unique else ""

    def merge_target(self, task: NewTask) -> TaskRecord | None:
        """Return the unfinished task into which a submission merges, or None.

        That is the key's last task with the submission's headers. Under `debounce`, it must be able to take new
        arguments. It is never the task that makes the submission.
        """
        queued = filter(None, map(self._store.get, reversed(self._queued_ids(str(task.unique)))))
        last = next((it for it in queued if not differing_headers(it, task, self._store.row.policy)), None)
        if last is None or last.state in ENDED or last.id == task.parent:
            return None
        if last.is_last_run or self._store.workflows.head(last.id).is_cancelling:  # the submission would end with it
            return None
        # A stored schedule's task keeps its arguments too, unless a run of it has failed.
        is_fixed = not self._is_replaceable(last) or (last.schedule and not last.errors)
        return None if task.debounce_s is not None and (is_fixed or self._store.workflows.is_parked(last.id)) else last

    def stale_retry(self, key: str) -> tuple[TaskRecord, TaskRecord] | None:
        """Return a key's first task and its last task with newer arguments and equal headers.

        The first task must wait for a retry, or be parked because its arguments do not fit.
        """
        ids = self._queued_ids(key)
        first = self._store.get(ids[0]) if ids[1:] else None
        if first is None or not self._is_replaceable(first):
            return None
        if not (has_unfit_arguments(first.error) if self._store.workflows.is_parked(first.id) else first.errors):
            return None
        queued = filter(None, map(self._store.get, ids[1:]))
        later = (it for it in queued if not differing_headers(it, first, self._store.row.policy))
        newer = [it for it in later if it.debounced_at > max(first.submitted_at, first.debounced_at)]
        return (first, newer[-1]) if newer else None

    def first(self, key: str) -> str:
        """Return the id of the first task in a key's queue, or an empty string."""
        return next(iter(self._queued_ids(key)), "")

    def is_full(self, task: NewTask) -> bool:
        """Return whether a submission would queue behind `QUEUED_MAX` tasks of its key."""
        task = self.resolved_copy(task)
        return len(self._queued_ids(str(task.unique))) >= QUEUED_MAX and self.merge_target(task) is None

    def is_last(self, record: TaskRecord) -> bool:
        """Return whether no task queues behind this one."""
        return self._queued_ids(record.unique)[-1:] == [record.id]

    def join(self, record: TaskRecord) -> bool:
        """Append a task to its key's queue, unless it is there. Return whether it is the first."""
        ids = self._queued_ids(record.unique)
        if record.id not in ids:
            ids.append(record.id)
            self._save(record.unique, ids)
        return ids[0] == record.id

    def leave(self, record: TaskRecord) -> TaskRecord | None:
        """Remove an ended task from its key's queue. Return the task that becomes the first as a result, or None."""
        ids = self._queued_ids(record.unique)
        self._save(record.unique, [it for it in ids if it != record.id])
        self._aliases.release(record.unique)
        return self._store.get(ids[1]) if ids[1:] and ids[0] == record.id else None

    def overtake(self, record: TaskRecord, now: float) -> None:
        """Move a task ahead of the delayed tasks of its key that start later. Debounced tasks keep their order."""
        ids = self._queued_ids(record.unique)
        place = start = ids.index(record.id) if record.id in ids else 0
        first = None
        while place and not record.debounced_at and (other := self._store.get(ids[place - 1])) is not None:
            if other.started_at or other.debounced_at or other.ready_at <= max(record.ready_at, now + _SAME_START_S):
                break
            place, first = place - 1, other
        if first is not None:
            ids.insert(place, ids.pop(start))
            self._save(record.unique, ids)
            for each in () if place else (first, record):
                self._requeue(each, now, each.ready_at)

    def rekey(self, clock: Callable[[], float]) -> Iterator[None]:
        """Give the unfinished tasks the keys of the present policy. Each `yield` ends one unit of work."""
        key = ""
        while self._store.row.former_keys and (keys := self._store.row_ids("unique", key, 1)):
            key = keys[0]
            records = [*filter(None, map(self._store.get, self._queued_ids(key)))]
            moved: dict[str, list[str]] = {}
            for record in records:
                if (new := self._new_key(record)) != key:
                    moved.setdefault(new, []).append(record.id)
            for new, each in moved.items():
                self._move(each, key, new, clock())
            yield from [None] * (len(records) or 1)
        self._store.row.former_keys = ()

    def add_key(self, record: TaskRecord, now: float) -> None:
        """Give a stored task without a key the declared one, and queue it by its start.

        A task that has begun goes first. If that place is another such task's, it queues only if it can start anew:
        a running task, a workflow, a parked task and the owner of a `per` key stay without a key then.
        """
        store = self._store
        if record.unique or not (canonical := self._declared_key(record)) or is_queued_run(store, record):
            return
        ids = self._queued_ids(key := self._aliases.key_for(canonical, canonical))
        first = store.get(ids[0]) if ids else None
        place = int(first is not None and first.started_at > 0)
        is_pinned = record.started_at and (record.holder or store.workflows.find(record.id))
        if len(ids) >= QUEUED_MAX or (place and is_pinned):
            return
        if place or not record.started_at:
            order = _start_order(record, now)
            place = bisect.bisect(ids, order, place, key=lambda it: _start_order(store.get(it) or record, now))
        record.unique, record.canonical = key, canonical if canonical != key else ""
        store.touch(record)
        ids.insert(place, record.id)
        self._save(key, ids)
        if (behind := record if place else first) is not None:
            self._requeue(behind, now, behind.ready_at)

    def _declared_key(self, record: TaskRecord) -> str:
        """Return a task's canonical key under the name's `unique`, or an empty string without that option."""
        policy = self._store.row.policy
        if policy.unique is None:
            return ""
        return canonical_key(record, self._store.arguments(record, policy.unique), policy, policy.unique)

    def _new_key(self, record: TaskRecord) -> str:
        """Return a task's key under the present policy. A key that no former policy has derived stays."""
        policy, stored = self._store.row.policy, (record.unique, record.canonical)
        for former in self._store.row.former_keys:
            # The key is that of the declared parameters, or that of all arguments for a submission's `unique=True`.
            declared = [] if former.unique is None else [(former.unique, policy.unique or ())]
            for old, new in (*declared, ((), ())):
                packed = self._store.arguments(record, old, former)
                if any(derive(record, packed, former, old) in stored for derive in (unique_key, canonical_key)):
                    canonical = canonical_key(record, self._store.arguments(record, new), policy, new)
                    return record.unique if canonical in stored else self._aliases.key_for(canonical, canonical)
        return record.unique

    def _move(self, ids: list[str], old: str, new: str, now: float) -> None:
        """Move tasks into another key's queue, which is then sorted by start.

        A first task that has begun stays first. So it keeps its key if the other queue has such a task too.
        """
        left = self._queued_ids(old)
        records, queued = ([*filter(None, map(self._store.get, it))] for it in (ids, self._queued_ids(new)))
        firsts = [it for it in (*queued[:1], records[0]) if it.unique != old or it.id == left[0]]
        begun = [it for it in firsts if it.started_at]
        records = [it for it in records if it not in begun[1:]][: max(0, QUEUED_MAX - len(queued))]
        if not records:
            return
        canonical = queued[0].canonical if queued else ""
        for record in records:
            record.unique, record.canonical = new, canonical
            self._store.touch(record)
        queued += records
        queued.sort(key=lambda it: (it not in begun, _start_order(it, now)))
        self._save(new, [it.id for it in queued])
        moved = {it.id for it in records}
        self._save(old, staying := [it for it in left if it not in moved])
        self._aliases.release(old)
        before, after = {it.id for it in firsts} | {left[0]}, {queued[0].id, *staying[:1]}
        for task_id in sorted(before ^ after):
            if (changed := self._store.get(task_id)) is not None:
                self._requeue(changed, now, changed.ready_at)

    def _is_replaceable(self, record: TaskRecord) -> bool:
        """Return whether a task's arguments can be replaced: no run, history or parent may depend on them."""
        head = self._store.workflows.head(record.id)
        return not (record.holder or head.parent or (record.started_at and head.is_workflow))

    def _queued_ids(self, key: str) -> list[str]:
        stored = self._store.get_row("unique", key)
        return [] if stored is None else _decode(stored)

    def _save(self, key: str, ids: list[str]) -> None:
        self._store.put_row("unique", key, msgspec.msgpack.encode(ids) if ids else None)
