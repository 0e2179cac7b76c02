"""The admission of new tasks of one name: known ids, limits, and merging by unique key. Pure.

A *promised* task is one that its submitter has already committed to, such as a workflow's child or a schedule's run.
Nobody could handle its refusal, so no limit refuses it.
"""

import itertools
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

from fdn.errors import BadRequest, Cancelled, ConfigError, Conflict, Error, Overloaded, to_wire
from fdn.services.tasks.arguments import (
    arguments_digest,
    conflicting_id,
    differing_headers,
    has_equal_arguments,
    has_equal_files,
    has_moved_arguments,
    priority_refusal,
)
from fdn.services.tasks.decisions.declared_names import name_arguments, withheld_option
from fdn.services.tasks.decisions.submitted_options import differing_options, submitted_options
from fdn.services.tasks.decisions.unique_keys import QUEUED_MAX, debounced_until, expiry_of
from fdn.services.tasks.records import TaskRecord
from fdn.services.tasks.requests import NewSchedule, NewTask
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.value_encoding import is_inline, outline_of

if TYPE_CHECKING:
    from fdn.services.tasks.decisions.task_queue import TaskQueue

__all__ = ("TaskAdmission",)

_encode = msgspec.msgpack.Encoder().encode


class TaskAdmission:
    """Turns the submissions of one name into stored tasks."""

    def __init__(self, queue: "TaskQueue", settings: TaskSettings) -> None:
        self._queue = queue
        self._store = queue.store
        self._unique = queue.unique
        self._keys = queue.granter.keys
        self._pullers = queue.granter.pullers
        self._settings = settings

    def add(
        self,
        tasks: Sequence[NewTask],
        now: float,
        refusal: Error | None,
        *,
        is_promised: bool = False,
        may_merge: bool = False,
        is_constrained: bool = True,
        requests: Sequence[bytes] = (),
    ) -> dict[str, str]:
        """Store the tasks whose ids are new: all of them, or none.

        Args:
            refusal: The error with which the partition refuses new work, such as a full disk; or None.
            may_merge: Whether a submission may merge into an unfinished task with the same unique key.
            is_constrained: The value for `TaskRecord.is_constrained`.
            requests: The value for `TaskRecord.request`: one for all tasks, or one for each.

        Returns:
            For each merged submission, the id of the task into which it has merged, by submitted id.

        Raises:
            Conflict: An id belongs to another submission. A promised task is stored as failed instead.
            Overloaded: The name or a unique key has too many unfinished tasks.
            BadRequest: A task names a file that is incomplete. Or it is meant for another function, or has an
                ambiguous option; a promised task is stored as failed then.
            Error: `refusal`, if a task is new.
        """
        self.name_arguments(tasks)
        store, new = self._store, dict[str, NewTask]()
        request_of, stored = dict[str, bytes](), dict[str, str]()
        for task, request in zip(tasks, itertools.cycle(requests or (b"",))):
            known = new.get(task.id) or store.get(task.id)
            if known is None and may_merge and (known := self._queue.merged_ids.known(task.id)) is not None:
                stored[task.id] = known.id
            if known is None and (doubt := self._ambiguity(task)):
                if not is_promised:
                    raise doubt
                self.store_task(task, now, error=doubt, request=request)
            elif known is None:
                new[task.id], request_of[task.id] = task, request
            elif conflict := self._conflict(known, task) or self._reuse(known, task, request, now):
                if not is_promised:
                    raise conflict
                if store.get(own_id := conflicting_id(task)) is None:
                    error = Conflict(conflict.message, hint="this task has not run; a retry runs it")
                    self.store_task(msgspec.structs.replace(task, id=own_id), now, error=error)
        if new and not is_promised:
            self._admit(new.values(), refusal)
        if new and not (store.runners or self._queue.unfinished):  # the tasks keep the name for their app
            store.row.origin = next(iter(new.values())).origin or store.row.origin
        stored |= {
            key: self.store_task(task, now, may_merge=may_merge, is_constrained=is_constrained, request=request_of[key])
            for key, task in new.items()
        }
        return {key: task_id for key, task_id in stored.items() if task_id != key}

    def refuse_priorities(self, tasks: Iterable[NewTask]) -> None:
        """Raise `BadRequest` for a new task with a priority that `ordered` overrides on all running nodes."""
        policy = self._store.row.policy
        if policy.is_ordered and all(it.pull.policy.is_ordered for it in self._pullers.values() if it.pull.slots):
            for task in tasks:
                if task.priority not in (None, policy.priority) and self._store.get(task.id) is None:
                    raise priority_refusal(self._store.name, task.priority)

    def name_arguments(self, work: Iterable[NewTask | NewSchedule]) -> None:
        """Give the declared parameter names to new work whose submitter lacks the function."""
        name_arguments(work, self._store.row.policy, (it.pull for it in self._pullers.values() if it.pull.slots))

    def submit_scheduled(self, task: NewTask, now: float, schedule: str, is_input: bool) -> None:
        if self._store.get(task.id) is None:
            self.store_task(task, now, is_constrained=is_input, schedule=schedule)

    def store_task(
        self,
        task: NewTask,
        now: float,
        *,
        may_merge: bool = False,
        is_constrained: bool = True,
        schedule: str = "",
        error: Error | None = None,
        request: bytes = b"",
    ) -> str:
        """Store a new task, or merge it into an unfinished one. Return the id of the resulting task.

        With `error`, the task is stored as failed. `schedule` is the id of the stored schedule that submits it.
        """
        store, policy = self._store, self._store.row.policy
        received_at, now = now, store.next_time(now)
        priority = policy.priority if task.priority is None else task.priority
        # The 0 is a placeholder for the stamp, which `transition` sets. The last argument is `submitted_at`.
        record = TaskRecord(task.id, "waiting", 0, priority, task.packed, task.file, task.trace, now)
        # Selects the format of a workflow's history keys; see `WorkflowRow` in `fdn.services.tasks.records`.
        record.has_bare_keys = True
        record.is_constrained = is_constrained
        record.schedule = schedule
        record.start_at = task.at
        record.group_size = task.group_size
        record.options = submitted_options(task)
        record.request = request
        task.at = store.break_tie(task.at, now)
        due_at, target = max(now + task.after_s, task.at), None
        if policy.has_unique_or_expiry or task.has_merge_or_expiry:
            record.canonical = self._unique.resolve_key(task)
            target = self._unique.merge_target(task) if task.unique and may_merge else None
            if target is not None and task.keeps_id and target.merges >= self._settings.unfinished_max:
                target = None  # this bounds the ids that one task keeps
            if target is not None and target.started_at and task.debounce_s is None:
                # A task that has begun keeps its arguments, and its present run cannot stand for a later one.
                is_later = task.after_s > 0 or record.start_at > now
                if (is_later and not self._awaits_retry(target)) or not self._is_duplicate(target, task):
                    target = None
            # Give a whole batch the same expiry. Otherwise each task's expiry would let the next start, with
            # microseconds left.
            record.expires_at = expiry_of(msgspec.structs.replace(task, at=record.start_at), target, received_at)
            if target is not None:
                self._merge(task, target, record, due_at, now)
                if task.debounce_s is None:
                    return target.id
                record = target
            due_at = max(debounced_until(task, record.submitted_at, now), _pause_end(record))
            record.unique = str(task.unique or "")
            record.debounced_at = 0.0 if task.debounce_s is None else now
        record.packed, record.file = task.packed, task.file
        record.parameters = task.parameters
        record.headers = task.headers
        record.submitter = task.submitter if target is None else record.submitter
        record.is_checked = task.is_checked
        record.builds = () if task.is_checked else store.row.builds
        record.is_unvalidated = is_constrained and not task.is_checked
        record.is_input = is_constrained and store.may_note()
        if task.file is not None:
            store.files.claim(task.file)
        else:  # large arguments from an outbox arrive inline, and are moved to a file here
            self.put_arguments(record, task.packed, now)
        record.error = record.error if error is None else _encode(to_wire(error))
        self._queue.transition(record, "waiting" if error is None else "failed", now, due_at)
        if target is None:
            store.tally("submitted")
            if record.unique and may_merge:
                self._unique.overtake(record, now)
            if policy.per:
                self._keys.block_early(record)
        if record.debounced_at:
            self.drop_stale_retry(record.unique, now)
        return record.id

    def put_arguments(self, record: TaskRecord, packed: bytes, now: float) -> None:
        record.packed, record.file = packed, None
        if not is_inline(packed):
            record.file = self._store.files.store(f"{self._store.next_stamp(now):016x}", packed)
            record.packed = outline_of(packed)

    def digest_of(self, task: TaskRecord | NewTask) -> str:
        return arguments_digest(task, self._store.arguments(task), self._store.row.policy)

    def drop_stale_retry(self, key: str, now: float) -> None:
        """Cancel a unique key's first task if its retry or its unfit arguments would delay a task with newer arguments.

        The newer task gets the later of the two expiries, and the pause that `RetryAfter` has requested.
        """
        if key and (found := self._unique.stale_retry(key)) is not None:
            stale, newer = found
            if newer.expires_at:
                self._store.unindex(newer)
                newer.expires_at = stale.expires_at and max(stale.expires_at, newer.expires_at)
                self._store.index(newer)
            if stale.paused_until > now:
                newer.paused_until = stale.paused_until
                newer.due_at = max(newer.due_at, _pause_end(newer))
                self._store.touch(newer)
            text = f"task {self._store.name} {stale.id} has failed, and the newer task {newer.id} replaces its retry"
            self._queue.cancel(
                stale.id, now, error=Cancelled(text, hint="wait for the newer task", replaced_by=newer.id)
            )

    def _admit(self, tasks: Collection[NewTask], refusal: Error | None) -> None:
        """Raise an error unless the partition and the name can accept all of these new tasks."""
        if refusal is not None:
            raise refusal
        files = [task.file for task in tasks]
        if (unfinished := self._queue.unfinished) + len(files) > self._settings.unfinished_max:
            raise Overloaded(
                f"task {self._store.name} has {unfinished:,} unfinished tasks; "
                f"tasks.unfinished_max is {self._settings.unfinished_max:,}",
                hint="start more nodes that run it, cancel tasks, or raise the setting",
            )
        if unfinished >= QUEUED_MAX and any(it.headers and self._unique.is_full(it) for it in tasks):
            raise Overloaded(
                f"task {self._store.name} has {QUEUED_MAX:,} unfinished tasks with this unique key and other headers",
                hint='name the headers that count, as in unique=["header:tenant"], or equalise them with fdn.headers',
            )
        for file in filter(None, files):
            if not self._store.files.is_complete(file) or files.count(file) > 1:
                raise BadRequest(f"file {file.id} is incomplete or taken", hint="upload each task's file before it")

    def _ambiguity(self, task: NewTask) -> BadRequest | None:
        """Return the error for a submission of another function with this name, or with an ambiguous option."""
        if task.origin and task.origin != self._store.row.origin:
            try:
                self._queue.granter.check_origin("", task.origin)
            except ConfigError as conflict:
                return BadRequest(conflict.message, hint=conflict.hint)
        if task.loose_options:
            policies = [it.policy for it in self._queue.granter.pulls()] or [self._store.row.policy]
            if all(options := [withheld_option(task, it) for it in policies]):
                return BadRequest(
                    f"{options[0]}= may be an option of submit, or a keyword for task {self._store.name}",
                    hint="pass the function's keywords as kwargs={...}, which may be empty",
                )
        return None

    def _conflict(self, known: TaskRecord | NewTask, task: NewTask) -> Conflict | None:
        """Return the error for a submission that is no duplicate of the task with its id."""
        taken = f"task {self._store.name} has the id {task.id!r} already"
        hint = "use another id; an id is free again when its task has passed keep="
        if known.submitter and task.submitter and known.submitter != task.submitter:
            return Conflict(f"{taken}, from another token", hint=hint)
        if not self._is_duplicate(known, task):
            return Conflict(f"{taken}, with other arguments", hint=hint)
        if headers := differing_headers(known, task, self._store.row.policy):
            hint = "put that header's value into the id, or give each attempt the same value with fdn.headers"
            return Conflict(f"{taken}, with another header {headers[0]!r:.100}", hint=hint)
        return None

    def _reuse(self, known: TaskRecord | NewTask, task: NewTask, request: bytes, now: float) -> Conflict | None:
        """Return the error for a submission that the task with its id would not fulfil, despite equal arguments.

        The repetition of a request is no reuse.
        """
        taken = f"task {self._store.name} has the id {task.id!r} already"
        if isinstance(known, TaskRecord):
            if request and request == known.request:
                return None
            if known.state == "cancelled" and not 0 < known.expires_at <= known.finished_at:
                return Conflict(f"{taken}, and that task is cancelled", hint="use a new id, or run it with retry()")
        if lost := differing_options(known, task, self._store.row.policy, now):
            hint = "use a new id, or repeat the first options; retry() runs a scheduled task now"
            return Conflict(f"{taken}, with another {' and '.join(lost)}", hint=hint)
        return None

    def _is_duplicate(self, known: TaskRecord | NewTask, task: NewTask) -> bool:
        """Return whether a submission is a duplicate of the task with its id.

        It must have the task's arguments, or the first arguments that a debounce or a retry has replaced.
        """
        if has_moved_arguments(known, task):
            return False
        if has_equal_arguments(known, task, self._store.row.policy):
            return True
        if any(it.file and not self._store.files.is_complete(it.file) for it in (known, task) if type(it) is NewTask):
            return False
        first = known.first_arguments if isinstance(known, TaskRecord) else ""
        if self.digest_of(task) in (first, self.digest_of(known)):
            return True
        return has_equal_files(known, task, self._store.row.policy, self._store.files.content)

    def _awaits_retry(self, record: TaskRecord) -> bool:
        """Return whether a task that has begun will run from its beginning again."""
        return not (record.holder or self._store.workflows.head(record.id).is_workflow)

    def _merge(self, task: NewTask, target: TaskRecord, own: TaskRecord, due_at: float, now: float) -> None:
        """Merge a submission into the unfinished task `target`. `own` is the record that it would have had.

        Under `debounce`, this leaves `target` unindexed and without its file. The caller then stores the new arguments.
        """
        store = self._store
        store.tally("merged")
        store.is_changed = True
        # A named group's ids are `GROUP/NUMBER`. Only a submission from outside the target's group counts.
        if not (task.group_size and task.id.rpartition("/")[0] == target.id.rpartition("/")[0]):
            target.merges += 1
            store.touch(target)
        if task.keeps_id:
            own.first_arguments, own.submitter = self.digest_of(task), task.submitter
            self._queue.merged_ids.add(own, target, now)
        priority = target.priority if store.row.policy.is_ordered else max(own.priority, target.priority)
        # A merge shortens a backoff, but neither the pause of `RetryAfter` nor a workflow's wait.
        due_at = max(due_at, target.paused_until)
        is_movable = not target.started_at or self._awaits_retry(target)
        is_earlier = target.state == "scheduled" and is_movable and due_at < target.ready_at
        is_raised = priority > target.priority
        if task.debounce_s is None and own.expires_at == target.expires_at and not (is_earlier or is_raised):
            return
        store.unindex(target)
        target.expires_at = own.expires_at
        if is_raised:
            target.priority, target.own_priority = priority, None
        if task.debounce_s is None:
            if is_earlier:
                target.start_at = own.start_at
                self._queue.transition(target, "waiting", now, due_at)
                self._unique.overtake(target, now)
            elif is_raised and target.state == "waiting" and not target.holder:
                target.is_blocked = False
                self._keys.enqueue(target)
            else:
                store.index(target)
            return
        target.first_arguments = target.first_arguments or self.digest_of(target)
        target.errors = 0
        store.files.delete(target.file)
        self._keys.release_key(target)
        # The newest arguments must run last, so the task goes behind those with other headers.
        if not self._unique.is_last(target) and (successor := self._unique.leave(target)) is not None:
            store.unindex(successor)
            self._queue.transition(successor, "waiting", now, successor.due_at)


def _pause_end(record: TaskRecord) -> float:
    """Return the end of the pause that a debounced submission waits for, or 0 if it would expire in that pause."""
    return 0.0 if 0 < record.expires_at <= record.paused_until else record.paused_until
