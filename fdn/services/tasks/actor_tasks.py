"""Task functions for actors, the partitions' other tenant: atomic submission, and a check of a task's state.

An actor submits a task as an entry in its partition's outbox. The entry commits with the actor's new state, and is then
delivered at least once to the leader of the task's name.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from fdn.errors import BadRequest, Error
from fdn.services.partitions.tenant import OutboxEntry, partition_of
from fdn.services.tasks.face.submission import new_task_id
from fdn.services.tasks.messages import TENANT, AddTasks, FindTask
from fdn.services.tasks.requests import NewTask, TaskInfo
from fdn.services.tasks.value_encoding import choose_form
from fdn.values.units import format_size

__all__ = ("may_run_again", "outbox_entry")

_ARGUMENT_BYTES_MAX: Final = 256 * 1024


def outbox_entry(name: str, new: NewTask, *, may_note: bool, is_constrained: bool) -> OutboxEntry:
    """Return the outbox entry that submits a task. No limit refuses it, and a duplicate changes nothing.

    Raises:
        BadRequest: The arguments exceed 256 KiB.
    """
    if len(choose_form(new, may_note).packed) > _ARGUMENT_BYTES_MAX:
        raise BadRequest(
            f"the arguments of task {name} have {format_size(len(new.packed))}",
            hint=f"a task that commits with other state takes {format_size(_ARGUMENT_BYTES_MAX)}; use node.submit",
        )
    message = AddTasks(name, [new], is_promised=True, order=new_task_id(), is_constrained=is_constrained)
    return OutboxEntry(partition_of(name), TENANT, msgspec.msgpack.encode(message))


async def may_run_again(send_request: Callable[[int, str, bytes], Awaitable[bytes]], name: str, task_id: str) -> bool:
    """Return whether a task is unfinished or can be retried. Also return True if the request to its leader fails."""
    try:
        reply = await send_request(partition_of(name), TENANT, msgspec.msgpack.encode(FindTask(name, task_id)))
    except Error:
        return True
    return any(it.state != "succeeded" for it in msgspec.msgpack.decode(reply, type=list[TaskInfo]))
