"""The rows of tasks that earlier releases have stored. Pure.

A partition may hold millions of tasks, and a node of 0.6.0 may lead it next. So a record stays as it is, and is
completed where it is read. Only the `entered/` index is rewritten, by the leader, into the form that 0.6.0 keeps too.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.services.tasks.records import TaskRecord

if TYPE_CHECKING:
    from fdn.services.tasks.decisions.task_store import TaskStore

__all__ = ("rebuild_entered_index", "reconstructed_options", "unnamed_retry_values")

_PAGE_MAX: Final = 256


def rebuild_entered_index(store: "TaskStore", scheduled: Iterable[TaskRecord]) -> Iterator[None]:
    """Make the `entered/` index match the scheduled tasks. Each `yield` ends one unit of work.

    A leader up to 7d94a01a has neither added nor deleted these rows. It has also dropped `QueueRow.is_listed` and
    `QueueRow.is_lined_up` when it rewrote the name's row, which makes the next leader call this function.
    """
    position = ""
    while positions := store.entered(_PAGE_MAX, position):
        for position in positions:
            record = store.at(position)
            if record is None or record.state != "scheduled" or record.entered_position != position:
                store.set_entered(position, False)
            yield
    for record in scheduled:
        store.set_entered(record.entered_position, True)
        yield


def reconstructed_options(record: TaskRecord, due_at: float, given: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a task's submission, which a release before 0.4.0 has not stored.

    Where the record does not show an option, assume that it equals the option in `given`.
    """
    priority = record.priority if record.own_priority is None else record.own_priority
    options = given | {"at": record.start_at, "priority": priority}
    if record.state == "scheduled" and not (record.started_at or record.start_at or record.debounced_at):
        options["after"] = due_at - record.submitted_at
    return options


def unnamed_retry_values(values: dict[str, msgspec.Raw], parameters: Collection[str]) -> dict[str, msgspec.Raw]:
    """Return those arguments of a step's retry whose parameters still exist.

    0.5.0 has stored them without the parameter list, so a renamed parameter looks like a removed one.
    """
    return {name: value for name, value in values.items() if name in parameters}
