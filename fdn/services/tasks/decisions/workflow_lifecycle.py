"""What a workflow adds to a task's state machine: signals, children, suspension, parking, undos and retries. Pure.

A workflow's *head* is its `WorkflowRow`. An *undo* is a step's compensation. A *parked* workflow waits for other code,
or for an operator. A plain task is parked in the same way if its arguments do not fit its function.
"""

from typing import TYPE_CHECKING, Final

import msgspec

from fdn.errors import BadRequest, Conflict, Error, NotFound, from_wire, to_wire
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.child_tasks import notify_parent
from fdn.services.tasks.decisions.crashes import reset_crashes
from fdn.services.tasks.decisions.parked_tasks import is_mismatch_error, parked_error
from fdn.services.tasks.decisions.workflow_retries import LOCK_HOLDER
from fdn.services.tasks.messages import RunReport
from fdn.services.tasks.records import NEVER, TaskRecord, WorkflowRow
from fdn.services.tasks.requests import ENDED
from fdn.values.stored_arguments import renamed_in_place

if TYPE_CHECKING:
    from fdn.services.tasks.decisions.task_queue import TaskQueue

__all__ = ("WORKFLOW_BUILD", "WorkflowLifecycle")

WORKFLOW_BUILD: Final = "workflow "  # the prefix of `PullTasks.build` if the function is a workflow
_NAMES_MAX: Final = 5  # steps in one error
_REFUSED_FACT: Final = "cleaned_up"  # marks the error of a child that is parked because its retry was refused
_encode = msgspec.msgpack.Encoder().encode


class WorkflowLifecycle:
    """Changes the state of the workflows of one name. `WorkflowStore` holds their histories.

    Attributes:
        reopening: The ids of the ended workflows whose unread signals or whose parent may start a new run.
    """

    def __init__(self, queue: "TaskQueue") -> None:
        self.reopening: dict[str, None] = {}
        self._queue = queue
        self._store = queue.store
        self._admission = queue.admission
        self._granter = queue.granter
        self._keys = queue.granter.keys
        self._parked = queue.granter.parked

    # -- requests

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
        self._admission.name_arguments(filter(None, [message.start]))
        if message.start is not None and self._store.get(message.id) is None:
            self._admission.add([message.start], now, None)
        if (record := self._store.get(message.id)) is None:
            raise NotFound(f"no workflow {message.name} has the id {message.id!r}", unknown_id=True)
        if self._store.workflows.inbox.is_duplicate(message):
            return
        if record.state in ENDED:
            if not message.reopens or self._store.workflows.has_skipped_undos(record.id):
                raise Conflict(f"workflow {message.name} {message.id} takes no signal: its state is {record.state}")
            self.reopening[record.id] = None
        self._store.workflows.signal(message, now)
        self.wake(message.id, now)

    def wake(self, task_id: str, now: float) -> None:
        """Make a suspended workflow ready. A running workflow gets a flag, so that it is requeued when it suspends."""
        record, head = self._store.get(task_id), self._store.workflows.head(task_id)
        head.is_woken = True
        self._store.workflows.save(task_id, head)
        if record is not None and record.state == "scheduled" and head.is_suspended:
            self._store.unindex(record)
            self._queue.transition(record, "waiting", now)

    def add_child(self, message: messages.AddChild, now: float) -> None:
        """Store a workflow's child task with the link to its parent. A duplicate or older link changes nothing.

        A child that exists under an earlier link runs from its start if the parent's retry has taken that link back.
        Otherwise its success is reported again, and a failed or cancelled child is retried.
        """
        task_id = message.task.id
        head = self._store.workflows.head(task_id)
        if head.parent is not None and head.parent.sequence >= message.link.sequence:
            return
        if head.parent is not None and any(first <= head.parent.sequence <= last for first, last in message.repeated):
            head.next_run = "repeat"
        elif head.is_cancelling:
            head.next_run = head.next_run or "retry"
        head.parent = message.link
        self._store.workflows.save(task_id, head)
        if (record := self._store.get(task_id)) is None:
            self._admission.add([message.task], now, None, is_promised=True, is_constrained=message.is_constrained)
        elif record.state in ENDED:
            self._continue_child(record, now)

    def end_child(self, message: messages.EndChild, now: float) -> None:
        """Pass a child's outcome to its parent, which may have ended or restarted meanwhile."""
        workflows, task_id = self._store.workflows, message.link.id
        if workflows.end_child(message, now):
            self.wake(task_id, now)
        elif (record := self._store.get(task_id)) is not None:
            is_idle = record.state in ENDED or workflows.head(task_id).is_suspended
            workflows.name_dropped_child(message, now, is_idle=is_idle)

    def store_workflow_note(self, note: messages.ReportWorkflowNote) -> None:
        """Store a warning of a worker of 0.6.0 about a workflow's code. It may arrive after the workflow's end."""
        if self._store.get(note.id) is not None and note.warning:
            (head := self._store.workflows.head(note.id)).add_warning(note.warning)
            self._store.workflows.save(note.id, head)

    def retry_refusal(self, task_id: str) -> Conflict | None:
        """Return the error for a plain retry of an ended workflow whose `except` or `finally` steps have finished."""
        record = self._store.get(task_id)
        if record is None or not (record.state in ("failed", "cancelled") or self._is_refused(record)):
            return None
        if not (cleanups := self._store.workflows.finished_cleanups(task_id)):
            return None
        names = ", ".join([*dict.fromkeys(it.name for it in cleanups)][:_NAMES_MAX])
        return Conflict(
            f"workflow {self._store.name} {task_id} has run {names} in an except or finally block, so a plain retry "
            "could rely on work that was taken back",
            hint=f"`fdn task retry {task_id} --step NAME` repeats all steps from the first one that was taken back; "
            f"`fdn task resume {task_id} --keep` retries as usual",
        )

    def may_skip_undos(self, task_id: str) -> bool:
        """Return whether a cancellation would skip a workflow's undos, because no known node has the code."""
        if self._store.runners or (record := self._store.get(task_id)) is None or record.state in ENDED:
            return False
        return not record.holder and self._store.workflows.head(task_id).is_cancelling

    # -- called by `TaskQueue`

    def unload(self, record: TaskRecord, report: RunReport, now: float) -> None:
        """Release a workflow whose run reports `suspended`, `parked`, `restarted` or `cancelled`.

        Also update its marks and key ownership, and schedule its next run.
        """
        workflows, due_at = self._store.workflows, now
        head = workflows.head(record.id)
        head.is_suspended, record.expires_at, record.error = report.outcome == "suspended", 0.0, b""
        reset_crashes(record)
        workflows.set_owned_key(record.id, head, record.key if self._store.row.policy.per else "")
        # Marks index workflows: "m" has a misspelt signal, and "p" is parked.
        misspelt = workflows.inbox.find_misspelt(record.id, head.awaited) if head.is_suspended and head.unread else None
        workflows.mark("m", record.id, misspelt is not None)
        if report.outcome == "parked" and is_mismatch_error(report.packed):
            self._record_mismatch(record)
        else:
            self._parked.forget(record.id)
        if head.is_suspended:
            workflows.review_unsettled(record.id, head, now)
        if report.outcome == "parked":
            record.error, due_at = report.packed, NEVER
            workflows.mark("p", record.id, True)
        elif report.outcome == "restarted":
            if record.is_input and not head.steps:  # the run has only added the validators' results
                record.first_arguments = record.first_arguments or self._admission.digest_of(record)
            record.is_input = False
            self._store.files.delete(record.file)
            self._admission.put_arguments(record, report.packed, now)
            if report.file is not None:
                self._store.files.claim(report.file)
                record.file = report.file
            record.parameters = report.parameters
            record.is_checked = True  # the workflow's own function has checked the new arguments
            workflows.restart(record.id, head, now)
            if self._store.row.policy.per and self._keys.key_of(record) != record.key:
                workflows.set_owned_key(record.id, head, "")
        # A workflow that was woken during its run is ready at once. `wake_at` is 0 if no awaited entry has a due time.
        elif not head.is_woken:
            due_at = head.wake_at or NEVER
        workflows.save(record.id, head)
        self._queue.release(record, "cancelled" if report.outcome == "cancelled" else "waiting", now, due_at)

    def park_failed(self, record: TaskRecord, error: bytes, now: float, *, is_mismatch: bool) -> None:
        """Park a failed workflow that still owes undos, because ending it would skip them."""
        cause = from_wire(msgspec.msgpack.decode(error)).message
        hint = "remove the cause and resume; resume(undo=True) runs the undos, and cancel skips them"
        packed = parked_error(f"the workflow has failed before its undos: {cause}", hint, is_mismatch=is_mismatch)
        self.unload(record, RunReport(record.stamp, "parked", packed), now)

    def park_mismatch(self, record: TaskRecord, report: RunReport, now: float) -> bool:
        """Park a task whose arguments do not fit its holder's function. Return False if the task must fail instead.

        It fails if no other running node may fit it, and it was submitted by name for the code that has refused it.
        """
        workflows, cause = self._store.workflows, from_wire(msgspec.msgpack.decode(report.packed))
        if not self._record_mismatch(record) and not ("lost_name" in cause.facts or self._may_have_fitted(record)):
            return False
        hint = f"{cause.hint}; or cancel the task"
        record.error = parked_error(f"on {record.node}, {cause.message}", hint, is_mismatch=True, arguments=True)
        workflows.save(record.id, workflows.head(record.id))
        workflows.mark("p", record.id, True)
        self._keys.retain_key(record)
        self._granter.refund_start(record)
        self._queue.release(record, "waiting", now, NEVER)
        return True

    def begin_undos(self, record: TaskRecord, now: float, may_skip: bool) -> bool:
        """Start the cancellation of a workflow that has begun, and so must first run its clean-up and its undos.

        Return False if the task must end at once.
        """
        workflows, pulls = self._store.workflows, self._granter.pulls()
        # A workflow has no head until its first step has ended.
        is_new = bool(record.holder or record.crashes) and any(it.build.startswith(WORKFLOW_BUILD) for it in pulls)
        if (head := workflows.find(record.id) or (WorkflowRow() if is_new else None)) is None:
            return False
        if head.next_run:  # the parent's cancellation also ends its new submission
            head.next_run = ""
            workflows.save(record.id, head)
        is_parked = workflows.is_parked(record.id)
        if not (head.has_undo or is_new or head.is_cancelling or (head.build and not is_parked)):
            return False
        if is_parked and may_skip and not self._parked.is_untried(record.id, pulls):
            return False
        # A repeated cancellation ends the workflow at once only if no node can run its undos, and `may_skip` is set.
        if head.is_cancelling:
            return bool(self._store.runners or record.holder) or not may_skip
        head.is_cancelling = True
        # A revocation would free the run's lock before its clean-up.
        if record.state == "running" and head.timers.get(LOCK_HOLDER, (0,))[0] == record.stamp:
            workflows.save(record.id, head)
            return True
        workflows.stop_children(record.id, head)
        workflows.save(record.id, head)
        workflows.mark("p", record.id, False)
        self._parked.forget(record.id)
        self._store.unindex(record)
        self._queue.transition(record, "waiting", now)
        self._granter.revoke(record)
        return True

    def rewind(self, record: TaskRecord, request: messages.RewindFlow, now: float) -> None:
        """Prepare a workflow's history for a retry. A plain task has none, and stays unchanged.

        Raises:
            NotFound: The history has no step with the requested name.
            Conflict: A plain retry would keep the steps of the failure's `except` and `finally` blocks.
        """
        workflows, step = self._store.workflows, request.step
        if not (step or request.force or request.keep or request.undo) and (refusal := self.retry_refusal(record.id)):
            raise refusal
        if self._is_refused(record):  # it is retried like an ended workflow
            workflows.mark("p", record.id, False)
        if request.force:
            record.parameters = renamed_in_place(record.parameters, self._store.row.policy.parameter_list)
        if workflows.find(record.id) is None and not step:
            return
        head = workflows.head(record.id)
        if head.is_suspended and not step and not request.undo:  # its sleeps and its waits for signals go on
            workflows.end_backoffs(record.id, now)
            return
        if not workflows.rewind(record.id, head, step, now, undoes=request.undo):
            hint = f"`fdn task show {record.id}` lists the steps"
            raise NotFound(f"{self._store.name} {record.id} has no step named {step!r}", hint=hint)
        if record.state == "failed":
            workflows.end_backoffs(record.id, now)
        # Up to these sequence numbers, changed code parks nothing (`accepted`), and may reuse results (`kept`).
        head.accepted = head.sequence if request.force else head.accepted
        head.kept = head.sequence if request.keep else head.kept
        head.is_cancelling |= request.undo
        head.causes, record.error = [], b""
        workflows.save(record.id, head)
        self._parked.forget(record.id)

    def reopen(self, now: float) -> None:
        """Start a new run of each ended workflow that has unread `reopen` signals, once its old run has stopped.

        Also continue each ended child that its parent has submitted again.
        """
        for task_id in [*self.reopening]:
            record = self._store.get(task_id)
            if record is not None and record.state in ENDED and self._store.workflows.head(task_id).next_run:
                self._continue_child(record, now)
            elif record is not None and record.state in ENDED:
                if record.holder:
                    continue
                if (start := self._store.workflows.reopen(task_id, now)) is not None:
                    self._store.delete(record, keeps_workflow=True)
                    self._admission.store_task(start, now)
            del self.reopening[task_id]

    def on_end(self, record: TaskRecord, head: WorkflowRow) -> None:
        """Finish a task that has a workflow row: record skipped undos, notify its parent, and release its `per` key."""
        workflows, key = self._store.workflows, head.key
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
        workflows.end(record.id, head)
        if head.unread or head.next_run:
            self.reopening[record.id] = None
        workflows.save(record.id, head)
        self._parked.forget(record.id)
        if not record.holder:  # otherwise `release` notifies the parent when the run has stopped
            notify_parent(self._store, record, head)
        self._keys.unblock(key)

    def _continue_child(self, record: TaskRecord, now: float) -> None:
        """Repeat or retry an ended child that its parent has submitted again, or report its success."""
        workflows = self._store.workflows
        head = workflows.head(record.id)
        is_repeated, head.next_run = head.next_run == "repeat", ""
        if is_repeated and head.is_workflow:
            workflows.rewind(record.id, head, "", now, from_start=True)
            head.causes = []
        if is_repeated:
            self._store.log_lines.append((False, f"repeats {record.id}, because its parent is retried from a step"))
        workflows.save(record.id, head)
        if (refusal := self.retry_refusal(record.id)) is not None:
            self._store.unindex(record)
            record.error = parked_error(refusal.message, refusal.hint, is_mismatch=False, **{_REFUSED_FACT: True})
            record.finished_at = 0.0
            workflows.mark("p", record.id, True)
            self._queue.transition(record, "waiting", now, NEVER)
        elif record.state != "succeeded":
            self._queue.retry(record.id, now)
        elif is_repeated:
            self._store.files.delete(record.result_file)
            record.result, record.result_file, record.lapsed = b"", None, ()
            self._queue.requeue(record, now)
        else:
            notify_parent(self._store, record, head)

    def _is_refused(self, record: TaskRecord) -> bool:
        is_parked = record.state == "scheduled" and bool(record.error)
        return is_parked and _REFUSED_FACT in from_wire(msgspec.msgpack.decode(record.error)).facts

    def _may_have_fitted(self, record: TaskRecord) -> bool:
        """Return whether a task's arguments may be meant for code that does not run. A schedule outlives any code."""
        is_build_gone = not {it.build for it in self._granter.pulls()}.issuperset(record.builds)
        has_other_parameters = record.parameters not in ("", self._store.row.policy.parameter_list)
        return record.is_checked or bool(record.schedule) or is_build_gone or has_other_parameters

    def _record_mismatch(self, record: TaskRecord) -> bool:
        """Record that a task does not fit its holder's code, and return whether another running node may fit it."""
        holder = self._granter.pullers.get(record.holder)
        return self._parked.park(record.id, holder.pull.build if holder else "")
