"""Unique and debounced tasks. The unfinished tasks with one key form a line, and only its first task may run. Pure."""

from typing import Final

import msgspec

from fdn.services.tasks.decisions.ledger import TaskLedger
from fdn.services.tasks.records import TaskRecord
from fdn.services.tasks.requests import ENDED, NewTask

__all__ = ("UniqueKeys", "debounced_until")

_POSTPONED_MAX: Final = 10  # times the debounce, so that steady submissions cannot keep a task from running
_decode = msgspec.msgpack.Decoder(list[str]).decode


def debounced_until(task: NewTask, submitted_at: float, now: float) -> float:
    """Return the start of a task whose first submission was at `submitted_at`, and whose latest is `task`."""
    pause_s = task.debounce_s or 0.0
    return max(now + task.after_s, task.at, min(now + pause_s, submitted_at + _POSTPONED_MAX * pause_s))


class UniqueKeys:
    """The lines of one name's keys."""

    def __init__(self, ledger: TaskLedger) -> None:
        self._ledger = ledger

    def twin_of(self, task: NewTask) -> TaskRecord | None:
        """Return the task that stands for a submission. Under `debounce`, a task that has begun cannot."""
        line = self._line(str(task.unique))
        last = self._ledger.get(line[-1]) if line else None
        if last is None or last.state in ENDED:
            return None
        is_fixed = last.started_at or last.schedule or self._ledger.flows.head(last.id).parent
        return None if task.debounce_s is not None and is_fixed else last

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
        return self._ledger.get(line[1]) if line[1:] and line[0] == record.id else None

    def _line(self, key: str) -> list[str]:
        stored = self._ledger.get_row("unique", key)
        return [] if stored is None else _decode(stored)

    def _save(self, key: str, line: list[str]) -> None:
        self._ledger.put_row("unique", key, msgspec.msgpack.encode(line) if line else None)
