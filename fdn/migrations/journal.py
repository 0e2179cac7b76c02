"""The journal's entries from before 0.4.0, which have a text and no `event`."""

import re
from typing import Final

import msgspec

from fdn.runtime.diagnostics.journal import JournalEntry

__all__ = ("with_event",)

_STOP_EVENTS: Final = {"left": "left", "restarts": "restarts", "is ordered to restart": "restart_ordered"}


def with_event(entry: JournalEntry) -> JournalEntry:
    """Fill in the missing `event` of a start or stop, by parsing its text.

    The texts of those releases cannot change, so parsing them is safe. Without the event, the stop for an upgrade would
    count as a crash of the tasks that it interrupted.
    """
    if entry.event:
        return entry
    words = entry.text.removeprefix(f"{entry.subject} ")
    if entry.kind == "deployment" and words.startswith("started: "):
        return msgspec.structs.replace(entry, event="started", versions=dict(re.findall(r"(\w+) ([^ ,]+)", words)))
    return msgspec.structs.replace(entry, event=_STOP_EVENTS.get(words, "")) if entry.kind == "member" else entry
