"""Unique and debounced tasks. The unfinished tasks with one key form a line, and only its first task may run. Pure."""

from typing import Final

import msgspec

from fdn.services.tasks.arguments import canonical_key, complete_times, former_arguments, unique_key
from fdn.services.tasks.decisions.ledger import TaskLedger
from fdn.services.tasks.decisions.spellings import KeySpellings
from fdn.services.tasks.records import TaskRecord
from fdn.services.tasks.requests import ENDED, NewTask

__all__ = ("DIGEST_CHARACTERS", "UniqueKeys", "debounced_until", "expiry_of")

_POSTPONED_MAX: Final = 10  # times the debounce, so that steady submissions cannot keep a task from running
DIGEST_CHARACTERS: Final = 32
_decode = msgspec.msgpack.Decoder(list[str]).decode


def debounced_until(task: NewTask, submitted_at: float, now: float) -> float:
    """Return the start of a task whose first submission was at `submitted_at`, and whose latest is `task`."""
    pause_s = task.debounce_s or 0.0
    return max(now + task.after_s, task.at, min(now + pause_s, submitted_at + _POSTPONED_MAX * pause_s))


def expiry_of(task: NewTask, twin: TaskRecord | None, now: float) -> float:
    """Return when a submission expires, or 0 for never. In a merge, the later expiry holds."""
    own = task.expires_at or (task.expires_s and debounced_until(task, now, now) + task.expires_s)
    return own if twin is None else own and twin.expires_at and max(own, twin.expires_at)


class UniqueKeys:
    """The lines of one name's keys."""

    def __init__(self, ledger: TaskLedger) -> None:
        self._ledger = ledger
        self._spellings = KeySpellings(ledger, "unique", lambda key: bool(self._line(key)))

    def complete(self, task: NewTask) -> str:
        """Give a submission the declared options that it lacks, and turn `unique` into a key or nothing.

        Returns:
            The key in its canonical spelling, if that differs.
        """
        policy, given = self._ledger.row.policy, task.unique
        complete_times(task, policy)
        if not given and policy.unique is None and task.debounce_s is None:
            return ""
        declared = policy.unique or ()
        readings = [(policy, () if given is True else declared)]
        if isinstance(given, str) and given:  # a key of the submitter's own, or one that its function or stub derived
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
        """Return a copy of a submission after `complete`, without taking its key into use."""
        task = msgspec.structs.replace(task)
        self.complete(task)
        self._spellings.release(str(task.unique))
        return task

    def respell(self, record: TaskRecord) -> None:
        """Give an ended task that returns the key under which its equals stand now."""
        if record.unique and not record.holder:
            canonical = record.canonical or record.unique
            record.unique = self._spellings.key_for(record.unique, canonical)
            record.canonical = canonical if canonical != record.unique else ""

    def twin_of(self, task: NewTask) -> TaskRecord | None:
        """Return the task that stands for a submission. Under `debounce`, it must be able to take new arguments."""
        line = self._line(str(task.unique))
        last = self._ledger.get(line[-1]) if line else None
        if last is None or last.state in ENDED or self._ledger.flows.head(last.id).is_cancelling:
            return None
        is_fixed = not self._is_replaceable(last) or (last.schedule and not last.errors)
        return None if task.debounce_s is not None and is_fixed else last

    def stale_retry(self, key: str) -> tuple[TaskRecord, TaskRecord] | None:
        """Return a key's first task and a later one, if the first waits for a retry and the later is newer."""
        line = self._line(key)
        first = self._ledger.get(line[0]) if line[1:] else None
        if first is None or not first.errors or not self._is_replaceable(first):
            return None
        later = filter(None, map(self._ledger.get, line[1:]))
        newer = [it for it in later if it.debounced_at > max(first.submitted_at, first.debounced_at)]
        return (first, newer[-1]) if newer else None

    def first(self, key: str) -> str:
        """Return the id of the task that has a key's turn, or an empty text."""
        return next(iter(self._line(key)), "")

    def join(self, record: TaskRecord) -> bool:
        """Put a task into its line, unless it is there. Return whether it is the first."""
        line = self._line(record.unique)
        if record.id not in line:
            line.append(record.id)
            self._save(record.unique, line)
        return line[0] == record.id

    def leave(self, record: TaskRecord) -> TaskRecord | None:
        """Take an ended task out of its line. Return the task that becomes the first by that."""
        line = self._line(record.unique)
        self._save(record.unique, [it for it in line if it != record.id])
        self._spellings.release(record.unique)
        return self._ledger.get(line[1]) if line[1:] and line[0] == record.id else None

    def _is_replaceable(self, record: TaskRecord) -> bool:
        """Whether no run, history or parent depends on a task's arguments."""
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
