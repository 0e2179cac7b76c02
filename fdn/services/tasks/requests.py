"""The `fdn.task.*` system requests, which users send to any node, and the types of their replies.

`TasksPart` handles them, and forwards each to a partition's leader as one of `fdn.services.tasks.messages`.
"""

from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec

from fdn.parts import Permission
from fdn.services.tasks.infos import (
    ENDED,
    STATES,
    GroupProgress,
    StepInfo,
    TaskCounts,
    TaskInfo,
    TaskProgress,
    TaskSchedule,
    TaskState,
)
from fdn.system_requests.typed import A, Request, request

__all__ = (
    "CHUNK_BYTES",
    "ENDED",
    "FILLED_MAX",
    "INLINE_BYTES_MAX",
    "PAGE_MAX",
    "STATES",
    "STEP_BYTES_MAX",
    "AwaitTasks",
    "CancelTasks",
    "CountTasks",
    "DeleteSchedule",
    "EnqueueTasks",
    "FilledDefault",
    "ForgetTaskName",
    "GetTask",
    "GroupPage",
    "GroupProgress",
    "IdempotentTaskRequest",
    "ListGroup",
    "ListSchedules",
    "ListSteps",
    "ListTasks",
    "NewSchedule",
    "NewTask",
    "PauseTasks",
    "PutSchedule",
    "PutTaskChunk",
    "QueryWorkflow",
    "ReadHistory",
    "ReadTaskChunk",
    "ResumeWorkflow",
    "RetryTasks",
    "SignalWorkflow",
    "StepInfo",
    "StoredFile",
    "SubmitTasks",
    "TaskCounts",
    "TaskEnd",
    "TaskInfo",
    "TaskPage",
    "TaskProgress",
    "TaskSchedule",
    "TaskState",
    "UpdateWorkflow",
    "WorkflowReply",
)

# The most items in `NewTask.filled`.
FILLED_MAX: Final = 32
INLINE_BYTES_MAX: Final = 16 * 1024  # a larger value is stored as a file
CHUNK_BYTES: Final = 512 * 1024
STEP_BYTES_MAX: Final = 256 * 1024  # of a step's result, a signal's value, and a child's arguments and result
# The most tasks or ids in one request, or in one page of a list.
PAGE_MAX: Final = 500

# An action and a subject of the access rules. `{name}` stands for the request's field `name`.
_SUBMIT: Final = Permission("call", "fdn.task.{name}")
_READ: Final = Permission("read", "fdn.task/{name}")
_WRITE: Final = Permission("write", "fdn.task/{name}")
_Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=1e10)]
_Parameters: TypeAlias = Annotated[str, msgspec.Meta(max_length=INLINE_BYTES_MAX)]
_Ids: TypeAlias = Annotated[list[str], msgspec.Meta(max_length=PAGE_MAX)]
# The type of the field `accepts`, which a client of 0.6.0 sends, and which has no effect.
_Warnings: TypeAlias = Annotated[list[str], msgspec.Meta(max_length=64)] | None


class StoredFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """A large value that is stored in chunks. `id` is random, and `digest` is the SHA-256 of the content.

    `plain_size` and `plain_digest` describe the value's plain form, if that differs from the content.
    """

    id: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16,64}\Z")]
    size: Annotated[int, msgspec.Meta(ge=1)]
    digest: Annotated[bytes, msgspec.Meta(max_length=32)]
    plain_size: Annotated[int, msgspec.Meta(ge=0)] = 0
    plain_digest: Annotated[bytes, msgspec.Meta(max_length=32)] = b""

    @property
    def chunks(self) -> int:
        """The number of chunks."""
        # Division that rounds up.
        return -(-self.size // CHUNK_BYTES)


class FilledDefault(msgspec.Struct, frozen=True, array_like=True):
    """A field of a dataclass that the arguments of an equal stored task may lack.

    Attributes:
        fields: The checksum of the dataclass's field names. It identifies that class's maps among plain values.
        name: The field's name.
        packed: The MessagePack of the field's default.
    """

    fields: int
    name: str
    packed: bytes


class NewTask(msgspec.Struct, omit_defaults=True):
    """One submission. The arguments are the plain `args` and `kwargs`, or `packed`.

    Attributes:
        id: Unique among the tasks of one name. Empty lets the node choose.
        packed: The MessagePack of `[args, kwargs]`. With a `file`, nil stands for each large argument.
        file: The complete MessagePack of large arguments.
        after_s: The delay from the moment of storing.
        at: The earliest start, in seconds since 1970.
        priority: A higher priority starts first. None takes the declared priority.
        trace: The submitter's trace id and span id.
        headers: The headers that each run gets, up to 8 KiB.
        is_checked: Whether the arguments fit the submitter's function. If they fit no node's, the task waits instead of
            failing.
        unique: A key among the unfinished tasks of the name. True derives it from the arguments.
        debounce_s: The delay after the key's latest submission. None takes the declared delay.
        expires_s: The time after the first due time in which a run may begin. 0 takes the declared time.
        expires_at: The time from which no run begins, in seconds since 1970.
        group_size: The number of tasks that the submitter knew of in this task's named group.
        filled: The defaults that the submitter has filled into received dataclasses. An equal task may lack them.
        parameters: The names for the positional arguments, or empty; see `fdn.values.stored_arguments`.
        submitter: The name of the gateway's token that has chosen `id`, or empty. Another token cannot reuse the id.
        parent: The id of the submitting task, if it has the same name. The submission does not merge into that task.
        keeps_id: Whether `id` must find the task into which the submission merges.
        origin: That of the submitter's function, if it has a default name; see `fdn.runner.origins`.
        loose_options: The options that a submitter without the function has passed among the function's keywords.
    """

    id: str = ""
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    packed: bytes = b""
    file: StoredFile | None = None
    after_s: Annotated[float, msgspec.Meta(ge=0, le=1e10)] = 0.0
    at: Annotated[float, msgspec.Meta(ge=0, le=1e10)] = 0.0
    priority: Annotated[int, msgspec.Meta(ge=-1000, le=1000)] | None = None
    trace: Annotated[bytes, msgspec.Meta(max_length=24)] = b""
    headers: dict[str, str] | None = None
    is_checked: bool = False
    unique: str | bool = False
    debounce_s: _Seconds | None = None
    expires_s: _Seconds = 0.0
    expires_at: _Seconds = 0.0
    group_size: Annotated[int, msgspec.Meta(ge=0)] = 0
    filled: Annotated[list[FilledDefault], msgspec.Meta(max_length=FILLED_MAX)] = []
    parameters: _Parameters = ""
    submitter: Annotated[str, msgspec.Meta(max_length=256)] = ""
    parent: Annotated[str, msgspec.Meta(max_length=256)] = ""
    keeps_id: bool = False
    origin: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    loose_options: Annotated[tuple[Literal["id", "after", "at", "priority"], ...], msgspec.Meta(max_length=4)] = ()

    @property
    def has_merge_or_expiry(self) -> bool:
        """Whether the submission itself sets a unique key, a debounce or an expiry."""
        return bool(self.unique or self.expires_s or self.expires_at) or self.debounce_s is not None


class NewSchedule(msgspec.Struct, omit_defaults=True):
    """A schedule with `cron` and `timezone`, or with `every_s`. The other fields are those of `NewTask`."""

    id: str
    # The default is the MessagePack of `[[], {}]`: no arguments.
    packed: Annotated[bytes, msgspec.Meta(max_length=INLINE_BYTES_MAX)] = b"\x92\x90\x80"
    cron: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    timezone: Annotated[str, msgspec.Meta(max_length=100)] = "UTC"
    every_s: _Seconds = 0.0
    is_checked: bool = False
    headers: dict[str, str] | None = None
    parameters: _Parameters = ""


class GroupPage(msgspec.Struct):
    """The states of tasks by id.

    Attributes:
        next: The `after` of the following page, or empty after the last page.
        size: The greatest `group_size` of these tasks.
        merges: The number of submissions from outside its named group that have merged into a task, by id.
    """

    states: dict[str, str] = {}
    next: str = ""
    size: int = 0
    merges: dict[str, int] = {}


class WorkflowReply(msgspec.Struct, frozen=True):
    """A workflow's reply to a query or an update.

    Attributes:
        state: `pending` until the workflow has replied. A pending query may already have an older value.
        packed: The MessagePack of the value, or of the body of an ERROR.
        is_of_other_update: Set only by 0.6.0, which answers an update whose id is taken.
    """

    state: Literal["pending", "succeeded", "failed"] = "pending"
    packed: bytes = b""
    is_of_other_update: bool = False


class TaskPage(msgspec.Struct):
    """Tasks, the newest first. `next` is the `before` of the following page, or empty after the last page."""

    tasks: list[TaskInfo] = []
    next: str = ""


class TaskEnd(msgspec.Struct, omit_defaults=True):
    """The outcome of an ended task. `state` is `unknown` for an id that is not stored.

    Attributes:
        packed: The MessagePack of the result, unless `file` holds it.
        error: The body of an ERROR envelope.
    """

    id: str
    state: str
    packed: bytes = b""
    file: StoredFile | None = None
    error: dict[str, Any] | None = None


class IdempotentTaskRequest(Request[A], kw_only=True):
    """The base of the idempotent requests: each takes effect once, at whichever nodes its attempts arrive.

    Attributes:
        order: The request id. If it is empty, the receiving node generates one.
    """

    order: Annotated[str, msgspec.Meta(max_length=64)] = ""


# `@request` takes the name on the wire, the required permission, and the reason why a retry is safe.
@request("fdn.task.submit", _SUBMIT, "deduplicated")
class SubmitTasks(IdempotentTaskRequest[list[str]]):
    """Stores tasks of one name, all or none, and returns their ids. A duplicate of a stored task changes nothing.

    For a submission that has merged into an unfinished task, the returned id is that task's.
    """

    PACKED = ("packed",)

    name: str
    tasks: Annotated[list[NewTask], msgspec.Meta(max_length=PAGE_MAX)]
    accepts: _Warnings = None


@request("fdn.task.enqueue", _SUBMIT, "deduplicated")
class EnqueueTasks(SubmitTasks):
    """The specification's second name of `fdn.task.submit`."""


@request("fdn.task.put", _SUBMIT, "idempotent")
class PutTaskChunk(Request[None]):
    """Stores one chunk of a file. A file that no task names within an hour is deleted."""

    name: str
    file: StoredFile
    index: Annotated[int, msgspec.Meta(ge=0)]
    data: bytes


@request("fdn.task.read", _READ, "read")
class ReadTaskChunk(Request[bytes]):
    """Reads one chunk of a file."""

    name: str
    file: StoredFile
    index: Annotated[int, msgspec.Meta(ge=0)]


@request("fdn.task.get", _READ, "read")
class GetTask(Request[TaskInfo]):
    """Reads one task. An empty `name` searches all names. With a name, `wait_s` waits for the task's end."""

    id: str
    name: str = ""
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=60)] = 0.0


@request("fdn.task.wait", _READ, "read")
class AwaitTasks(Request[list[TaskEnd]]):
    """Returns those of the tasks that have ended, as soon as there is one. After `wait_s`, the list is empty."""

    PACKED = ("packed",)

    name: str
    ids: _Ids
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=60)] = 0.0


@request("fdn.task.ls", _READ, "read")
class ListTasks(Request[TaskPage]):
    """Lists tasks by the time at which each entered its state.

    `since` and `until` bound that time, with 0 for no bound. `error` selects by a part of the error's text, and `node`
    by the node's name. A page may be short or empty although `next` is set. `is_full` adds what `GetTask` adds.
    `labels` selects the workflows that have all these labels. `time_filter` has the rules for scheduled tasks.
    """

    name: str = ""
    states: list[TaskState] = []
    since: Annotated[float, msgspec.Meta(ge=0, le=1e10)] = 0.0
    until: Annotated[float, msgspec.Meta(ge=0, le=1e10)] = 0.0
    error: str = ""
    node: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=PAGE_MAX)] = 100
    before: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    is_full: bool = False
    labels: dict[str, str] = {}


@request("fdn.task.counts", _READ, "read")
class CountTasks(Request[list[TaskCounts]]):
    """Counts the tasks of one name, or of each name."""

    ADVISES = _SUBMIT  # `schedule` checks that a node runs the task

    name: str = ""


@request("fdn.task.cancel", _WRITE, "deduplicated", audited=True)
class CancelTasks(IdempotentTaskRequest[list[str]]):
    """Cancels those of the tasks that have not ended, and returns their ids.

    With `after_run`, a running task is cancelled only if its present run does not end it.
    """

    name: str
    ids: _Ids
    after_run: bool = False


@request("fdn.task.retry", _WRITE, "deduplicated", audited=True)
class RetryTasks(IdempotentTaskRequest[list[str]]):
    """Makes those of the tasks ready that are failed, cancelled or scheduled, and returns their ids."""

    name: str
    ids: _Ids
    accepts: _Warnings = None


@request("fdn.task.pause", _WRITE, "deduplicated", audited=True)
class PauseTasks(IdempotentTaskRequest[bool]):
    """Pauses or resumes a name, and returns whether that has changed anything."""

    name: str
    is_paused: bool


@request("fdn.task.schedule", _SUBMIT, "deduplicated", audited=True)
class PutSchedule(IdempotentTaskRequest[None]):
    """Stores a schedule, in place of the one with its id."""

    PACKED = ("packed",)

    name: str
    schedule: NewSchedule


@request("fdn.task.unschedule", _WRITE, "deduplicated", audited=True)
class DeleteSchedule(IdempotentTaskRequest[bool]):
    """Deletes a stored schedule, and returns whether there was one."""

    name: str
    id: str


@request("fdn.task.schedules", _READ, "read")
class ListSchedules(Request[list[TaskSchedule]]):
    """Lists the next stored schedules whose ids follow `after`. The list is empty after the last one."""

    name: str
    after: str = ""


@request("fdn.task.group", _READ, "read")
class ListGroup(Request[GroupPage]):
    """Reads the states of the tasks whose ids are `GROUP/NUMBER`, or of the stored tasks among `ids`."""

    name: str
    group: str = ""
    ids: _Ids = []
    after: str = ""


@request("fdn.task.forget", _WRITE, "deduplicated", audited=True)
class ForgetTaskName(IdempotentTaskRequest[None]):
    """Deletes the schedule, counters and finished tasks of a name that has no node and no unfinished task."""

    name: str


@request("fdn.task.steps", _READ, "read")
class ListSteps(Request[list[StepInfo]]):
    """Lists the history of a workflow by start time. A plain task has none."""

    name: str
    id: str


@request("fdn.task.signal", _SUBMIT, "deduplicated")
class SignalWorkflow(Request[None]):
    """Stores a signal for an unfinished workflow. `packed` is MessagePack. A duplicate changes nothing.

    `start` is submitted in the same commit if no workflow has the id. With `reopen`, it also begins a new run of a
    workflow that has ended, or ends, without reading the signal.
    """

    PACKED = ("packed",)

    name: str
    id: str
    signal: str
    signal_id: str
    packed: Annotated[bytes, msgspec.Meta(max_length=STEP_BYTES_MAX)] = b"\xc0"
    start: NewTask | None = None
    reopen: bool = False
    accepts: _Warnings = None


@request("fdn.task.update", _SUBMIT, "deduplicated")
class UpdateWorkflow(Request[WorkflowReply]):
    """Stores an update as `SignalWorkflow` stores a signal, and waits up to `wait_s` for the workflow's reply."""

    PACKED = ("packed",)

    name: str
    id: str
    update: str
    update_id: str
    packed: Annotated[bytes, msgspec.Meta(max_length=STEP_BYTES_MAX)] = b"\xc0"
    start: NewTask | None = None
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=60)] = 0.0
    accepts: _Warnings = None


@request("fdn.task.query", _READ, "read")
class QueryWorkflow(Request[WorkflowReply]):
    """Reads a value that a workflow exposes. Waits up to `wait_s` while the workflow may still expose it."""

    PACKED = ("packed",)

    name: str
    id: str
    query: str
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=60)] = 0.0


@request("fdn.task.history", _READ, "read")
class ReadHistory(Request[bytes]):
    """Reads the stored entries of a workflow that follow the key `after`, as the MessagePack of a `StepPage`."""

    name: str
    id: str
    after: str = ""


@request("fdn.task.resume", _WRITE, "deduplicated", audited=True)
class ResumeWorkflow(IdempotentTaskRequest[bool]):
    """Retries a workflow. `step` repeats that step and all later ones. `force` accepts calls with other arguments.

    `keep` gives such a call the stored result instead. `undo` runs the undos, and ends the workflow as cancelled.
    """

    name: str
    id: str
    step: str = ""
    force: bool = False
    keep: bool = False
    undo: bool = False
