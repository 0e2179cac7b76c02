"""Bulk cancellation and retry of the tasks that a list query selects, for `node.tasks` and the dashboard."""

import collections
import math
from collections.abc import Awaitable, Callable
from typing import Any

from fdn.services.tasks.requests import CancelTasks, ListTasks, RetryTasks
from fdn.services.tasks.time_filter import SkipReason, TaskTimeFilter
from fdn.system_requests.typed import Request

__all__ = ("cancel_or_retry_all",)


async def cancel_or_retry_all(
    send_request: Callable[[Request[Any]], Awaitable[Any]],
    kind: type[CancelTasks | RetryTasks],
    query: ListTasks,
    now: float,
    pages_max: float = math.inf,
    changed: set[tuple[str, str]] | None = None,
) -> tuple[int, collections.Counter[SkipReason]]:
    """Cancel or retry each task that `query` lists.

    A cancellation proceeds page by page. A retry first reads all pages, because the tasks must become ready in the
    order of their submission. `query.before` stays set if `pages_max` has cut the search short.

    `changed` collects the name and id of each changed task, and such a task is left alone. A cancelled workflow stays
    unfinished during its undos, so a later query lists it again, and a second cancellation could skip those undos.

    Returns:
        The number of changed tasks, and that of the skipped ones for each reason.
    """
    found = collections.defaultdict[str, list[tuple[float, int, str]]](list)
    time_filter = TaskTimeFilter(query.since, query.until, now)
    changed = set() if changed is None else changed
    count = pages = 0
    skipped = collections.Counter[SkipReason]()
    while True:
        page = await send_request(query)
        pages += 1
        query.before = page.next
        for info in page.tasks:
            if reason := time_filter.skips(info, is_retry=kind is RetryTasks):
                skipped[reason] += 1
            elif (info.name, info.id) not in changed:
                found[info.name].append((info.submitted_at, -len(found[info.name]), info.id))
        is_last = not page.next or pages >= pages_max
        while found and (is_last or kind is CancelTasks):
            name, tasks = found.popitem()
            ids = [task_id for _, _, task_id in sorted(tasks)]
            for start in range(0, len(ids), query.limit):
                done = await send_request(kind(name, ids[start : start + query.limit]))
                changed.update((name, it) for it in done)
                count += len(done)
        if is_last:
            return count, skipped
