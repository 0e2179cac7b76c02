"""Submits a task for `delay` and `apply_async`, with Celery's meaning of each option.

The call checks and encodes its arguments at once, and blocks until the task is stored. Only the loop of the process's
own node cannot block, because that loop does the storing. There, the submission goes on in the background:

- The calling task or step succeeds only after its submissions are stored, and fails with a refused one.
- Any other caller gets a warning, unless it awaits the handle. Its reply or acknowledgement may precede the commit.
- A stopping node waits for them, and each failure is logged.
"""

import asyncio
import contextlib
import datetime
import logging
import sys
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, TypeVar, overload

from fdn.errors import BadRequest, Error, Overloaded
from fdn.parts import resolve
from fdn.port import Port
from fdn.runner.clock import outside_the_loop
from fdn.runner.current import current_node, current_run_var
from fdn.services.tasks.face.api import stand_ins, store_task
from fdn.services.tasks.face.definition import define_task, definition_of
from fdn.services.tasks.face.submission import new_task, valid_arguments
from fdn.services.tasks.face.task_function import ApplyOptions
from fdn.services.tasks.face.task_run import TaskRun
from fdn.services.tasks.requests import NewTask
from fdn.sync.blocking import run_at_once
from fdn.transports.offload import OnDemandExecutor
from fdn.values.durations import Duration, refuse_months, to_seconds
from fdn.values.entropy import random_bytes, wall_ms
from fdn.warnings.work import DELAY_UNCONFIRMED

if TYPE_CHECKING:
    from fdn.node import Node

__all__ = ("AsyncResult", "apply_async")

_log = logging.getLogger(__name__)
_R = TypeVar("_R")
# A wait for a result may be long. It must neither fill the program's default executor, nor delay the process's exit.
_WAITERS: Final = OnDemandExecutor("fdn-result", 256, daemon=True)
_STATES: Final = {"running": "STARTED", "succeeded": "SUCCESS", "failed": "FAILURE", "cancelled": "REVOKED"}


class AsyncResult(Generic[_R]):
    """The handle that `delay` and `apply_async` return. Any thread may use it, also after a fork.

    Attributes:
        id: The task's id.
    """

    def __init__(self, function: Callable[..., Any], id: str) -> None:
        self.id = id
        self._function = function
        self._node_id = ""  # of the submitting node, because a process may run nodes of several clusters
        self._eager_run: TaskRun[_R] | None = None
        self._storing: asyncio.Task[None] | None = None
        self._is_awaited = False

    def __repr__(self) -> str:
        return f"<AsyncResult {self.id}>"

    def __str__(self) -> str:
        return self.id

    @overload
    def get(self, timeout: Duration | None = None, propagate: Literal[True] = True) -> _R: ...
    @overload
    def get(self, timeout: Duration | None = None, propagate: bool = True) -> _R | Exception: ...
    def get(self, timeout: Duration | None = None, propagate: bool = True) -> _R | Exception:
        """Blocking form of `fdn.TaskRun.result`. With `propagate=False`, return the task's error instead of raising."""
        run = self._run()
        try:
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
            self._is_awaited = True
            await asyncio.shield(self._storing)
        return await TaskRun[_R](node._port, self._function, self.id).result(timeout)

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
        if self._eager_run is not None:
            return self._eager_run
        if _node_of_loop(self._node_id) is not None:
            raise Error("a task's handle cannot block the loop of its own node", hint="write `await handle.aget()`")
        if self._storing is not None:
            if not self._storing.done():
                asyncio.run_coroutine_threadsafe(_wait_for(self._storing), self._storing.get_loop()).result()
            self._storing.result()
        return TaskRun(_blocking_port(self._node_id), self._function, self.id)

    async def _store(self, port: Port, name: str, new: NewTask) -> None:
        run = await store_task(port, self._function, name, new, has_id=True)
        self.id = run.id  # `unique` may have merged the submission into another task
        self._eager_run = run if stand_ins else None


def apply_async(
    function: Callable[..., Any], name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: ApplyOptions
) -> AsyncResult[Any]:
    """Submit a task through the running node, or through the process's client.

    Raises:
        BadRequest: An option is unknown or invalid, the arguments do not fit, or a workflow's own code calls.
    """
    if unknown := sorted(options.keys() - ApplyOptions.__optional_keys__):
        hint = f"it takes {', '.join(ApplyOptions.__annotations__)}; pass the function's keywords as kwargs={{...}}"
        raise BadRequest(f"{name}.apply_async has no option {unknown[0]}=", hint=hint)
    if (workflows := sys.modules.get("fdn.services.workflows.scheduler")) and workflows.owner_var.get() is not None:
        raise BadRequest(f"each replay of a workflow would submit {name} again", hint="use flow.child, or a step")
    try:
        definition = definition_of(function)[1]
    except BadRequest:  # a script's function has reached a worker process without its definition
        definition = define_task(function, name=name)
    node = None if stand_ins else _node_of_loop()
    port = stand_ins[-1] if stand_ins else _blocking_port() if node is None else node._port
    chosen = _submit_options(options, port.wall())
    warn = port.warnings.warn_or_refuse
    new = new_task(name, definition, valid_arguments(args), kwargs, port.wall, True, warn, **chosen)
    handle = AsyncResult[Any](function, new.id)
    if (submitter := current_node()) is not None:
        handle._node_id = submitter.node_id
    if node is None:
        run_at_once(lambda: handle._store(port, name, new))
    else:
        _store_in_background(node, handle, name, new)
    return handle


def _submit_options(options: ApplyOptions, now: float) -> dict[str, Any]:
    """Translate Celery's options. There, `countdown` overrides `eta`, and `expires` counts from the call."""
    after = options.get("countdown") or None
    at = None if after else _in_utc(options.get("eta"))
    expires = _in_utc(options.get("expires"))
    if expires is not None and not isinstance(expires, datetime.datetime):
        refuse_months("expires", expires)
        expires = to_seconds("expires", expires, required=True)
        if after or at or expires <= 0:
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
    if len(node._runner.submissions) >= (limit := node.settings.section("tasks").unfinished_max):
        hint = "use `await node.tasks.submit_many(...)`, or raise tasks.unfinished_max"
        raise Overloaded(f"{limit} submissions from the node's loop are not stored yet", hint=hint)
    unstored = set() if (run := current_run_var.get()) is None else run.unstored

    def on_ended(storing: asyncio.Task[None]) -> None:
        if run is None and not handle._is_awaited:
            detail = "delay or apply_async returns before the commit on a node's loop, so a crash can lose the task"
            node._port.warnings.warn(DELAY_UNCONFIRMED, f"task {name}", detail)
        if failure := "its node has stopped" if storing.cancelled() else storing.exception():
            _log.error("the submission of task %s %s has failed: %s", name, new.id, failure, extra={"task": name})
        else:
            unstored.discard(storing)

    handle._storing = node._runner.submissions.spawn(handle._store(node._port, name, new))
    handle._storing.add_done_callback(on_ended)
    unstored.add(handle._storing)


async def _wait_for(storing: asyncio.Task[None]) -> None:
    with outside_the_loop(is_timed=True):  # in a test, the waiting thread would otherwise stop the virtual clock
        await asyncio.wait([storing])


def _node_of_loop(node_id: str = "") -> "Node | None":
    node = current_node(node_id)
    return node if node is not None and node._loop is asyncio._get_running_loop() else None


def _blocking_port(node_id: str = "") -> Port:
    port: Port = resolve("fdn.cli.process_port:process_port")(node_id)
    return port
