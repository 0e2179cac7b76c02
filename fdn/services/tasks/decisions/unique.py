"""Deduplication of submissions by unique key (`unique=`), and debouncing (`debounce=`). Pure.

A submission normally *merges* into the unfinished task with the same key, and no new task is stored. Under `debounce`,
that task takes the new arguments and a later start.

Some tasks cannot merge: a schedule's run, a workflow's child, a retried task, or a debounced submission whose
predecessor is running. So each key has a stored FIFO queue of its unfinished tasks. Invariant: only the first task of
that queue may run, so two tasks with one key never run at once.
"""

from typing import Final

import msgspec

from fdn.services.tasks.arguments import canonical_key, complete_times, former_arguments, unique_key
from fdn.services.tasks.decisions.ledger import TaskLedger
from fdn.services.tasks.decisions.spellings import KeySpellings
from fdn.services.tasks.records import TaskRecord
from fdn.services.tasks.requests import ENDED, NewTask

__all__ = ("DIGEST_CHARACTERS", "UniqueKeys", "debounced_until", "expiry_of")

# the longest postponement, in multiples of the debounce, so that steady submissions cannot starve a task
_POSTPONED_MAX: Final = 10
DIGEST_CHARACTERS: Final = 32
_decode = msgspec.msgpack.Decoder(list[str]).decode


def debounced_until(task: NewTask, submitted_at: float, now: float) -> float:
    """Return the start time of a task that was first submitted at `submitted_at`, and last by `task`."""
    pause_s = task.debounce_s or 0.0
    return max(now + task.after_s, task.at, min(now + pause_s, submitted_at + _POSTPONED_MAX * pause_s))


def expiry_of(task: NewTask, twin: TaskRecord | None, now: float) -> float:
    """Return when a submission expires, or 0 for never. If it merges into `twin`, the later expiry applies."""
    own = task.expires_at or (task.expires_s and debounced_until(task, now, now) + task.expires_s)
    return own if twin is None else own and twin.expires_at and max(own, twin.expires_at)


class UniqueKeys:
    """The stored queue of unfinished tasks for each unique key of one task name."""

    def __init__(self, ledger: TaskLedger) -> None:
        self._ledger = ledger
        self._spellings = KeySpellings(ledger, "unique", lambda key: bool(self._line(key)))

    def complete(self, task: NewTask) -> str:
        """Apply the declared options that a submission lacks, and resolve `task.unique` to a key if one applies.

        Returns:
            The key's canonical form if that differs from the key, and otherwise an empty string.
        """
        policy, given = self._ledger.row.policy, task.unique
        complete_times(task, policy)
        if not given and policy.unique is None and task.debounce_s is None:
            return ""
        declared = policy.unique or ()
        readings = [(policy, () if given is True else declared)]
        # either a literal key, or one that the submitter's function or stub has derived from the arguments
        if isinstance(given, str) and given:
            stub = msgspec.structs.replace(policy, defaults=(), unique_headers=())
            readings = [*readings, (policy, ()), (stub, ())] if len(given) == DIGEST_CHARACTERS else []
        for known, parameters in readings:
            packed = self._ledger.arguments(task, parameters)
            own = unique_key(task, packed, known, parameters)
            if own == given or isinstance(given, bool) or not given:
                if task.filled and not self._line(own):
                    former = (unique_key(task, it, known, parameters) for it in former_arguments(task, policy))
                    if key := next(filter(self._line, former), ""):
                        task.unique = key
                        return ""
                canonical = canonical_key(task, packed, policy, parameters)
                task.unique = self._spellings.key_for(canonical if policy.unique_headers else own, canonical)
                return canonical if canonical != task.unique else ""
        return ""

    def completed(self, task: NewTask) -> NewTask:
        """Return a copy of a submission after `complete`, without leaving an alias for its key."""
        task = msgspec.structs.replace(task)
        self.complete(task)
        self._spellings.release(str(task.unique))
        return task

    def respell(self, record: TaskRecord) -> None:
        """Give an ended task that is retried the key under which equal tasks are queued now."""
        if record.unique and not record.holder:
            canonical = record.canonical or record.unique
            record.unique = self._spellings.key_for(record.unique, canonical)
            record.canonical = canonical if canonical != record.unique else ""

    def twin_of(self, task: NewTask) -> TaskRecord | None:
        """Return the unfinished task into which a submission merges, or None.

        Under `debounce`, that task must be able to take new arguments.
        """
        line = self._line(str(task.unique))
        last = self._ledger.get(line[-1]) if line else None
        if last is None or last.state in ENDED or self._ledger.flows.head(last.id).is_cancelling:
            return None
        is_fixed = not self._is_replaceable(last) or (last.schedule and not last.errors)
        return None if task.debounce_s is not None and is_fixed else last

    def stale_retry(self, key: str) -> tuple[TaskRecord, TaskRecord] | None:
        """Return a key's first task and its last task with newer arguments, if the first waits for a retry."""
        line = self._line(key)
        first = self._ledger.get(line[0]) if line[1:] else None
        if first is None or not first.errors or not self._is_replaceable(first):
            return None
        later = filter(None, map(self._ledger.get, line[1:]))
        newer = [it for it in later if it.debounced_at > max(first.submitted_at, first.debounced_at)]
        return (first, newer[-1]) if newer else None

    def first(self, key: str) -> str:
        """Return the id of the first task in a key's queue, or an empty string."""
        return next(iter(self._line(key)), "")

    def join(self, record: TaskRecord) -> bool:
        """Append a task to its key's queue, unless it is there. Return whether it is the first."""
        line = self._line(record.unique)
        if record.id not in line:
            line.append(record.id)
            self._save(record.unique, line)
        return line[0] == record.id

    def leave(self, record: TaskRecord) -> TaskRecord | None:
        """Remove an ended task from its key's queue. Return the task that becomes the first as a result, or None."""
        line = self._line(record.unique)
        self._save(record.unique, [it for it in line if it != record.id])
        self._spellings.release(record.unique)
        return self._ledger.get(line[1]) if line[1:] and line[0] == record.id else None

    def _is_replaceable(self, record: TaskRecord) -> bool:
        """Return whether a task's arguments can be replaced: no run, history or parent may depend on them."""
        flows = self._ledger.flows
        head = flows.head(record.id)
        return not (
            record.holder or head.parent or (record.started_at and head.is_workflow) or flows.is_parked(record.id)
        )

    def _line(self, key: str) -> list[str]:
        stored = self._ledger.get_row("unique", key)
        return [] if stored is None else _decode(stored)

    def _save(self, key: str, line: list[str]) -> None:
        self._ledger.put_row("unique", key, msgspec.msgpack.encode(line) if line else None)
