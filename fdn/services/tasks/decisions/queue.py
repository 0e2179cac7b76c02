"""The state machine of one task name on its leader: admission, run outcomes, retries, crashes and expiry. Pure.

A task is `scheduled` until it is due, `waiting` until it is granted to a node, `running`, and finally `succeeded`,
`failed` or `cancelled`. A suspended workflow is `scheduled`. So is a *parked* task, which waits for other code or for
an operator.

A *grant* writes the node (the *holder*) and a fencing token into the task's record. There is no lease: the task stays
with its holder until the holder reports, dies, or shows by its next pull that it never received the grant.

A cancelled or retried task keeps its holder until the run has stopped. So the task is not granted again meanwhile, and
the run still counts towards the limits.

A *promised* task is one that its submitter has already committed to, such as a workflow's child or a schedule's run.
Nobody could handle its refusal, so no limit refuses it.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from fdn.errors import BadRequest, Cancelled, Conflict, Error, NotFound, Overloaded, from_wire, to_wire
from fdn.services.tasks import messages
from fdn.services.tasks.arguments import arguments_digest, conflicting_id, has_arguments
from fdn.services.tasks.decisions.child_ends import stays_for_parent, tell_parent
from fdn.services.tasks.decisions.crashes import SUSPECT_FROM_STRIKES, acquit, count_death, grant_of
from fdn.services.tasks.decisions.future_times import FutureTimes
from fdn.services.tasks.decisions.granting import STEP_MAX, Granter, Puller
from fdn.services.tasks.decisions.ignored_options import ignored_by_id, ignored_of_new, submitted_options
from fdn.services.tasks.decisions.ledger import EXPIRY_TIMER, KEY_TIMER, TaskLedger
from fdn.services.tasks.decisions.misfits import is_misfit, parking
from fdn.services.tasks.decisions.pauses import PausedHolders, note_lapse, refute
from fdn.services.tasks.decisions.rows import PendingRows
from fdn.services.tasks.decisions.timetable import Timetable
from fdn.services.tasks.decisions.unique import UniqueKeys, debounced_until, expiry_of
from fdn.services.tasks.messages import PullAnswer, PullTasks, RunReport
from fdn.services.tasks.records import NEVER, FlowRow, QueuePolicy, TaskRecord, stamp_of
from fdn.services.tasks.requests import ENDED, INLINE_BYTES_MAX, NewTask, TaskState
from fdn.services.tasks.schedules import AHEAD_S
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.values import outline_of
from fdn.warnings import WarningKind
from fdn.warnings.work import STEP_SKIPPED, TASK_ID_REUSED

__all__ = ("TaskQueue",)

_CHORES_MAX: Final = 64  # timers fired, and ended tasks deleted per state, in one tick of a leader
_EXPIRY_BATCH_S: Final = 0.25
_EXPIRY_LEAD_MAX: Final = 20
_TIES_S: Final = 0.0005
_USUAL_FADE: Final = 0.999
_CLEANUP_CHARACTERS_MAX: Final = 200
_encode = msgspec.msgpack.Encoder().encode


class TaskQueue:
    """All tasks of one name. After each batch of calls, the driver calls `step`, and commits before it replies.

    Args:
        checkpoint: Called between changes of tasks. The driver may commit there, so that no write grows too large.
        is_upgraded: Returns whether the upgrade to version 0.3.0 is confirmed.
        leader: The id of this node.
        may_serve: Returns whether the access rules let a node id run the tasks.

    Attributes:
        pullers: The nodes that run the tasks, by node id.
        waits: The tasks that each run waits for, by node id and token. Deadlock detection reads them.
        ended: The tasks that have ended since the driver last emptied this list.
        errors_in_a_row: The number of consecutive runs that have raised an error.
        last_error: The wire form of the latest of those errors, as MessagePack.
        expiry_lead: The number of recent expiries, minus the number of later successes.
        expired_at: When a task last expired.
        mixed_headers: The headers that last differed between a merged submission and its task, for a warning.
    """

    def __init__(
        self,
        name: str,
        rows: PendingRows,
        settings: TaskSettings,
        checkpoint: Callable[[], None],
        is_upgraded: Callable[[], bool] = lambda: True,
        leader: str = "",
        may_serve: Callable[[str], bool] = lambda node: True,
    ) -> None:
        self.ledger = TaskLedger(name, rows, settings)
        self.granter = Granter(self.ledger, settings, self._requeue, leader, may_serve)
        self.pullers = self.granter.pullers
        self.timetable = Timetable(self.ledger, settings, self._submit_scheduled)
        self.unique = UniqueKeys(self.ledger)
        self._future = FutureTimes(self.ledger, self.timetable, self.granter.keys)
        self.waits: dict[str, dict[int, list[tuple[str, str]]]] = {}
        self.ended: list[TaskRecord] = []
        self.errors_in_a_row, self.last_error = 0, b""
        self.expiry_lead = 0
        self.expired_at = 0.0
        self.mixed_headers: list[str] = []
        self._settings, self._checkpoint = settings, checkpoint
        self._is_upgraded = is_upgraded
        self._awaits_ties = False
        self._keys = self.granter.keys
        self._misfits = self.granter.misfits
        self._paused = PausedHolders(self.ledger)
        self._reopening: dict[str, None] = {}  # the ids of ended workflows whose unread signals may start a new run

    @property
    def policy(self) -> QueuePolicy:
        """The options that are in force for this name."""
        return self.ledger.row.policy

    @property
    def unfinished(self) -> int:
        """The number of tasks that have not ended."""
        return self.ledger.count("scheduled") + self.ledger.count("waiting") + self.ledger.count("running")

    # -- submitters and operators

    def add(
        self,
        tasks: Sequence[NewTask],
        now: float,
        refusal: Error | None,
        *,
        is_promised: bool = False,
        may_merge: bool = False,
        is_constrained: bool = True,
        object_to: Callable[[WarningKind, str], None] | None = None,
    ) -> dict[str, str]:
        """Store the tasks whose ids are new: all of them, or none.

        Args:
            refusal: The error with which the partition refuses new work, such as a full disk; or None.
            may_merge: Whether a submission may merge into an unfinished task with the same unique key.
            is_constrained: The value for `TaskRecord.is_constrained`.
            object_to: Called with each warning before any task is stored. It may raise, unless the tasks are promised.

        Returns:
            For each merged submission, the id of the task into which it has merged, by submitted id.

        Raises:
            Conflict: An id is known with other arguments. A promised task is stored as failed instead.
            Overloaded: The name has too many unfinished tasks.
            BadRequest: A task names a file that is incomplete.
            Error: `refusal`, if a task is new.
        """
        ledger, new = self.ledger, dict[str, NewTask]()
        for task in tasks:
            known = new.get(task.id) or ledger.get(task.id)
            if known is None:
                new[task.id] = task
            elif not self._is_repetition(known, task):
                message = f"task {ledger.name} has the id {task.id!r} already, with other arguments"
                if not is_promised:
                    raise Conflict(message, hint="use another id; an id is free again when its task has passed keep=")
                if ledger.get(own_id := conflicting_id(task)) is None:
                    error = Conflict(message, hint="this task has not run; a retry runs it")
                    self._store(msgspec.structs.replace(task, id=own_id), now, is_promised=True, error=error)
            elif object_to and (detail := ignored_by_id(known, task, self.policy, now)):
                object_to(TASK_ID_REUSED, detail)
        if object_to:
            for kind, detail in ignored_of_new(ledger, self.unique, new.values(), now):
                object_to(kind, detail)
        if new and not is_promised:
            self._admit(new.values(), refusal)
        stored = {
            key: self._store(task, now, is_promised=is_promised, may_merge=may_merge, is_constrained=is_constrained)
            for key, task in new.items()
        }
        return {key: task_id for key, task_id in stored.items() if task_id != key}

    def cancel(self, task_id: str, now: float, *, may_skip: bool = True, error: Error | None = None) -> bool:
        """Cancel a task, and return whether it was unfinished.

        A workflow first runs its undos. `may_skip` lets it end without them if no node can run them; only an operator's
        cancellation should do that. `error` replaces the task's stored error.
        """
        record = self.ledger.get(task_id)
        if record is None or record.state in ENDED:
            return False
        record.lapsed = ()  # no late result overrides the cancellation, even after a retry
        if self._begins_undoing(record, now, may_skip):
            return True
        had_turn = record.state == "waiting" and not record.is_blocked
        self.ledger.take_out(record)
        record.error = record.error if error is None else _encode(to_wire(error))
        self._enter(record, "cancelled", now)
        self.granter.revoke(record)
        if had_turn:
            self._keys.unblock(record.key)
        return True

    def may_skip_undos(self, task_id: str) -> bool:
        """Return whether a cancellation would skip a workflow's undos, because no known node has the code."""
        if self.ledger.runners or (record := self.ledger.get(task_id)) is None or record.state in ENDED:
            return False
        return not record.holder and self.ledger.flows.head(task_id).is_cancelling

    def is_stale(self, task_id: str, now: float) -> bool:
        """Return whether a retry would run an ended task after its expiry."""
        record = self.ledger.get(task_id)
        return record is not None and record.state in ("failed", "cancelled") and 0 < record.expires_at <= now

    def pause(self, is_paused: bool, now: float) -> bool:
        """Pause or resume the granting of tasks, and return whether that has changed anything."""
        if is_paused == bool(self.ledger.row.paused_at):
            return False
        self.ledger.row.paused_at = now if is_paused else 0.0
        self.ledger.is_changed = True
        return True

    def retry(self, task_id: str, now: float, order: messages.RewindFlow | None = None) -> bool:
        """Make a failed, cancelled or scheduled task ready to run. Return False for any other task.

        For a workflow, `order` selects how much of the history is discarded.
        """
        record = self.ledger.get(task_id)
        if record is None or record.state not in ("failed", "cancelled", "scheduled"):
            return False
        self._rewind(record, order or messages.RewindFlow(self.ledger.name, task_id, "", False), now)
        self.ledger.take_out(record)
        record.errors = 0
        if record.state != "scheduled":
            record.finished_at, record.expires_at, record.progress = 0.0, 0.0, None
            record.merges = 0
            acquit(record)
            self.unique.respell(record)
        self._enter(record, "waiting", now)
        return True

    # -- nodes that run tasks

    def pull(self, node: str, pull: PullTasks, now: float) -> bool:
        """Open a node's pull in place of its previous one, and reconcile the node's grants with the runs that it lists.

        Return False for a pull that a newer pull has overtaken.
        """
        held = list(self.ledger.held_by.get(node, {}).values())
        # A stored generation may exceed the pull's, if the node runs on an older copy of its data directory.
        seen = [(record.generation, record.pull) for record in held if record.generation == pull.generation]
        if (former := self.pullers.get(node)) is not None:
            seen.append((former.pull.generation, former.pull.number))
        if (pull.generation, pull.number) < max(seen, default=(0, 0)):
            return False
        answer, listed = PullAnswer(), {*pull.running, *pull.ending}
        for record in held:
            if record.generation != pull.generation:
                self._crash(record, now, f"node {record.node} restarted")
            elif record.pull == pull.number:  # a duplicate pull, whose reply was lost
                if record.state == "running":
                    answer.grants.append(grant_of(record, self._settings))
                else:  # the revocation ends this pull, and the next pull releases the task
                    answer.revoked.append(record.stamp)
            elif record.stamp not in listed:
                self._release(record, "waiting", now)
        answer.revoked += [token for token in pull.running if not self._is_valid(node, token)]
        self.granter.open(node, Puller(pull, answer, now), now)
        return True

    def report(self, node: str, report: RunReport, now: float) -> bool:
        """Apply a node's report on a run, and return whether its token was valid. A duplicate changes nothing."""
        record = self.ledger.held.get(report.token)
        if record is None or record.holder != node:
            return bool(report.id) and self._report_late(node, report, now)
        is_valid = record.state == "running"
        if is_valid and report.progress is not None:
            record.progress = report.progress
        if report.outcome in ("progress", "begun"):
            if report.outcome == "begun":
                record.is_begun, record.progress = True, None
            if report.is_settled:
                record.is_settled, record.strikes = True, 0
            self.ledger.touch(record)
        elif not is_valid or report.outcome == "stopped":
            if not report.is_blocked:
                self._release(record, "waiting", now)
        elif report.outcome == "crashed":
            self._crash(record, now, report.packed.decode(errors="replace"), is_worker=not report.had_others)
        elif report.outcome in ("suspended", "parked", "restarted", "cancelled"):
            self._unload(record, report, now)
        elif report.outcome == "succeeded":
            self._succeed(record, report, now)
        elif self.ledger.flows.owed(record.id):
            self._park_failed(record, report.packed, now, is_misfit=True)
        elif not (report.is_misfit and self._parks_misfit(record, report, now)):
            record.runs, record.errors, record.error = record.runs + 1, record.errors + 1, report.packed
            self.errors_in_a_row, self.last_error = self.errors_in_a_row + 1, report.packed
            if report.arguments:
                record.first_arguments = record.first_arguments or self._digest_of(record)
                self.ledger.files.delete(record.file)
                self._put_arguments(record, report.arguments, now)
            if report.outcome == "retry":
                self.ledger.tally("retried")
                self._keys.keep(record)
                now = self.ledger.moment(now)
                self._release(record, "waiting", now, now + report.pause_s)
                self._drop_stale_retry(record.unique, now)
                # expire it now, so that the next task of its unique key competes for the freed slot
                if 0 < record.expires_at <= now and record.state not in ENDED:
                    self._expire_task(record.id, now)
            else:
                self._end(record, "failed", report, now)
        return is_valid

    def on_members(self, is_alive: Callable[[str, int], bool], has_left: Callable[[str], bool], now: float) -> None:
        """Release the tasks of each holder that is gone. `is_alive` takes a node id and a generation.

        A holder for which `has_left` is true has stopped on purpose, so its tasks count no crash.
        """
        awaited = []
        for record in list(self.ledger.held.values()):
            if is_alive(record.holder, record.generation):
                continue
            if has_left(record.holder):  # it was stopped on request, while its event loop was blocked
                self._release(record, "waiting", now)
            elif record.patience_s and record.state == "running":
                awaited.append(record)
            else:
                self._crash(record, now, f"node {record.node} died", may_return=True)
        self._paused.keep(awaited, now)
        self.granter.on_members(is_alive, now)
        self.waits = {node: it for node, it in self.waits.items() if node in self.pullers}

    # -- workflows

    def signal(self, message: messages.DeliverSignal, now: float) -> None:
        """Store a signal, and wake or start its workflow.

        Raises:
            NotFound: No such workflow is stored.
            Conflict: The workflow has ended.
            Overloaded: The workflow has too many unread signals.
            BadRequest: The value is not MessagePack.
        """
        try:
            msgspec.msgpack.decode(message.packed, type=msgspec.Raw)
        except (ValueError, RecursionError) as error:
            raise BadRequest(f"the value of the signal {message.signal} is not MessagePack: {error}") from None
        if message.reopens and (message.start is None or message.start.file is not None):
            raise BadRequest("reopen= needs start=, with arguments of up to 16 KiB", hint="such as start=()")
        if message.start is not None and self.ledger.get(message.id) is None:
            self.add([message.start], now, None)
        if (record := self.ledger.get(message.id)) is None:
            raise NotFound(f"no workflow {message.name} has the id {message.id!r}")
        if self.ledger.flows.inbox.has_signal(message):
            return
        if record.state in ENDED:
            if not message.reopens or self.ledger.flows.has_skipped_undos(record.id):
                raise Conflict(f"workflow {message.name} {message.id} takes no signal: its state is {record.state}")
            self._reopening[record.id] = None
        self.ledger.flows.signal(message, now)
        self.wake(message.id, now)

    def wake(self, task_id: str, now: float) -> None:
        """Make a suspended workflow ready. A running workflow gets a flag, so that it is requeued when it suspends."""
        record, head = self.ledger.get(task_id), self.ledger.flows.head(task_id)
        head.is_woken = True
        self.ledger.flows.save(task_id, head)
        if record is not None and record.state == "scheduled" and head.is_suspended:
            self.ledger.take_out(record)
            self._enter(record, "waiting", now)

    def adopt(self, message: messages.AdoptChild, now: float) -> None:
        """Store a workflow's child task with the link to its parent. A duplicate or older link changes nothing.

        If the child exists under an earlier link, its success is reported again, and a failed or cancelled child is
        retried.
        """
        task_id = message.task.id
        head = self.ledger.flows.head(task_id)
        if head.parent is not None and head.parent.sequence >= message.link.sequence:
            return
        head.parent = message.link
        self.ledger.flows.save(task_id, head)
        if (record := self.ledger.get(task_id)) is None:
            self.add([message.task], now, None, is_promised=True, is_constrained=message.is_constrained)
        elif record.state == "succeeded":
            tell_parent(self.ledger, record, head)
        elif record.state in ENDED:
            self.retry(task_id, now)

    def _unload(self, record: TaskRecord, report: RunReport, now: float) -> None:
        """Release a workflow whose run reports `suspended`, `parked`, `restarted` or `cancelled`.

        Also update its marks and key ownership, and schedule its next run.
        """
        flows, due_at = self.ledger.flows, now
        head = flows.head(record.id)
        head.is_suspended, record.expires_at, record.error = report.outcome == "suspended", 0.0, b""
        acquit(record)
        flows.own(record.id, head, record.key if self.policy.per else "")
        flows.mark("t", record.id, head.is_suspended and bool(report.packed))
        lookalike = flows.inbox.lookalike(record.id, head.awaited) if head.is_suspended and head.unread else None
        flows.mark("m", record.id, lookalike is not None)
        if report.outcome == "parked" and is_misfit(report.packed):
            self._note_misfit(record)
        else:
            self._misfits.forget(record.id)
        if head.is_suspended:
            record.error = report.packed
            self.granter.on_suspended(record.id)
        if report.outcome == "parked":
            record.error, due_at = report.packed, NEVER
            flows.mark("p", record.id, True)
        elif report.outcome == "restarted":
            self.ledger.files.delete(record.file)
            self._put_arguments(record, report.packed, now)
            record.is_checked = True  # the workflow's own function has checked the new arguments
            flows.restart(record.id, head, now)
            if self.policy.per and self._keys.key_of(record) != record.key:
                flows.own(record.id, head, "")
        elif not head.is_woken:
            due_at = head.wake_at or NEVER
        flows.save(record.id, head)
        self._release(record, "cancelled" if report.outcome == "cancelled" else "waiting", now, due_at)

    def _park_failed(self, record: TaskRecord, error: bytes, now: float, *, is_misfit: bool) -> None:
        """Park a failed workflow that still owes undos, because ending it would skip them."""
        cause = from_wire(msgspec.msgpack.decode(error)).message
        hint = "remove the cause and resume; resume(undo=True) runs the undos, and cancel skips them"
        packed = parking(f"the workflow has failed before its undos: {cause}", hint, is_misfit=is_misfit)
        self._unload(record, RunReport(record.stamp, "parked", packed), now)

    def _parks_misfit(self, record: TaskRecord, report: RunReport, now: float) -> bool:
        """Park a task whose arguments do not fit its holder's function. Return False if the task must fail instead.

        It fails if no other running node may fit it, and no submitter has checked the arguments against the function.
        """
        if not self._note_misfit(record) and not record.is_checked:
            return False
        flows, cause = self.ledger.flows, from_wire(msgspec.msgpack.decode(report.packed)).message
        hint = "start a node whose function takes them, or cancel the task"
        record.error = parking(f"on {record.node}, {cause}", hint, is_misfit=True, arguments=True)
        flows.save(record.id, flows.head(record.id))
        flows.mark("p", record.id, True)
        self._keys.keep(record)
        self.granter.return_start(record)
        self._release(record, "waiting", now, NEVER)
        return True

    def _note_misfit(self, record: TaskRecord) -> bool:
        holder = self.pullers.get(record.holder)
        return self._misfits.park(record.id, holder.pull.build if holder else "")

    def _begins_undoing(self, record: TaskRecord, now: float, may_skip: bool) -> bool:
        """Start the cancellation of a workflow that must first run its undos.

        Return False if the task must end at once.
        """
        flows = self.ledger.flows
        if (head := flows.find(record.id)) is None:
            return False
        is_parked, pulls = flows.is_parked(record.id), self.granter.pulls()
        # Changed code may have given an undo to a stored step.
        is_changed = head.steps and not is_parked and any(it.build not in ("", head.build) for it in pulls)
        if not head.has_undo and not is_changed:
            return False
        if is_parked and may_skip and not self._misfits.is_untried(record.id, pulls):
            return False
        if head.is_cancelling:
            return bool(self.ledger.runners or record.holder) or not may_skip
        head.is_cancelling = True
        flows.stop_children(record.id, head)
        flows.save(record.id, head)
        flows.mark("p", record.id, False)
        self._misfits.forget(record.id)
        self.ledger.take_out(record)
        self._enter(record, "waiting", now)
        self.granter.revoke(record)
        return True

    def _rewind(self, record: TaskRecord, order: messages.RewindFlow, now: float) -> None:
        """Prepare a workflow's history for a retry. A plain task has none, and stays unchanged.

        Raises:
            NotFound: The history has no step with the requested name.
        """
        flows, step = self.ledger.flows, order.step
        if flows.find(record.id) is None and not step:
            return
        head = flows.head(record.id)
        if head.is_suspended and not step and not order.undo:  # a plain retry only makes the workflow poll its waits
            return
        if not flows.rewind(record.id, head, step, now, is_upgraded=self._is_upgraded()):
            hint = f"`fdn task show {record.id}` lists the steps"
            raise NotFound(f"{self.ledger.name} {record.id} has no step named {step!r}", hint=hint)
        head.accepted = head.sequence if order.force else head.accepted
        head.kept = head.sequence if order.keep else head.kept
        head.is_cancelling |= order.undo
        head.causes, record.error = [], b""
        flows.save(record.id, head)
        self._misfits.forget(record.id)

    def _reopen(self, now: float) -> None:
        """Start a new run of each ended workflow that has unread `reopen` signals, once its old run has stopped."""
        for task_id in [*self._reopening]:
            record = self.ledger.get(task_id)
            if record is not None and record.state in ENDED:
                if record.holder:
                    continue
                if (start := self.ledger.flows.reopen(task_id, now)) is not None:
                    self.ledger.delete(record, keeps_flow=True)
                    self._store(start, now, is_promised=True)
            del self._reopening[task_id]

    def note_flow(self, note: messages.NoteFlow) -> None:
        """Store a worker's warning or cleanup note about a workflow's code. It may arrive after the workflow's end."""
        if (record := self.ledger.get(note.id)) is None:
            return
        head = self.ledger.flows.head(note.id)
        if note.warning:
            head.add_warning(note.warning)
        elif note.token >= head.poll[0]:  # ignore the note of a run that a later run has superseded
            head.cleanup = note.cleanup[:_CLEANUP_CHARACTERS_MAX]
            self._warn_of_cleanup(record, head)
        self.ledger.flows.save(note.id, head)

    def _warn_of_cleanup(self, record: TaskRecord, head: FlowRow) -> None:
        if head.cleanup and record.state == "cancelled":
            detail = f"the cancellation skips the step {head.cleanup} of a finally or except block"
            self.ledger.warnings[STEP_SKIPPED] = detail
            head.add_warning(STEP_SKIPPED.line(detail))

    def _end_flow(self, record: TaskRecord, head: FlowRow) -> None:
        """Finish a task that has a workflow row: record skipped undos, notify its parent, and release its `per` key."""
        flows, key = self.ledger.flows, head.key
        if record.state == "cancelled" and (skipped := flows.owed(record.id)):
            names = ", ".join(dict.fromkeys(skipped))
            hint = "undo these steps by hand, or resume(undo=True)"
            record.error = _encode(to_wire(Error(f"cancelled without the undos of {names}", hint=hint)))
            flows.mark("x", record.id, True)
        self._warn_of_cleanup(record, head)
        flows.end(record.id, head)
        self.granter.suspended.discard(record.id)
        if head.unread:
            self._reopening[record.id] = None
        flows.save(record.id, head)
        self._misfits.forget(record.id)
        if not record.holder:  # otherwise `_release` notifies the parent when the run has stopped
            tell_parent(self.ledger, record, head)
        self._keys.unblock(key)

    # -- time

    def step(self, now: float, sharers: int = 1) -> None:
        """Do a bounded amount of the work that is due, and add grants to the open pulls.

        `sharers` is the number of task names with work due in this tick. They split the budget for maintenance.
        """
        ledger = self.ledger
        self._future.step(now)
        if self._reopening:
            self._reopen(now)
        for record in self._paused.overdue(now) if self._paused.step_at <= now else ():
            self._crash(record, now, f"node {record.node} died", may_return=True)
        if 0 < ledger.row.schedule_at <= now:
            self.timetable.run_declared(now)
        for record in (due := ledger.due("scheduled", now, STEP_MAX)):
            self._requeue(record, now)
        # Tasks with an equal start time are due microseconds apart. Delay granting once until the others are ready, so
        # that priorities and round robin apply to all of them.
        self._awaits_ties = bool(due) and not self._awaits_ties and now < ledger.earliest["scheduled"] < now + _TIES_S
        if self._awaits_ties:
            ledger.earliest["scheduled"] = now + _TIES_S
        if any(it.start_at for it in due):
            ledger.forget_ties(now, STEP_MAX)
        chores = max(1, _CHORES_MAX // sharers, len(self.ended))  # deletions must keep up with the tasks that end
        for state in ENDED:
            for record in ledger.due(state, now - self.policy.keep_s, chores):
                if not self._future.restores(record, now) and not stays_for_parent(ledger, record, now):
                    ledger.delete(record)
                self._checkpoint()
        if ledger.files.sweep_at <= now:
            ledger.files.sweep(now)
        if ledger.timers.earliest <= now:
            self._run_timers(now, chores)
        if not self._awaits_ties:
            self.granter.step(now)

    def next_step_at(self) -> float:
        """Return when `step` has work even if no request arrives."""
        ledger, earliest = self.ledger, self.ledger.earliest
        ended_at = min(earliest["succeeded"], earliest["failed"], earliest["cancelled"])
        return min(
            self._future.step_at,
            self._paused.step_at,
            self.granter.step_at,
            earliest["scheduled"],
            ended_at + self.policy.keep_s + _EXPIRY_BATCH_S,
            ledger.files.sweep_at,
            ledger.timers.earliest,
            self.timetable.declared_at(),
        )

    def _run_timers(self, now: float, most: int) -> None:
        for _, subject in self.ledger.timers.due(now, most):
            kind, key = subject[0], subject[1:]
            if kind == EXPIRY_TIMER:
                self._expire_task(key, now)
            elif kind == KEY_TIMER:
                self._keys.end_rest(key)
            else:
                self.timetable.run(key, now)
            self._checkpoint()

    def _expire_task(self, task_id: str, now: float) -> None:
        error = Cancelled(f"task {self.ledger.name} {task_id} has expired", hint="retry() runs it", expired=True)
        self.cancel(task_id, now, error=error)
        self.ledger.tally("expired")
        self.expiry_lead = min(self.expiry_lead + 1, _EXPIRY_LEAD_MAX)
        self.expired_at = now

    # -- internals

    def _admit(self, tasks: Iterable[NewTask], refusal: Error | None) -> None:
        """Raise an error unless the partition and the name can accept all of these new tasks."""
        if refusal is not None:
            raise refusal
        files = [task.file for task in tasks]
        if self.unfinished + len(files) > self._settings.unfinished_max:
            raise Overloaded(
                f"task {self.ledger.name} has {self.unfinished:,} unfinished tasks; "
                f"tasks.unfinished_max is {self._settings.unfinished_max:,}",
                hint="start more nodes that run it, cancel tasks, or raise the setting",
            )
        for file in filter(None, files):
            if not self.ledger.files.is_complete(file) or files.count(file) > 1:
                raise BadRequest(f"file {file.id} is incomplete or taken", hint="upload each task's file before it")

    def _is_repetition(self, known: TaskRecord | NewTask, task: NewTask) -> bool:
        """Return whether a submission is a duplicate of the task with its id.

        It must have the task's arguments, or the first arguments that a debounce or a retry has replaced.
        """
        if has_arguments(known, task, self.policy):
            return True
        if any(it.file and not self.ledger.files.is_complete(it.file) for it in (known, task) if type(it) is NewTask):
            return False
        first = known.first_arguments if isinstance(known, TaskRecord) else ""
        return self._digest_of(task) in (first, self._digest_of(known))

    def _digest_of(self, task: TaskRecord | NewTask) -> str:
        return arguments_digest(task, self.ledger.arguments(task), self.policy)

    def _submit_scheduled(self, task: NewTask, now: float, schedule: str) -> None:
        if self.ledger.get(task.id) is None:
            self._store(task, now, is_promised=True, schedule=schedule)

    def _store(
        self,
        task: NewTask,
        now: float,
        *,
        is_promised: bool,
        may_merge: bool = False,
        is_constrained: bool = True,
        schedule: str = "",
        error: Error | None = None,
    ) -> str:
        """Store a new task, or merge it into an unfinished one. Return the id of the resulting task.

        With `error`, the task is stored as failed. `schedule` is the id of the stored schedule that submits it.
        """
        ledger, policy, is_upgraded = self.ledger, self.policy, self._is_upgraded()
        received_at, now = now, ledger.moment(now)
        priority = policy.priority if task.priority is None else task.priority
        record = TaskRecord(task.id, "waiting", 0, priority, task.packed, task.file, task.trace, now)
        record.has_bare_keys = is_upgraded
        record.is_constrained = is_constrained and not schedule  # a stored schedule may predate the constraint check
        record.schedule = schedule
        record.start_at = task.at
        record.group_size = task.group_size
        record.options = submitted_options(task)
        task.at = ledger.untied(task.at, now)
        due_at, twin = max(now + task.after_s, task.at), None
        if policy.shapes_submissions or (task.needs_upgrade and (is_upgraded or not is_promised)):
            record.canonical = self.unique.complete(task)
            twin = self.unique.twin_of(task) if task.unique and may_merge else None
            # Give a whole batch the same expiry. Otherwise each task's expiry would let the next start, with
            # microseconds left.
            record.expires_at = expiry_of(msgspec.structs.replace(task, at=record.start_at), twin, received_at)
            if twin is not None:
                self._merge(task, twin, record.expires_at)
                if task.debounce_s is None:
                    return twin.id
                record = twin
            due_at = debounced_until(task, record.submitted_at, now)
            record.unique = str(task.unique or "")
            record.debounced_at = 0.0 if task.debounce_s is None else now
        record.packed, record.file = task.packed, task.file
        record.headers = task.headers
        record.is_checked = task.is_checked
        record.is_unvalidated = record.is_constrained and not task.is_checked
        if task.file is not None:
            ledger.files.claim(task.file)
        else:  # large arguments from an outbox arrive inline, and are moved to a file here
            self._put_arguments(record, task.packed, now)
        record.error = record.error if error is None else _encode(to_wire(error))
        self._enter(record, "waiting" if error is None else "failed", now, due_at)
        if twin is None:
            ledger.tally("submitted")
            if policy.per:
                self._keys.block_early(record)
        if record.debounced_at:
            self._drop_stale_retry(record.unique, now)
        return record.id

    def _put_arguments(self, record: TaskRecord, packed: bytes, now: float) -> None:
        record.packed, record.file = packed, None
        if len(packed) > INLINE_BYTES_MAX:
            record.file = self.ledger.files.store(f"{self.ledger.next_stamp(now):016x}", packed)
            record.packed = outline_of(packed)

    def _merge(self, task: NewTask, twin: TaskRecord, expires_at: float) -> None:
        """Merge a submission into the unfinished task `twin`.

        Under `debounce`, this leaves `twin` unindexed and without its file. The caller then stores the new arguments.
        """
        ledger = self.ledger
        ledger.tally("merged")
        ledger.is_changed = True
        if not (task.group_size and task.id.rpartition("/")[0] == twin.id.rpartition("/")[0]):
            twin.merges += 1
            ledger.touch(twin)
        if differing := (task.headers or {}).items() ^ (twin.headers or {}).items():
            self.mixed_headers = sorted({header for header, _ in differing})
        if task.debounce_s is None and expires_at == twin.expires_at:
            return
        ledger.take_out(twin)
        twin.expires_at = expires_at
        if task.debounce_s is None:
            ledger.put_in(twin)
            return
        twin.first_arguments = twin.first_arguments or self._digest_of(twin)
        twin.errors = 0
        ledger.files.delete(twin.file)
        self._keys.give_up(twin)

    def _drop_stale_retry(self, key: str, now: float) -> None:
        """Cancel a unique key's first task if its retry would delay a task with newer arguments.

        The newer task gets the later of the two expiries.
        """
        if key and (found := self.unique.stale_retry(key)) is not None:
            stale, newer = found
            if newer.expires_at:
                self.ledger.take_out(newer)
                newer.expires_at = stale.expires_at and max(stale.expires_at, newer.expires_at)
                self.ledger.put_in(newer)
            text = f"task {self.ledger.name} {stale.id} has failed, and the newer task {newer.id} replaces its retry"
            self.cancel(stale.id, now, error=Cancelled(text, hint="wait for the newer task", replaced_by=newer.id))

    def _requeue(self, record: TaskRecord, now: float, due_at: float = 0.0) -> None:
        self.ledger.take_out(record)
        self._enter(record, "waiting", now, due_at)

    def _enter(self, record: TaskRecord, state: TaskState, now: float, due_at: float = 0.0) -> None:
        """Move an unindexed record into a state, index it, and do the bookkeeping for a task that ends.

        `waiting` becomes `scheduled` if `due_at` is in the future, or if another task has the unique key. A held record
        keeps its stamp, which is the fencing token.
        """
        if record.unique and state == "waiting" and not self.unique.join(record):
            record.due_at, due_at = due_at, NEVER
        if state == "waiting" and due_at > now:
            state = "scheduled"
            record.entered = record.entered if record.state == state else self.ledger.next_stamp(now)
        record.state, record.is_blocked = state, False
        record.turn = 0
        if not record.holder:
            record.stamp = stamp_of(due_at) if record.state == "scheduled" else self.ledger.next_stamp(now)
            # retention counts from the stamp, so it must not lie in the future
            if state in ENDED and record.stamp > (now + AHEAD_S) * 1e6:
                record.stamp = stamp_of(now)
        if state in ENDED and not record.finished_at:
            record.finished_at = now
            # a retry must not accept the late result of an earlier run
            record.lapsed = record.lapsed if state == "succeeded" else ()
            self.ledger.tally(state)
            self.ended.append(record)
            if (head := self.ledger.flows.find(record.id)) is not None:
                self._end_flow(record, head)
        self._put_in(record)
        if (record.unique or record.schedule) and state in ENDED and not record.holder:
            self.timetable.on_end(record, now)
            if record.unique and (follower := self.unique.leave(record)) is not None:
                self._requeue(follower, now, follower.due_at)

    def _put_in(self, record: TaskRecord) -> None:
        if record.state == "waiting" and not record.holder:
            self._keys.enqueue(record)
        else:
            self.ledger.put_in(record)

    def _is_valid(self, node: str, token: int) -> bool:
        record = self.ledger.held.get(token)
        return record is not None and record.holder == node and record.state == "running"

    def _release(self, record: TaskRecord, state: TaskState, now: float, due_at: float = 0.0) -> None:
        """End a grant, and move the task into `state`.

        A task that was cancelled or retried meanwhile keeps that state.
        """
        self.ledger.take_out(record)
        self.granter.on_release(record)
        record.holder, record.is_begun, record.is_settled = "", False, False
        if record.state == "running" and state == "waiting" and not due_at:  # an interrupted task keeps its place
            record.state, record.stamp = "waiting", record.ready_stamp
            self._put_in(record)
        else:
            if record.state in ENDED and (head := self.ledger.flows.find(record.id)) is not None:
                tell_parent(self.ledger, record, head)
            self._enter(record, state if record.state == "running" else record.state, now, due_at)
        self._keys.unblock(record.key)
        self._checkpoint()

    def _succeed(self, record: TaskRecord, report: RunReport, now: float) -> None:
        if report.file is not None:
            if not self.ledger.files.is_complete(report.file):  # the upload expired during an outage
                self._release(record, "waiting", now)
                return
            self.ledger.files.claim(report.file)
        record.runs, record.result, record.result_file, record.error = record.runs + 1, report.packed, report.file, b""
        self.errors_in_a_row = 0
        self.expiry_lead = max(0, self.expiry_lead - 1)
        self.ledger.row.usual_s = max(now - record.started_at, self.ledger.row.usual_s * _USUAL_FADE, 1e-3)
        self._end(record, "succeeded", report, now)

    def _end(self, record: TaskRecord, state: TaskState, report: RunReport, now: float) -> None:
        """End a task. It keeps its holder while a thread of its run is blocked."""
        if report.is_blocked:
            self.ledger.take_out(record)
            self._enter(record, state, now)
        else:
            self._release(record, state, now)

    def _report_late(self, node: str, report: RunReport, now: float) -> bool:
        """Apply the report of a run whose node was declared dead. Return whether its outcome is accepted."""
        ledger, record = self.ledger, self.ledger.get(report.id)
        if record is None or not refute(record, node, report.token, now):
            return False
        ledger.touch(record)
        if record.state in ENDED:
            return False
        is_final = report.outcome == "succeeded" or (report.outcome == "failed" and not report.is_misfit)
        is_workflow = (head := ledger.flows.find(record.id)) is not None and bool(head.build or head.steps)
        if not is_final or is_workflow or (report.file is not None and not ledger.files.is_complete(report.file)):
            return False  # another run may have changed a workflow's history
        had_turn = record.state == "waiting" and not record.is_blocked
        ledger.take_out(record)
        record.runs += 1
        if report.outcome == "succeeded":
            if report.file is not None:
                ledger.files.claim(report.file)
            record.result, record.result_file, record.error = report.packed, report.file, b""
        else:
            record.errors, record.error = record.errors + 1, report.packed
        self._enter(record, "succeeded" if report.outcome == "succeeded" else "failed", now)
        self.granter.revoke(record)
        if had_turn:
            self._keys.unblock(record.key)
        return True

    def _crash(
        self, record: TaskRecord, now: float, cause: str, *, is_worker: bool = False, may_return: bool = False
    ) -> None:
        """Handle the death of a run's node or worker process: requeue the task, or fail it after too many crashes.

        The death is not counted against a suspect that was still waiting for its isolated run. `may_return` means that
        the node was only declared dead, and may yet report the run.
        """
        is_counted = record.strikes < SUSPECT_FROM_STRIKES or record.is_begun
        if record.state == "running" and may_return:
            note_lapse(record, now, is_counted=is_counted)
        if record.state == "running" and is_counted:
            self.ledger.tally("crashed")
            if count_death(record, self._settings, is_worker=is_worker):
                error = Error(
                    f"task {self.ledger.name} crashed in {record.crashes} runs; in the last, {cause}",
                    hint="the task may exhaust the memory or crash the interpreter; processes= confines it",
                )
                record.error = _encode(to_wire(error))
                if self.ledger.flows.owed(record.id):
                    self._park_failed(record, record.error, now, is_misfit=False)
                else:
                    self._release(record, "failed", now)
                return
        self._release(record, "waiting", now)
