"""`TaskRun`: the public handle of one stored task or workflow, for its result, state, signals and updates."""

import contextlib
import copy
import math
import uuid
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, overload

import msgspec

from fdn.errors import BadRequest, Cancelled, DeadlineExceeded, Denied, NotFound, from_wire
from fdn.messages.payloads import DECODE_ERRORS, PLAIN, decode, decoder_of
from fdn.runner.slot_lending import with_lent_slot
from fdn.services.tasks.face.definition import definition_of
from fdn.services.tasks.face.submission import new_task, new_task_id, valid_task_id
from fdn.services.tasks.face.task_sender import TaskSender
from fdn.services.tasks.messages import StepPage
from fdn.services.tasks.records import WorkflowExport
from fdn.services.tasks.requests import (
    CancelTasks,
    GetTask,
    ListSteps,
    NewTask,
    QueryWorkflow,
    ReadHistory,
    ResumeWorkflow,
    RetryTasks,
    SignalWorkflow,
    StepInfo,
    TaskEnd,
    TaskInfo,
    TaskState,
    UpdateWorkflow,
    WorkflowReply,
)
from fdn.services.tasks.value_encoding import pack_value, refuse_unfit_result
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import Port
from fdn.values.durations import Duration, to_seconds
from fdn.values.type_notes import always_note

if TYPE_CHECKING:
    from typing_extensions import TypeForm

__all__ = ("TaskRun",)

_R = TypeVar("_R")
_T = TypeVar("_T")
_POLL_S_MAX: Final = 20.0  # the longest wait of one long poll for an update or a query


class TaskRun(Handle, Generic[_R]):
    """A stored task. `submit` returns it, and `tasks.run` makes one from an id.

    Attributes:
        id: The task's id.
        name: The task's name.
        is_merged: Whether `submit` has found an unfinished task with the same unique key, and returned that task.
    """

    def __init__(self, port: Port, task: Callable[..., Any] | str, id: str) -> None:
        name, self._definition = definition_of(task)
        self.id = id
        self.name: str = name
        self.is_merged: bool = False
        self._port = port
        self._sender = TaskSender.of(port)

    def __repr__(self) -> str:
        return f"<TaskRun {self.name} {self.id}>"

    async def result(self, timeout: Duration | None = None) -> _R:
        """Wait until the task has ended, and return its result. The wait outlasts failovers.

        If a newer debounced task has replaced this task's retry, the result is that of the newer task.

        Args:
            timeout: The longest wait. None sets no limit. The task goes on after a timeout.

        Raises:
            RemoteError: The task has failed. An `fdn.Error` that the task raised arrives as itself.
            Error: The task has failed, because it is blamed for `tasks.crashes_max` crashes.
            Cancelled: The task was cancelled, or has expired.
            DeadlineExceeded: The task has not ended within `timeout`.
            NotFound: No such task is stored.
        """
        timeout_s = to_seconds("timeout", timeout)
        ends_at = self._port.steady() + (math.inf if timeout_s is None else timeout_s)
        # A task that waits here lends its slot meanwhile. The pair names the awaited task for deadlock detection.
        end = await with_lent_slot(self._sender.wait(self.name, self.id, timeout_s), (self.name, self.id))
        if end is None:
            raise DeadlineExceeded(
                f"task {self.name} {self.id} has not ended within {timeout_s:g} s",
                hint=f"the task goes on; `fdn task show {self.id}` shows its state",
            )
        return await self._result_of(end, ends_at)

    async def _result_of(self, end: TaskEnd, ends_at: float) -> _R:
        """Return the decoded result of an ended task, or raise its error. Follow a task that has replaced it."""
        facts = {} if end.error is None else from_wire(end.error).facts
        if end.state == "failed" or "expired" in facts:
            raise from_wire(end.error)
        if end.state == "cancelled" and "replaced_by" in facts:
            newer = copy.copy(self)
            newer.id = str(facts["replaced_by"])
            return await newer.result(None if ends_at == math.inf else max(0.0, ends_at - self._port.steady()))
        if end.state == "cancelled":
            raise Cancelled(f"task {self.name} {self.id} was cancelled", hint="retry() runs it again")
        if end.state != "succeeded":
            raise NotFound(
                f"no task {self.name} has the id {self.id!r}", hint="a finished task is kept for keep=", unknown_id=True
            )
        packed = end.packed if end.file is None else await self._sender.download(self.name, end.file)
        refuse_unfit_result(f"task {self.name}", packed)
        signature = None if self._definition is None else self._definition.signature
        result: _R = decode(msgspec.Raw(packed)) if signature is None else signature.read_result(packed)
        return result

    async def status(self) -> TaskState:
        """Return `scheduled`, `waiting`, `running`, `succeeded`, `failed` or `cancelled`."""
        return (await self.info()).state

    async def info(self) -> TaskInfo:
        """Return the task's state, progress, attempts and error.

        Raises:
            NotFound: No such task is stored.
        """
        return await self._sender.send_request(GetTask(self.id, self.name))

    async def cancel(self) -> bool:
        """Cancel the task, and stop its run. Return False if the task had ended."""
        return await self._change(CancelTasks)

    async def retry(self, *, step: str = "") -> bool:
        """Run a failed, cancelled or scheduled task now, with all its retries. Return False in any other state.

        A workflow repeats its failed steps, and all steps from its first undone step on. With `step`, it repeats that
        step, and the later steps and children.
        """
        return await (
            self._sender.send_request(ResumeWorkflow(self.name, self.id, step)) if step else self._change(RetryTasks)
        )

    async def resume(self, *, force: bool = False, keep: bool = False, undo: bool = False) -> bool:
        """Replay a parked workflow, as `retry` does.

        Args:
            force: Run a call that differs from its history as a new step.
            keep: Give a call that differs from its history the stored result.
            undo: Run the workflow's undos, and end it as cancelled.
        """
        if force + keep + undo > 1:
            raise BadRequest("force=, keep= and undo= exclude each other", hint="pass one of them")
        return await self._sender.send_request(ResumeWorkflow(self.name, self.id, force=force, keep=keep, undo=undo))

    async def signal(
        self,
        name: str,
        value: Any = None,
        *,
        id: str | int | uuid.UUID | None = None,
        start: Sequence[Any] | None = None,
        reopen: bool = False,
    ) -> None:
        """Store a signal for the workflow's `flow.signal`. A repetition with the same `id` changes nothing.

        `start` holds the arguments with which the workflow is submitted, in the same commit, if it does not exist.
        With `reopen`, these arguments also begin a new run if the last one has ended, or ends without the signal.

        Raises:
            Conflict: The workflow has ended, or `id` belongs to a signal with another name or value.
            NotFound: No such workflow is stored.
        """
        signal_id = new_task_id() if id is None else valid_task_id(id)
        packed, first = await self._encode(f"the signal {name}", value, start)
        await self._sender.send_request(SignalWorkflow(self.name, self.id, name, signal_id, packed, first, reopen))

    @overload
    async def update(
        self,
        name: str,
        value: Any = None,
        *,
        id: str | int | uuid.UUID | None = None,
        start: Sequence[Any] | None = None,
        returns: "TypeForm[_T]",
        timeout: Duration | None = None,
    ) -> _T: ...
    @overload
    async def update(
        self,
        name: str,
        value: Any = None,
        *,
        id: str | int | uuid.UUID | None = None,
        start: Sequence[Any] | None = None,
        returns: Any = Any,
        timeout: Duration | None = None,
    ) -> Any: ...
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
            id: A repetition with the same id changes nothing, and gets the first answer.
            start: The arguments with which the workflow is submitted if it does not exist.
            returns: The type of the result.
            timeout: The longest wait. The default is the timeout of calls.

        Raises:
            RemoteError: The handler has refused the update. An `fdn.Error` arrives as itself.
            Conflict: The workflow has ended without an answer, or `id` belongs to another name or value.
            DeadlineExceeded: No answer has arrived within `timeout`. The update stays stored.
            NotFound: No such workflow is stored.
        """
        update_id = new_task_id() if id is None else valid_task_id(id)
        packed, first = await self._encode(f"the update {name}", value, start)
        request = UpdateWorkflow(self.name, self.id, name, update_id, packed, first)
        hint = f"the update stays stored; repeat it with id={update_id!r} to get its answer"
        return await with_lent_slot(self._await_reply(request, f"the update {name}", returns, timeout, hint))

    @overload
    async def query(self, name: str, *, returns: "TypeForm[_T]", timeout: Duration | None = None) -> _T: ...
    @overload
    async def query(self, name: str, *, returns: Any = Any, timeout: Duration | None = None) -> Any: ...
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
        return await with_lent_slot(self._await_reply(request, f"the query {name}", returns, timeout, hint))

    async def export(self) -> bytes:
        """Return the workflow's arguments and history, which `fdn.testing.replay` plays through other code.

        Raises:
            NotFound: No such workflow is stored.
        """
        pages = list[StepPage]()
        while not pages or not pages[-1].is_last:
            request = ReadHistory(self.name, self.id, pages[-1].steps[-1].key if pages else "")
            pages.append(msgspec.msgpack.decode(await self._sender.send_request(request), type=StepPage))
        first = pages[0]
        packed = first.packed if first.file is None else await self._sender.download(self.name, first.file)
        steps = [step for page in pages for step in page.steps]
        return msgspec.msgpack.encode(WorkflowExport(self.name, self.id, packed, first.head, steps, first.parameters))

    async def steps(self) -> list[StepInfo]:
        """Return the history of a workflow, ordered by start time."""
        return await self._sender.send_request(ListSteps(self.name, self.id))

    async def _encode(self, what: str, value: Any, start: Sequence[Any] | None) -> tuple[bytes, NewTask | None]:
        """Return the stored form of a signal's or an update's value, and the submission for `start=`."""
        packed = pack_value(what, value, always_note)
        first = self._start(start)
        if first is not None and first.origin and not await self._port.may_note():
            first.origin = ""  # a node of 0.6.0 refuses it
        return await self._sender.stored_form(packed), first and await self._sender.choose_form(first)

    def _start(self, args: Sequence[Any] | None) -> NewTask | None:
        if args is not None and not isinstance(args, tuple | list):
            raise BadRequest(f"start={args!r:.80} is not a tuple of arguments", hint="pass start=(user,) or start=()")
        if args is None:
            return None
        first = new_task(self.name, self._definition, args, {}, self._port.wall, id=self.id)
        first.parent = ""  # it has no effect here, and a node of 0.6.0 refuses it
        return first

    async def _await_reply(
        self, request: QueryWorkflow | UpdateWorkflow, what: str, returns: Any, timeout: Duration | None, hint: str
    ) -> Any:
        """Long-poll for a workflow's reply to an update or a query, and decode it as `returns`."""
        timeout_s = self._port.timeout_s if timeout is None else to_seconds("timeout", timeout, required=True)

        def poll_once(wait_s: float) -> Awaitable[WorkflowReply]:
            request.wait_s = wait_s
            return self._sender.send_request(request, wait_s + self._port.timeout_s)

        # Poll until a reply has a value. `outage_s=0` adds no retries to those of `send_request`.
        reply = await self._port.poll(
            poll_once, lambda it: it.packed, timeout_s=timeout_s, wait_s=_POLL_S_MAX, outage_s=0
        )
        if not reply.packed:
            text = f"workflow {self.name} {self.id} has not answered {what} within {timeout_s:g} s"
            raise DeadlineExceeded(text, hint=hint)
        if reply.state == "failed":
            raise from_wire(PLAIN.decode(reply.packed))
        try:
            return decoder_of(returns).decode(reply.packed)
        except DECODE_ERRORS as error:
            raise BadRequest(f"the answer to {what} does not fit returns=: {error}") from None

    async def _traceback(self) -> str:
        return (await self.info()).traceback

    async def _cancel_after_run(self) -> None:
        """Cancel the task, but let its present run end."""
        await self._change(CancelTasks, after_run=True)

    async def _change(self, kind: type[CancelTasks | RetryTasks], **options: Any) -> bool:
        """Cancel or retry the task, and return whether it has changed. Raise `NotFound` for an unknown task."""
        if await self._sender.send_request(kind(self.name, [self.id], **options)):
            return True
        with contextlib.suppress(Denied):  # a caller that may cancel or retry need not have the permission to read
            await self.info()
        return False
