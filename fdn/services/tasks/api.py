# mypy: disable-error-code="overload-cannot-match"
"""`submit`, `tasks` and the handle of one task, on nodes and clients."""

import builtins
import contextlib
import difflib
import itertools
import logging
import math
import uuid
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Final, Generic, ParamSpec, TypedDict, TypeVar, TypeVarTuple, Unpack, overload

import msgspec

from fdn.errors import BadRequest, Cancelled, Conflict, DeadlineExceeded, Denied, NotFound, from_wire
from fdn.handle import Handle
from fdn.port import Port
from fdn.runner.lending import with_lent_slot
from fdn.services.tasks.call_types import Keyword, KeywordCall, Option, Supplied
from fdn.services.tasks.definition import definition_of
from fdn.services.tasks.messages import StepPage
from fdn.services.tasks.records import FlowExport
from fdn.services.tasks.requests import (
    PAGE_MAX,
    STATES,
    CancelTasks,
    CountTasks,
    ForgetTaskName,
    GetTask,
    ListSteps,
    ListTasks,
    NewTask,
    QueryWorkflow,
    ReadHistory,
    ResumeWorkflow,
    RetryTasks,
    SignalWorkflow,
    StepInfo,
    TaskCounts,
    TaskInfo,
    TaskState,
    UpdateWorkflow,
)
from fdn.services.tasks.sending import TaskSender
from fdn.services.tasks.submission import StartTime, new_task, new_task_id, read_call, valid_task_id
from fdn.services.tasks.values import pack_value
from fdn.values.durations import Duration, to_seconds
from fdn.values.moments import Moment, read_moment

__all__ = ("TaskRun", "Tasks", "submit")

_log = logging.getLogger(__name__)
_R = TypeVar("_R")
_P = ParamSpec("_P")
_Ts = TypeVarTuple("_Ts")
_ANSWER_S_MAX: Final = 20.0  # of one request


class _SubmitOptions(TypedDict, total=False):
    id: str | int | uuid.UUID | None
    after: Duration | None
    at: StartTime | None
    priority: int | None
    kwargs: Mapping[str, Any]


class _TaskFilters(TypedDict, total=False):
    state: str | Sequence[str]
    since: Moment
    until: Moment
    error: str
    node: str
    labels: Mapping[str, object]


class TaskRun(Handle, Generic[_R]):
    """A stored task. `submit` returns it, and `tasks.run` makes one from an id.

    Attributes:
        id: The task's id.
        name: The task's name.
    """

    def __init__(self, port: Port, task: Callable[..., Any] | str, id: str) -> None:
        name, self._definition = definition_of(task)
        self.id = id
        self.name: str = name
        self._port = port
        self._sender = TaskSender.of(port)

    def __repr__(self) -> str:
        return f"<TaskRun {self.name} {self.id}>"

    async def result(self, timeout: Duration | None = None) -> _R:
        """Wait until the task has ended, and return its result. The wait outlasts failovers.

        Args:
            timeout: The longest wait. None sets no limit. The task goes on after a timeout.

        Raises:
            RemoteError: The task has failed. An `fdn.Error` that the task raised arrives as itself.
            Cancelled: The task was cancelled.
            DeadlineExceeded: The task has not ended within `timeout`.
            NotFound: No such task is stored.
        """
        timeout_s = to_seconds("timeout", timeout)
        end = await with_lent_slot(self._sender.wait(self.name, self.id, timeout_s))
        if end is None:
            raise DeadlineExceeded(
                f"task {self.name} {self.id} has not ended within {timeout_s:g} s",
                hint=f"the task goes on; `fdn task show {self.id}` shows its state",
            )
        if end.state == "failed":
            raise from_wire(end.error)
        if end.state == "cancelled":
            raise Cancelled(f"task {self.name} {self.id} was cancelled", hint="retry() runs it again")
        if end.state != "succeeded":
            raise NotFound(f"no task {self.name} has the id {self.id!r}", hint="a finished task is kept for keep=")
        packed = end.packed if end.file is None else await self._sender.download(self.name, end.file)
        result: _R = _plain(packed) if self._definition is None else self._definition.signature.read_result(packed)
        return result

    async def status(self) -> TaskState:
        """Return `scheduled`, `waiting`, `running`, `succeeded`, `failed` or `cancelled`."""
        return (await self.info()).state

    async def info(self) -> TaskInfo:
        """Return the task's state, progress, attempts and error.

        Raises:
            NotFound: No such task is stored.
        """
        return await self._sender.ask(GetTask(self.id, self.name))

    async def cancel(self) -> bool:
        """Cancel the task, and stop its run. Return False if the task had ended."""
        return await self._steer(CancelTasks)

    async def retry(self, *, step: str = "") -> bool:
        """Run a failed, cancelled or scheduled task now, with all its retries. Return False in any other state.

        A workflow repeats its failed step and its undone steps. With `step`, it repeats that step and later ones.
        """
        return await (self._sender.ask(ResumeWorkflow(self.name, self.id, step)) if step else self._steer(RetryTasks))

    async def resume(self, *, force: bool = False, keep: bool = False, undo: bool = False) -> bool:
        """Replay a parked workflow, as `retry` does.

        Args:
            force: Run a call that differs from its history as a new step.
            keep: Give a call that differs from its history the stored result.
            undo: Run the workflow's undos, and end it as cancelled.
        """
        if force + keep + undo > 1:
            raise BadRequest("force=, keep= and undo= exclude each other", hint="pass one of them")
        return await self._sender.ask(ResumeWorkflow(self.name, self.id, force=force, keep=keep, undo=undo))

    async def signal(
        self,
        name: str,
        value: Any = None,
        *,
        id: str | int | uuid.UUID | None = None,
        start: Sequence[Any] | None = None,
    ) -> None:
        """Store a signal for the workflow's `flow.signal`. A signal with a known `id` changes nothing.

        `start` holds the arguments with which the workflow is submitted, in the same commit, if it does not exist.

        Raises:
            Conflict: The workflow has ended.
            NotFound: No such workflow is stored.
        """
        signal_id, packed = new_task_id() if id is None else valid_task_id(id), pack_value(f"the signal {name}", value)
        await self._sender.ask(SignalWorkflow(self.name, self.id, name, signal_id, packed, self._start(start)))

    async def update(
        self,
        name: str,
        value: Any = None,
        *,
        id: str | int | uuid.UUID | None = None,
        start: Sequence[Any] | None = None,
        returns: Any = Any,
        timeout: Duration | None = None,
    ) -> Any:
        """Send a value to the workflow's `flow.answer`, and return the handler's result or raise its refusal.

        Args:
            name: The update's name.
            value: The handler's argument.
            id: An update with a known id changes nothing, and gets the first answer.
            start: The arguments with which the workflow is submitted if it does not exist.
            returns: The type of the result.
            timeout: The longest wait. The default is the timeout of calls.

        Raises:
            RemoteError: The handler has refused the update. An `fdn.Error` arrives as itself.
            Conflict: The workflow has ended without an answer.
            DeadlineExceeded: No answer has arrived within `timeout`. The update stays stored.
            NotFound: No such workflow is stored.
        """
        update_id, packed = new_task_id() if id is None else valid_task_id(id), pack_value(f"the update {name}", value)
        request = UpdateWorkflow(self.name, self.id, name, update_id, packed, self._start(start))
        hint = f"the update stays stored; repeat it with id={update_id!r} to get its answer"
        return await with_lent_slot(self._answer(request, f"the update {name}", returns, timeout, hint))

    async def query(self, name: str, *, returns: Any = Any, timeout: Duration | None = None) -> Any:
        """Return a value that the workflow shows with `flow.expose`, also after the workflow's end.

        Args:
            name: The value's name.
            returns: The type of the value.
            timeout: The longest wait for a workflow that has not exposed it yet. The default is the timeout of calls.

        Raises:
            NotFound: No such workflow is stored, or it waits or has ended without exposing this name.
            DeadlineExceeded: The workflow has not exposed the name within `timeout`.
        """
        request, hint = QueryWorkflow(self.name, self.id, name), f"`fdn task show {self.id}` shows its state"
        return await with_lent_slot(self._answer(request, f"the query {name}", returns, timeout, hint))

    async def export(self) -> bytes:
        """Return the workflow's arguments and history, which `fdn.testing.replay` plays through other code.

        Raises:
            NotFound: No such workflow is stored.
            Conflict: The leader of the workflow's partition has version 0.2.0.
        """
        pages = list[StepPage]()
        while not pages or not pages[-1].is_last:
            request = ReadHistory(self.name, self.id, pages[-1].steps[-1].key if pages else "")
            pages.append(msgspec.msgpack.decode(await self._sender.ask(request), type=StepPage))
        if not (first := pages[0]).packed:
            raise Conflict(f"the leader of {self.name} exports no history", hint="upgrade all nodes to version 0.3.0")
        packed = first.packed if first.file is None else await self._sender.download(self.name, first.file)
        steps = [step for page in pages for step in page.steps]
        return msgspec.msgpack.encode(FlowExport(self.name, self.id, packed, first.head, steps))

    async def steps(self) -> list[StepInfo]:
        """Return the history of a workflow, ordered by start time."""
        return await self._sender.ask(ListSteps(self.name, self.id))

    def _start(self, args: Sequence[Any] | None) -> NewTask | None:
        if args is not None and not isinstance(args, tuple | list):
            raise BadRequest(f"start={args!r:.80} is not a tuple of arguments", hint="pass start=(user,) or start=()")
        return None if args is None else new_task(self.name, self._definition, args, {}, self._port.wall, id=self.id)

    async def _answer(
        self, request: QueryWorkflow | UpdateWorkflow, what: str, returns: Any, timeout: Duration | None, hint: str
    ) -> Any:
        from fdn.messages.payloads import MISFITS, decoder_of

        timeout_s = self._port.timeout_s if timeout is None else to_seconds("timeout", timeout, required=True)
        ends_at = self._port.wall() + timeout_s
        while True:
            request.wait_s = max(0.0, min(_ANSWER_S_MAX, ends_at - self._port.wall()))
            if (answer := await self._sender.ask(request, request.wait_s + self._port.timeout_s)).packed:
                break
            if request.wait_s < _ANSWER_S_MAX:
                text = f"workflow {self.name} {self.id} has not answered {what} within {timeout_s:g} s"
                raise DeadlineExceeded(text, hint=hint)
        if answer.state == "failed":
            raise from_wire(_plain(answer.packed))
        try:
            return _plain(answer.packed) if returns is Any else decoder_of(returns).decode(answer.packed)
        except MISFITS as error:
            raise BadRequest(f"the answer to {what} does not fit returns=: {error}") from None

    async def _steer(self, kind: type[CancelTasks | RetryTasks]) -> bool:
        if await self._sender.ask(kind(self.name, [self.id])):
            return True
        await self.info()
        return False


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
    """Store a task, and return when a majority of its copies has it on disk. No node has to run the task yet.

    Args:
        task: A function with `@app.task`, or a task's name.
        *args: The function's positional arguments.
        **options: The function's keyword arguments, and these options. `id` makes the submission idempotent among the
            stored tasks of that name. `after` is a delay. `at` is the earliest start: a `datetime`, seconds since 1970,
            or text such as `"04:30"`. A higher `priority`, from -1000 to 1000, starts first. `kwargs` holds keyword
            arguments whose names are those of options.

    Raises:
        BadRequest: The arguments do not fit the function, or exceed `tasks.value_bytes_max`.
        Conflict: A task has this `id` and other arguments.
        Overloaded: The name has `tasks.unfinished_max` unfinished tasks, or a disk is full.
    """
    name, new = read_call(task, args, options, port.wall)
    await TaskSender.of(port).submit(name, new)
    return TaskRun(port, task, new.id)


class Tasks(Handle):
    """Finds, counts, cancels and retries the cluster's stored tasks: `node.tasks`.

    Where a method takes `name`, it takes a task's function or name. An empty name selects all names. A name
    that the cluster does not know selects nothing, and `list`, `cancel_all` and `retry_all` log a warning.
    """

    def __init__(self, port: Port) -> None:
        self._port, self._sender = port, TaskSender.of(port)
        self._checked = ""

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

    async def submit_many(
        self,
        task: Callable[..., Any] | str,
        calls: Iterable[Sequence[Any]],
        *,
        after: Duration | None = None,
        at: StartTime | None = None,
        priority: int | None = None,
    ) -> builtins.list[str]:
        """Submit one task for each tuple of arguments, in batches, and return their ids.

        After an error, the earlier batches stay stored.
        """
        name, definition = definition_of(task)
        ids, left = builtins.list[str](), iter(calls)
        while batch := builtins.list(itertools.islice(left, PAGE_MAX)):
            if odd := [args for args in batch if not isinstance(args, tuple | builtins.list)]:
                raise BadRequest(f"{odd[0]!r:.80} is not a tuple of arguments", hint="pass [(item,) for item in items]")
            wall = self._port.wall
            tasks = [new_task(name, definition, it, {}, wall, after=after, at=at, priority=priority) for it in batch]
            await self._sender.submit_all(name, tasks)
            ids += [new.id for new in tasks]
        return ids

    async def get(self, id: str, name: Callable[..., Any] | str = "") -> TaskInfo:
        """Return the state, progress, result and error of a task.

        Raises:
            NotFound: No such task is stored.
            Conflict: Tasks of several names have this id.
        """
        return await self._sender.ask(GetTask(valid_task_id(id), _name_of(name)))

    async def list(
        self, name: Callable[..., Any] | str = "", *, limit: int | None = 100, **filters: Unpack[_TaskFilters]
    ) -> builtins.list[TaskInfo]:
        """Return tasks, ordered by the time at which each entered its state, the newest first.

        Args:
            name: The task's function or name.
            limit: The greatest number of tasks. None returns all.
            **filters: `state` is one state or several. `since` and `until` bound the time, such as `"2h"` for two
                hours ago. `error` is a part of the error's text. `node` is the name of the last node to run the task.
                `labels` selects the workflows that have all these labels of `flow.label`.
        """
        found: builtins.list[TaskInfo] = []
        most = math.inf if limit is None else limit
        if most < 1:
            raise BadRequest(f"limit={limit!r}", hint="expected at least 1, or None for all tasks")
        query = self._query(name, filters, STATES, int(min(most, PAGE_MAX)))
        while True:
            page = await self._sender.ask(query)
            found += page.tasks
            if len(found) >= most or not page.next:
                if not found:
                    await self._warn_if_unknown(name)
                return found[:limit]
            query.before = page.next

    async def counts(self, name: Callable[..., Any] | str = "") -> builtins.list[TaskCounts]:
        """Return the number of tasks in each state, the nodes and the limits of each name, sorted by name."""
        return await self._sender.ask(CountTasks(_name_of(name)))

    async def cancel(self, id: str, name: Callable[..., Any] | str = "") -> bool:
        """Cancel a task, and stop its run. Return False if the task had ended."""
        return await self.run(name or (await self.get(id)).name, id).cancel()

    async def retry(self, id: str, name: Callable[..., Any] | str = "") -> bool:
        """Run a failed, cancelled or scheduled task now. Return False in any other state."""
        return await self.run(name or (await self.get(id)).name, id).retry()

    async def cancel_all(self, name: Callable[..., Any] | str = "", **filters: Unpack[_TaskFilters]) -> int:
        """Cancel the unfinished tasks that the filters of `list` select, and return their number."""
        count = 0
        # A task moves through the states in this order, so none escapes between two pages.
        for state in _states_of(filters.get("state") or ("scheduled", "waiting", "running")):
            count += await self._steer_all(CancelTasks, name, filters | {"state": state})
        return count

    async def retry_all(self, name: Callable[..., Any] | str = "", **filters: Unpack[_TaskFilters]) -> int:
        """Retry the tasks that the filters of `list` select, by default the failed ones, and return their number."""
        return await self._steer_all(RetryTasks, name, filters)

    async def forget(self, name: Callable[..., Any] | str) -> None:
        """Delete the schedule, the counters and the finished tasks of a name that no app declares any more.

        Raises:
            Conflict: A node runs the task, or a task is unfinished.
        """
        await self._sender.ask(ForgetTaskName(definition_of(name)[0]))

    async def _steer_all(
        self, kind: type[CancelTasks | RetryTasks], name: Callable[..., Any] | str, filters: _TaskFilters
    ) -> int:
        count, query = 0, self._query(name, filters, ("failed",), PAGE_MAX)
        while True:
            page = await self._sender.ask(query)
            for each in sorted({info.name for info in page.tasks}):
                ids = [info.id for info in reversed(page.tasks) if info.name == each]
                count += len(await self._sender.ask(kind(each, ids)))
            if not page.next:
                if not count:
                    await self._warn_if_unknown(name)
                return count
            query.before = page.next

    async def _warn_if_unknown(self, name: Callable[..., Any] | str) -> None:
        """Log a name that may be misspelt. It is no error, because the name's first node may start later."""
        if not isinstance(name, str) or name in ("", self._checked):
            return
        self._checked = name
        if not await self.counts(name):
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
        limit = PAGE_MAX if error or node or labels else limit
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


def _plain(packed: bytes) -> Any:
    from fdn.messages.payloads import PLAIN  # here, so that a script that only submits need not import it

    return PLAIN.decode(packed)
