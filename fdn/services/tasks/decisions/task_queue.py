"""The state machine of one task name on its leader: run outcomes, retries, crashes and expiry. Pure.

`TaskAdmission` stores new tasks, and `WorkflowLifecycle` adds what only workflows need.

A task is `scheduled` until it is due, `waiting` until it is granted to a node, `running`, and finally `succeeded`,
`failed` or `cancelled`. Three kinds of tasks are `scheduled` although they may have no due time, which is stored as
`NEVER`:

- A suspended workflow waits for its next timer, or for `WorkflowLifecycle.wake`.
- A *parked* task waits for other code, or for an operator.
- A task that is not the first of its unique key or of its schedule waits for the end of its predecessor.

A *grant* writes the node (the *holder*) and a fencing token into the task's record. There is no lease: the task stays
with its holder until the holder reports, dies, or shows by its next pull that it never received the grant.

A cancelled or retried task keeps its holder until the run has stopped. So the task is not granted again meanwhile, and
the run still counts towards the limits.

State and holder therefore change separately. `transition` changes the state of a record that its caller has unindexed.
Only `release` removes the holder, and it unindexes the record itself. If a task ends while it is held, its parent, its
schedule and its unique key's next task wait for `release`.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from fdn.errors import Cancelled, Error, to_wire
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.child_tasks import notify_parent, retain_for_parent
from fdn.services.tasks.decisions.clock_correction import FutureTimeCorrector
from fdn.services.tasks.decisions.crashes import SUSPECT_FROM_STRIKES, count_crash, grant_of, reset_crashes
from fdn.services.tasks.decisions.declared_names import name_early_work
from fdn.services.tasks.decisions.false_deaths import HolderGracePeriods, record_lapsed_run, refute_death
from fdn.services.tasks.decisions.merged_ids import MergedIds
from fdn.services.tasks.decisions.periodic_scheduler import PeriodicScheduler, is_queued_run
from fdn.services.tasks.decisions.task_admission import TaskAdmission
from fdn.services.tasks.decisions.task_assignment import STEP_MAX, Granter, Puller
from fdn.services.tasks.decisions.task_store import EXPIRY_TIMER, KEY_TIMER, TaskStore
from fdn.services.tasks.decisions.unique_keys import UniqueKeys
from fdn.services.tasks.decisions.workflow_lifecycle import WorkflowLifecycle
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.messages import PullReply, PullTasks, RunReport
from fdn.services.tasks.records import NEVER, QueuePolicy, TaskRecord, stamp_of
from fdn.services.tasks.requests import ENDED, TaskState
from fdn.services.tasks.schedules import CLOCK_AHEAD_S
from fdn.services.tasks.settings import TaskSettings
from fdn.values.type_notes import always_note

__all__ = ("TaskQueue",)

_MAINTENANCE_MAX: Final = 64  # timers fired, and ended tasks deleted per state, in one tick of a leader
# The timer for deleting ended tasks fires this much after `keep`, so that one step deletes several.
_EXPIRY_BATCH_S: Final = 0.25
# The cap of `excess_expiries`, so that this many successes clear it.
_EXCESS_EXPIRIES_MAX: Final = 20
# Scheduled tasks that fall due within this time count as having an equal start time.
_TIES_S: Final = 0.0005
# The factor by which each success shrinks `usual_s`, the longest recent run time.
_USUAL_RUN_DECAY: Final = 0.999
_encode = msgspec.msgpack.Encoder().encode


class TaskQueue:
    """All tasks of one name. After each batch of calls, the driver calls `step`, and commits before it replies.

    Args:
        checkpoint: Called between changes of tasks. The driver may commit there, so that no write grows too large.
        leader: The id of this node.
        may_serve: Returns whether the access rules let a node id run the tasks. None without keys.
        may_note: Returns whether the cluster may store values with notes.

    Attributes:
        pullers: The nodes that run the tasks, by node id.
        waits: The tasks that each run waits for, by node id and token. Deadlock detection reads them.
        ended: The tasks that have ended since the driver last emptied this list.
        errors_in_a_row: The number of consecutive runs that have raised an error.
        last_error: The wire form of the latest of those errors, as MessagePack.
        excess_expiries: The number of recent expiries, minus the number of later successes.
        expired_at: When a task last expired.
    """

    def __init__(
        self,
        name: str,
        rows: PendingRows,
        settings: TaskSettings,
        checkpoint: Callable[[], None],
        leader: str = "",
        may_serve: Callable[[str], bool] | None = None,
        may_note: Callable[[], bool] = always_note,
    ) -> None:
        self.store = TaskStore(name, rows, settings, may_note)
        self.unique = UniqueKeys(self.store, self._reorder)
        self.merged_ids = MergedIds(self.store, rows)
        self.granter = Granter(
            self.store, settings, self._requeue, leader, may_serve, self.unique, self._change_schedule
        )
        self.pullers = self.granter.pullers
        self.admission = TaskAdmission(self, settings)
        self.lifecycle = WorkflowLifecycle(self)
        self.scheduler = PeriodicScheduler(self.store, settings, self.admission.submit_scheduled)
        self._time_corrector = FutureTimeCorrector(self.store, self.scheduler, self.granter.keys)
        # Each pair is the name and the id of an awaited task.
        self.waits: dict[str, dict[int, list[tuple[str, str]]]] = {}
        self.ended: list[TaskRecord] = []
        self.errors_in_a_row, self.last_error = 0, b""
        self.excess_expiries = 0
        self.expired_at = 0.0
        self._settings, self._checkpoint = settings, checkpoint
        # Whether the last step has delayed granting, to wait for tasks with an equal start time.
        self._awaits_ties = False
        self._keys = self.granter.keys
        self._grace_periods = HolderGracePeriods(self.store)

    @property
    def policy(self) -> QueuePolicy:
        """The options that are in force for this name."""
        return self.store.row.policy

    @property
    def unfinished(self) -> int:
        """The number of tasks that have not ended."""
        return self.store.count("scheduled") + self.store.count("waiting") + self.store.count("running")

    # -- submitters and operators

    def cancel(self, task_id: str, now: float, *, may_skip: bool = True, error: Error | None = None) -> bool:
        """Cancel a task, and return whether it was unfinished.

        A workflow first runs its undos. `may_skip` lets it end without them if no node can run them; only an operator's
        cancellation should do that. `error` replaces the task's stored error.
        """
        record = self.store.get(task_id)
        if record is None or record.state in ENDED:
            return False
        record.lapsed = ()  # no late result overrides the cancellation, even after a retry
        if self.lifecycle.begin_undos(record, now, may_skip):
            return True
        was_ready = record.state == "waiting" and not record.is_blocked
        self.store.unindex(record)
        record.error = record.error if error is None else _encode(to_wire(error))
        self.transition(record, "cancelled", now)
        self.granter.revoke(record)
        if was_ready:
            self._keys.unblock(record.key)
        return True

    def cancel_after_run(self, task_id: str, now: float) -> bool:
        """Cancel a task, but let its present run end. Return whether the task was unfinished."""
        if (record := self.store.get(task_id)) is None or record.state != "running":
            return self.cancel(task_id, now)
        record.is_last_run = True
        self.store.touch(record)
        return True

    def cancel_scheduled_runs(self, now: float) -> None:
        """Cancel the unfinished tasks if schedules have submitted them all, and none has an undo or a child."""
        store = self.store
        if store.held or not 0 < self.unfinished <= store.row.schedules + 1:
            return
        records = [*store.oldest("scheduled", self.unfinished), *store.oldest("waiting", self.unfinished)]
        heads = (store.workflows.head(it.id) for it in records)
        has_obligations = any(it.has_undo or it.has_children or it.unsettled for it in heads)
        if not has_obligations and all(map(self.scheduler.has_submitted, records)):
            for record in records:
                self.cancel(record.id, now)
                self.cancel(record.id, now)  # ends a workflow whose clean-up no node can run
                self._checkpoint()

    def replace_outdated_run(self, schedule_id: str, now: float) -> None:
        """Replace a schedule's parked task if the schedule has newer arguments. That task would hold it up for ever."""
        if (outdated := self.scheduler.outdated_run(schedule_id)) is not None:
            text = f"the arguments of task {self.store.name} {outdated.id} do not fit, and its schedule has newer ones"
            self.cancel(outdated.id, now, error=Cancelled(text, hint="the schedule makes up the run"))
            self.scheduler.make_up(schedule_id, now)

    def pause(self, is_paused: bool, now: float) -> bool:
        """Pause or resume the granting of tasks, and return whether that has changed anything."""
        if is_paused == bool(self.store.row.paused_at):
            return False
        self.store.row.paused_at = now if is_paused else 0.0
        self.store.is_changed = True
        return True

    def retry(self, task_id: str, now: float, request: messages.RewindFlow | None = None) -> bool:
        """Make a failed, cancelled or scheduled task ready to run. Return False for any other task.

        For a workflow, `request` selects how much of the history is discarded.
        """
        record = self.store.get(task_id)
        if record is None or record.state not in ("failed", "cancelled", "scheduled"):
            return False
        # The default request names no step, and does not force changed code.
        self.lifecycle.rewind(record, request or messages.RewindFlow(self.store.name, task_id, "", False), now)
        self.requeue(record, now)
        return True

    def requeue(self, record: TaskRecord, now: float) -> None:
        """Make an ended or scheduled task ready to run, with all its retries."""
        self.store.unindex(record)
        record.errors = 0
        record.paused_until = 0.0
        if record.state != "scheduled":
            record.finished_at, record.expires_at, record.progress = 0.0, 0.0, None
            record.merges = 0
            reset_crashes(record)
            self.unique.refresh_key(record)
            if self.scheduler.is_run(record):
                self.scheduler.on_retry(record)
        self.transition(record, "waiting", now)

    # -- nodes that run tasks

    def pull(self, node: str, pull: PullTasks, now: float) -> bool:
        """Open a node's pull in place of its previous one, and reconcile the node's grants with the runs that it lists.

        Return False for a pull that a newer pull has overtaken.
        """
        held = list(self.store.held_by.get(node, {}).values())
        # A stored generation may exceed the pull's, if the node runs on an older copy of its data directory.
        seen = [(record.generation, record.pull) for record in held if record.generation == pull.generation]
        if (former := self.pullers.get(node)) is not None:
            seen.append((former.pull.generation, former.pull.number))
        if (pull.generation, pull.number) < max(seen, default=(0, 0)):
            return False
        reply, listed = PullReply(), {*pull.running, *pull.ending}
        for record in held:
            # `generation` numbers a node's boots, and `record.pull` is the number of the pull that carried the grant.
            if record.generation != pull.generation:
                self._crash(record, now, f"node {record.node} restarted")
            elif record.pull == pull.number:  # a duplicate pull, whose reply was lost
                if record.state == "running":
                    reply.grants.append(grant_of(record, self._settings, self.store.workflows.find(record.id)))
                else:  # the revocation ends this pull, and the next pull releases the task
                    reply.revoked.append(record.stamp)
            # A held task's `stamp` is its fencing token. The node does not list it, so it never received the grant.
            elif record.stamp not in listed:
                self.release(record, "waiting", now)
        reply.revoked += [token for token in pull.running if not self._is_valid(node, token)]
        is_undeclared = not self.store.row.policy_at
        self.granter.open(node, Puller(pull, reply, now), now)
        if is_undeclared and self.store.row.policy_at:
            name_early_work(self.store, self.scheduler, now)
        return True

    def report(self, node: str, report: RunReport, now: float) -> bool:
        """Apply a node's report on a run, and return whether its token was valid. A duplicate changes nothing."""
        record = self.store.held.get(report.token)
        if record is None or record.holder != node:
            return bool(report.id) and self._report_late(node, report, now)
        is_valid = record.state == "running"
        if is_valid and report.progress is not None:
            record.progress = report.progress
        if report.outcome in ("progress", "begun"):
            if report.outcome == "begun":
                record.is_begun, record.progress = True, None
            # The run has outlived its probation after a crash, which clears the suspicion (`strikes`).
            if report.is_settled:
                record.is_settled, record.strikes = True, 0
            self.store.touch(record)
        elif not is_valid or report.outcome == "stopped":
            # Here `is_blocked` means that a thread of the run is still running, so the grant must stay.
            if not report.is_blocked:
                self.release(record, "waiting", now)
        elif report.outcome == "crashed":
            self._crash(record, now, report.packed.decode(errors="replace"), is_worker=not report.had_others)
        elif report.outcome in ("suspended", "parked", "restarted", "cancelled"):
            self.lifecycle.unload(record, report, now)
        elif report.file is not None and not self.store.files.is_complete(report.file):
            self.release(record, "waiting", now)  # the upload expired during an outage
        elif report.outcome == "succeeded":
            self._succeed(record, report, now)
        elif self.store.workflows.owed_undo_names(record.id):
            self.lifecycle.park_failed(record, report.packed, now, is_mismatch=True)
        # `is_misfit`: the arguments do not fit the node's function. Park such a task if possible; else count an error.
        elif report.is_misfit and self.lifecycle.park_mismatch(record, report, now):
            if record.schedule and not record.first_arguments:  # a retry's arguments are newer than the schedule's
                self.replace_outdated_run(record.schedule, now)
            self.admission.drop_stale_retry(record.unique, now)
        else:
            record.runs, record.errors, record.error = record.runs + 1, record.errors + 1, report.packed
            self.errors_in_a_row, self.last_error = self.errors_in_a_row + 1, report.packed
            if report.arguments:
                record.first_arguments = record.first_arguments or self.admission.digest_of(record)
                self.store.files.delete(record.file)
                self.admission.put_arguments(record, report.arguments, now)
                record.parameters = report.parameters
                record.is_input = False
                if report.file is not None:
                    self.store.files.claim(report.file)
                    record.file = report.file
            if report.outcome == "retry":
                self.store.tally("retried")
                self._keys.retain_key(record)
                now = self.store.next_time(now)
                record.paused_until = now + report.pause_s if report.is_pause_requested else 0.0
                self.release(record, "waiting", now, now + report.pause_s)
                self.admission.drop_stale_retry(record.unique, now)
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
        for record in list(self.store.held.values()):
            if is_alive(record.holder, record.generation):
                continue
            if has_left(record.holder):  # it was stopped on request, while its event loop was blocked
                self.release(record, "waiting", now)
            # `patience_s` is a grace period, which a task gets once a death of its holder has proved false.
            elif record.patience_s and record.state == "running":
                awaited.append(record)
            else:
                self._crash(record, now, f"node {record.node} died", may_return=True)
        self._grace_periods.track(awaited, now)
        self.granter.on_members(is_alive, now)
        self.waits = {node: it for node, it in self.waits.items() if node in self.pullers}

    # -- time

    def step(self, now: float, names_due: int = 1) -> None:
        """Do a bounded amount of the work that is due, and add grants to the open pulls.

        `names_due` is the number of task names with work due in this tick. They split the budget for maintenance.
        """
        store = self.store
        self._time_corrector.step(now)
        if self.lifecycle.reopening:
            self.lifecycle.reopen(now)
        for record in self._grace_periods.overdue(now) if self._grace_periods.step_at <= now else ():
            self._crash(record, now, f"node {record.node} died", may_return=True)
        if 0 < store.row.schedule_at <= now:
            self.scheduler.run_declared(now)
        for record in (due := store.due("scheduled", now, STEP_MAX)):
            self._requeue(record, now)
        # Tasks with an equal start time are due microseconds apart. Delay granting once until the others are ready, so
        # that priorities and round robin apply to all of them.
        self._awaits_ties = bool(due) and not self._awaits_ties and now < store.earliest["scheduled"] < now + _TIES_S
        if self._awaits_ties:
            store.earliest["scheduled"] = now + _TIES_S
        if any(it.start_at for it in due):
            store.forget_ties(now, STEP_MAX)
        # deletions must keep up with the tasks that end
        budget = max(1, _MAINTENANCE_MAX // names_due, len(self.ended))
        kept_from = now - store.row.policy.keep_s
        for state in ENDED:
            for record in store.due(state, kept_from, budget):
                if not self._time_corrector.restore_stamp(record, now) and not retain_for_parent(store, record, now):
                    store.delete(record)
                self._checkpoint()
        if store.files.sweep_at <= now:
            store.files.sweep(now)
        if store.timers.earliest <= now:
            self._run_timers(now, budget)
        if self.merged_ids.reviews.earliest <= now:
            self.merged_ids.review(now, budget)
        if self.scheduler.skipped.step_at <= now:
            self.scheduler.skipped.step(now)
        if not self._awaits_ties:
            self.granter.step(now)

    def next_step_at(self) -> float:
        """Return when `step` has work even if no request arrives."""
        store, earliest = self.store, self.store.earliest
        ended_at = min(earliest["succeeded"], earliest["failed"], earliest["cancelled"])
        return min(
            self._time_corrector.step_at,
            self._grace_periods.step_at,
            self.granter.step_at,
            earliest["scheduled"],
            ended_at + store.row.policy.keep_s + _EXPIRY_BATCH_S,
            store.files.sweep_at,
            store.timers.earliest,
            self.merged_ids.reviews.earliest,
            self.scheduler.declared_due_at(),
            self.scheduler.skipped.step_at,
        )

    def _run_timers(self, now: float, limit: int) -> None:
        for _, subject in self.store.timers.due(now, limit):
            kind, key = subject[0], subject[1:]
            if kind == EXPIRY_TIMER:
                self._expire_task(key, now)
            elif kind == KEY_TIMER:
                self._keys.end_cooldown(key)
            else:
                self.scheduler.run(key, now)
            self._checkpoint()

    def _expire_task(self, task_id: str, now: float) -> None:
        error = Cancelled(f"task {self.store.name} {task_id} has expired", hint="retry() runs it", expired=True)
        self.cancel(task_id, now, error=error)
        self.store.tally("expired")
        self.excess_expiries = min(self.excess_expiries + 1, _EXCESS_EXPIRIES_MAX)
        self.expired_at = now

    # -- changes of state

    def _requeue(self, record: TaskRecord, now: float, due_at: float = 0.0) -> None:
        self.store.unindex(record)
        self.transition(record, "waiting", now, due_at)

    def _reorder(self, record: TaskRecord, now: float, due_at: float) -> None:
        """Requeue a task that has become the first of its unique key, or has lost that place."""
        was_ready = record.state == "waiting" and not record.is_blocked
        self._requeue(record, now, due_at)
        if was_ready:
            self._keys.unblock(record.key)

    def _change_schedule(self, new: QueuePolicy, now: float) -> None:
        self.scheduler.change_declared(new, now)

    def transition(self, record: TaskRecord, state: TaskState, now: float, due_at: float = 0.0) -> None:
        """Move an unindexed record into a state, index it, and do the bookkeeping for a task that ends.

        `waiting` becomes `scheduled` if `due_at` is in the future, or if another task has the unique key. A held record
        keeps its stamp, which is the fencing token.
        """
        is_run = self.scheduler.is_run(record)
        if is_run and state == "waiting" and is_queued_run(self.store, record):
            due_at = NEVER
        elif record.unique and state == "waiting" and not self.unique.join(record):
            # Another task is first for the unique key. Its end requeues this task with the saved due time.
            record.due_at, due_at = due_at, NEVER
        if state == "waiting" and due_at > now:
            state = "scheduled"
            record.entered = record.entered if record.state == state else self.store.next_stamp(now)
        record.state, record.is_blocked = state, False
        record.turn = 0
        if not record.holder:
            record.stamp = stamp_of(due_at) if record.state == "scheduled" else self.store.next_stamp(now)
            # retention counts from the stamp, so it must not lie in the future
            if state in ENDED and record.stamp > (now + CLOCK_AHEAD_S) * 1e6:
                record.stamp = stamp_of(now)
        if state in ENDED and not record.finished_at:
            record.finished_at = now
            # a retry must not accept the late result of an earlier run
            record.lapsed = record.lapsed if state == "succeeded" else ()
            self.store.tally(state)
            self.ended.append(record)
            if record.schedule or record.id == self.store.row.scheduled_id:
                self.scheduler.record_outcome(record)
            if (head := self.store.workflows.find(record.id)) is not None:
                self.lifecycle.on_end(record, head)
        self._index(record)
        if (record.unique or is_run) and state in ENDED and not record.holder:
            if record.unique and (successor := self.unique.leave(record)) is not None:
                self._requeue(successor, now, successor.due_at)
            for run in self.scheduler.on_end(record, now) if is_run else ():
                self.unique.refresh_key(run)
                self._requeue(run, now)

    def _index(self, record: TaskRecord) -> None:
        if record.state == "waiting" and not record.holder:
            self._keys.enqueue(record)
        else:
            self.store.index(record)

    def _is_valid(self, node: str, token: int) -> bool:
        record = self.store.held.get(token)
        return record is not None and record.holder == node and record.state == "running"

    def release(self, record: TaskRecord, state: TaskState, now: float, due_at: float = 0.0) -> None:
        """End a grant, and move the task into `state`.

        A task that was cancelled or retried meanwhile keeps that state.
        """
        self.store.unindex(record)
        self.granter.on_release(record)
        record.holder, record.is_begun, record.is_settled = "", False, False
        if record.state == "running" and state == "waiting" and not due_at:  # an interrupted task keeps its place
            record.state, record.stamp = "waiting", record.ready_stamp
            self._index(record)
        else:
            if record.state in ENDED and (head := self.store.workflows.find(record.id)) is not None:
                notify_parent(self.store, record, head, was_held=True)
            self.transition(record, state if record.state == "running" else record.state, now, due_at)
        self._keys.unblock(record.key)
        if record.is_last_run:
            record.is_last_run = False
            self.store.touch(record)
            self.cancel(record.id, now, may_skip=False)
        self._checkpoint()

    # -- ends of runs

    def _succeed(self, record: TaskRecord, report: RunReport, now: float) -> None:
        if report.file is not None:
            self.store.files.claim(report.file)
        record.runs, record.result, record.result_file, record.error = record.runs + 1, report.packed, report.file, b""
        self.errors_in_a_row = 0
        self.excess_expiries = max(0, self.excess_expiries - 1)
        # The floor of 1 ms keeps `usual_s` above 0, which means that no run has succeeded yet.
        self.store.row.usual_s = max(now - record.started_at, self.store.row.usual_s * _USUAL_RUN_DECAY, 1e-3)
        self._end(record, "succeeded", report, now)

    def _end(self, record: TaskRecord, state: TaskState, report: RunReport, now: float) -> None:
        """End a task. It keeps its holder while a thread of its run is blocked."""
        if report.is_blocked:
            self.store.unindex(record)
            self.transition(record, state, now)
        else:
            self.release(record, state, now)

    def _report_late(self, node: str, report: RunReport, now: float) -> bool:
        """Apply the report of a run whose node was declared dead. Return whether its outcome is accepted."""
        store, record = self.store, self.store.get(report.id)
        if record is None or not refute_death(record, node, report.token, now):
            return False
        store.touch(record)
        if record.state in ENDED:
            return False
        is_final = report.outcome == "succeeded" or (report.outcome == "failed" and not report.is_misfit)
        is_workflow = (head := store.workflows.find(record.id)) is not None and bool(head.build or head.steps)
        if not is_final or is_workflow or (report.file is not None and not store.files.is_complete(report.file)):
            return False  # another run may have changed a workflow's history
        was_ready = record.state == "waiting" and not record.is_blocked
        store.unindex(record)
        record.runs += 1
        if report.outcome == "succeeded":
            if report.file is not None:
                store.files.claim(report.file)
            record.result, record.result_file, record.error = report.packed, report.file, b""
        else:
            record.errors, record.error = record.errors + 1, report.packed
        self.transition(record, "succeeded" if report.outcome == "succeeded" else "failed", now)
        self.granter.revoke(record)
        if was_ready:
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
            record_lapsed_run(record, now, is_counted=is_counted)
        if record.state == "running" and is_counted:
            self.store.tally("crashed")
            # `count_crash` updates the record, and returns True if the task must fail.
            if count_crash(record, self._settings, is_worker=is_worker):
                error = Error(
                    f"task {self.store.name} crashed in {record.crashes} runs; in the last, {cause}",
                    hint="the task may exhaust the memory or crash the interpreter; processes= confines it",
                )
                record.error = _encode(to_wire(error))
                if self.store.workflows.owed_undo_names(record.id):
                    self.lifecycle.park_failed(record, record.error, now, is_mismatch=False)
                else:
                    self.release(record, "failed", now)
                return
        self.release(record, "waiting", now)
