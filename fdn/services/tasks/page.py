"""The backend of the dashboard's task pages: the feeds that read tasks, and the actions that change them."""

import functools
import json
import time
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Conflict, NotFound
from fdn.services.dashboard.details.queries import (
    Parameters,
    SystemRequester,
    fingerprint,
    history,
    matching,
    refuse_changed,
    request_typed,
    selection,
)
from fdn.services.tasks.face.bulk_changes import cancel_or_retry_all
from fdn.services.tasks.face.definition import parse_duration_option
from fdn.services.tasks.face.groups import progress_of, size_of
from fdn.services.tasks.face.submission import new_task_id
from fdn.services.tasks.requests import (
    PAGE_MAX,
    STATES,
    CancelTasks,
    CountTasks,
    DeleteSchedule,
    GetTask,
    ListGroup,
    ListSchedules,
    ListSteps,
    ListTasks,
    NewSchedule,
    PauseTasks,
    PutSchedule,
    ResumeWorkflow,
    RetryTasks,
    SignalWorkflow,
    StepInfo,
    TaskInfo,
    TaskSchedule,
)
from fdn.services.tasks.time_filter import TIME_FILTER_PAGE_MAX, skipped_text
from fdn.services.tasks.value_encoding import pack_arguments, pack_value
from fdn.system_requests.typed import Request, plain

__all__ = ("ACTIONS", "FEEDS")

_ROWS_MAX: Final = 50
_SEARCHED_PAGES_MAX: Final = 10  # pages searched for one response of the `tasks` feed
_CHANGED_PAGES_MAX: Final = 20  # pages read for one bulk action, or for one group's progress
_SELECTED_BYTES_MAX: Final = 900_000  # the ids of a bulk action must fit the body of its request
_BYTES_SHOWN_MAX: Final = 64
# A text with at least this many words is a cron expression, and not a period.
_CRON_FIELDS: Final = 5


async def task_names(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The counts, nodes and limits of the task `name`, or of each name."""
    return {
        "names": {
            row.name: plain(row) for row in await request_typed(send_request, CountTasks(parameters.get("name", "")))
        }
    }


async def tasks(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """One page of the tasks that `name`, `state`, `error`, `node`, `label` and the time range select.

    `before` is the cursor: the `next` of the previous page.
    """
    query = _query(parameters, _ROWS_MAX)
    found: list[TaskInfo] = []
    for _ in range(_SEARCHED_PAGES_MAX):
        page = await request_typed(send_request, query)
        found += page.tasks
        query.before = page.next
        if len(found) >= _ROWS_MAX or not page.next:
            break
    return {"tasks": [_row(info) for info in found], "next": query.before}


async def task(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The task `id`, with its arguments and result as text, and a workflow's steps."""
    info = await request_typed(send_request, GetTask(parameters["id"], parameters.get("name", "")))
    arguments = [*map(_text, info.args), *(f"{name}={_text(value)}" for name, value in info.kwargs.items())]
    # A result of None is real only if it takes one byte, as nil does. Otherwise it is in a file, or cannot be decoded.
    is_shown = info.state == "succeeded" and (info.result is not None or info.result_bytes <= 1)
    steps = [*map(_step, await request_typed(send_request, ListSteps(info.name, info.id)))]
    details = {"arguments": arguments, "steps": steps, "result": _text(info.result) if is_shown else None}
    return _row(info) | details | {"end": info.finished_at or time.time()}


async def task_search(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The task or workflow whose id is `text`, if there is one."""
    try:
        info = await request_typed(send_request, GetTask(parameters["text"]))
    except BadRequest, NotFound:  # not every text is a valid id
        return {"found": []}
    return {"found": [{"task": info.name, "id": info.id, "state": info.state}]}


async def task_name_search(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The names of tasks and workflows that contain `text`."""
    return matching([row.name for row in await request_typed(send_request, CountTasks())], parameters)


async def task_schedules(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The stored schedules of the task `name` whose ids follow `after`."""
    page = await request_typed(send_request, ListSchedules(parameters["name"], parameters.get("after", "")))
    return {"schedules": [*map(_schedule_row, page)]}


async def task_group(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The progress of the group `group` of the task `name`. `is_whole` is false for a group that is too large."""
    request, states = ListGroup(parameters["name"], parameters["group"]), list[str]()
    size = 0
    for _ in range(_CHANGED_PAGES_MAX):
        page = await request_typed(send_request, request)
        states += page.states.values()
        size = max(size, size_of(page))
        request.after = page.next
        if not page.next:
            break
    # If pages remain unread, pass no size, so that their tasks do not count as missing.
    return {**plain(progress_of(states, 0 if request.after else size)), "is_whole": not request.after}


async def task_runs(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The runs of the task `name`, or of all tasks, by outcome over the period."""
    return await history(send_request, parameters, {"fdn_task_runs_total": "runs"}, "outcome", where=_named(parameters))


async def task_backlog(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The waiting tasks of the task `name`, or of each name, over the period."""
    where = {"state": "waiting", **_named(parameters)}
    return await history(send_request, parameters, {"fdn_task_stored": "waiting"}, "task", where=where)


async def pause(is_paused: bool, send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Pause or resume a name."""
    await request_typed(send_request, PauseTasks(fields["task"], is_paused))


async def schedule(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Add a schedule. `when` is a cron expression or a period, and `arguments` is a JSON list."""
    try:
        args = json.loads(fields["arguments"].strip() or "[]")
    except ValueError, RecursionError:
        args = None
    if not isinstance(args, list):
        raise BadRequest("the arguments are not a JSON list", hint='such as ["acme", 7]')
    given, when = NewSchedule(fields["id"], pack_arguments(fields["task"], args, {})), fields["when"].strip()
    if when.startswith("@") or len(when.split()) >= _CRON_FIELDS:
        given.cron, given.timezone = when, fields["timezone"].strip()
    else:
        # 0.01 is the shortest period, in seconds.
        given.every_s = parse_duration_option("every", when, 0.01)
    if await _stored_schedule(send_request, fields):
        raise Conflict(f"the schedule {fields['id'].strip()!r} exists already", hint="delete it, or choose another id")
    await request_typed(send_request, PutSchedule(fields["task"], given))


async def unschedule(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Delete a stored schedule."""
    refuse_changed(f"the schedule {fields['id']!r}", (await _stored_schedule(send_request, fields)).get("seen"), fields)
    await request_typed(send_request, DeleteSchedule(fields["task"], fields["id"]))


async def _stored_schedule(send_request: SystemRequester, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the row of the schedule `id` of `task`, or an empty one."""
    wanted = fields["id"].strip()
    request = ListSchedules(fields["task"], wanted[:-1])
    while request.after < wanted and (page := await request_typed(send_request, request)):
        if found := [it for it in page if it.id == wanted]:
            return _schedule_row(found[0])
        request.after = page[-1].id
    return {}


async def change_one(
    kind: type[CancelTasks | RetryTasks], send_request: SystemRequester, fields: Mapping[str, Any]
) -> None:
    """Retry or cancel one task. A cancellation also ends a task that has advanced since the page showed it."""
    if kind is RetryTasks:
        await _refuse_changed_task(send_request, fields)
    if not await request_typed(send_request, kind(fields["task"], [fields["id"]])):
        state = (await request_typed(send_request, GetTask(fields["id"], fields["task"]))).state
        raise BadRequest(f"nothing was changed, because the task is {state} by now")


async def retry_from(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Retry a workflow from one of its steps."""
    await _refuse_changed_task(send_request, fields)
    if not await request_typed(send_request, ResumeWorkflow(fields["task"], fields["id"], fields["step"])):
        state = (await request_typed(send_request, GetTask(fields["id"], fields["task"]))).state
        raise BadRequest(f"nothing was changed, because the workflow is {state} by now")


async def _refuse_changed_task(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    info = await request_typed(send_request, GetTask(fields["id"], fields["task"]))
    refuse_changed(f"the task {info.id!r}", _state_fingerprint(info), fields)


def _state_fingerprint(info: TaskInfo) -> int:
    """Return a checksum of a task's state and of the time at which it entered that state."""
    return fingerprint((info.state, info.scheduled_at if info.state == "scheduled" else info.finished_at))


async def signal(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Send a signal to a workflow. The value is JSON if it parses as JSON, and else text."""
    text = fields["value"].strip()
    try:
        # `parse_constant=str` keeps `NaN` and `Infinity` as text.
        value = json.loads(text or "null", parse_constant=str)
    except (ValueError, RecursionError) as error:
        if text.startswith(("{", "[")):
            raise BadRequest(f"the value is not JSON: {error}", hint="put text in double quotes") from None
        value = text
    packed = pack_value("the signal's value", value)
    await request_typed(
        send_request, SignalWorkflow(fields["task"], fields["id"], fields["signal"].strip(), new_task_id(), packed)
    )


async def select_all(
    kind: type[CancelTasks | RetryTasks], send_request: SystemRequester, parameters: Parameters
) -> dict[str, Any]:
    """The name, id and `seen` of each task that a bulk action would change, for its dialog. Nothing is changed."""
    selected: list[tuple[str, str, int]] = []
    seen: dict[tuple[str, str], int] = {}

    async def pretend(request: Request[Any]) -> Any:
        if isinstance(request, CancelTasks | RetryTasks):
            selected.extend((request.name, it, seen[request.name, it]) for it in request.ids)
            return request.ids
        page = await request_typed(send_request, request)
        seen.update(((it.name, it.id), _state_fingerprint(it)) for it in page.tasks)
        return page

    query = _bulk_query(parameters)
    count, skipped = await cancel_or_retry_all(pretend, kind, query, time.time(), _CHANGED_PAGES_MAX)
    while len(msgspec.json.encode(selected)) > _SELECTED_BYTES_MAX:
        del selected[len(selected) // 2 :]
    notes = [f"The selection has {skipped_text(skipped)}."] if skipped else []
    # `cancel_or_retry_all` advances this cursor, so it is still set if the page limit has ended the search.
    if query.before or len(selected) < count:
        notes.append("More tasks may match. Repeat the action, or use `fdn task retry` or `fdn task cancel`.")
    return {"selected": selected, "count": len(selected), "note": " ".join(notes)}


async def change_all(
    kind: type[CancelTasks | RetryTasks], send_request: SystemRequester, fields: Mapping[str, Any]
) -> None:
    """Retry or cancel those of the `selected` tasks that the list's filters still select.

    A retry leaves out a task that has run again since the dialog counted it.
    """
    selected = {(name, task_id): seen for name, task_id, seen in fields["selected"]}
    unlisted = set(selected)

    async def send(request: Request[Any]) -> Any:
        reply = await request_typed(send_request, request)
        if isinstance(request, ListTasks):
            reply.tasks = [it for it in reply.tasks if (it.name, it.id) in unlisted]
            unlisted.difference_update((it.name, it.id) for it in reply.tasks)
            if kind is RetryTasks:
                reply.tasks = [it for it in reply.tasks if selected[it.name, it.id] == _state_fingerprint(it)]
            reply.next = reply.next if unlisted else ""
        return reply

    count, _ = await cancel_or_retry_all(send, kind, _bulk_query(fields), time.time())
    if count < len(selected):
        raise Conflict(
            f"the action has changed {count:,} of the {len(selected):,} selected tasks",
            hint="the other tasks have left the selection, or need an action by id",
        )


def _bulk_query(fields: Mapping[str, Any]) -> ListTasks:
    if not fields.get("state"):
        raise BadRequest("changing all tasks needs a state")
    return _query({key: value for key, value in fields.items() if value} | {"name": fields.get("task") or ""}, PAGE_MAX)


def _named(parameters: Parameters) -> dict[str, str]:
    return {"task": parameters["name"]} if parameters.get("name") else {}


def _query(parameters: Parameters, limit: int) -> ListTasks:
    since, until = selection(parameters)
    texts = {key: parameters.get(key, "").strip() for key in ("name", "error", "node")}
    states = [parameters["state"]] if parameters.get("state") else list(STATES)
    # Without a selected range, `since` is 0 and `until` is infinite. The request takes 0 for no bound.
    bounds = {"since": since, "until": until if since else 0.0, "before": parameters.get("before", "")}
    key, sign, value = parameters.get("label", "").strip().partition("=")
    if key and not sign:
        raise BadRequest(f"the label {key!r} has no value", hint="write NAME=VALUE")
    labels = {key: value} if sign else {}
    limit = min(limit, TIME_FILTER_PAGE_MAX) if since else limit
    return ListTasks.from_payload(texts | bounds | {"states": states, "limit": limit, "labels": labels})


def _schedule_row(it: TaskSchedule) -> dict[str, Any]:
    arguments = ", ".join([*map(_text, it.args), *(f"{key}={_text(value)}" for key, value in it.kwargs.items())])
    row = {"name": it.id, "schedule": it.schedule, "arguments": arguments}
    return row | {
        "seen": fingerprint(f"{it.schedule} {arguments}"),
        "next_run_at": it.next_run_at,
        "last_id": it.last_id,
    }


def _step(info: StepInfo) -> dict[str, Any]:
    row: dict[str, Any] = plain(msgspec.structs.replace(info, arguments={}, result=None))
    arguments = ", ".join(f"{name}={_text(value)}" for name, value in info.arguments.items())
    return row | {"arguments": arguments, "result": "" if info.result is None else _text(info.result)}


def _row(info: TaskInfo) -> dict[str, Any]:
    row: dict[str, Any] = plain(msgspec.structs.replace(info, args=[], kwargs={}, result=None))
    return row | {"task": info.name, "name": f"{info.name} {info.id}", "seen": _state_fingerprint(info)}


def _text(value: Any) -> str:
    """Format a value as JSON, or with `repr` if JSON cannot hold it."""
    if isinstance(value, bytes) and len(value) > _BYTES_SHOWN_MAX:
        return f"{value[:_BYTES_SHOWN_MAX]!r}... ({len(value):,} bytes)"
    try:
        return json.dumps(value, ensure_ascii=False)
    except TypeError, ValueError:
        return repr(value)


# `fdn.services.dashboard.feed_registry` loads `FEEDS` and `ACTIONS` by name.
FEEDS: Final = {
    "task_names": task_names,
    "tasks": tasks,
    "task": task,
    "task_search": task_search,
    "task_name_search": task_name_search,
    "task_schedules": task_schedules,
    "task_retry_selection": functools.partial(select_all, RetryTasks),
    "task_cancel_selection": functools.partial(select_all, CancelTasks),
    "task_group": task_group,
    "task_runs": task_runs,
    "task_backlog": task_backlog,
}
ACTIONS: Final = {
    "task.retry": functools.partial(change_one, RetryTasks),
    "task.retry_from": retry_from,
    "task.signal": signal,
    "task.pause": functools.partial(pause, True),
    "task.resume": functools.partial(pause, False),
    "task.schedule": schedule,
    "task.unschedule": unschedule,
    "task.cancel": functools.partial(change_one, CancelTasks),
    "task.retry_all": functools.partial(change_all, RetryTasks),
    "task.cancel_all": functools.partial(change_all, CancelTasks),
}
