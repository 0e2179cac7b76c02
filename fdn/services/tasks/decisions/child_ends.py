"""How the end of a child reaches its workflow, and how long the child stays for that workflow. Pure."""

from typing import Final

import msgspec

from fdn.errors import BadRequest, Cancelled, from_wire, to_wire
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.ledger import TaskLedger
from fdn.services.tasks.records import FlowRow, ParentLink, TaskRecord, stamp_of
from fdn.services.tasks.requests import ENDED, STEP_BYTES_MAX
from fdn.services.tasks.schedules import AHEAD_S

__all__ = ("may_be_retried", "release_child", "spare_child", "stays_for_parent", "tell_parent")

_encode: Final = msgspec.msgpack.Encoder().encode


def tell_parent(ledger: TaskLedger, record: TaskRecord, head: FlowRow) -> None:
    """Send the end of a child to the workflow that waits for it, if there is one."""
    if head.parent is None:
        return
    what, file = f"the child {ledger.name} {record.id}", record.result_file
    end = messages.EndChild(head.parent.name, head.parent, "failed", record.error)
    if record.state == "cancelled":
        end.packed = _encode(to_wire(Cancelled(f"{what} was cancelled")))
    elif _is_too_large(record):
        end.is_too_large = True
        end.packed = _encode(to_wire(BadRequest(f"the result of {what} exceeds {STEP_BYTES_MAX // 1024} KiB")))
    elif record.state == "failed":  # a workflow has run its own undos
        facts = from_wire(msgspec.msgpack.decode(record.error)).facts if record.error and not head.build else {}
        end.is_too_large = facts.get("unstored_result_of") == record.id
    elif record.state == "succeeded":
        end.state, end.packed = "succeeded", record.result if file is None else ledger.files.read(file, 0)
    ledger.flows.outbox.append(end)


def spare_child(ledger: TaskLedger, task_id: str, link: ParentLink) -> bool:
    """Let a child outlive its cancellation if another submission has merged into it, and return whether it does.

    The workflow sees a cancelled child. So it neither waits for the other submitter's work, nor undoes that work.
    """
    record = ledger.get(task_id)
    if record is None or record.state in ENDED or not record.merges:
        return False
    error = Cancelled(f"the child {ledger.name} {task_id} was cancelled, and goes on for another submitter")
    ledger.flows.outbox.append(messages.EndChild(link.name, link, "failed", _encode(to_wire(error))))
    return True


def stays_for_parent(ledger: TaskLedger, record: TaskRecord, now: float) -> bool:
    """Keep an expiring child for another period, and ask its parent. A retry of the parent needs its history."""
    head = ledger.flows.find(record.id)
    if head is None or head.parent is None or not (head.build or _is_too_large(record)):
        return False
    ledger.flows.outbox.append(messages.AskParent(head.parent.name, head.parent, ledger.name, record.id))
    _restamp(ledger, record, now + max(0.0, AHEAD_S - ledger.row.policy.keep_s))
    return True


def may_be_retried(ledger: TaskLedger, link: ParentLink) -> bool:
    """Return whether the run of a workflow that has submitted a child may still submit it again."""
    record = ledger.get(link.id)
    return record is not None and record.state != "succeeded" and ledger.flows.head(link.id).restarted < link.sequence


def release_child(ledger: TaskLedger, message: messages.ReleaseChild) -> None:
    """Let an ended child expire like any other task."""
    record, head = ledger.get(message.id), ledger.flows.head(message.id)
    is_linked = head.parent is not None and head.parent.sequence == message.sequence
    if is_linked and record is not None and record.state in ENDED and not record.holder:
        head.parent = None
        ledger.flows.save(record.id, head)
        _restamp(ledger, record, record.finished_at)


def _is_too_large(record: TaskRecord) -> bool:
    return record.result_file is not None and record.result_file.size > STEP_BYTES_MAX


def _restamp(ledger: TaskLedger, record: TaskRecord, at: float) -> None:
    ledger.take_out(record)
    record.stamp = stamp_of(at)
    ledger.put_in(record)
