"""The state machine of one task name on its leader: admission, run outcomes, retries, crashes and expiry. Pure.

A task is `scheduled` until it is due, `waiting` until it is granted to a node, `running`, and finally `succeeded`,
`failed` or `cancelled`. Three kinds of tasks are `scheduled` although they may have no due time, which is stored as
`NEVER`:

- A suspended workflow waits for its next timer, or for `wake`.
- A *parked* task waits for other code, or for an operator.
- A task that is not the first of its unique key waits for the end of its predecessor.

A *grant* writes the node (the *holder*) and a fencing token into the task's record. There is no lease: the task stays
with its holder until the holder reports, dies, or shows by its next pull that it never received the grant.

A cancelled or retried task keeps its holder until the run has stopped. So the task is not granted again meanwhile, and
the run still counts towards the limits.

State and holder therefore change separately. `_transition` changes the state of a record that its caller has unindexed.
Only `_release` removes the holder, and it unindexes the record itself. If a task ends while it is held, its parent, its
schedule and its unique key's next task wait for `_release`.

A *promised* task is one that its submitter has already committed to, such as a workflow's child or a schedule's run.
Nobody could handle its refusal, so no limit refuses it.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from fdn.errors import BadRequest, Cancelled, Conflict, Error, NotFound, Overloaded, from_wire, to_wire
from fdn.services.tasks import messages
from fdn.services.tasks.arguments import arguments_digest, conflicting_id, has_equal_arguments
from fdn.services.tasks.decisions.child_tasks import notify_parent, retain_for_parent
from fdn.services.tasks.decisions.clock_correction import FutureTimeCorrector
from fdn.services.tasks.decisions.crashes import SUSPECT_FROM_STRIKES, count_crash, grant_of, reset_crashes
from fdn.services.tasks.decisions.declared_names import name_arguments, name_early_work
from fdn.services.tasks.decisions.false_deaths import HolderGracePeriods, record_lapsed_run, refute_death
from fdn.services.tasks.decisions.ignored_options import ignored_for_known_id, ignored_for_new_ids, submitted_options
from fdn.services.tasks.decisions.parked_tasks import is_mismatch_error, parked_error
from fdn.services.tasks.decisions.periodic_scheduler import PeriodicScheduler
from fdn.services.tasks.decisions.task_assignment import STEP_MAX, Granter, Puller
from fdn.services.tasks.decisions.task_store import EXPIRY_TIMER, KEY_TIMER, TaskStore
from fdn.services.tasks.decisions.unique_keys import UniqueKeys, debounced_until, expiry_of
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.messages import PullReply, PullTasks, RunReport
from fdn.services.tasks.records import NEVER, QueuePolicy, TaskRecord, WorkflowRow, stamp_of
from fdn.services.tasks.requests import ENDED, INLINE_BYTES_MAX, NewSchedule, NewTask, TaskState
from fdn.services.tasks.schedules import CLOCK_AHEAD_S
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.value_encoding import outline_of
from fdn.warnings import WarningKind
from fdn.warnings.work import STEP_SKIPPED, TASK_ID_REUSED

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
        excess_expiries: The number of recent expiries, minus the number of later successes.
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
        self.store = TaskStore(name, rows, settings)
        self.granter = Granter(self.store, settings, self._requeue, leader, may_serve)
        self.pullers = self.granter.pullers
        self.scheduler = PeriodicScheduler(self.store, settings, self._submit_scheduled)
        self.unique = UniqueKeys(self.store)
        self._time_corrector = FutureTimeCorrector(self.store, self.scheduler, self.granter.keys)
        # Each pair is the name and the id of an awaited task.
        self.waits: dict[str, dict[int, list[tuple[str, str]]]] = {}
        self.ended: list[TaskRecord] = []
        self.errors_in_a_row, self.last_error = 0, b""
        self.excess_expiries = 0
        self.expired_at = 0.0
        self.mixed_headers: list[str] = []
        self._settings, self._checkpoint = settings, checkpoint
        self._is_upgraded = is_upgraded
        # Whether the last step has delayed granting, to wait for tasks with an equal start time.
        self._awaits_ties = False
        self._keys = self.granter.keys
        self._parked = self.granter.parked
        self._grace_periods = HolderGracePeriods(self.store)
        self._reopening: dict[str, None] = {}  # the ids of ended workflows whose unread signals may start a new run

    @property
    def policy(self) -> QueuePolicy:
        """The options that are in force for this name."""
        return self.store.row.policy

    @property
    def unfinished(self) -> int:
        """The number of tasks that have not ended."""
        return self.store.count("scheduled") + self.store.count("waiting") + self.store.count("running")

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
        on_warning: Callable[[WarningKind, str], None] | None = None,
    ) -> dict[str, str]:
        """Store the tasks whose ids are new: all of them, or none.

        Args:
            refusal: The error with which the partition refuses new work, such as a full disk; or None.
            may_merge: Whether a submission may merge into an unfinished task with the same unique key.
            is_constrained: The value for `TaskRecord.is_constrained`.
            on_warning: Called with each warning before any task is stored. It may raise, unless the tasks are promised.

        Returns:
            For each merged submission, the id of the task into which it has merged, by submitted id.

        Raises:
            Conflict: An id is known with other arguments. A promised task is stored as failed instead.
            Overloaded: The name has too many unfinished tasks.
            BadRequest: A task names a file that is incomplete.
            Error: `refusal`, if a task is new.
        """
        self.name_arguments(tasks)
        store, new = self.store, dict[str, NewTask]()
        for task in tasks:
            known = new.get(task.id) or store.get(task.id)
            if known is None:
                new[task.id] = task
            elif not self._is_duplicate(known, task):
                message = f"task {store.name} has the id {task.id!r} already, with other arguments"
                if not is_promised:
                    raise Conflict(message, hint="use another id; an id is free again when its task has passed keep=")
                if store.get(own_id := conflicting_id(task)) is None:
                    error = Conflict(message, hint="this task has not run; a retry runs it")
                    self._store_task(msgspec.structs.replace(task, id=own_id), now, is_promised=True, error=error)
            elif on_warning and (detail := ignored_for_known_id(known, task, self.policy, now)):
                on_warning(TASK_ID_REUSED, detail)
        if on_warning:
            for kind, detail in ignored_for_new_ids(store, self.unique, new.values(), now):
                on_warning(kind, detail)
        if new and not is_promised:
            self._admit(new.values(), refusal)
        stored = {
            key: self._store_task(
                task, now, is_promised=is_promised, may_merge=may_merge, is_constrained=is_constrained
            )
            for key, task in new.items()
        }
        return {key: task_id for key, task_id in stored.items() if task_id != key}

    def name_arguments(self, work: Iterable[NewTask | NewSchedule]) -> None:
        """Give the declared parameter names to new work whose submitter lacks the function."""
        name_arguments(work, self.policy, (it.pull for it in self.pullers.values() if it.pull.slots))

    def cancel(self, task_id: str, now: float, *, may_skip: bool = True, error: Error | None = None) -> bool:
        """Cancel a task, and return whether it was unfinished.

        A workflow first runs its undos. `may_skip` lets it end without them if no node can run them; only an operator's
        cancellation should do that. `error` replaces the task's stored error.
        """
        record = self.store.get(task_id)
        if record is None or record.state in ENDED:
            return False
        record.lapsed = ()  # no late result overrides the cancellation, even after a retry
        if self._begin_undos(record, now, may_skip):
            return True
        was_ready = record.state == "waiting" and not record.is_blocked
        self.store.unindex(record)
        record.error = record.error if error is None else _encode(to_wire(error))
        self._transition(record, "cancelled", now)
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
        """Cancel the unfinished tasks if schedules have submitted them all, and none has a history."""
        store = self.store
        if store.held or not 0 < self.unfinished <= store.row.schedules + 1:
            return
        records = [*store.oldest("scheduled", self.unfinished), *store.oldest("waiting", self.unfinished)]
        if all(self.scheduler.has_submitted(it) and not store.workflows.head(it.id).is_workflow for it in records):
            for record in records:
                self.cancel(record.id, now)
                self._checkpoint()

    def may_skip_undos(self, task_id: str) -> bool:
        """Return whether a cancellation would skip a workflow's undos, because no known node has the code."""
        if self.store.runners or (record := self.store.get(task_id)) is None or record.state in ENDED:
            return False
        return not record.holder and self.store.workflows.head(task_id).is_cancelling

    def is_expired(self, task_id: str, now: float) -> bool:
        """Return whether a retry would run an ended task after its expiry."""
        record = self.store.get(task_id)
        return record is not None and record.state in ("failed", "cancelled") and 0 < record.expires_at <= now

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
        self._rewind(record, request or messages.RewindFlow(self.store.name, task_id, "", False), now)
        self.store.unindex(record)
        record.errors = 0
        if record.state != "scheduled":
            record.finished_at, record.expires_at, record.progress = 0.0, 0.0, None
            record.merges = 0
            reset_crashes(record)
            self.unique.refresh_key(record)
        self._transition(record, "waiting", now)
        return True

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
                    reply.grants.append(grant_of(record, self._settings))
                else:  # the revocation ends this pull, and the next pull releases the task
                    reply.revoked.append(record.stamp)
            # A held task's `stamp` is its fencing token. The node does not list it, so it never received the grant.
            elif record.stamp not in listed:
                self._release(record, "waiting", now)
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
                self._release(record, "waiting", now)
        elif report.outcome == "crashed":
            self._crash(record, now, report.packed.decode(errors="replace"), is_worker=not report.had_others)
        elif report.outcome in ("suspended", "parked", "restarted", "cancelled"):
            self._unload(record, report, now)
        elif report.outcome == "succeeded":
            self._succeed(record, report, now)
        elif self.store.workflows.owed_undo_names(record.id):
            self._park_failed(record, report.packed, now, is_mismatch=True)
        # `is_misfit`: the arguments do not fit the node's function. Park such a task if possible; else count an error.
        elif not (report.is_misfit and self._park_mismatch(record, report, now)):
            record.runs, record.errors, record.error = record.runs + 1, record.errors + 1, report.packed
            self.errors_in_a_row, self.last_error = self.errors_in_a_row + 1, report.packed
            if report.arguments:
                record.first_arguments = record.first_arguments or self._digest_of(record)
                self.store.files.delete(record.file)
                self._put_arguments(record, report.arguments, now)
                record.parameters = report.parameters
            if report.outcome == "retry":
                self.store.tally("retried")
                self._keys.retain_key(record)
                now = self.store.next_time(now)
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
        for record in list(self.store.held.values()):
            if is_alive(record.holder, record.generation):
                continue
            if has_left(record.holder):  # it was stopped on request, while its event loop was blocked
                self._release(record, "waiting", now)
            # `patience_s` is a grace period, which a task gets once a death of its holder has proved false.
            elif record.patience_s and record.state == "running":
                awaited.append(record)
            else:
                self._crash(record, now, f"node {record.node} died", may_return=True)
        self._grace_periods.track(awaited, now)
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
        self.name_arguments(filter(None, [message.start]))
        if message.start is not None and self.store.get(message.id) is None:
            self.add([message.start], now, None)
        if (record := self.store.get(message.id)) is None:
            raise NotFound(f"no workflow {message.name} has the id {message.id!r}")
        if self.store.workflows.inbox.is_duplicate(message):
            return
        if record.state in ENDED:
            if not message.reopens or self.store.workflows.has_skipped_undos(record.id):
                raise Conflict(f"workflow {message.name} {message.id} takes no signal: its state is {record.state}")
            self._reopening[record.id] = None
        self.store.workflows.signal(message, now)
        self.wake(message.id, now)

    def wake(self, task_id: str, now: float) -> None:
        """Make a suspended workflow ready. A running workflow gets a flag, so that it is requeued when it suspends."""
        record, head = self.store.get(task_id), self.store.workflows.head(task_id)
        head.is_woken = True
        self.store.workflows.save(task_id, head)
        if record is not None and record.state == "scheduled" and head.is_suspended:
            self.store.unindex(record)
            self._transition(record, "waiting", now)

    def add_child(self, message: messages.AddChild, now: float) -> None:
        """Store a workflow's child task with the link to its parent. A duplicate or older link changes nothing.

        If the child exists under an earlier link, its success is reported again, and a failed or cancelled child is
        retried.
        """
        task_id = message.task.id
        head = self.store.workflows.head(task_id)
        if head.parent is not None and head.parent.sequence >= message.link.sequence:
            return
        head.parent = message.link
        self.store.workflows.save(task_id, head)
        if (record := self.store.get(task_id)) is None:
            self.add([message.task], now, None, is_promised=True, is_constrained=message.is_constrained)
        elif record.state == "succeeded":
            notify_parent(self.store, record, head)
        elif record.state in ENDED:
            self.retry(task_id, now)

    def _unload(self, record: TaskRecord, report: RunReport, now: float) -> None:
        """Release a workflow whose run reports `suspended`, `parked`, `restarted` or `cancelled`.

        Also update its marks and key ownership, and schedule its next run.
        """
        # A task's `head` is its `WorkflowRow`. An *undo* is a step's compensation.
        workflows, due_at = self.store.workflows, now
        head = workflows.head(record.id)
        head.is_suspended, record.expires_at, record.error = report.outcome == "suspended", 0.0, b""
        reset_crashes(record)
        workflows.set_owned_key(record.id, head, record.key if self.policy.per else "")
        # Marks index workflows: "t" waits under an asyncio timer, "m" has a misspelt signal, and "p" is parked.
        workflows.mark("t", record.id, head.is_suspended and bool(report.packed))
        misspelt = workflows.inbox.find_misspelt(record.id, head.awaited) if head.is_suspended and head.unread else None
        workflows.mark("m", record.id, misspelt is not None)
        if report.outcome == "parked" and is_mismatch_error(report.packed):
            self._record_mismatch(record)
        else:
            self._parked.forget(record.id)
        if head.is_suspended:
            record.error = report.packed
            self.granter.on_suspended(record.id)
            workflows.review_unsettled(record.id, head, now)
        if report.outcome == "parked":
            record.error, due_at = report.packed, NEVER
            workflows.mark("p", record.id, True)
        elif report.outcome == "restarted":
            self.store.files.delete(record.file)
            self._put_arguments(record, report.packed, now)
            record.parameters = report.parameters
            record.is_checked = True  # the workflow's own function has checked the new arguments
            workflows.restart(record.id, head, now)
            if self.policy.per and self._keys.key_of(record) != record.key:
                workflows.set_owned_key(record.id, head, "")
        # A workflow that was woken during its run is ready at once. `wake_at` is 0 if no awaited entry has a due time.
        elif not head.is_woken:
            due_at = head.wake_at or NEVER
        workflows.save(record.id, head)
        self._release(record, "cancelled" if report.outcome == "cancelled" else "waiting", now, due_at)

    def _park_failed(self, record: TaskRecord, error: bytes, now: float, *, is_mismatch: bool) -> None:
        """Park a failed workflow that still owes undos, because ending it would skip them."""
        cause = from_wire(msgspec.msgpack.decode(error)).message
        hint = "remove the cause and resume; resume(undo=True) runs the undos, and cancel skips them"
        packed = parked_error(f"the workflow has failed before its undos: {cause}", hint, is_mismatch=is_mismatch)
        self._unload(record, RunReport(record.stamp, "parked", packed), now)

    def _park_mismatch(self, record: TaskRecord, report: RunReport, now: float) -> bool:
        """Park a task whose arguments do not fit its holder's function. Return False if the task must fail instead.

        It fails if no other running node may fit it, and no submitter has checked the arguments against the function.
        """
        if not self._record_mismatch(record) and not record.is_checked:
            return False
        workflows, cause = self.store.workflows, from_wire(msgspec.msgpack.decode(report.packed)).message
        hint = "start a node whose function takes them, or cancel the task"
        record.error = parked_error(f"on {record.node}, {cause}", hint, is_mismatch=True, arguments=True)
        workflows.save(record.id, workflows.head(record.id))
        workflows.mark("p", record.id, True)
        self._keys.retain_key(record)
        self.granter.refund_start(record)
        self._release(record, "waiting", now, NEVER)
        return True

    def _record_mismatch(self, record: TaskRecord) -> bool:
        """Record that a task does not fit its holder's code, and return whether another running node may fit it."""
        holder = self.pullers.get(record.holder)
        return self._parked.park(record.id, holder.pull.build if holder else "")

    def _begin_undos(self, record: TaskRecord, now: float, may_skip: bool) -> bool:
        """Start the cancellation of a workflow that must first run its undos.

        Return False if the task must end at once.
        """
        workflows = self.store.workflows
        if (head := workflows.find(record.id)) is None:
            return False
        is_parked, pulls = workflows.is_parked(record.id), self.granter.pulls()
        # Changed code may have given an undo to a stored step.
        is_changed = head.steps and not is_parked and any(it.build not in ("", head.build) for it in pulls)
        if not head.has_undo and not is_changed:
            return False
        if is_parked and may_skip and not self._parked.is_untried(record.id, pulls):
            return False
        # A repeated cancellation ends the workflow at once only if no node can run its undos, and `may_skip` is set.
        if head.is_cancelling:
            return bool(self.store.runners or record.holder) or not may_skip
        head.is_cancelling = True
        workflows.stop_children(record.id, head)
        workflows.save(record.id, head)
        workflows.mark("p", record.id, False)
        self._parked.forget(record.id)
        self.store.unindex(record)
        self._transition(record, "waiting", now)
        self.granter.revoke(record)
        return True

    def _rewind(self, record: TaskRecord, request: messages.RewindFlow, now: float) -> None:
        """Prepare a workflow's history for a retry. A plain task has none, and stays unchanged.

        Raises:
            NotFound: The history has no step with the requested name.
        """
        workflows, step = self.store.workflows, request.step
        if workflows.find(record.id) is None and not step:
            return
        head = workflows.head(record.id)
        if head.is_suspended and not step and not request.undo:  # a plain retry only makes the workflow poll its waits
            return
        if not workflows.rewind(record.id, head, step, now, is_upgraded=self._is_upgraded()):
            hint = f"`fdn task show {record.id}` lists the steps"
            raise NotFound(f"{self.store.name} {record.id} has no step named {step!r}", hint=hint)
        # Up to these sequence numbers, changed code parks nothing (`accepted`), and may reuse results (`kept`).
        head.accepted = head.sequence if request.force else head.accepted
        head.kept = head.sequence if request.keep else head.kept
        head.is_cancelling |= request.undo
        head.causes, record.error = [], b""
        workflows.save(record.id, head)
        self._parked.forget(record.id)

    def _reopen(self, now: float) -> None:
        """Start a new run of each ended workflow that has unread `reopen` signals, once its old run has stopped."""
        for task_id in [*self._reopening]:
            record = self.store.get(task_id)
            if record is not None and record.state in ENDED:
                if record.holder:
                    continue
                if (start := self.store.workflows.reopen(task_id, now)) is not None:
                    self.store.delete(record, keeps_workflow=True)
                    self._store_task(start, now, is_promised=True)
            del self._reopening[task_id]

    def store_workflow_note(self, note: messages.ReportWorkflowNote) -> None:
        """Store a worker's warning or cleanup note about a workflow's code. It may arrive after the workflow's end."""
        if (record := self.store.get(note.id)) is None:
            return
        head = self.store.workflows.head(note.id)
        if note.warning:
            head.add_warning(note.warning)
        elif note.token >= head.poll[0]:  # ignore the note of a run that a later run has superseded
            head.cleanup = note.cleanup[:_CLEANUP_CHARACTERS_MAX]
            self._warn_of_cleanup(record, head)
        self.store.workflows.save(note.id, head)

    def _warn_of_cleanup(self, record: TaskRecord, head: WorkflowRow) -> None:
        if head.cleanup and record.state == "cancelled":
            detail = f"the cancellation skips the step {head.cleanup} of a finally or except block"
            self.store.warnings[STEP_SKIPPED] = detail
            head.add_warning(STEP_SKIPPED.line(detail))

    def _end_workflow(self, record: TaskRecord, head: WorkflowRow) -> None:
        """Finish a task that has a workflow row: record skipped undos, notify its parent, and release its `per` key."""
        workflows, key = self.store.workflows, head.key
        workflows.review_unsettled(record.id, head, record.finished_at, is_final=True)
        if record.state == "cancelled" and head.unsettled:
            text = f"cancelled without the undos of {', '.join(dict.fromkeys(head.unsettled.values()))}"
            record.error = _encode(to_wire(Error(text, hint="check these interrupted steps, and undo them by hand")))
        if record.state == "cancelled" and (skipped := workflows.owed_undo_names(record.id)):
            names = ", ".join(dict.fromkeys(skipped))
            hint = "undo these steps by hand, or resume(undo=True)"
            record.error = _encode(to_wire(Error(f"cancelled without the undos of {names}", hint=hint)))
            # The mark "x" indexes the workflows that were cancelled without their undos.
            workflows.mark("x", record.id, True)
        self._warn_of_cleanup(record, head)
        workflows.end(record.id, head)
        self.granter.suspended.discard(record.id)
        if head.unread:
            self._reopening[record.id] = None
        workflows.save(record.id, head)
        self._parked.forget(record.id)
        if not record.holder:  # otherwise `_release` notifies the parent when the run has stopped
            notify_parent(self.store, record, head)
        self._keys.unblock(key)

    # -- time

    def step(self, now: float, names_due: int = 1) -> None:
        """Do a bounded amount of the work that is due, and add grants to the open pulls.

        `names_due` is the number of task names with work due in this tick. They split the budget for maintenance.
        """
        store = self.store
        self._time_corrector.step(now)
        if self._reopening:
            self._reopen(now)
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
        for state in ENDED:
            for record in store.due(state, now - self.policy.keep_s, budget):
                if not self._time_corrector.restore_stamp(record, now) and not retain_for_parent(store, record, now):
                    store.delete(record)
                self._checkpoint()
        if store.files.sweep_at <= now:
            store.files.sweep(now)
        if store.timers.earliest <= now:
            self._run_timers(now, budget)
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
            ended_at + self.policy.keep_s + _EXPIRY_BATCH_S,
            store.files.sweep_at,
            store.timers.earliest,
            self.scheduler.declared_due_at(),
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

    # -- internals

    def _admit(self, tasks: Iterable[NewTask], refusal: Error | None) -> None:
        """Raise an error unless the partition and the name can accept all of these new tasks."""
        if refusal is not None:
            raise refusal
        files = [task.file for task in tasks]
        if self.unfinished + len(files) > self._settings.unfinished_max:
            raise Overloaded(
                f"task {self.store.name} has {self.unfinished:,} unfinished tasks; "
                f"tasks.unfinished_max is {self._settings.unfinished_max:,}",
                hint="start more nodes that run it, cancel tasks, or raise the setting",
            )
        for file in filter(None, files):
            if not self.store.files.is_complete(file) or files.count(file) > 1:
                raise BadRequest(f"file {file.id} is incomplete or taken", hint="upload each task's file before it")

    def _is_duplicate(self, known: TaskRecord | NewTask, task: NewTask) -> bool:
        """Return whether a submission is a duplicate of the task with its id.

        It must have the task's arguments, or the first arguments that a debounce or a retry has replaced.
        """
        if has_equal_arguments(known, task, self.policy):
            return True
        if any(it.file and not self.store.files.is_complete(it.file) for it in (known, task) if type(it) is NewTask):
            return False
        first = known.first_arguments if isinstance(known, TaskRecord) else ""
        return self._digest_of(task) in (first, self._digest_of(known))

    def _digest_of(self, task: TaskRecord | NewTask) -> str:
        return arguments_digest(task, self.store.arguments(task), self.policy)

    def _submit_scheduled(self, task: NewTask, now: float, schedule: str) -> None:
        if self.store.get(task.id) is None:
            self._store_task(task, now, is_promised=True, schedule=schedule)

    def _store_task(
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
        store, policy, is_upgraded = self.store, self.policy, self._is_upgraded()
        received_at, now = now, store.next_time(now)
        priority = policy.priority if task.priority is None else task.priority
        # The 0 is a placeholder for the stamp, which `_transition` sets. The last argument is `submitted_at`.
        record = TaskRecord(task.id, "waiting", 0, priority, task.packed, task.file, task.trace, now)
        # Selects the format of a workflow's history keys; see `WorkflowRow` in `fdn.services.tasks.records`.
        record.has_bare_keys = is_upgraded
        record.is_constrained = is_constrained and not schedule  # a stored schedule may predate the constraint check
        record.schedule = schedule
        record.start_at = task.at
        record.group_size = task.group_size
        record.options = submitted_options(task)
        task.at = store.break_tie(task.at, now)
        due_at, target = max(now + task.after_s, task.at), None
        # `needs_upgrade` means that the submission itself sets a unique key, a debounce or an expiry.
        if policy.has_unique_or_expiry or (task.needs_upgrade and (is_upgraded or not is_promised)):
            record.canonical = self.unique.resolve_key(task)
            target = self.unique.merge_target(task) if task.unique and may_merge else None
            # Give a whole batch the same expiry. Otherwise each task's expiry would let the next start, with
            # microseconds left.
            record.expires_at = expiry_of(msgspec.structs.replace(task, at=record.start_at), target, received_at)
            if target is not None:
                self._merge(task, target, record.expires_at)
                if task.debounce_s is None:
                    return target.id
                record = target
            due_at = debounced_until(task, record.submitted_at, now)
            record.unique = str(task.unique or "")
            record.debounced_at = 0.0 if task.debounce_s is None else now
        record.packed, record.file = task.packed, task.file
        record.parameters = task.parameters
        record.headers = task.headers
        record.is_checked = task.is_checked
        record.is_unvalidated = record.is_constrained and not task.is_checked
        if task.file is not None:
            store.files.claim(task.file)
        else:  # large arguments from an outbox arrive inline, and are moved to a file here
            self._put_arguments(record, task.packed, now)
        record.error = record.error if error is None else _encode(to_wire(error))
        self._transition(record, "waiting" if error is None else "failed", now, due_at)
        if target is None:
            store.tally("submitted")
            if policy.per:
                self._keys.block_early(record)
        if record.debounced_at:
            self._drop_stale_retry(record.unique, now)
        return record.id

    def _put_arguments(self, record: TaskRecord, packed: bytes, now: float) -> None:
        record.packed, record.file = packed, None
        if len(packed) > INLINE_BYTES_MAX:
            record.file = self.store.files.store(f"{self.store.next_stamp(now):016x}", packed)
            record.packed = outline_of(packed)

    def _merge(self, task: NewTask, target: TaskRecord, expires_at: float) -> None:
        """Merge a submission into the unfinished task `target`.

        Under `debounce`, this leaves `target` unindexed and without its file. The caller then stores the new arguments.
        """
        store = self.store
        store.tally("merged")
        store.is_changed = True
        # A named group's ids are `GROUP/NUMBER`. Only a submission from outside the target's group counts.
        if not (task.group_size and task.id.rpartition("/")[0] == target.id.rpartition("/")[0]):
            target.merges += 1
            store.touch(target)
        if differing := (task.headers or {}).items() ^ (target.headers or {}).items():
            self.mixed_headers = sorted({header for header, _ in differing})
        if task.debounce_s is None and expires_at == target.expires_at:
            return
        store.unindex(target)
        target.expires_at = expires_at
        if task.debounce_s is None:
            store.index(target)
            return
        target.first_arguments = target.first_arguments or self._digest_of(target)
        target.errors = 0
        store.files.delete(target.file)
        self._keys.release_key(target)

    def _drop_stale_retry(self, key: str, now: float) -> None:
        """Cancel a unique key's first task if its retry would delay a task with newer arguments.

        The newer task gets the later of the two expiries.
        """
        if key and (found := self.unique.stale_retry(key)) is not None:
            stale, newer = found
            if newer.expires_at:
                self.store.unindex(newer)
                newer.expires_at = stale.expires_at and max(stale.expires_at, newer.expires_at)
                self.store.index(newer)
            text = f"task {self.store.name} {stale.id} has failed, and the newer task {newer.id} replaces its retry"
            self.cancel(stale.id, now, error=Cancelled(text, hint="wait for the newer task", replaced_by=newer.id))

    def _requeue(self, record: TaskRecord, now: float, due_at: float = 0.0) -> None:
        self.store.unindex(record)
        self._transition(record, "waiting", now, due_at)

    def _transition(self, record: TaskRecord, state: TaskState, now: float, due_at: float = 0.0) -> None:
        """Move an unindexed record into a state, index it, and do the bookkeeping for a task that ends.

        `waiting` becomes `scheduled` if `due_at` is in the future, or if another task has the unique key. A held record
        keeps its stamp, which is the fencing token.
        """
        if record.unique and state == "waiting" and not self.unique.join(record):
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
            if (head := self.store.workflows.find(record.id)) is not None:
                self._end_workflow(record, head)
        self._index(record)
        if (record.unique or record.schedule) and state in ENDED and not record.holder:
            self.scheduler.on_end(record, now)
            if record.unique and (successor := self.unique.leave(record)) is not None:
                self._requeue(successor, now, successor.due_at)

    def _index(self, record: TaskRecord) -> None:
        if record.state == "waiting" and not record.holder:
            self._keys.enqueue(record)
        else:
            self.store.index(record)

    def _is_valid(self, node: str, token: int) -> bool:
        record = self.store.held.get(token)
        return record is not None and record.holder == node and record.state == "running"

    def _release(self, record: TaskRecord, state: TaskState, now: float, due_at: float = 0.0) -> None:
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
            self._transition(record, state if record.state == "running" else record.state, now, due_at)
        self._keys.unblock(record.key)
        if record.is_last_run:
            record.is_last_run = False
            self.store.touch(record)
            self.cancel(record.id, now, may_skip=False)
        self._checkpoint()

    def _succeed(self, record: TaskRecord, report: RunReport, now: float) -> None:
        if report.file is not None:
            if not self.store.files.is_complete(report.file):  # the upload expired during an outage
                self._release(record, "waiting", now)
                return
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
            self._transition(record, state, now)
        else:
            self._release(record, state, now)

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
        self._transition(record, "succeeded" if report.outcome == "succeeded" else "failed", now)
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
                    self._park_failed(record, record.error, now, is_mismatch=False)
                else:
                    self._release(record, "failed", now)
                return
        self._release(record, "waiting", now)
