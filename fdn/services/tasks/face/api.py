# mypy: disable-error-code="overload-cannot-match"
"""The public methods `submit` and `tasks` of nodes and clients."""

import builtins
import collections
import contextlib
import datetime
import difflib
import functools
import itertools
import logging
import math
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence, Sized
from typing import TYPE_CHECKING, Any, ParamSpec, TypedDict, TypeVar, TypeVarTuple, Unpack, overload

from fdn.errors import BadRequest, Denied, Error
from fdn.services.tasks.face.bulk_changes import cancel_or_retry_all
from fdn.services.tasks.face.call_types import Keyword, KeywordCall, Option, Supplied
from fdn.services.tasks.face.definition import definition_of
from fdn.services.tasks.face.groups import TaskGroup
from fdn.services.tasks.face.submission import StartTime, new_task, read_call, valid_arguments, valid_task_id
from fdn.services.tasks.face.task_name_methods import TaskNameMethods
from fdn.services.tasks.face.task_run import TaskRun
from fdn.services.tasks.face.task_sender import TaskSender
from fdn.services.tasks.requests import (
    PAGE_MAX,
    STATES,
    CancelTasks,
    CountTasks,
    ForgetTaskName,
    GetTask,
    ListTasks,
    NewTask,
    RetryTasks,
    TaskCounts,
    TaskInfo,
    TaskState,
)
from fdn.services.tasks.time_filter import TIME_FILTER_PAGE_MAX, SkipReason, skipped_text
from fdn.system_requests.typed import Port
from fdn.values.durations import Duration
from fdn.values.raw_values import refuse_empty
from fdn.values.time_parsing import Moment, read_moment

if TYPE_CHECKING:
    from fdn.services.tasks.face.eager import EagerPort

__all__ = ("TaskRun", "Tasks", "eager_ports", "store_task", "submit")

eager_ports: "list[EagerPort]" = []  # the ports of the open `eager_tasks` blocks; the last one takes all submissions

_log = logging.getLogger(__name__)
_R = TypeVar("_R")
_P = ParamSpec("_P")
_Ts = TypeVarTuple("_Ts")


# These classes type the keywords of the methods below. `Tasks._query` also checks filters against `_TaskFilters`.
class _MergeAndExpiryOptions(TypedDict, total=False):
    unique: bool | str | int | uuid.UUID
    debounce: Duration | None
    expires: Duration | datetime.datetime | None


class _StartOptions(_MergeAndExpiryOptions, total=False):
    after: Duration | None
    at: StartTime | None
    priority: int | None


class _SubmitOptions(_StartOptions, total=False):
    id: str | int | uuid.UUID | None
    kwargs: Mapping[str, Any]


class _TaskFilters(TypedDict, total=False):
    state: str | Sequence[str]
    since: Moment
    until: Moment
    error: str
    node: str
    labels: Mapping[str, object]


@overload
async def submit(
    port: Port, task: Callable[[*_Ts], Coroutine[Any, Any, _R]], /, *args: *_Ts, **options: Unpack[_SubmitOptions]
) -> TaskRun[_R]: ...
@overload
async def submit(
    port: Port,
    task: Callable[[*_Ts, Supplied], Coroutine[Any, Any, _R]],
    /,
    *args: *_Ts,
    **options: Unpack[_SubmitOptions],
) -> TaskRun[_R]: ...
@overload
async def submit(
    port: Port,
    task: Callable[[*_Ts, Supplied, Supplied], Coroutine[Any, Any, _R]],
    /,
    *args: *_Ts,
    **options: Unpack[_SubmitOptions],
) -> TaskRun[_R]: ...
@overload
async def submit(
    port: Port,
    task: Callable[[Supplied, *_Ts], Coroutine[Any, Any, _R]],
    /,
    *args: *_Ts,
    **options: Unpack[_SubmitOptions],
) -> TaskRun[_R]: ...
@overload
async def submit(
    port: Port, task: Callable[_P, Coroutine[Any, Any, _R]], /, *args: _P.args, **kwargs: _P.kwargs
) -> TaskRun[_R]: ...
@overload
async def submit(
    port: Port,
    task: KeywordCall[Keyword, Option, Coroutine[Any, Any, _R]],
    /,
    *args: Any,
    id: Option = ...,
    after: Option = ...,
    at: Option = ...,
    priority: Option = ...,
    **keywords: Keyword,
) -> TaskRun[_R]: ...
@overload
async def submit(
    port: Port, task: Callable[[*_Ts], _R], /, *args: *_Ts, **options: Unpack[_SubmitOptions]
) -> TaskRun[_R]: ...
@overload
async def submit(
    port: Port, task: Callable[[*_Ts, Supplied], _R], /, *args: *_Ts, **options: Unpack[_SubmitOptions]
) -> TaskRun[_R]: ...
@overload
async def submit(
    port: Port, task: Callable[[*_Ts, Supplied, Supplied], _R], /, *args: *_Ts, **options: Unpack[_SubmitOptions]
) -> TaskRun[_R]: ...
@overload
async def submit(
    port: Port, task: Callable[[Supplied, *_Ts], _R], /, *args: *_Ts, **options: Unpack[_SubmitOptions]
) -> TaskRun[_R]: ...
@overload
async def submit(port: Port, task: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> TaskRun[_R]: ...
@overload
async def submit(
    port: Port,
    task: KeywordCall[Keyword, Option, _R],
    /,
    *args: Any,
    id: Option = ...,
    after: Option = ...,
    at: Option = ...,
    priority: Option = ...,
    **keywords: Keyword,
) -> TaskRun[_R]: ...
@overload
async def submit(port: Port, task: str, /, *args: Any, **options: Any) -> TaskRun[Any]: ...
async def submit(  # type: ignore[misc]  # mypy matches no implementation with a variadic overload
    port: Port, task: Callable[..., Any] | str, /, *args: Any, **options: Any
) -> TaskRun[Any]:
    """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet.

    Args:
        task: A function with `@app.task`, or a task's name.
        *args: The function's positional arguments.
        **options: The function's keyword arguments, and these options. `id` makes the submission idempotent among the
            stored tasks of that name. `after` is a delay. `at` is the earliest start: a `datetime`, seconds since 1970,
            or text such as `"04:30"`. A higher `priority`, from -1000 to 1000, starts first. `kwargs` holds keyword
            arguments whose names are those of options. `unique`, `debounce` and `expires` are the options of
            `tasks.submit` if `task` is a function without such a parameter.

    Raises:
        BadRequest: The arguments do not fit the function, or exceed `tasks.value_bytes_max`. An option is ambiguous,
            or cannot hold.
        Conflict: A task has this `id`, and is cancelled or has other arguments or options.
        Overloaded: The name has `tasks.unfinished_max` unfinished tasks, or a disk is full.
    """
    # Read this first, because `read_call` removes the options of `submit` from `options`.
    has_id = "id" in options
    name, new = read_call(task, args, options, port.wall)
    return await store_task(port, task, name, new, has_id)


async def store_task(
    port: Port,
    task: Callable[..., Any] | str,
    name: str,
    new: NewTask,
    has_id: bool,
    queued: Awaitable[str] | None = None,
) -> TaskRun[Any]:
    """Store an encoded submission, and return its handle.

    Args:
        has_id: Whether the caller has chosen the id.
        queued: The result of `TaskSender.enqueue`, if the caller has queued the submission already.
    """
    if eager_ports and queued is None:
        return eager_ports[-1].store(task, new)
    stored_id = await (queued or TaskSender.of(port).submit(name, new, has_generated_id=not has_id))
    run: TaskRun[Any] = TaskRun(port, task, stored_id)
    run.is_merged = run.id != new.id
    return run


class Tasks(TaskNameMethods):
    """Finds, counts, cancels and retries the cluster's stored tasks: `node.tasks`.

    Where a method takes `name`, it takes a task's function or name. An empty name selects all names. A name
    that the cluster does not know selects nothing, and `list`, `cancel_all` and `retry_all` log a warning.
    """

    def __init__(self, port: Port) -> None:
        super().__init__(port)
        # The name that `_warn_if_unknown` has checked last, so that repeated calls cause one warning.
        self._last_checked_name = ""

    def __repr__(self) -> str:
        return "<tasks>"

    @overload
    def run(self, task: Callable[..., Coroutine[Any, Any, _R]], id: str) -> TaskRun[_R]: ...
    @overload
    def run(self, task: Callable[..., _R], id: str) -> TaskRun[_R]: ...
    @overload
    def run(self, task: str, id: str) -> TaskRun[Any]: ...
    def run(self, task: Callable[..., Any] | str, id: str) -> TaskRun[Any]:
        """Return the handle of a task that was submitted earlier, without a request."""
        return TaskRun(self._port, task, valid_task_id(id))

    @overload
    def group(self, task: Callable[..., Coroutine[Any, Any, _R]], members: str | Sequence[str]) -> TaskGroup[_R]: ...
    @overload
    def group(self, task: Callable[..., _R], members: str | Sequence[str]) -> TaskGroup[_R]: ...
    @overload
    def group(self, task: str, members: str | Sequence[str]) -> TaskGroup[Any]: ...
    def group(self, task: Callable[..., Any] | str, members: str | Sequence[str]) -> TaskGroup[Any]:
        """Return the handle of several tasks, without a request. `members` is `group=` or the ids of `submit_many`."""
        checked = valid_task_id(members) if isinstance(members, str) else [valid_task_id(it) for it in members]
        return TaskGroup(self._port, definition_of(task)[0], checked, lambda id: TaskRun(self._port, task, id))

    async def submit(
        self,
        task: Callable[..., Any] | str,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *,
        id: str | int | uuid.UUID | None = None,
        **options: Unpack[_StartOptions],
    ) -> TaskRun[Any]:
        """Store a task as `node.submit` does, with the arguments apart from the options.

        Args:
            task: A function with `@app.task`, or a task's name.
            args: The positional arguments.
            kwargs: The keyword arguments.
            id: Makes the submission idempotent.
            **options: `after`, `at` and `priority` are those of `node.submit`. `unique` is a key, or True for the
                arguments: the submission merges into an unfinished task with that key, and brings its earlier start and
                higher priority. With `debounce`, a task that has not begun takes the new arguments and waits again,
                and a running task is followed by a new one.
                `expires` is a duration from the first due time, or a `datetime`; no run begins later.
        """
        name, definition = definition_of(task)
        new = new_task(name, definition, valid_arguments(args), kwargs or {}, self._port.wall, id=id, **options)
        return await store_task(self._port, task, name, new, id is not None)

    async def submit_many(
        self,
        task: Callable[..., Any] | str,
        calls: Iterable[Sequence[Any]],
        *,
        ids: Iterable[str | int | uuid.UUID] | None = None,
        group: str = "",
        after: Duration | None = None,
        at: StartTime | None = None,
        priority: int | None = None,
        **options: Unpack[_MergeAndExpiryOptions],
    ) -> builtins.list[str]:
        """Submit one task for each tuple of arguments, in batches, and return their ids.

        After an error, the earlier batches stay stored. With `ids` or `group`, repeating the call is safe.

        Args:
            task: A function with `@app.task`, or a task's name.
            calls: The positional arguments of each task.
            ids: The id of each task.
            group: Gives the tasks the ids `GROUP/0`, `GROUP/1` and so on. `tasks.group` finds them by it.
            after: The delay of each task.
            at: The earliest start of each task.
            priority: The priority of each task.
            **options: `unique`, `debounce` and `expires` of `tasks.submit`, for each task.
        """
        name, definition = definition_of(task)
        if isinstance(ids, str) or (group and ids is not None):
            raise BadRequest("ids= takes one id for each call, and excludes group=", hint="pass a list, or group=")
        # An endless supply of ids. For an empty id, `new_task` generates one.
        chosen: Iterable[str] = (f"{valid_task_id(group)}/{it}" if group else "" for it in itertools.count())
        if ids is not None:
            calls, chosen = builtins.list(calls), [valid_task_id(it) for it in ids]
            if len(calls) != len(chosen):
                raise BadRequest(f"{len(chosen)} ids for {len(calls)} calls", hint="pass one id for each call")
        make = functools.partial(new_task, name, definition, after=after, at=at, priority=priority, **options)
        stored, left = builtins.list[str](), zip(calls, chosen, strict=False)
        while batch := builtins.list(itertools.islice(left, PAGE_MAX)):
            tasks = [make(valid_arguments(it), {}, self._port.wall, id=id) for it, id in batch]
            if group:
                for new in tasks:
                    # If the total is unknown, store the number so far. Readers take the greatest value of the group.
                    new.group_size = len(calls) if isinstance(calls, Sized) else len(stored) + len(tasks)
            if eager_ports:
                stored += [eager_ports[-1].store(task, new).id for new in tasks]
            else:
                stored += await self._sender.submit_all(name, tasks)
        return stored

    async def get(self, id: str, name: Callable[..., Any] | str = "") -> TaskInfo:
        """Return the state, progress, result and error of a task.

        Raises:
            NotFound: No such task is stored.
            Conflict: Tasks of several names have this id.
        """
        return await self._sender.send_request(GetTask(valid_task_id(id), _name_of(name)))

    async def list(
        self, name: Callable[..., Any] | str = "", *, limit: int | None = 100, **filters: Unpack[_TaskFilters]
    ) -> builtins.list[TaskInfo]:
        """Return tasks, ordered by the time at which each entered its state, the newest first.

        Args:
            name: The task's function or name.
            limit: The greatest number of tasks. None returns all.
            **filters: `state` is one state or several. `since` and `until` bound the time, such as `"2h"` for two
                hours ago. A scheduled task also matches by its due time, and a future bound means only that time.
                `error` is a part of the error's text. `node` is the name of the last node to run the task.
                `labels` selects the workflows that have all these labels of `flow.label`.
        """
        found: builtins.list[TaskInfo] = []
        most = math.inf if limit is None else limit
        if most < 1:
            raise BadRequest(f"limit={limit!r}", hint="expected at least 1, or None for all tasks")
        query = self._query(name, filters, STATES, int(min(most, PAGE_MAX)))
        while True:
            page = await self._sender.send_request(query)
            found += page.tasks
            if len(found) >= most or not page.next:
                if not found:
                    await self._warn_if_unknown(name)
                return found[:limit]
            query.before = page.next

    async def counts(self, name: Callable[..., Any] | str = "") -> builtins.list[TaskCounts]:
        """Return the number of tasks in each state, the nodes and the limits of each name, sorted by name."""
        return await self._sender.send_request(CountTasks(_name_of(name)))

    async def cancel(self, id: str, name: Callable[..., Any] | str = "") -> bool:
        """Cancel a task, and stop its run. Return False if the task had ended."""
        return await self.run(name or (await self.get(id)).name, id).cancel()

    async def retry(self, id: str, name: Callable[..., Any] | str = "") -> bool:
        """Run a failed, cancelled or scheduled task now. Return False in any other state."""
        return await self.run(name or (await self.get(id)).name, id).retry()

    async def cancel_all(self, name: Callable[..., Any] | str | None = None, **filters: Unpack[_TaskFilters]) -> int:
        """Cancel the unfinished tasks that the filters of `list` select, and return their number.

        A scheduled task is skipped unless `since` and `until` match both its due time and the time at which it became
        scheduled. The number of skipped tasks is logged.
        """
        refuse_empty(name=name, **filters)
        # A task moves through the states in this order, so none escapes between two pages.
        states = _states_of(filters.get("state") or ("scheduled", "waiting", "running"))
        return await self._change_all(CancelTasks, name, [filters | {"state": it} for it in states])

    async def retry_all(self, name: Callable[..., Any] | str | None = None, **filters: Unpack[_TaskFilters]) -> int:
        """Retry the tasks that the filters of `list` select, by default the failed ones, and return their number.

        The tasks become ready in the order of their submission. `since` and `until` skip tasks as in `cancel_all`.
        An ended task whose `expires` has passed is skipped too; `retry` runs it.
        """
        refuse_empty(name=name, **filters)
        return await self._change_all(RetryTasks, name, [filters])

    async def forget(self, name: Callable[..., Any] | str) -> None:
        """Delete the schedule, the counters and the finished tasks of a name that no app declares any more.

        Raises:
            Conflict: A node runs the task, or a task is unfinished that no schedule has submitted. A schedule's
                unfinished workflow also conflicts if it has an undo or a child.
        """
        for each in await self._queue_names(name):
            await self._sender.send_request(ForgetTaskName(each))

    async def _change_all(
        self,
        kind: type[CancelTasks | RetryTasks],
        name: Callable[..., Any] | str | None,
        filters: Sequence[_TaskFilters],
    ) -> int:
        changed, skipped = set[tuple[str, str]](), collections.Counter[SkipReason]()
        for each, selection in itertools.product(await self._queue_names(name) if name else [""], filters):
            # `failed` applies only if the filters name no state, which happens only in `retry_all`.
            query = self._query(each, selection, ("failed",), PAGE_MAX)
            _, newly_skipped = await cancel_or_retry_all(
                self._sender.send_request, kind, query, self._port.wall(), changed=changed
            )
            skipped += newly_skipped
        if skipped:
            _log.warning("%s has %s", "cancel_all" if kind is CancelTasks else "retry_all", skipped_text(skipped))
        elif not changed:
            await self._warn_if_unknown(name or "")
        return len(changed)

    async def _warn_if_unknown(self, name: Callable[..., Any] | str) -> None:
        """Log a warning for a task name that the cluster does not know, and that may be misspelt.

        It is no error, because the name's first node may start later.
        """
        if not isinstance(name, str) or name in ("", self._last_checked_name):
            return
        self._last_checked_name = name
        with contextlib.suppress(Error):  # the caller's own request has succeeded
            if await self.counts(name):
                return
            names: builtins.list[str] = []
            with contextlib.suppress(Denied):
                names = [row.name for row in await self.counts()]
            guess = "".join(f'; did you mean "{it}"?' for it in difflib.get_close_matches(name, names, n=1))
            _log.warning('no task is named "%s"%s', name, guess)

    def _query(
        self, name: Callable[..., Any] | str, filters: _TaskFilters, states: Sequence[str], limit: int
    ) -> ListTasks:
        if unknown := sorted(filters.keys() - _TaskFilters.__optional_keys__):
            raise BadRequest(
                f"{unknown[0]}= is not a filter", hint="expected state, since, until, error, node or labels"
            )
        error, node = filters.get("error") or "", (filters.get("node") or "").strip()
        since, until = (self._time(key, filters.get(key)) for key in ("since", "until"))
        chosen = _states_of(filters.get("state") or states)
        if not isinstance(given := filters.get("labels") or {}, Mapping):
            raise BadRequest(f"labels={given!r:.80} is not a mapping", hint='such as labels={"customer": "ann"}')
        labels = {key: str(value) for key, value in given.items()}
        # The limit counts scanned tasks, not matching ones, so these filters get whole pages.
        limit = PAGE_MAX if error or node or labels else limit
        limit = min(limit, TIME_FILTER_PAGE_MAX) if since or until else limit
        return ListTasks(_name_of(name), chosen, since, until, error, node, limit, labels=labels)

    def _time(self, key: str, value: Any) -> float:
        if isinstance(at := read_moment(key, value, self._port.wall()) if value else 0.0, str):
            raise BadRequest(f"{key}={value!r} is a journal entry", hint='pass a time, such as "2h" or "14:30"')
        return at


def _name_of(name: Callable[..., Any] | str) -> str:
    return definition_of(name)[0] if name else ""


def _states_of(given: str | Sequence[str]) -> list[TaskState]:
    texts = (given,) if isinstance(given, str) else given
    words = {word.lower().replace("canceled", "cancelled") for text in texts for word in text.replace(",", " ").split()}
    if unknown := sorted(words - set(STATES)):
        raise BadRequest(f"{unknown[0]!r} is not a task's state", hint=f"expected {', '.join(STATES)}")
    return [state for state in STATES if state in words]
