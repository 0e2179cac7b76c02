"""The lifecycle of a workflow's child tasks: reporting their outcome to the parent, and their retention. Pure.

Parent and child may live in different partitions, so they exchange messages through the partition's outbox.

A retry of the parent may submit a child again. So a child that is a workflow, or whose result was too large for the
parent's history, outlives `keep`. Its leader sends `RequestChildRelease`, and deletes the child only after
`ReleaseChild`.
"""

from typing import Final

import msgspec

from fdn.errors import BadRequest, Cancelled, from_wire, to_wire
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.records import ParentLink, TaskRecord, WorkflowRow
from fdn.services.tasks.requests import ENDED, STEP_BYTES_MAX
from fdn.services.tasks.schedules import CLOCK_AHEAD_S

__all__ = ("keep_merged_child", "may_be_retried", "notify_parent", "release_child", "retain_for_parent")

_encode: Final = msgspec.msgpack.Encoder().encode


def notify_parent(store: TaskStore, record: TaskRecord, head: WorkflowRow, *, was_held: bool = False) -> None:
    """Send a child's outcome to its parent workflow, if it has one. `was_held` means that a run has just stopped."""
    if head.parent is None or head.next_run:
        return
    what, file = f"the child {store.name} {record.id}", record.result_file
    end = messages.EndChild(head.parent.name, head.parent, "failed", record.error)
    if record.state == "cancelled":
        end.packed = _encode(to_wire(Cancelled(f"{what} was cancelled")))
        end.is_interrupted = was_held and not head.is_workflow
    elif _is_too_large(record):
        end.is_too_large = True
        end.packed = _encode(to_wire(BadRequest(f"the result of {what} exceeds {STEP_BYTES_MAX // 1024} KiB")))
    elif record.state == "failed":  # an unstored result leaves an effect, unless a child workflow has undone it
        # `head` is the child's `WorkflowRow`. Its `build` is set only if the child is itself a workflow.
        facts = from_wire(msgspec.msgpack.decode(record.error)).facts if record.error and not head.build else {}
        end.is_too_large = facts.get("unstored_result_of") == record.id
    elif record.state == "succeeded":
        end.state, end.packed = "succeeded", record.result if file is None else store.files.read(file, 0)
    store.workflows.outbox.append(end)


def keep_merged_child(store: TaskStore, task_id: str, link: ParentLink) -> bool:
    """Keep a child running despite its parent's cancellation if another submission has merged into it.

    Return whether the child is kept. The parent is notified that the child was cancelled. So the parent neither waits
    for the other submitter's work, nor undoes that work.
    """
    record = store.get(task_id)
    if record is None or record.state in ENDED or not record.merges:
        return False
    error = Cancelled(f"the child {store.name} {task_id} was cancelled, and goes on for another submitter")
    store.workflows.outbox.append(messages.EndChild(link.name, link, "failed", _encode(to_wire(error))))
    return True


def retain_for_parent(store: TaskStore, record: TaskRecord, now: float) -> bool:
    """Extend the retention of an expiring child that a retry of its parent may need. Return whether it did.

    It also sends `RequestChildRelease`, so that the parent's leader can release the child.
    """
    head = store.workflows.find(record.id)
    if head is None or head.parent is None or not (head.build or _is_too_large(record)):
        return False
    store.workflows.outbox.append(messages.RequestChildRelease(head.parent.name, head.parent, store.name, record.id))
    store.restamp(record, now + max(0.0, CLOCK_AHEAD_S - store.row.policy.keep_s))
    return True


def may_be_retried(store: TaskStore, link: ParentLink) -> bool:
    """Return whether the parent in `link` can still be retried, and so submit the child again."""
    record = store.get(link.id)
    return (
        record is not None and record.state != "succeeded" and store.workflows.head(link.id).restarted < link.sequence
    )


def release_child(store: TaskStore, message: messages.ReleaseChild) -> None:
    """Unlink an ended child from its parent, so that it expires like any other task."""
    record, head = store.get(message.id), store.workflows.head(message.id)
    is_linked = head.parent is not None and head.parent.sequence == message.sequence
    if is_linked and record is not None and record.state in ENDED and not record.holder:
        head.parent = None
        store.workflows.save(record.id, head)
        store.restamp(record, record.finished_at)


def _is_too_large(record: TaskRecord) -> bool:
    return record.result_file is not None and record.result_file.size > STEP_BYTES_MAX
