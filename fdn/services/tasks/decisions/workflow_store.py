"""The stored state of one name's workflows, on the partition's leader: histories, waits and parent links. Pure.

A workflow is replayed from its *history*, which has one entry for each step, undo (compensation), sleep, signal, child
and race. Its *head* is a `WorkflowRow` with the state of the whole workflow. A *mark* is a one-letter index of the
workflows in some condition.

| key | value |
|---|---|
| `w/NAME ID` | the head, a `WorkflowRow` |
| `s/NAME ID KEY` | a history entry, a `StepRow` |
| `k/NAME KEY ID` | none; a task that owns its `per` key between runs |
| `p/NAME ID` | none; marks a parked task, which waits for other code or for an operator |
| `l/NAME ID` | none; marks a workflow near the size limit of its history |
| `x/NAME ID` | none; marks a workflow that was cancelled without its undos |
| `e/NAME ID` | the names of a workflow's interrupted steps, whose effects may remain; also a mark |
| `t/NAME ID` | none; 0.6.0 marks a workflow that is suspended under a timer of `asyncio`, until its end |
| `m/NAME ID` | none; marks a suspended workflow with an unread message that seems misspelt |

A space stands for `SEPARATOR`. `fdn.services.tasks.decisions.workflow_inbox` has the rows of signals. A plain task has
a head only if it is a child, is parked, or owns its key.

Each step has a *stable key*, its idempotency key for outside services. It stays equal over attempts, and is renewed
when an undone or succeeded step must take effect again.

This module belongs to tasks, because any node may lead the partition, even a node that runs no workflow.
"""

import math
from collections.abc import Iterable
from typing import Final

import msgspec

from fdn.errors import Conflict, DeadlineExceeded, NotFound, Overloaded, to_wire
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.workflow_inbox import StoredSignal, WorkflowInbox
from fdn.services.tasks.decisions.workflow_retries import (
    LOCK_HOLDER,
    TIMER,
    WAIT_FOR_TASKS,
    finished_cleanups,
    forgotten_entries,
)
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.records import (
    BEFORE,
    FORMER,
    SEPARATOR,
    UNDO,
    ParentLink,
    StepRow,
    WorkflowRow,
    owed_undos,
    prefix_end,
)
from fdn.services.tasks.requests import ENDED, NewTask, TaskState, WorkflowReply
from fdn.services.tasks.settings import TaskSettings

__all__ = ("WorkflowStore",)

# A scan limit that means all rows.
_ALL: Final = 2**31
_PAGE_ROWS_MAX: Final = 500
_PAGE_BYTES_MAX: Final = 256 * 1024
_ORIGINS_MAX: Final = 100  # bounded, because they are in the head, which each step rewrites
_REPEATED_MAX: Final = 100  # items of `WorkflowRow.repeated`, which is in the head too
# The most waits that a head describes for users.
_AWAITED_MAX: Final = 5
# `retrying` lists a step from this many failed attempts on, and at most `_RETRYING_MAX` steps.
_RETRYING_FROM_ATTEMPTS: Final = 5
_RETRYING_MAX: Final = 1000
_CACHED_HISTORIES_MAX: Final = 1024  # histories in the cache of keys
# A history leaves the cache after this many writes.
_CACHED_KEYS_MAX: Final = 16
# The fraction of a history's limits at which its workflow gets the mark "l".
_WARNING_SHARE: Final = 0.8
_FORMER_EFFECT_S: Final = 86_400.0  # time for which a workflow that goes on names a step under a `_dated_key`
_encode = msgspec.msgpack.Encoder().encode
_decode_head = msgspec.msgpack.Decoder(WorkflowRow).decode
_decode_step = msgspec.msgpack.Decoder(StepRow).decode


class WorkflowStore:
    """Reads and changes the heads, histories and marks of one name's workflows.

    Attributes:
        inbox: The signals and updates.
        ended_with_unread: The id and the counts of unread messages of each workflow that has ended with some. The
            driver logs them, and empties this list.
        outbox: The messages for the leaders of other names. The driver commits them with the rows.
        changed: The workflows that have changed since the driver last emptied this set.
    """

    def __init__(self, name: str, rows: PendingRows, settings: TaskSettings) -> None:
        self._name, self._rows, self._settings = name, rows, settings
        self._is_used = bool(self._key_suffixes("w", limit=1))  # while false, plain tasks need no reads here
        self._marks = {it for it in "plxtme" if self.marked(it, 1)}  # the marks that some workflow may have
        self.inbox = WorkflowInbox(name, rows)
        self.ended_with_unread: list[tuple[str, dict[str, int]]] = []
        self.outbox: list[messages.ToTaskLeader] = []
        self.changed: dict[str, None] = {}
        # Steps that keep failing, by id and key. Not stored: a new leader learns of each at its next failed attempt.
        self._retrying: dict[tuple[str, str], None] = {}
        # A cache with a superset of the keys of each short history begun under this leader. It saves a disk read per
        # new step.
        self._cached_keys: dict[str, list[str]] = {}

    def find(self, task_id: str) -> WorkflowRow | None:
        """Return a task's head, or None if it has none."""
        data = self._rows.get(self._key("w", task_id)) if self._is_used else None
        return None if data is None else _decode_head(data)

    def head(self, task_id: str) -> WorkflowRow:
        """Return a task's head, or a new empty head."""
        return self.find(task_id) or WorkflowRow()

    def save(self, task_id: str, head: WorkflowRow) -> None:
        """Store a task's head."""
        self._is_used = True
        self.changed[task_id] = None
        self._rows.put(self._key("w", task_id), _encode(head))

    def marked(self, mark: str, limit: int, after: str = "") -> list[str]:
        """Return the ids of the workflows with a mark, such as `p` for the parked ones."""
        return self._key_suffixes(mark, limit=limit, after=after) if self._is_used else []

    def is_parked(self, task_id: str) -> bool:
        """Return whether a workflow is parked."""
        return self._rows.get(self._key("p", task_id)) is not None

    def owed_undo_names(self, task_id: str) -> list[str]:
        """Return the names of the steps that a workflow has yet to undo."""
        head = self.find(task_id)
        return [it.name for it in owed_undos(self._steps(task_id))] if head is not None and head.has_undo else []

    def finished_cleanups(self, task_id: str) -> list[StepRow]:
        """Return the finished steps and children in the `except` and `finally` blocks of a workflow's failure."""
        head = self.find(task_id)
        return finished_cleanups(head, self._steps(task_id)) if head is not None and head.steps else []

    def review_unsettled(self, task_id: str, head: WorkflowRow, now: float, *, is_final: bool = False) -> None:
        """Mark a workflow that has unsettled steps although none runs. Until `is_final`, a retry may settle a step."""
        names = []
        for key in [*head.unsettled]:
            step = self._step(task_id, key)
            is_expired = key.startswith(FORMER) and key < _dated_key(now - _FORMER_EFFECT_S, "")
            if is_expired or (step is not None and step.state == "succeeded"):
                del head.unsettled[key]
            elif is_final or step is None or step.state != "waiting":
                names.append(head.unsettled[key])
        row = _encode([*dict.fromkeys(names)]) if names else None
        if row is not None:
            self._marks.add("e")
        if "e" in self._marks and self._rows.get(self._key("e", task_id)) != row:
            self._rows.put(self._key("e", task_id), row)

    def remaining_effects(self, task_id: str) -> list[str]:
        """Return a sentence for each step of a workflow that was neither completed nor undone."""
        row = self._rows.get(self._key("e", task_id)) if "e" in self._marks else None
        names = msgspec.msgpack.decode(row) if row else []
        return [f"the effect of the cancelled step {it} may remain, because it was not undone" for it in names]

    def retrying(self) -> list[tuple[str, StepRow]]:
        """Return the steps and undos that have failed several times and wait for a retry, with their workflows' ids."""
        return [(task_id, step) for task_id, key in self._retrying if (step := self._step(task_id, key)) is not None]

    def mark(self, mark: str, task_id: str, is_set: bool) -> None:
        """Set or clear a mark that `marked` reads."""
        if is_set:
            self._marks.add(mark)
        if mark in self._marks and (self._rows.get(key := self._key(mark, task_id)) is not None) != is_set:
            self._rows.put(key, b"" if is_set else None)

    def owners(self, key: str, limit: int) -> list[str]:
        """Return the ids of the tasks that own a `per` key between their runs."""
        return self._key_suffixes("k", key, limit=limit) if self._is_used else []

    def set_owned_key(self, task_id: str, head: WorkflowRow, key: str) -> None:
        """Make a task the owner of a `per` key, in place of its previous key. An empty key only releases that one."""
        if head.key and head.key != key:
            self._rows.put(self._key("k", head.key, task_id), None)
        if key and head.key != key:
            self._rows.put(self._key("k", key, task_id), b"")
        head.key = key

    def page(self, task_id: str, after: str) -> messages.StepPage:
        """Return the steps that follow the key `after`."""
        prefix = self._key("s", task_id, "")
        keys = self._rows.scan(prefix + after + "\0", prefix_end(prefix), _PAGE_ROWS_MAX)
        steps = _bounded(_decode_step(self._rows.get(key) or b"") for key in keys)
        # The last argument is `is_last`: neither the row limit nor the byte limit has cut the page.
        return messages.StepPage(self.head(task_id), steps, len(steps) == len(keys) < _PAGE_ROWS_MAX)

    def record(
        self, task_id: str, message: messages.RecordSteps, now: float, is_constrained: bool = True
    ) -> list[StepRow]:
        """Store the history entries that a run has sent, submit its children, and poll the entries that it awaits.

        Return the sent entries as stored, without their payloads, followed by the awaited entries that can continue.
        """
        head, stored = self.head(task_id), []
        head.has_undo |= message.has_undo
        if head.build != message.build:
            head.build, head.built_from = message.build, head.sequence
        if message.limit_s:
            head.began_at = head.began_at or now
        if message.unsettled is not None:
            head.unsettled = message.unsettled | _dated(head)
        if message.labels is not None:
            head.labels = message.labels
        if message.exposed is not None:
            head.exposed, head.is_behind = message.exposed, False
        if message.stops_children:
            self.stop_children(task_id, head)
        for returned in filter(None, (self._step(task_id, key) for key in message.returned)):
            self._remove(task_id, head, returned)
            # The `attempts` of a received signal's entry holds the signal's sequence number.
            self.inbox.post(task_id, head, returned.name, StoredSignal(returned.attempts, now, returned.packed))
        for step in message.steps:
            is_new = not head.steps or (task_id in self._cached_keys and step.key not in self._cached_keys[task_id])
            known = None if is_new else self._step(task_id, step.key)
            if known is None or (known.state == "waiting" and step.attempts > known.attempts):
                # A run sends `started_at` and `due_at` as durations relative to the present. `until` is an absolute
                # time.
                step.started_at = known.started_at if known else now - step.started_at
                step.due_at = step.until or (step.due_at and now + step.due_at)
                self._put(task_id, head, step, now, known)
                if (child := message.children.get(step.key)) is not None:
                    link = ParentLink(
                        name=self._name,
                        id=task_id,
                        key=step.key,
                        sequence=step.sequence,
                        undone_name=step.name if step.has_undo else "",
                        ancestors=head.parent.lineage if head.parent else (),
                    )
                    self.outbox.append(messages.AddChild(step.name, child, link, is_constrained, head.repeated))
                if step.kind == "race":
                    self._drop_losers(task_id, head, step.key)
                if step.update_id and step.state != "waiting":
                    self.inbox.put_reply(task_id, step.update_id, WorkflowReply(step.state, step.packed))
                    head.is_behind = bool(head.exposed)
                known = step
            elif known.kind == "signal" and known.state == step.state == "succeeded":  # with its validators' result
                head.size += len(step.packed) - len(known.packed)
                known.packed = step.packed
                self._rows.put(self._key("s", task_id, step.key), _encode(known))
            stored.append(msgspec.structs.replace(known, packed=b""))
        for update_id, reply in message.answers.items():
            self.inbox.put_reply(task_id, update_id, reply)
        awaited = list(filter(None, (self._step(task_id, key) for key in message.awaited)))
        # `head.poll` is the fencing token and the number of the last poll.
        if message.poll and head.poll[0] == message.token and message.poll <= head.poll[1]:
            # A duplicate request completes no further wait, because the run may have continued with the first reply.
            stored += _bounded(sorted((it for it in awaited if not it.is_open), key=lambda it: it.sequence))
        elif message.awaited:
            ready = self._poll(task_id, head, awaited, now)
            head.poll, head.is_woken = (message.token, message.poll), bool(ready)
            head.is_behind = bool(ready and head.exposed)
            head.awaited = [*dict.fromkeys(map(_describe_wait, () if ready else awaited))][:_AWAITED_MAX]
            if message.limit_s:
                head.wake_at = min(head.wake_at or math.inf, head.began_at + message.limit_s)
            stored += ready
        head.causes = message.causes or head.causes
        head.timers |= message.timers
        self.save(task_id, head)
        return stored

    def record_late(self, task_id: str, message: messages.RecordSteps, now: float) -> bool:
        """Store the steps with an undo and the undos that have succeeded in a cancelled run.

        Return whether an entry was new.
        """
        done = (it for it in message.steps if it.outlasts_cancellation and it.attempts and it.state == "succeeded")
        late = [it for it in done if (known := self._step(task_id, it.key)) is None or known.state == "waiting"]
        if late:
            self.record(task_id, messages.RecordSteps(self._name, message.token, late, build=message.build), now)
        # No step starts after this reply, so the run can only settle steps.
        if message.unsettled is not None and (head := self.head(task_id)).unsettled:
            names = {*head.unsettled.values()}
            head.unsettled = {key: it for key, it in message.unsettled.items() if it in names} | _dated(head)
            self.save(task_id, head)
        return bool(late)

    def signal(self, message: messages.DeliverSignal, now: float) -> None:
        """Store a new signal.

        Raises:
            Overloaded: The workflow has too many unread signals.
        """
        task_id, head = message.id, self.head(message.id)
        if head.unread >= self._settings.steps_max:
            raise Overloaded(
                f"workflow {self._name} {task_id} has {head.unread:,} unread signals, which is tasks.steps_max",
                hint=f"`fdn task show {task_id}` shows what the workflow waits for",
            )
        self.inbox.add(message, head, now)
        head.is_behind = bool(head.exposed)
        self.save(task_id, head)

    def reply_to(self, message: messages.AwaitWorkflowReply, state: TaskState) -> WorkflowReply:
        """Return the reply to an update or a query, which may still be pending. `state` is the workflow's task state.

        Raises:
            Conflict: The workflow has ended without a reply to the update.
            NotFound: The workflow is suspended or has ended, and does not expose the name.
        """
        what = f"workflow {self._name} {message.id}"
        if message.update_id:
            if (found := self.inbox.reply_to(message.id, message.update_id)) is None and state in ENDED:
                raise Conflict(f"{what} has ended without an answer to the update: its state is {state}")
            return found or WorkflowReply()
        head = self.head(message.id)
        is_busy = state in ("waiting", "running") or (state == "scheduled" and not head.sequence)
        if (found := head.exposed.get(message.query)) is None and not is_busy:
            hint = f"it exposes {', '.join(head.exposed)}" if head.exposed else "call flow.expose in the workflow"
            raise NotFound(f"{what} does not expose {message.query!r}", hint=hint)
        # The reply is pending. `is_behind` means that the exposed value may be stale, so it goes along only as an older
        # value.
        if found is None or (is_busy and head.is_behind):
            return WorkflowReply(packed=found.packed if found and found.state == "succeeded" else b"")
        return found

    def end_child(self, message: messages.EndChild, now: float) -> bool:
        """Store a child's outcome in its parent's history, and return whether the parent was waiting for it."""
        link = message.link
        known = self._step(link.id, link.key)
        if known is None or known.state != "waiting" or known.sequence != link.sequence:
            return False
        head = self.head(link.id)
        ended = msgspec.structs.replace(known, state=message.state, packed=message.packed, is_read=False)
        ended.is_too_large = message.is_too_large
        if message.is_interrupted and known.has_undo and known.name not in _dated(head).values():
            head.unsettled[_dated_key(now, known.name)] = known.name
        self._put(link.id, head, ended, now, known)
        self.save(link.id, head)
        return True

    def name_dropped_child(self, message: messages.EndChild, now: float, *, is_idle: bool) -> None:
        """Name an interrupted child with an undo whose entry the parent's end or restart has removed.

        `is_idle` means that no step of the parent can be running. Otherwise its next wait or its end lists the name.
        """
        link, head = message.link, self.head(message.link.id)
        if message.is_interrupted and link.undone_name and link.undone_name not in _dated(head).values():
            head.unsettled[_dated_key(now, link.undone_name)] = link.undone_name
            if is_idle:
                self.review_unsettled(link.id, head, now)
            self.save(link.id, head)

    def stop_children(self, task_id: str, head: WorkflowRow) -> None:
        """Cancel a workflow's unfinished children. Their entries stay, so that the undos can wait for their ends."""
        for step in self._steps(task_id) if head.has_children and not head.undoing_from else ():
            if step.kind == "child" and step.is_open:
                head.undoing_from = head.sequence
                self.outbox.append(messages.CancelChild(step.name, step.child_id, step.sequence))

    def end(self, task_id: str, head: WorkflowRow) -> None:
        """Release what an ended or restarted workflow holds, and cancel its unfinished children."""
        for step in self._steps(task_id) if head.has_children else ():
            # The child failed after `stop_children` had cancelled it, at the sequence number `undoing_from`.
            is_stopped = step.state == "failed" and not step.has_effect and 0 < head.undoing_from < step.sequence
            if step.kind == "child" and (step.state == "waiting" or is_stopped):
                self._remove(task_id, head, step)
        if head.unread and (unread := self.inbox.counts(task_id, self._reopen_signals(task_id, head))):
            self.ended_with_unread.append((task_id, unread))
        self.set_owned_key(task_id, head, "")
        self._cached_keys.pop(task_id, None)
        head.is_suspended = head.is_cancelling = False
        head.undoing_from = 0
        head.began_at = 0.0  # a retry gets the whole time limit again
        if self._retrying:
            self._retrying = {it: None for it in self._retrying if it[0] != task_id}
        for mark in "pltm":
            self.mark(mark, task_id, False)

    def rewind(
        self, task_id: str, head: WorkflowRow, name: str, now: float, *, from_start: bool = False, undoes: bool = False
    ) -> bool:
        """Remove the history entries that a retry must run again, and renew the stable keys of undone steps.

        It removes the entries of the workflow's failure, the failed undos, and all entries from the named or the first
        undone step on. A step whose undo is still owed stays; if it is the named step, it moves to a `FORMER` key.

        A parked workflow keeps its undone steps, unless a step is named. It also keeps the entries that failed it,
        unless changed code has inserted them and no undo has run.

        Args:
            name: The step that an operator wants to run again, or empty.
            from_start: Whether the workflow is a child that its parent's retry repeats.
            undoes: Whether the workflow only goes on to its undos, so that its timers and its cancellation stay.

        Returns:
            False if no step has the name `name`.
        """
        steps = self._steps(task_id)
        named = [it for it in steps if it.name == name and not it.key.startswith(FORMER)][:1]
        if name and not named:
            return False
        causes = {*head.causes}
        is_parked, undone, forgotten = self.is_parked(task_id), set[str](), set[str]()
        if name or not is_parked:
            # The entry of an undo has the key `undo/KEY`, where `KEY` is the entry that it compensates.
            undone = {it.key.removeprefix("undo/") for it in steps if it.kind == "undo" and it.state == "succeeded"}
            undone |= {it.key for it in steps if it.is_undone and it.key in causes}
            head.is_cancelling, head.undoing_from = False, 0
            if not undoes:
                forgotten = forgotten_entries(head, steps)
                head.timers = {key: it for key, it in head.timers.items() if key in (WAIT_FOR_TASKS, LOCK_HOLDER)}
        start = min((it.sequence for it in steps if it in named or it.key in undone), default=math.inf)
        start = 0 if from_start else start
        has_undos = any(it.kind == "undo" for it in steps)
        owed = {it.key for it in owed_undos(steps)}
        # An abandoned step that was undone loses both its entries, but no later step depends on it.
        abandoned = {it.key.removeprefix(UNDO) for it in steps if it.kind == "step" and it.key.startswith(UNDO)}
        undone |= abandoned
        head.unsettled = _without_succeeded(head.unsettled, steps)
        removed, kept = list[StepRow](), list[StepRow]()
        for step in steps:
            is_cause = step.key in causes and (not is_parked or (step.place == "inserted" and not has_undos))
            # The workflow has ended before it could receive this child's error.
            is_cause |= step.is_read is False and step.state == "failed" and not (step.has_effect or is_parked)
            is_stuck = step.kind == "undo" and step.state == "failed"
            is_repeated = step.sequence >= start and (step.key not in owed or step in named)
            is_repeated |= step.key.removeprefix(UNDO) in abandoned
            (removed if is_cause or is_stuck or is_repeated or step.key in forgotten else kept).append(step)
        # Only the operator's explicit request repeats a succeeded child, whose effect no undo has taken back.
        repeated_from = 0 if from_start else min((it.sequence for it in named), default=math.inf)
        if head.has_children and repeated_from < math.inf:
            head.repeated = [*head.repeated, (int(repeated_from), head.sequence)][-_REPEATED_MAX:]
        for step in removed:
            self._remove(task_id, head, step)
            if step.kind == "signal" and step.state == "succeeded":
                self.inbox.post(task_id, head, step.name, StoredSignal(step.attempts, now, step.packed))
            # The step's effect remains. Its copy under a `FORMER` key keeps the undo owed, and frees the key for the
            # new run.
            elif step.key in owed:
                former = msgspec.structs.replace(step, key=f"{FORMER}{step.sequence}/{step.key}")
                former.origin = head.origin_of(step)
                self._put(task_id, head, former, step.finished_at, None)
        # A kept entry follows a removed one, and may depend on it. `intact` and `rewound` bound that range.
        calls = (it for it in removed if it.kind != "undo" and not it.key.startswith(TIMER))
        if gaps := [it.sequence for it in calls if kept and it.sequence < kept[-1].sequence]:
            head.intact = min(min(gaps) - 1, head.intact if head.rewound > head.restarted else head.sequence)
            head.rewound = head.sequence
        # An undo that was registered before its step ran belongs to the entry `before/KEY`. Renew the step `KEY` too.
        renewed = undone | {it.key.removeprefix(BEFORE) for it in steps if it.key in undone}
        renewed |= {it.key for it in named if it.state == "succeeded"}
        renewed |= {it.key for it in removed if it.is_undone}
        renewed |= _keep_origins(head, steps, removed, renewed)
        head.rounds = head.rounds | dict.fromkeys(renewed, -head.sequence)  # `round` is never negative
        for mark in "px":
            self.mark(mark, task_id, False)
        return True

    def end_backoffs(self, task_id: str, now: float) -> None:
        """Make each step and undo that waits for its next attempt due."""
        for step in self._steps(task_id):
            if step.kind in ("step", "undo") and step.state == "waiting" and step.due_at > now:
                step.due_at = now
                self._rows.put(self._key("s", task_id, step.key), _encode(step))

    def restart(self, task_id: str, head: WorkflowRow, now: float) -> None:
        """Empty a workflow's history, as `flow.restart` requests. Unread signals and the `per` key stay."""
        self.review_unsettled(task_id, head, now, is_final=True)
        # The next round uses the same entry keys, so each name moves to a key with the time.
        keys = {it: key if key.startswith(FORMER) else _dated_key(now, it) for key, it in head.unsettled.items()}
        head.unsettled = {key: it for it, key in keys.items()}
        for step in self._steps(task_id):
            self._remove(task_id, head, step)
        self.inbox.sweep(task_id, head, now, self._settings.signal_ids_keep_s)
        head.restarted = head.sequence
        head.round += 1
        head.rounds, head.origins, head.timers = {}, {}, {}
        head.repeated = []
        self.mark("l", task_id, False)

    def has_skipped_undos(self, task_id: str) -> bool:
        """Return whether a workflow was cancelled without its undos."""
        return self._rows.get(self._key("x", task_id)) is not None

    def reopen(self, task_id: str, now: float) -> NewTask | None:
        """Reset an ended workflow that has unread `reopen` signals, and return the submission for its new run.

        Only those signals, the signal ids and the head's counters stay. Return None if there is no such signal.
        """
        if not (reopen_keys := self._reopen_signals(task_id, head := self.head(task_id))):
            return None
        start = self.inbox.reopen(task_id, head, reopen_keys)
        self.restart(task_id, head, now)
        kept = ("round", "sequence", "unread", "restarted", "swept_at", "reopened", "unsettled")
        self.save(task_id, WorkflowRow(**{name: getattr(head, name) for name in kept}))
        return start

    def delete(self, task_id: str) -> None:
        """Delete all rows of an ended task."""
        if self.find(task_id) is not None:
            for key in self._key_suffixes("s", task_id):
                self._rows.put(self._key("s", task_id, key), None)
            self.inbox.delete(task_id)
            self._rows.put(self._key("w", task_id), None)
            self.mark("x", task_id, False)
            self.mark("e", task_id, False)

    # -- internals

    def _key(self, kind: str, *parts: str) -> str:
        return SEPARATOR.join((f"{kind}/{self._name}", *parts))

    def _key_suffixes(self, kind: str, *parts: str, limit: int = _ALL, after: str = "") -> list[str]:
        """Return the suffixes of the keys that begin with a kind and `parts`."""
        prefix = self._key(kind, *parts, "")
        return [
            key[len(prefix) :] for key in self._rows.scan(prefix + (after and after + "\0"), prefix_end(prefix), limit)
        ]

    def _step(self, task_id: str, key: str) -> StepRow | None:
        data = self._rows.get(self._key("s", task_id, key))
        return None if data is None else _decode_step(data)

    def _steps(self, task_id: str) -> list[StepRow]:
        steps = (self._step(task_id, key) for key in self._key_suffixes("s", task_id))
        return sorted(filter(None, steps), key=lambda it: it.sequence)

    def _put(self, task_id: str, head: WorkflowRow, step: StepRow, now: float, known: StepRow | None) -> None:
        """Write a history entry under the next sequence number, and update the head.

        `known` is the entry it replaces.
        """
        # Only an empty history can enter the cache, because all its keys are then known.
        keys = self._cached_keys.pop(task_id, None if head.steps else [])
        if keys is not None and len(keys) < _CACHED_KEYS_MAX:
            if len(self._cached_keys) >= _CACHED_HISTORIES_MAX:
                self._cached_keys.clear()
            self._cached_keys[task_id] = [*keys, step.key]
        head.sequence += 1
        step.sequence, step.finished_at = head.sequence, 0.0 if step.state == "waiting" else now
        head.steps += known is None
        head.size += len(step.packed) - (len(known.packed) if known else 0)
        head.has_undo |= step.has_undo
        head.has_children |= step.kind == "child"
        self._rows.put(self._key("s", task_id, step.key), _encode(step))
        if step.state != "waiting":
            self._retrying.pop((task_id, step.key), None)
        elif step.attempts >= _RETRYING_FROM_ATTEMPTS and len(self._retrying) < _RETRYING_MAX:
            self._retrying[task_id, step.key] = None
        if max(head.steps / self._settings.steps_max, head.size / self._settings.history_bytes_max) >= _WARNING_SHARE:
            self.mark("l", task_id, True)

    def _remove(self, task_id: str, head: WorkflowRow, step: StepRow) -> None:
        head.steps, head.size = head.steps - 1, head.size - len(step.packed)
        self._rows.put(self._key("s", task_id, step.key), None)
        self._retrying.pop((task_id, step.key), None)
        if step.kind == "child" and step.state == "waiting":
            self.outbox.append(messages.CancelChild(step.name, step.child_id, step.sequence))

    def _drop_losers(self, task_id: str, head: WorkflowRow, race: str) -> None:
        """Remove the entries that still wait inside a decided race, and cancel their children.

        The entry of a child with an undo stays, because the child may still succeed.
        """
        prefix = self._key("s", task_id, f"{race}/")
        for key in self._rows.scan(prefix, prefix_end(prefix), _ALL):
            step = _decode_step(self._rows.get(key) or b"")
            if step.is_lost_with(race) and step.is_owed_if_done:
                self.outbox.append(messages.CancelChild(step.name, step.child_id, step.sequence))
            elif step.is_lost_with(race):
                self._remove(task_id, head, step)

    def _reopen_signals(self, task_id: str, head: WorkflowRow) -> list[str]:
        return [] if self.has_skipped_undos(task_id) else self.inbox.reopen_signals(task_id, head)

    def _poll(self, task_id: str, head: WorkflowRow, steps: list[StepRow], now: float) -> list[StepRow]:
        """Return the awaited entries that have ended. If none has, complete the one whose timer or signal came first.

        Return nothing if the workflow must keep waiting. Also set the head's wake-up time.
        """
        head.wake_at = min((it.due_at for it in steps if it.due_at), default=0.0)
        if ended := [it for it in steps if it.state != "waiting"]:
            ended = _bounded(sorted(ended, key=lambda it: it.sequence))
            # a new sequence number makes a replay receive the child's outcome at the same point as this run
            for child in (it for it in ended if it.is_open):
                child.is_read = True
                self._put(task_id, head, child, child.finished_at, child)
            return ended
        # The timers that are due, each with its entry's index in `steps`. `reader` below is that index for the signal.
        events = [(it.due_at, position) for position, it in enumerate(steps) if 0 < it.due_at <= now + 1e-6]
        signals = (
            (self.inbox.first(task_id, it.name), position) for position, it in enumerate(steps) if it.kind == "signal"
        )
        # Order signals by sequence number, because a batch or a retry gives several signals the same arrival time.
        signal, reader = min(((it, position) for it, position in signals if it), default=(None, 0))
        if signal is not None and events and min(events) <= (signal.arrived_at, reader):
            signal = None
        if signal is None and not events:
            return []
        known = steps[min(events)[1] if signal is None else reader]
        if known.kind in ("step", "undo"):  # the backoff before the step's retry is over
            return [known]
        step = msgspec.structs.replace(known, state="succeeded")
        if signal is not None:
            step.packed, step.attempts = signal.packed, signal.number
            self.inbox.take(task_id, head, step.name, signal.number)
        elif step.kind == "signal":
            late = DeadlineExceeded(f"the signal {step.name} has not arrived within its timeout")
            step.state, step.packed = "failed", _encode(to_wire(late))
        self._put(task_id, head, step, now, known)
        return [step]


def _dated_key(at: float, name: str) -> str:
    """Return the key for an unsettled step that no run can settle. Such keys sort by their time."""
    return f"{FORMER}{at:012.0f}/{name}"


def _dated(head: WorkflowRow) -> dict[str, str]:
    return {key: it for key, it in head.unsettled.items() if key.startswith(FORMER)}


def _without_succeeded(names: dict[str, str], steps: list[StepRow]) -> dict[str, str]:
    succeeded = {it.key for it in steps if it.state == "succeeded"}
    return {key: it for key, it in names.items() if key not in succeeded}


def _describe_wait(step: StepRow) -> str:
    """Describe an awaited entry for users, such as `signal picked_up`."""
    kind, name = step.title
    return kind if kind == "sleep" else f"retry of {name}" if kind in ("step", "undo") else f"{kind} {name}"


def _keep_origins(head: WorkflowRow, steps: list[StepRow], removed: list[StepRow], renewed: set[str]) -> set[str]:
    """Save the origins of removed steps in the head, so that the steps keep their stable keys after a retry.

    An origin is the text from which a stable key is derived. It contains the entry's key, which numbers equal calls and
    races in their order. That order may differ after a retry, so the origin is saved with the step's identity.

    Return the entry keys of the origins that are dropped because their steps are in `renewed`.
    """
    calls = [it for it in steps if it.kind == "step" and not it.key.startswith((BEFORE, FORMER, UNDO))]
    gone = {it.key for it in removed} - renewed
    # calls equal to these keep their order, and so need no origin
    in_place = {it.identity for it in calls if it.key not in gone}
    origins = head.origins | {head.origin_of(it): it.identity for it in calls if it.identity not in in_place}
    ended = origins.keys() & {head.origin_of(it) for it in steps if it.key in renewed}
    head.origins = dict([it for it in origins.items() if it[0] not in ended][-_ORIGINS_MAX:])
    # An origin's second line is the entry's key.
    return {it.split("\n")[1] for it in ended}


def _bounded(steps: Iterable[StepRow]) -> list[StepRow]:
    """Return as many of the first entries as fit into one message."""
    found, size = [], 0
    for step in steps:
        found.append(step)
        if (size := size + len(step.packed)) > _PAGE_BYTES_MAX:
            break
    return found
