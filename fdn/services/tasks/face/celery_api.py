"""The Celery-compatible API: `delay`, `apply_async` and `AsyncResult`, with Celery's meaning of each option.

A call checks and encodes its arguments at once, and blocks until the task is stored. But it cannot block on the event
loop of the process's own node, because that loop does the storing. There, the submission continues in the background,
and the handler's reply or acknowledgement waits for it (`fdn.scopes.submissions`). Outside a handler, the call raises.
"""

import asyncio
import contextlib
import datetime
import logging
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, TypeVar, cast, overload

from fdn.errors import BadRequest, DeadlineExceeded, Error, Overloaded
from fdn.parts import resolve
from fdn.receiving.cursor import reader_submissions
from fdn.receiving.on_threads import run_at_once
from fdn.runner.current_node import current_node, transaction_var
from fdn.runner.virtual_time import hold_virtual_clock
from fdn.scopes.submissions import Submissions, open_submissions
from fdn.services.tasks.face.api import eager_ports, store_task
from fdn.services.tasks.face.celery_options import CELERY_HINTS
from fdn.services.tasks.face.definition import TaskDefinition, define_task, definition_of
from fdn.services.tasks.face.submission import new_task, valid_arguments, valid_task_id
from fdn.services.tasks.face.task_function import ApplyOptions
from fdn.services.tasks.face.task_methods import declaring_apps
from fdn.services.tasks.face.task_run import TaskRun
from fdn.services.tasks.face.task_sender import TaskSender
from fdn.services.tasks.requests import GetTask, NewTask
from fdn.system_requests.typed import Port
from fdn.transports.offload import OnDemandExecutor
from fdn.values.durations import Duration, refuse_months, to_seconds
from fdn.values.entropy import random_bytes, wall_ms
from fdn.values.imported_modules import imported

if TYPE_CHECKING:
    from fdn.node import Node

_R = TypeVar("_R", default=Any)

__all__ = ("AsyncResult", "apply_async", "handle_of")

_log = logging.getLogger(__name__)
# A wait for a result may be long. It must neither fill the program's default executor, nor delay the process's exit.
_WAITERS: Final = OnDemandExecutor("fdn-result", 256, daemon=True)
# Celery's names for fdn's states. `scheduled` and `waiting` are both `PENDING`.
_STATES: Final = {"running": "STARTED", "succeeded": "SUCCESS", "failed": "FAILURE", "cancelled": "REVOKED"}
# These keywords of Celery's `get` tune its polling and its broker, and change no result.
_WITHOUT_EFFECT: Final = frozenset(("interval", "no_ack", "follow_parents", "disable_sync_subtasks"))


class AsyncResult(Generic[_R]):
    """The handle that `delay` and `apply_async` return. Any thread may use it, also after a fork.

    `fdn.AsyncResult(id)` finds a task of any name, and `add.AsyncResult(id)` a task of the function `add`.
    For an id that no stored task has, each use of the handle raises `fdn.NotFound`.

    Args:
        id: The task's id.
        app: Celery's parameter, which has no effect.

    Attributes:
        id: The task's id. On the node's loop, it changes at the commit if `unique` merges the submission.
    """

    def __init__(self, id: str | int | uuid.UUID, *, app: object = None) -> None:
        self.id: str = valid_task_id(id)
        # the function or the name; empty until the name was looked up in the cluster
        self._task: Callable[..., Any] | str = ""
        node = current_node()
        self._node_id = "" if node is None else node.node_id  # a process may run nodes of several clusters
        # Set if `fdn.testing.eager_tasks` has taken the submission, in place of the cluster.
        self._eager_run: TaskRun[_R] | None = None
        # The submission that continues in the background on the node's loop, if there is one.
        self._storing: asyncio.Task[None] | None = None
        self._waiting: Sequence[Submissions] = ()  # the runs that fail with that submission
        self._is_stored = False  # whether this handle's own submission has stored the task

    def __repr__(self) -> str:
        return f"<AsyncResult {self.id}>"

    def __str__(self) -> str:
        return self.id

    def __eq__(self, other: object) -> bool:
        return self.id == str(other) if isinstance(other, AsyncResult | str) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.id)

    @property
    def task_id(self) -> str:
        """Celery's other name for `id`."""
        return self.id

    @overload
    def get(self, timeout: Duration | None = None, propagate: Literal[True] = True, **options: Any) -> _R: ...
    @overload
    def get(self, timeout: Duration | None = None, propagate: bool = True, **options: Any) -> _R | Exception: ...
    def get(self, timeout: Duration | None = None, propagate: bool = True, **options: Any) -> _R | Exception:
        """Blocking form of `fdn.TaskRun.result`.

        Args:
            timeout: The longest wait. None sets no limit.
            propagate: False returns the task's error instead of raising it.
            **options: Celery's `interval`, `no_ack`, `follow_parents` and `disable_sync_subtasks` have no effect.
        """
        for key in sorted(options.keys() - _WITHOUT_EFFECT):
            if key not in CELERY_HINTS or options[key] is not None:
                hint = CELERY_HINTS.get(key, "it takes timeout and propagate")
                raise BadRequest(f"a task's get has no option {key}=", hint=hint)
        run = self._run()
        try:
            # `run_at_once` runs a coroutine on this thread without an event loop. The port's requests block.
            return run_at_once(lambda: run.result(timeout))
        except Exception as error:
            if propagate or self.state not in ("FAILURE", "REVOKED"):
                raise
            return error

    async def aget(self, timeout: Duration | None = None) -> _R:
        """Await the result, without blocking the event loop."""
        if self._eager_run is not None or (node := _node_of_loop(self._node_id)) is None:
            return await asyncio.get_running_loop().run_in_executor(_WAITERS, lambda: self.get(timeout))
        if self._storing is not None:
            began, timeout_s = node._loop.time(), to_seconds("timeout", timeout)
            if not (await asyncio.wait([self._storing], timeout=timeout_s))[0]:
                raise DeadlineExceeded(f"task {self.id} is not stored after {timeout_s:g} s", hint="wait again")
            # A program that sees the error decides its run's outcome. But it reads a timeout as "no result yet".
            if not isinstance(self._storing.exception(), DeadlineExceeded):
                for submissions in self._waiting:
                    submissions.discard(self._storing)
            self._storing.result()
            timeout = timeout_s and max(0.001, timeout_s - (node._loop.time() - began))
        return await (await self._run_at(node._port)).result(timeout)

    def revoke(
        self,
        connection: object = None,
        terminate: bool = False,
        signal: object = None,
        wait: bool = False,
        timeout: Duration | None = None,
    ) -> None:
        """Cancel the task, and return when that is stored. As in Celery, only `terminate=True` stops a running task.

        Otherwise the present run ends, and no retry follows. A workflow begins no further step. The other parameters
        are Celery's, and have no effect.
        """
        run = self._run()
        if terminate:
            run_at_once(run.cancel)
        else:
            run_at_once(run._cancel_after_run)

    @property
    def state(self) -> str:
        """`PENDING`, `STARTED`, `SUCCESS`, `FAILURE` or `REVOKED`."""
        return _STATES.get(run_at_once(self._run().status), "PENDING")

    @property
    def status(self) -> str:
        """Celery's other name for `state`."""
        return self.state

    @property
    def result(self) -> _R | Exception | None:
        """The result or the error of an ended task, and None before its end."""
        return self.get(propagate=False) if self.ready() else None

    @property
    def traceback(self) -> str | None:
        """The traceback of the task's last error, or None."""
        return run_at_once(self._run()._traceback) or None

    def ready(self) -> bool:
        """Return whether the task has ended."""
        return self.state not in ("PENDING", "STARTED")

    def successful(self) -> bool:
        """Return whether the task has succeeded."""
        return self.state == "SUCCESS"

    def failed(self) -> bool:
        """Return whether the task has failed."""
        return self.state == "FAILURE"

    def _run(self) -> TaskRun[_R]:
        """Return the `TaskRun` for a blocking call, after waiting for a background submission to be stored."""
        if self._eager_run is not None:
            return self._eager_run
        # `eager_ports` has one port for each open `eager_tasks` block, with the innermost last.
        if eager_ports and not self._is_stored:
            return eager_ports[-1].find(self._task, self.id)
        if _node_of_loop(self._node_id) is not None:
            hint = "write `await handle.aget()`, or use node.tasks.run(task, handle.id)"
            raise Error("a task's handle cannot block the loop of its own node", hint=hint)
        if self._storing is not None:
            if not self._storing.done():
                asyncio.run_coroutine_threadsafe(_wait_for(self._storing), self._storing.get_loop()).result()
            self._storing.result()
        port = _blocking_port(self._node_id)
        return run_at_once(lambda: self._run_at(port))

    async def _run_at(self, port: Port) -> TaskRun[_R]:
        """Return the `TaskRun` on a port. If the handle has only an id, first look up the task's name."""
        if not self._task:
            name = (await TaskSender.of(port).send_request(GetTask(self.id))).name
            known = (app := declaring_apps.get(name)) and app.tasks.get(name)
            self._task = known.function if known else name  # the function gives the result its type
        return TaskRun(port, self._task, self.id)

    async def _store(self, port: Port, name: str, new: NewTask, queued: Awaitable[str] | None = None) -> None:
        run = await store_task(port, self._task, name, new, has_id=True, queued=queued)
        self.id = run.id  # `unique` may have merged the submission into another task
        self._eager_run = run if eager_ports else None
        self._is_stored = True


def apply_async(
    function: Callable[..., Any], name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: ApplyOptions
) -> AsyncResult[Any]:
    """Submit a task through the running node, or through the process's client.

    Raises:
        BadRequest: An option is unknown or invalid, the arguments do not fit, or the caller is a workflow's own
            code, or runs on the node's loop outside a handler.
    """
    # Reject unknown options, and then calls from a workflow's own code, where `owner_var` is set.
    if unknown := sorted(options.keys() - ApplyOptions.__optional_keys__):
        hint = f"it takes {', '.join(ApplyOptions.__annotations__)}; pass the function's keywords as kwargs={{...}}"
        raise BadRequest(f"{name}.apply_async has no option {unknown[0]}=", hint=CELERY_HINTS.get(unknown[0], hint))
    if (
        workflows := imported("fdn.services.workflows.deterministic_scheduler")
    ) and workflows.owner_var.get() is not None:
        raise BadRequest(f"each replay of a workflow would submit {name} again", hint="use flow.child, or a step")
    definition = _definition(function, name)
    # `node` is set only on that node's own loop, where the call cannot block.
    node = None if eager_ports else _node_of_loop()
    port = eager_ports[-1] if eager_ports else _blocking_port() if node is None else node._port
    chosen = _submit_options(options, port.wall())
    new = new_task(name, definition, valid_arguments(args), kwargs, port.wall, **chosen)
    handle = AsyncResult[Any](new.id)
    handle._task = function
    if (add_to_commit := transaction_var.get()) is not None and not eager_ports and add_to_commit(name, new):
        return handle
    if node is None:
        run_at_once(lambda: handle._store(port, name, new))
    else:
        _store_in_background(node, handle, name, new)
    return handle


def handle_of(function: Callable[..., Any], name: str, task_id: str | int | uuid.UUID) -> AsyncResult[Any]:
    """Return the handle that `apply_async` has returned for this id."""
    _definition(function, name)
    handle = AsyncResult[Any](task_id)
    handle._task = function
    return handle


def _definition(function: Callable[..., Any], name: str) -> TaskDefinition | None:
    try:
        return definition_of(function)[1]
    except BadRequest:  # a script's function has reached a worker process without its definition
        return define_task(function, name=name)


def _submit_options(options: ApplyOptions, now: float) -> dict[str, Any]:
    """Translate Celery's options. In Celery, `countdown` overrides `eta`, and `expires` counts from the call."""
    after = options.get("countdown") or None
    at = None if after else _in_utc(options.get("eta"))
    expires = _in_utc(options.get("expires"))
    if expires is not None and not isinstance(expires, datetime.datetime):
        refuse_months("expires", expires)
        expires = to_seconds("expires", expires, required=True)
        if after or at or expires <= 0:
            # fdn counts a duration from the due time, so convert it to a time.
            expires = datetime.datetime.fromtimestamp(now + expires, datetime.UTC)
    if (task_id := options.get("task_id")) in (None, ""):
        # Programs keep Celery's ids in UUID columns. Like fdn's other ids, these sort by time.
        task_id = uuid.UUID(f"{wall_ms():012x}{random_bytes(10).hex()}", version=4)
    return {"id": task_id, "after": after, "at": at, "expires": expires, "priority": options.get("priority")}


def _in_utc(moment: Any) -> Any:
    """Read a `datetime` or its ISO text as Celery does: without a zone, it is in UTC. Return other values unchanged."""
    if isinstance(moment, str):
        with contextlib.suppress(ValueError):
            moment = datetime.datetime.fromisoformat(moment)
    is_naive = isinstance(moment, datetime.datetime) and moment.utcoffset() is None
    return moment.replace(tzinfo=datetime.UTC) if is_naive else moment


def _store_in_background(node: "Node", handle: AsyncResult[Any], name: str, new: NewTask) -> None:
    """Start a submission on the node's own loop, and let the calling handler's outcome wait for it."""
    handle._waiting = (*open_submissions(), *reader_submissions())
    if not handle._waiting:
        raise BadRequest(
            f"{name}.delay cannot wait for the commit on its node's loop, and no handler's reply would wait for it",
            hint=f"write `await node.submit({name}, ...)`",
        )
    if len(node._runner.submissions) >= (limit := node.settings.section("tasks").unfinished_max):
        hint = "use `await node.tasks.submit_many(...)`, or raise tasks.unfinished_max"
        raise Overloaded(f"{limit} submissions from the node's loop are not stored yet", hint=hint)

    def on_ended(storing: asyncio.Task[None]) -> None:
        if failure := "its node has stopped" if storing.cancelled() else storing.exception():
            _log.error("the submission of task %s %s has failed: %s", name, new.id, failure, extra={"task": name})

    queued = TaskSender.of(node._port).enqueue(name, new)  # at once, so that no later submission overtakes it
    handle._storing = node._runner.submissions.spawn(handle._store(node._port, name, new, queued))
    handle._storing.add_done_callback(on_ended)
    for submissions in handle._waiting:
        submissions.add(handle._storing)


async def _wait_for(storing: asyncio.Task[None]) -> None:
    with hold_virtual_clock(is_timed=True):  # in a test, the waiting thread would otherwise stop the virtual clock
        await asyncio.wait([storing])


def _node_of_loop(node_id: str = "") -> "Node | None":
    """Return the current node if the caller runs on that node's event loop, and otherwise None."""
    node = cast("Node | None", current_node(node_id))
    return node if node is not None and node._loop is asyncio._get_running_loop() else None


def _blocking_port(node_id: str = "") -> Port:
    """Return a port whose requests block the calling thread: that of the process's node, or else of a client."""
    port: Port = resolve("fdn.cli.process_port:process_port")(node_id)
    return port
