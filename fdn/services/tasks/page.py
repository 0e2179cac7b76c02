"""The dashboard's feeds of tasks, and the actions that retry and cancel them."""

import functools
import json
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.port import plain
from fdn.services.dashboard.details.queries import Parameters, SystemAsk, ask_typed, history, selection
from fdn.services.tasks.requests import (
    PAGE_MAX,
    STATES,
    CancelTasks,
    CountTasks,
    GetTask,
    ListSteps,
    ListTasks,
    ResumeWorkflow,
    RetryTasks,
    TaskInfo,
)

__all__ = ("ACTIONS", "FEEDS")

_ROWS_MAX: Final = 50
_SEARCHED_PAGES_MAX: Final = 10  # for one answer of the list's feed
_CHANGED_PAGES_MAX: Final = 20  # for one action
_BYTES_SHOWN_MAX: Final = 64


async def task_names(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """The counts, nodes and limits of the task `name`, or of each name."""
    return {"names": {row.name: plain(row) for row in await ask_typed(ask, CountTasks(parameters.get("name", "")))}}


async def tasks(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """One page of the tasks that `name`, `state`, `error`, `node` and the selected range select, after `before`."""
    query = _query(parameters, _ROWS_MAX)
    found: list[TaskInfo] = []
    for _ in range(_SEARCHED_PAGES_MAX):
        page = await ask_typed(ask, query)
        found += page.tasks
        query.before = page.next
        if len(found) >= _ROWS_MAX or not page.next:
            break
    return {"tasks": [_row(info) for info in found], "next": query.before}


async def task(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """The task `id`, with its arguments and result as text, and a workflow's steps."""
    info = await ask_typed(ask, GetTask(parameters["id"], parameters.get("name", "")))
    arguments = [*map(_text, info.args), *(f"{name}={_text(value)}" for name, value in info.kwargs.items())]
    is_shown = info.state == "succeeded" and (info.result is not None or info.result_bytes <= 1)
    steps = plain(await ask_typed(ask, ListSteps(info.name, info.id)))
    return _row(info) | {"arguments": arguments, "steps": steps, "result": _text(info.result) if is_shown else None}


async def task_runs(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """The runs of the task `name`, or of all tasks, by outcome over the period."""
    return await history(ask, parameters, {"fdn_task_runs_total": "runs"}, "outcome", where=_named(parameters))


async def task_backlog(ask: SystemAsk, parameters: Parameters) -> dict[str, Any]:
    """The waiting tasks of the task `name`, or of each name, over the period."""
    where = {"state": "waiting", **_named(parameters)}
    return await history(ask, parameters, {"fdn_task_stored": "waiting"}, "task", where=where)


async def change_one(kind: type[CancelTasks | RetryTasks], ask: SystemAsk, fields: Mapping[str, Any]) -> None:
    """Retry or cancel one task."""
    if not await ask_typed(ask, kind(fields["task"], [fields["id"]])):
        state = (await ask_typed(ask, GetTask(fields["id"], fields["task"]))).state
        raise BadRequest(f"nothing was changed, because the task is {state} by now")


async def retry_from(ask: SystemAsk, fields: Mapping[str, Any]) -> None:
    """Retry a workflow from one of its steps."""
    if not await ask_typed(ask, ResumeWorkflow(fields["task"], fields["id"], fields["step"])):
        state = (await ask_typed(ask, GetTask(fields["id"], fields["task"]))).state
        raise BadRequest(f"nothing was changed, because the workflow is {state} by now")


async def change_all(kind: type[CancelTasks | RetryTasks], ask: SystemAsk, fields: Mapping[str, Any]) -> None:
    """Retry or cancel the tasks that a list's filters select."""
    if not fields["state"]:
        raise BadRequest("changing all tasks needs a state")
    query = _query(
        {key: value for key, value in fields.items() if value} | {"name": fields.get("task") or ""}, PAGE_MAX
    )
    for _ in range(_CHANGED_PAGES_MAX):
        page = await ask_typed(ask, query)
        for name in {info.name for info in page.tasks}:
            await ask_typed(ask, kind(name, [info.id for info in reversed(page.tasks) if info.name == name]))
        if not page.next:
            return
        query.before = page.next
    raise BadRequest(
        f"only the newest {_CHANGED_PAGES_MAX * PAGE_MAX:,} tasks were looked at and changed",
        hint="`fdn task retry` and `fdn task cancel` have no limit",
    )


def _named(parameters: Parameters) -> dict[str, str]:
    return {"task": parameters["name"]} if parameters.get("name") else {}


def _query(parameters: Parameters, limit: int) -> ListTasks:
    since, until = selection(parameters)
    texts = {key: parameters.get(key, "").strip() for key in ("name", "error", "node")}
    states = [parameters["state"]] if parameters.get("state") else list(STATES)
    bounds = {"since": since, "until": until if since else 0.0, "before": parameters.get("before", "")}
    return ListTasks.from_payload(texts | bounds | {"states": states, "limit": limit})


def _row(info: TaskInfo) -> dict[str, Any]:
    row: dict[str, Any] = plain(msgspec.structs.replace(info, args=[], kwargs={}, result=None))
    return row | {"task": info.name, "name": f"{info.name} {info.id}"}


def _text(value: Any) -> str:
    """Show a value as JSON, or as Python writes it if JSON cannot hold it."""
    if isinstance(value, bytes) and len(value) > _BYTES_SHOWN_MAX:
        return f"{value[:_BYTES_SHOWN_MAX]!r}... ({len(value):,} bytes)"
    try:
        return json.dumps(value, ensure_ascii=False)
    except (TypeError, ValueError):
        return repr(value)


FEEDS: Final = {
    "task_names": task_names,
    "tasks": tasks,
    "task": task,
    "task_runs": task_runs,
    "task_backlog": task_backlog,
}
ACTIONS: Final = {
    "task.retry": functools.partial(change_one, RetryTasks),
    "task.retry_from": retry_from,
    "task.cancel": functools.partial(change_one, CancelTasks),
    "task.retry_all": functools.partial(change_all, RetryTasks),
    "task.cancel_all": functools.partial(change_all, CancelTasks),
}
