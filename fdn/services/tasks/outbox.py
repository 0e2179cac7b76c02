"""A submission as an outbox entry, which another tenant commits with its own changes."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.services.partitions.tenant import OutboxEntry, partition_of
from fdn.services.tasks.definition import definition_of
from fdn.services.tasks.messages import TENANT, AddTasks
from fdn.services.tasks.submission import StartTime, new_task
from fdn.values.durations import Duration
from fdn.values.units import format_size

__all__ = ("task_entry",)

_ARGUMENT_BYTES_MAX: Final = 256 * 1024


def task_entry(
    task: Callable[..., Any] | str,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    id: str,
    after: Duration | None = None,
    at: StartTime | None = None,
    priority: int | None = None,
    now: float | None = None,
) -> OutboxEntry:
    """Return the entry that submits a task. No limit refuses it, and a known `id` changes nothing.

    Raises:
        BadRequest: An option is invalid, or the arguments do not fit or exceed 256 KiB.
    """
    name, definition = definition_of(task)
    wall = time.time if now is None else lambda: now
    new = new_task(name, definition, args, kwargs, wall, id=id, after=after, at=at, priority=priority)
    if len(new.packed) > _ARGUMENT_BYTES_MAX:
        raise BadRequest(
            f"the arguments of task {name} have {format_size(len(new.packed))}",
            hint=f"a task that commits with other state takes {format_size(_ARGUMENT_BYTES_MAX)}; use node.submit",
        )
    return OutboxEntry(partition_of(name), TENANT, msgspec.msgpack.encode(AddTasks(name, [new], is_promised=True)))
