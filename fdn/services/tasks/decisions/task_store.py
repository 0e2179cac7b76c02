"""The storage layer of one task name: its task records, their secondary indexes, and the counts by state. Pure.

`fdn.services.tasks.records` lists the rows. A *stamp* is a time in microseconds. A *position* is the end of an index
key: a stamp and then a task's id, so that key order is time order. A task's *holder* is the node that it is granted to.

Invariant: the indexes and counts always match the records. Index keys are computed from a record's fields, so a record
must leave the indexes before one of those fields changes.
"""

import math
from collections.abc import Callable
from typing import Final

import msgspec

from fdn.services.tasks.arguments import as_declared, needs_file
from fdn.services.tasks.decisions.task_files import TaskFiles
from fdn.services.tasks.decisions.time_index import TimeIndex
from fdn.services.tasks.decisions.workflow_store import WorkflowStore
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.records import (
    SEPARATOR,
    STAMP_DIGITS,
    QueuePolicy,
    QueueRow,
    TaskRecord,
    position_of,
    prefix_end,
    record_key,
    stamp_of,
)
from fdn.services.tasks.requests import ENDED, STATES, NewTask, TaskState
from fdn.services.tasks.settings import TaskSettings

__all__ = (
    "EXPIRY_TIMER",
    "KEY_TIMER",
    "SCHEDULE_TIMER",
    "TaskStore",
)

# The first letter of a timer's subject gives its kind. A task's id, a `per` key or a schedule's id follows.
EXPIRY_TIMER: Final = "e"
KEY_TIMER: Final = "k"
SCHEDULE_TIMER: Final = "s"
_PRIORITY_DIGITS: Final = 3
# the gap between tied times: two microseconds, because a float of seconds since 1970 is rounded
_TIE_GAP_S: Final = 2e-6
_LEAD_S_MAX: Final = 1.0  # if the last time is further ahead than this, the clock has been set back
_encode = msgspec.msgpack.Encoder().encode
_decode_record = msgspec.msgpack.Decoder(TaskRecord).decode
_decode_row = msgspec.msgpack.Decoder(QueueRow).decode


class TaskStore:
    """Reads and changes the stored tasks of one name. Only the tasks that have a holder stay in memory.

    Change a record's state, stamp, holder, blocking, turn or expiry only between `unindex` and `index`.

    Attributes:
        may_note: Returns whether the cluster may store values with notes.
        row: The name's policy, counters and schedule state. Set `is_changed` after a change.
        files: The large arguments and results.
        workflows: The histories, signals and parent links of workflows.
        held: The records that have a holder, by fencing token.
        held_by: The same records, by holder and token.
        earliest: For `scheduled` and each final state, a lower bound of the tasks' stamps. It saves index reads.
        timers: The tasks' expiries, the ends of the keys' cooldowns, and the due times of stored schedules.
        overdue_schedules: The stored schedules that are overdue because their last task has not ended, by due time.
        runners: The boot generation of each node that runs the tasks, by node id. It is stored, so that a new leader
            knows the nodes before they pull.
        log_lines: For each pending log line, whether it is a warning, and its text. The driver empties this list.
    """

    def __init__(self, name: str, rows: PendingRows, settings: TaskSettings, may_note: Callable[[], bool]) -> None:
        self.name = name
        self.may_note = may_note
        self.files = TaskFiles(name, rows)
        self.workflows = WorkflowStore(name, rows, settings)
        self.timers = TimeIndex(rows, f"timer/{name}{SEPARATOR}")
        self.overdue_schedules = TimeIndex(rows, f"late/{name}{SEPARATOR}")
        self._rows = rows
        # `_by_state`, `_ready` and `_entered` are the key prefixes of indexes. A limit of `2**31` below means all rows.
        self._by_state = {state: f"i/{name}{SEPARATOR}{state}{SEPARATOR}" for state in STATES}
        self._ready = f"q/{name}{SEPARATOR}"
        self._runner_prefix = prefix = f"runner/{name}{SEPARATOR}"
        self.runners = {
            key[len(prefix) :]: int(rows.get(key) or 0) for key in rows.scan(prefix, prefix_end(prefix), 2**31)
        }
        self._entered = f"entered/{name}{SEPARATOR}"
        # The last result of `next_time`.
        self._last_time = 0.0
        stored = rows.get(f"n/{name}")
        self.row = QueueRow() if stored is None else _decode_row(stored)
        self.is_changed = False
        self.log_lines: list[tuple[bool, str]] = []
        # Empty at first, because `get` reads it while the held records are loaded below.
        self.held: dict[int, TaskRecord] = {}
        self._dirty: dict[str, TaskRecord] = {}  # the records that have changed since the last `save`
        self.earliest: dict[TaskState, float] = dict.fromkeys(("scheduled", *ENDED), 0.0)
        self.held = {record.stamp: record for record in self.oldest("running", 2**31)}
        self.held_by: dict[str, dict[int, TaskRecord]] = {}
        for token, record in self.held.items():
            self.held_by.setdefault(record.holder, {})[token] = record

    def count(self, state: TaskState) -> int:
        """Return the number of tasks in a state."""
        return self.row.counts.get(state, 0)

    def set_runner(self, node: str, generation: int | None) -> None:
        """Store that a node runs this name's tasks. A `generation` of None stores that it has stopped."""
        if self.runners.get(node) == generation:
            return
        if generation is None:
            del self.runners[node]
        else:
            self.runners[node] = generation
        self._rows.put(self._runner_prefix + node, None if generation is None else b"%d" % generation)

    def tally(self, event: str) -> None:
        """Increment the lifetime counter of an event, such as `submitted`."""
        self.row.totals[event] = self.row.totals.get(event, 0) + 1

    def next_stamp(self, now: float) -> int:
        """Return a stamp above all earlier ones."""
        row, stamp = self.row, round(now * 1e6)  # inlines `stamp_of`, because this runs for each change of a task
        row.stamp = stamp if stamp > row.stamp else row.stamp + 1
        return row.stamp

    def next_time(self, now: float) -> float:
        """Return `now`, or a time just after the previous result, so that a batch of requests keeps its order."""
        is_tied = now - _TIE_GAP_S < self._last_time < now + _LEAD_S_MAX
        self._last_time = self._last_time + _TIE_GAP_S if is_tied else now
        return self._last_time

    def break_tie(self, start_at: float, now: float) -> float:
        """Return a submission's `at`, plus a few microseconds for each earlier submission with the same `at`.

        So tasks with equal start times become ready in the order of their submission.
        """
        if start_at <= now:
            return start_at
        subject = position_of(stamp_of(start_at))
        count = int(self.get_row("tie", subject) or 0)
        self.put_row("tie", subject, b"%d" % (count + 1))
        return start_at + count * _TIE_GAP_S

    def forget_ties(self, until: float, limit: int) -> None:
        """Delete up to `limit` tie counters of `break_tie` whose start time precedes `until`."""
        prefix = f"tie/{self.name}{SEPARATOR}"
        for key in self._rows.scan(prefix, prefix + position_of(stamp_of(until)), limit):
            self._rows.put(key, None)

    def arguments(
        self, task: TaskRecord | NewTask, parameters: tuple[str, ...] = (), policy: QueuePolicy | None = None
    ) -> bytes:
        """Return encoded arguments that include the values of `parameters`, or of all parameters if it is empty.

        The arguments' file is read only if the record's outline may lack a value. `policy` replaces the present one.
        """
        policy = policy or self.row.policy
        if task.file and needs_file(task, policy, parameters):
            return as_declared(task, policy, self.files.content(task.file))
        return as_declared(task, policy)

    def at(self, position: str) -> TaskRecord | None:
        """Return the record for a position in the index of a state, or None."""
        return self.get(position[STAMP_DIGITS:])

    def get(self, task_id: str) -> TaskRecord | None:
        """Return a task's record, or None."""
        if task_id in self._dirty:
            return self._dirty[task_id]
        if (data := self._rows.get(record_key(task_id, self.name))) is None:
            return None
        record = _decode_record(data)
        # Return the object in `held`, so that all callers change the same record.
        return self.held.get(record.stamp, record) if record.holder else record

    def unindex(self, record: TaskRecord) -> None:
        """Remove a record from the indexes and counts."""
        self._set_indexed(record, False)
        if record.holder:
            del self.held[record.stamp], self.held_by[record.holder][record.stamp]
            if not self.held_by[record.holder]:
                del self.held_by[record.holder]

    def index(self, record: TaskRecord) -> None:
        """Add a new or changed record to the indexes and counts, and mark it for saving."""
        self._set_indexed(record, True)
        if record.holder:
            self.held[record.stamp] = self.held_by.setdefault(record.holder, {})[record.stamp] = record
        elif record.state in self.earliest:
            self.earliest[record.state] = min(self.earliest[record.state], record.stamp / 1e6)
        self.touch(record)

    def restamp(self, record: TaskRecord, at: float) -> None:
        """Move a record to another time in the index of its state."""
        self.unindex(record)
        record.stamp = stamp_of(at)
        self.index(record)

    def touch(self, record: TaskRecord) -> None:
        """Mark a record for saving, after a change that affects no index."""
        self._dirty[record.id] = record
        # The record reaches the write buffer only in `save`. Count it now, because this size triggers an early commit.
        self._rows.size += len(record.packed) + len(record.result) + len(record.error)

    def delete(self, record: TaskRecord, *, keeps_workflow: bool = False) -> None:
        """Delete a task with its files. Also delete its workflow's rows, unless `keeps_workflow` is set."""
        self.unindex(record)
        self._dirty.pop(record.id, None)
        self._rows.put(record_key(record.id, self.name), None)
        if not keeps_workflow:
            self.workflows.delete(record.id)
        self.files.delete(record.file)
        self.files.delete(record.result_file)

    def save(self) -> None:
        """Write the changed records and the name's row into the write buffer."""
        for task_id, record in self._dirty.items():
            self._rows.put(record_key(task_id, self.name), _encode(record))
        self._dirty.clear()
        if self.is_changed:
            self._rows.put(f"n/{self.name}", _encode(self.row))
            self.is_changed = False

    def positions(
        self, state: TaskState, limit: int, start: str = "", end: str = "~", *, is_ascending: bool = False
    ) -> list[str]:
        """Return positions from a state's index: the newest first, or the oldest first with `is_ascending`.

        A task with a holder is in the index of `running`, whatever its state.
        """
        # The default `end`, "~", sorts after every position.
        return self._rows.positions(self._by_state[state], limit, start, end, reverse=not is_ascending)

    def positions_by_entry(self, state: TaskState, limit: int, start: str, end: str) -> list[str]:
        """Return the positions of a state's tasks by the time at which they entered it, the newest first.

        The index of `scheduled` is ordered by due time, so that state uses the `entered/` rows once they are complete.
        """
        if state != "scheduled" or not self.row.is_listed:
            return self.positions(state, limit, start, end)
        return self._rows.positions(self._entered, limit, start, end, reverse=True)

    def entered(self, limit: int, after: str) -> list[str]:
        """Return the first positions of the `entered/` rows that follow `after`."""
        # Appending "\0" gives the first key after `after`.
        return self._rows.positions(self._entered, limit, after and after + "\0")

    def set_entered(self, position: str, is_set: bool) -> None:
        """Add or delete an `entered/` row, whether or not it exists."""
        if bool(self._rows.positions(self._entered, 1, position, position + "\0")) != is_set:
            self._rows.mark(self._entered, position, is_set)

    def oldest(self, state: TaskState, limit: int) -> list[TaskRecord]:
        """Return the tasks of a state's index with the lowest stamps."""
        return self._records(self._rows.positions(self._by_state[state], limit), STAMP_DIGITS)

    def due(self, state: TaskState, until: float, limit: int) -> list[TaskRecord]:
        """Return the oldest tasks of a state up to a time. The caller moves or deletes each of them."""
        if until < self.earliest[state]:
            return []
        found = self._rows.positions(self._by_state[state], 1)
        if found and int(found[0][:STAMP_DIGITS], 16) <= stamp_of(until):
            found = self._rows.positions(self._by_state[state], limit + 1)
        due = [position for position in found[:limit] if int(position[:STAMP_DIGITS], 16) <= stamp_of(until)]
        # The first position that is not returned gives the new lower bound, in seconds. Its stamp is in hex.
        self.earliest[state] = int(found[len(due)][:STAMP_DIGITS], 16) / 1e6 if found[len(due) :] else math.inf
        return self._records(due, STAMP_DIGITS)

    def blocked(self, limit: int, key: str) -> list[TaskRecord]:
        """Return the next tasks that are blocked behind a key, in the order of granting."""
        return self._records(self._rows.positions(self._blocked(key), limit), _PRIORITY_DIGITS + STAMP_DIGITS)

    def ready_ids(self, limit: int) -> list[str]:
        """Return the ids of the next waiting tasks in the order of granting."""
        return [it[_PRIORITY_DIGITS + STAMP_DIGITS :] for it in self._rows.positions(self._ready, limit)]

    def front(self, key: str) -> TaskRecord | None:
        """Return the task that represents a `per` key in the ready queue under round robin, or None."""
        task_id = self.get_row("front", key)
        return None if task_id is None else self.get(task_id.decode())

    def get_row(self, kind: str, subject: str) -> bytes | None:
        """Return the row `KIND/NAME SUBJECT`, or None."""
        return self._rows.get(f"{kind}/{self.name}{SEPARATOR}{subject}")

    def put_row(self, kind: str, subject: str, value: bytes | None) -> None:
        """Set the row `KIND/NAME SUBJECT`. None deletes it."""
        self._rows.put(f"{kind}/{self.name}{SEPARATOR}{subject}", value)

    def row_ids(self, kind: str, after: str, limit: int) -> list[str]:
        """Return the first subjects of a kind's rows that follow `after`."""
        prefix = f"{kind}/{self.name}{SEPARATOR}"
        return [key[len(prefix) :] for key in self._rows.scan(prefix + after + "\0", prefix_end(prefix), limit)]

    def _records(self, positions: list[str], digits: int) -> list[TaskRecord]:
        return [record for position in positions if (record := self.get(position[digits:])) is not None]

    def _blocked(self, key: str) -> str:
        return f"b/{self.name}{SEPARATOR}{key}{SEPARATOR}"

    def _set_indexed(self, record: TaskRecord, is_set: bool) -> None:
        """Add a record to the counts and to every index that applies, or remove it if `is_set` is false."""
        position, counts = position_of(record.stamp, record.id), self.row.counts
        counts[record.state] = counts.get(record.state, 0) + (1 if is_set else -1)
        self.is_changed = True
        self._rows.mark(self._by_state["running" if record.holder else record.state], position, is_set)
        if record.holder:
            return
        if record.state == "scheduled":
            self._rows.mark(self._entered, record.entered_position, is_set)
        elif record.state == "waiting":
            # Under round robin, `turn` is the queue position of the one task that represents its `per` key.
            if record.turn:
                position = position_of(record.turn, record.id)
                self.put_row("front", record.key, record.id.encode() if is_set else None)
            index = self._blocked(record.key) if record.is_blocked else self._ready
            # Subtracting from 0x800 makes a higher priority sort first, in three hex digits.
            self._rows.mark(index, f"{0x800 - record.priority:03x}{position}", is_set)
        if record.expires_at and record.state not in ENDED:
            self.timers.mark(record.expires_at, EXPIRY_TIMER + record.id, is_set)
