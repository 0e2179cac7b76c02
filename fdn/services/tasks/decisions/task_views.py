"""Read-only queries on a leader's tasks: they turn stored rows into the descriptions, lists and counts for users.

The module is pure.
"""

import contextlib
import heapq
import itertools
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec

from fdn.errors import RemoteError, from_wire
from fdn.services.tasks.arguments import as_declared
from fdn.services.tasks.decisions.periodic_scheduler import StoredSchedule, timing_of
from fdn.services.tasks.decisions.task_queue import TaskQueue
from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.records import (
    HEADER,
    NEVER,
    SEPARATOR,
    STAMP_DIGITS,
    WHOLE_NAME,
    QueuePolicy,
    StepRow,
    TaskRecord,
    WorkflowRow,
    position_of,
    stamp_of,
)
from fdn.services.tasks.requests import (
    INLINE_BYTES_MAX,
    STATES,
    ListTasks,
    NewSchedule,
    StepInfo,
    StoredFile,
    TaskCounts,
    TaskEnd,
    TaskInfo,
    TaskSchedule,
    TaskState,
)
from fdn.services.tasks.time_filter import TaskTimeFilter
from fdn.values.redaction import redacted
from fdn.values.secret_marks import masked
from fdn.values.type_notes import without_notes
from fdn.values.units import format_duration

__all__ = (
    "counts_of",
    "error_text",
    "info_of",
    "options_of",
    "outcome_of",
    "scan_tasks",
    "schedule_info",
    "step_infos",
)

_TIES_S_MAX: Final = 1.0  # the offset that `TaskStore.break_tie` reaches with half a million equal start times

_DETAILS_BYTES_MAX: Final = 2 * 1024 * 1024  # budget for the arguments and results that one history shows


def info_of(store: TaskStore, record: TaskRecord, *, is_full: bool) -> TaskInfo:
    """Describe a task. `is_full` adds the arguments, the result and the traceback."""
    details: dict[str, Any] = {}
    if is_full:
        details["args"], details["kwargs"] = _arguments_of(record, store.row.policy)
        details["result"] = _plain(record.result)
        # An earlier release has stored the traceback with its credentials.
        details["traceback"] = redacted(str((_plain(record.error) or {}).get("traceback", "")))
    # `head` is the task's `WorkflowRow`. Most plain tasks have none.
    if (head := store.workflows.find(record.id)) is not None:
        details["labels"] = head.labels
        details["warnings"] = [*head.warnings, *store.workflows.remaining_effects(record.id)] if is_full else []
        details["unread"] = store.workflows.inbox.counts(record.id) if is_full and head.unread else {}
        details["waits_for"] = head.awaited if head.is_suspended and record.state == "scheduled" else []
    return TaskInfo(
        id=record.id,
        name=store.name,
        state=record.state,
        priority=record.priority,
        attempts=record.runs + (record.state == "running"),
        crashes=record.crashes,
        node=record.node,
        submitted_at=record.submitted_at,
        start_at=record.start_at,
        scheduled_at=record.entered / 1e6 if record.state == "scheduled" else 0.0,
        due_at=_due_at(record),
        expires_at=record.expires_at,
        started_at=record.started_at,
        finished_at=record.finished_at,
        progress=record.progress,
        error=error_text(record.error),
        arguments_bytes=_plain_size(record.packed, record.file),
        result_bytes=_plain_size(record.result, record.result_file),
        # `trace` is the 16 bytes of the trace id, followed by the span id.
        trace_id=record.trace[:16].hex(),
        **details,
    )


def step_infos(name: str, task_id: str, head: WorkflowRow, steps: Iterable[StepRow]) -> list[StepInfo]:
    """Describe a workflow's history, ordered by start time."""
    infos, bytes_left = [], _DETAILS_BYTES_MAX
    for step in sorted(steps, key=lambda it: (it.started_at, it.sequence)):
        kind, title = step.title
        result = without_notes(step.packed) if step.state == "succeeded" else b""
        shown = result if len(result) <= INLINE_BYTES_MAX else b""
        bytes_left -= len(shown) + len(step.arguments)
        value = _plain(shown, int(kind == "update")) if bytes_left > 0 else None
        info = StepInfo(
            name=title,
            kind=kind,
            state=step.state,
            # A signal's entry uses `attempts` for the signal's sequence number.
            attempts=0 if step.kind == "signal" else step.attempts,
            started_at=step.started_at,
            finished_at=step.finished_at,
            due_at=step.due_at,
            error="" if step.state == "succeeded" else error_text(step.packed),
            child_id=step.child_id,
            key=head.stable_key(name, task_id, step) if kind in ("step", "undo") and step.attempts else "",
            arguments=(bytes_left > 0 and _plain(step.arguments, 1)) or {},
            result=value[1] if kind == "update" and value else value,
            result_bytes=len(result),
        )
        infos.append(info)
    return infos


def outcome_of(record: TaskRecord) -> TaskEnd:
    """Return the outcome of an ended task, for callers that wait for its result."""
    # A task that has expired, or that a newer task of its unique key has replaced, is cancelled with an error.
    error = _plain(record.error) if record.state == "failed" or record.expires_at or record.unique else None
    return TaskEnd(record.id, record.state, record.result, record.result_file, error)


def error_text(packed: bytes) -> str:
    """Return the type and the message of a stored error, or an empty text."""
    if not isinstance(error := _plain(packed), dict):
        return ""
    raised = from_wire(error)
    kind = raised.remote_type if isinstance(raised, RemoteError) else ""
    message = f": {raised.message}" if error.get("message") else ""
    return f"{kind or type(raised).__name__}{message}"[:500]


def scan_tasks(stores: Iterable[TaskStore], query: ListTasks, now: float) -> list[tuple[str, TaskInfo | None]]:
    """Scan the newest `query.limit` index entries before the cursor `query.before`, across task names and states.

    Return each entry's cursor with its task, or with None if the filters reject the task. So the work of one page is
    bounded, and the caller can still continue from the last cursor.
    """
    time_filter = TaskTimeFilter(query.since, query.until, now)
    before, _, before_name = query.before.partition(SEPARATOR)
    states = set(query.states or STATES)
    indexes: list[tuple[TaskStore, TaskState, str]] = []
    for store in stores:
        # At the cursor's own position, include only the names that sort before the cursor's name. "~" is no bound.
        stop = before + SEPARATOR * (store.name < before_name) if before else "~"
        is_held = any(record.state in states for record in store.held.values())
        # Every task that a node holds is in the index of `running`, whatever its state.
        kept = (it for it in STATES if (is_held if it == "running" else it in states and store.count(it)))
        indexes += [(store, state, stop) for state in kept]

    def newest_first(store: TaskStore, state: TaskState, stop: str) -> Iterator[tuple[str, TaskStore]]:
        since, until = (0.0, time_filter.latest_entry) if state == "scheduled" else (query.since, query.until)
        start = position_of(stamp_of(since))
        stop = min(stop, position_of(stamp_of(until) + 1)) if until else stop
        # Begin with an even share of the page, and double it whenever the merge needs more from this index.
        count = query.limit // len(indexes) + 1
        while positions := store.positions_by_entry(state, count, start, stop):
            yield from ((f"{position}{SEPARATOR}{store.name}", store) for position in positions)
            if len(positions) < count:
                return
            stop, count = positions[-1], 2 * count

    merged = heapq.merge(*itertools.starmap(newest_first, indexes), key=lambda each: each[0], reverse=True)
    page: list[tuple[str, TaskInfo | None]] = []
    for cursor, store in itertools.islice(merged, query.limit):
        # A cursor is a stamp, the task's id, `SEPARATOR` and the task's name.
        record = store.get(cursor[STAMP_DIGITS:].partition(SEPARATOR)[0])
        if record is None or record.state not in states or not _is_selected(store, record, query):
            page.append((cursor, None))
        else:
            info = info_of(store, record, is_full=query.is_full)
            page.append((cursor, info if time_filter.lists(info, query.limit) else None))
    return page


def _is_selected(store: TaskStore, record: TaskRecord, query: ListTasks) -> bool:
    return (
        query.node in ("", record.node)
        and (not query.error or query.error.casefold() in error_text(record.error).casefold())
        and (not query.labels or query.labels.items() <= store.workflows.head(record.id).labels.items())
    )


def counts_of(queue: TaskQueue, now: float) -> TaskCounts:
    """Count the tasks of one name."""
    store, policy = queue.store, queue.policy
    oldest = store.oldest("waiting", 1) if store.count("waiting") else []
    pulls = queue.granter.pulls()
    by_state: dict[str, Any] = {state: store.count(state) for state in STATES}
    return TaskCounts(
        name=store.name,
        totals=dict(store.row.totals),
        oldest_waiting_s=max(0.0, now - _waits_since(oldest[0], now)) if oldest else 0.0,
        nodes=sorted(pull.node_name for pull in pulls),
        slots=sum(pull.slots for pull in pulls),
        concurrency=policy.concurrency,
        per="" if policy.per == WHOLE_NAME else policy.per,
        rate=policy.rate,
        keep_s=policy.keep_s,
        schedule=_timing_text(policy),
        next_run_at=store.row.schedule_at,
        paused_at=store.row.paused_at,
        schedules=store.row.schedules,
        options=options_of(policy),
        # The position of each `str` parameter, or -1 if it is not positional.
        texts={it: policy.parameters.index(it) if it in policy.parameters else -1 for it in policy.texts},
        takes=None if policy.takes is None else list(policy.takes),
        queue_of=policy.queue_of,
        **by_state,
    )


def options_of(policy: QueuePolicy) -> list[str]:
    """Return the declared options that have no field in `TaskCounts`."""
    parts = [*(policy.unique or ()), *(HEADER + it for it in policy.unique_headers)]
    options = {
        "ordered": policy.is_ordered,
        "fair": policy.is_fair,
        f"key_rate={policy.key_rate}": policy.key_rate,
        f"shared={policy.shared}": policy.shared,
        f"unique={','.join(parts)}".removesuffix("="): policy.unique is not None,
        f"debounce={format_duration(policy.debounce_s or 0)}": policy.debounce_s is not None,
        f"expires={format_duration(policy.expires_s)}": policy.expires_s,
    }
    return [text for text, is_set in options.items() if is_set]


def schedule_info(store: TaskStore, schedule: StoredSchedule) -> TaskSchedule:
    """Describe a stored schedule."""
    args, kwargs = _arguments_of(schedule.given, store.row.policy)
    return TaskSchedule(
        id=schedule.given.id,
        name=store.name,
        schedule=_timing_text(timing_of(schedule.given)),
        args=args,
        kwargs=kwargs,
        next_run_at=schedule.due_at,
        last_id=schedule.last_id,
    )


def _timing_text(policy: QueuePolicy) -> str:
    if policy.every_s:
        return f"every {format_duration(policy.every_s)}"
    return policy.cron if policy.timezone == "UTC" else f"{policy.cron} ({policy.timezone})"


def _arguments_of(task: TaskRecord | NewSchedule, policy: QueuePolicy) -> Any:
    """Decode arguments for display. The secrets are masked first, because the declared form lacks their notes."""
    with contextlib.suppress(ValueError):
        task = msgspec.structs.replace(task, packed=masked(task.packed, 2))
    return _plain(as_declared(task, policy), 2) or ([], {})


def _plain(packed: bytes, depth: int = 0) -> Any:
    """Decode a stored value for display. An extension, such as an array, becomes a description, and a secret a mask.

    `depth` is the number of containers around the program's values.
    """
    try:
        return (
            msgspec.msgpack.decode(masked(packed, depth), ext_hook=lambda _, data: f"<{len(data)} bytes>")
            if packed
            else None
        )
    except ValueError, TypeError, RecursionError:
        return None


def _plain_size(packed: bytes, file: StoredFile | None) -> int:
    return len(without_notes(packed)) if file is None else file.plain_size or file.size


def _waits_since(record: TaskRecord, now: float) -> float:
    """Return when a waiting task became ready.

    Stamps never decrease, so they stay in the future after a clock was ahead. The submission's times then apply.
    """
    return record.stamp / 1e6 if record.stamp <= stamp_of(now + 1) else max(record.submitted_at, record.start_at)


def _due_at(record: TaskRecord) -> float:
    """Return when a scheduled task becomes ready, without the microseconds that keep equal start times in order."""
    if record.state != "scheduled" or record.stamp >= stamp_of(NEVER):
        return 0.0
    due_at = record.stamp / 1e6
    return record.start_at if not record.started_at and 0 < due_at - record.start_at < _TIES_S_MAX else due_at
