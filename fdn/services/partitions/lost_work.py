"""Names the tasks, actors and other work that discarded rows belong to, for an incident file. Pure.

A replica discards rows on the store's thread, where no tenant runs. The tenants' keys are a stored format, so this
module parses them itself.
"""

import re
from collections.abc import Iterable
from typing import Final

__all__ = ("lost_work",)

_KEYS: Final = {
    "task": re.compile(r"tasks/r/(?P<id>.*)\x01(?P<name>.*)", re.DOTALL),
    "workflow": re.compile(r"tasks/[sgd]/(?P<name>[^\x01]*)\x01(?P<id>[^\x01]*)"),  # its steps and signals
    "schedule": re.compile(r"tasks/schedule/(?P<name>[^\x01]*)\x01(?P<id>.*)", re.DOTALL),
    "actor": re.compile(r"actors/[as]/(?P<name>[^/]*)/(?P<id>.*)", re.DOTALL),
    "supervision tree": re.compile(r"supervision/[ts]/(?P<name>.*)(?P<id>)"),
}


def lost_work(keys: Iterable[str]) -> list[dict[str, str]]:
    """Return the kind (`lost`), the `name` and the `id` of each piece of work that has one of these rows."""
    found = {(kind, it["name"], it["id"]) for key in keys for kind, form in _KEYS.items() if (it := form.match(key))}
    found -= {("task", name, id) for kind, name, id in found if kind == "workflow"}  # a workflow has a task's record
    return [{"lost": kind, "name": name, "id": id} for kind, name, id in sorted(found)]
