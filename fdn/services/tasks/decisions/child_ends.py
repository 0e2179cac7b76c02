"""How the end of a child reaches its workflow. Pure."""

from typing import Final

import msgspec

from fdn.errors import BadRequest, Cancelled, to_wire
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.ledger import TaskLedger
from fdn.services.tasks.records import FlowRow, TaskRecord
from fdn.services.tasks.requests import STEP_BYTES_MAX

__all__ = ("tell_parent",)

_encode: Final = msgspec.msgpack.Encoder().encode


def tell_parent(ledger: TaskLedger, record: TaskRecord, head: FlowRow) -> None:
    """Send the end of a child to the workflow that waits for it, if there is one."""
    if head.parent is None:
        return
    what, file = f"the child {ledger.name} {record.id}", record.result_file
    end = messages.EndChild(head.parent.name, head.parent, "failed", record.error)
    if record.state == "cancelled":
        end.packed = _encode(to_wire(Cancelled(f"{what} was cancelled")))
    elif file is not None and file.size > STEP_BYTES_MAX:
        end.packed = _encode(to_wire(BadRequest(f"the result of {what} exceeds {STEP_BYTES_MAX // 1024} KiB")))
    elif record.state == "succeeded":
        end.state, end.packed = "succeeded", record.result if file is None else ledger.files.read(file, 0)
    ledger.flows.outbox.append(end)
