"""The wire messages from a node to the leader of a task name's partition, and their replies.

A message may arrive twice, or late. `name` is the task name, which selects the partition. Two fields recur:

- `order` is a request id, which makes the request idempotent: a duplicate gets the first reply. See
  `fdn.services.log.reply_cache`. The leader stores the id with the message's class name, so keep the names of these
  classes.
- `accepts` has no effect. A node of 0.6.0 sends it.
"""

from typing import Final, Literal, TypeAlias

import msgspec

from fdn.services.tasks.records import ParentLink, QueuePolicy, ShareRow, StepRow, WorkflowRow
from fdn.services.tasks.requests import ListTasks, NewSchedule, NewTask, StoredFile, TaskProgress, WorkflowReply

__all__ = (
    "ISOLATED_FROM_CRASHES",
    "PULL_WAIT_S",
    "TENANT",
    "AddChild",
    "AddTasks",
    "AddTasksOnce",
    "AwaitEnds",
    "AwaitWorkflowReply",
    "CancelChild",
    "ChangeSchedule",
    "CheckOrigin",
    "CountQueues",
    "DeliverSignal",
    "DropQueue",
    "EndChild",
    "FindTask",
    "IssueCredits",
    "LoadGroup",
    "LoadSchedules",
    "LoadSteps",
    "LoadTaskChunk",
    "PullReply",
    "PullTasks",
    "RecordRuns",
    "RecordSteps",
    "ReleaseChild",
    "ReportRuns",
    "ReportWaits",
    "ReportWorkflowNote",
    "RequestChildRelease",
    "RequestCredits",
    "RewindFlow",
    "RunReport",
    "ScanTasks",
    "SetPause",
    "SteerTasks",
    "StepPage",
    "StoreTaskChunk",
    "TaskGrant",
    "ToTaskLeader",
    "TraceWaits",
)

TENANT: Final = "tasks"
PULL_WAIT_S: Final = 20.0
# a node of any version isolates a run whose grant has at least this value in `crashes`
ISOLATED_FROM_CRASHES: Final = 2


class _Message(msgspec.Struct, array_like=True):
    name: str


class AddTasks(_Message, tag="add"):
    """Stores tasks. With `is_promised`, the sender has already committed to them, so no limit refuses them.

    The reply maps the id of each merged submission to the id of the task into which it has merged; nil without any.
    """

    tasks: list[NewTask]
    is_promised: bool = False
    order: str = ""
    is_constrained: bool = True
    accepts: list[str] | None = None


class AddTasksOnce(_Message, tag="once"):
    """Stores a batch of tasks from a database's transactional outbox, by compare-and-swap on the outbox's receipt.

    A receipt lists the tokens of a batch's rows. If the stored receipt equals `expected`, the leader stores the tasks
    and the new `receipt`. The reply is the receipt that is stored afterwards.
    """

    tasks: list[NewTask]
    outbox: str
    expected: list[str]
    receipt: list[str]
    database: str = ""  # the outbox's random id, which replaces its name as the key of the receipt
    may_use_id: bool = False  # whether every relay sends `database`; once a receipt has moved, it stays there


class StoreTaskChunk(_Message, tag="store"):
    """Stores one chunk of a file. While a disk is full, only the chunks of results are accepted."""

    file: StoredFile
    index: int
    data: bytes
    is_result: bool = False


class LoadTaskChunk(_Message, tag="load"):
    """Reads one chunk of a file."""

    file: StoredFile
    index: int


class FindTask(_Message, tag="find"):
    """Reads the `TaskInfo` of each task with this id. An empty name selects all names."""

    id: str


class AwaitEnds(_Message, tag="await"):
    """A long poll. The reply has a `TaskEnd` for each task that has ended, as soon as there is one."""

    ids: list[str]
    wait_s: float


class ScanTasks(_Message, tag="scan"):
    """Reads one page of a list: `limit` cursors, each with its `TaskInfo`, or with nil if a filter rejects the task."""

    query: ListTasks


class CountQueues(_Message, tag="count"):
    """Reads the `TaskCounts` of a name. An empty name selects all names."""


class SteerTasks(_Message, tag="steer"):
    """Cancels or retries tasks. The reply lists the ids of the changed tasks."""

    action: Literal["cancel", "retry", "cancel_after_run"]
    ids: list[str]
    order: str = ""
    accepts: list[str] | None = None


class DropQueue(_Message, tag="drop"):
    """Deletes one batch of a name's rows. The reply is whether the name is gone; if not, send the message again."""

    order: str = ""


class PullTasks(_Message, tag="pull"):
    """A node's long poll for tasks of one name. The leader replies when it has grants or revocations.

    Attributes:
        generation: The boot generation of the node.
        started_at: When the node started. Most options of the node that started last apply.
        policy: The options that the node declares.
        number: Grows with each pull. If the node does not list a grant of an earlier pull, it never received that
            grant.
        slots: The number of tasks that the node holds at most; 0 while it drains.
        running: The fencing tokens of the runs in progress.
        ending: The fencing tokens of the runs that are being stopped or reported.
        build: The digest of a workflow's code, or of a task's signature. It is empty for a client worker.
        origin: Has no effect. A node of 0.6.0 sends it.
        room: The number of further tasks that the node can begin now, or None if only `slots` limits them.
        stands: Whether the node is idle. The pull then stays open far longer, and one heartbeat renews it together with
            the node's other long polls.
        worker: The client worker that has declared `policy`, as the access rules name it; empty for the node's own
            options.
        name_origin: The origin of a function with a default name, or empty; see `fdn.runner.origins`.
    """

    node_name: str
    generation: int
    started_at: float
    policy: QueuePolicy
    number: int
    slots: int
    running: list[int]
    ending: list[int]
    room: int | None = None
    build: str = ""
    origin: str = ""
    stands: bool = False
    worker: str = ""
    name_origin: str = ""


class CheckOrigin(_Message, tag="origin"):
    """Fails with `ConfigError` if a running node has another function under this default name."""

    name_origin: str


class TaskGrant(msgspec.Struct, array_like=True, gc=False):
    """The assignment of one task to a node, for one run. Most fields are those of the `TaskRecord`.

    Attributes:
        token: The fencing token. The leader accepts only reports with the task's current token.
        crashes: `ISOLATED_FROM_CRASHES` for a task that is suspected of crashing nodes, and otherwise 0.
        probation_s: After a crash, the time for which the run must survive to clear the suspicion; otherwise 0.
        is_fresh: Whether the task has no history to load.
        has_bare_keys: With `is_fresh`, the value for the workflow's `WorkflowRow`.
        is_constrained: Whether pydantic's constraints outside a model apply to the arguments.
        is_unvalidated: Whether the arguments are new input, which no validator outside a model has seen.
        has_history: Whether a workflow has stored entries for the task.
        is_input: Whether the run validates each argument that lacks its validators' result.
        is_exclusive: Whether the task has a unique key or a stored schedule, whose runs must not overlap.
    """

    id: str
    token: int
    packed: bytes
    file: StoredFile | None
    trace: bytes
    runs: int
    errors: int
    crashes: int
    headers: dict[str, str] | None = None
    priority: int = 0
    submitted_at: float = 0.0
    start_at: float = 0.0
    probation_s: float = 0.0
    is_fresh: bool = False
    has_bare_keys: bool = False
    is_constrained: bool = False
    is_unvalidated: bool = False
    parameters: str = ""
    has_history: bool = False
    is_input: bool = False
    is_exclusive: bool = False


class PullReply(msgspec.Struct, array_like=True):
    """The reply to a pull: new grants, and the tokens of runs that must stop. The pull was open for `waited_s`."""

    grants: list[TaskGrant] = []
    revoked: list[int] = []
    waited_s: float = 0.0


class RunReport(msgspec.Struct, array_like=True, gc=False):
    """A node's report on one run: its progress, or its outcome.

    Attributes:
        outcome: `progress` and `begun` leave the task with its holder. `stopped` returns it without counting a run.
            Only a workflow reports `suspended`, `parked`, `restarted` with new arguments, and `cancelled`.
        packed: The MessagePack of the result, or of the error's wire form.
        pause_s: With `retry`: the backoff before the next run.
        is_blocked: Whether a thread of the ended run is still running. The task counts towards the limits until
            `stopped`.
        is_settled: With `progress`: the run has outlived its probation.
        is_misfit: With `failed`: the arguments do not fit this node's function, which was not called.
        had_others: With `crashed`: the dead process may have run other tasks too, as a node does.
        id: The task's id, if the run has lasted so long that its node may have been declared dead.
        arguments: With `retry`: the stored arguments of the later runs, or empty.
            With `file`, they are only the outline of that file.
        parameters: The names for the new arguments of `retry` or `restarted`.
        is_pause_requested: With `retry`: `pause_s` comes from `RetryAfter`, and not from `backoff`.
    """

    token: int
    outcome: Literal[
        "succeeded",
        "failed",
        "retry",
        "crashed",
        "stopped",
        "progress",
        "begun",
        "suspended",
        "parked",
        "restarted",
        "cancelled",
    ]
    packed: bytes = b""
    file: StoredFile | None = None
    pause_s: float = 0.0
    progress: TaskProgress | None = None
    is_blocked: bool = False
    is_settled: bool = False
    is_misfit: bool = False
    had_others: bool = False
    id: str = ""
    arguments: bytes = b""
    parameters: str = ""
    is_pause_requested: bool = False


class ReportRuns(_Message, tag="report"):
    """Commits reports. The reply lists the tokens that are not valid, whose runs must stop."""

    reports: list[RunReport]


class ReportWaits(_Message, tag="waits"):
    """Reports the name and the id of each task that a node's runs wait for, by token, for deadlock detection."""

    waits: dict[int, list[tuple[str, str]]]


class TraceWaits(_Message, tag="trace"):
    """Follows one edge of the wait-for graph, for deadlock detection.

    The reply has the name and the id of everything that these tasks wait for; nil if one of them can make progress.
    """

    ids: list[str]


class SetPause(_Message, tag="pause"):
    """Pauses or resumes a name. The reply is whether that has changed anything."""

    is_paused: bool
    order: str = ""
    is_declared: bool = False  # whether the sender runs the name, whose first pull may not have arrived


class ChangeSchedule(_Message, tag="schedule"):
    """Stores a schedule, or deletes it for None. The reply to a deletion is whether the schedule existed."""

    id: str
    schedule: NewSchedule | None
    order: str = ""


class LoadSchedules(_Message, tag="schedules"):
    """Reads the `TaskSchedule` of the stored schedules whose ids follow `after`."""

    after: str


class LoadGroup(_Message, tag="group"):
    """Reads one `GroupPage`: of the named `group`, or else of the tasks in `ids`."""

    group: str
    ids: list[str]
    after: str


class RequestCredits(_Message, tag="ask"):
    """Reports one task name's state and demand to the shared limit `name`.

    Attributes:
        sharer: The task name.
        sequence: Orders the task name's messages, so that a late one is ignored.
        running: The name's granted tasks.
        wanted: The number of tasks that could start if they had credits.
    """

    sharer: str
    sequence: int
    share: ShareRow
    running: int
    wanted: int
    policy: QueuePolicy
    policy_at: float
    policy_by: str = ""
    has_nodes: bool = False  # whether a node runs the name


class IssueCredits(_Message, tag="give"):
    """Sends a task name the total of the credits that its shared limit has issued to it."""

    epoch: int
    granted: int


class LoadSteps(_Message, tag="steps"):
    """Reads the `StepPage` that follows the key `after`. `has_arguments` also requests the workflow's arguments."""

    id: str
    after: str = ""
    has_arguments: bool = False


class StepPage(msgspec.Struct, omit_defaults=True):
    """One page of a workflow's history, ordered by key.

    Attributes:
        now: The leader's time.
        packed: The workflow's arguments, if they were requested, and if `file` does not hold them.
    """

    head: WorkflowRow
    steps: list[StepRow]
    is_last: bool
    now: float = 0.0
    packed: bytes = b""
    file: StoredFile | None = None
    parameters: str = ""


class RecordSteps(_Message, tag="record"):
    """Commits a run's history entries, submits their children, and polls the entries in `awaited`.

    The reply lists the stored entries, and the awaited entries that can continue. It is nil for an outdated token.
    """

    token: int
    steps: list[StepRow] = []
    children: dict[str, NewTask] = {}
    awaited: list[str] = []
    causes: list[str] = []
    poll: int = 0  # numbers a run's requests with `awaited`, so that the leader recognises a duplicate
    build: str = ""
    has_undo: bool = False  # changed code may have given an undo to a stored step
    stops_children: bool = False
    returned: list[str] = []  # the keys of received signals that become unread again
    limit_s: float = 0.0  # the workflow's time limit
    labels: dict[str, str] | None = None  # None changes nothing
    exposed: dict[str, WorkflowReply] | None = None
    answers: dict[str, WorkflowReply] = {}  # the replies to the updates whose handlers were interrupted, by id
    timers: dict[str, tuple[int, float]] = {}  # adds to `WorkflowRow.timers`
    unsettled: dict[str, str] | None = None  # replaces `WorkflowRow.unsettled`; None changes nothing


class RecordRuns(_Message, tag="records"):
    """A batch with the `RecordSteps` of several runs. The reply lists their replies; it is nil for an unknown name."""

    records: list[RecordSteps]


class ReportWorkflowNote(_Message, tag="note_flow"):
    """Adds a warning to a workflow's `WorkflowRow.warnings`, or sets `WorkflowRow.cleanup` for the run with `token`."""

    id: str
    warning: str = ""
    cleanup: str = ""
    token: int = 0


class DeliverSignal(_Message, tag="signal"):
    """Stores a signal, and wakes its workflow. Submits `start` first if no workflow has the id.

    With `reopens`, `start` also begins a new run if the workflow has ended, or later ends, without reading the signal.
    """

    id: str
    signal: str
    signal_id: str
    packed: bytes
    start: NewTask | None = None
    reopens: bool = False
    accepts: list[str] | None = None


class AwaitWorkflowReply(_Message, tag="answer"):
    """A long poll for the `WorkflowReply` to an update or a query.

    A nil reply means that the sender should poll again.
    """

    id: str
    update_id: str = ""
    query: str = ""
    wait_s: float = 0.0


class RewindFlow(_Message, tag="rewind"):
    """Retries a workflow. The reply is whether its state allowed that. `ResumeWorkflow` describes the fields."""

    id: str
    step: str
    force: bool
    keep: bool = False
    undo: bool = False
    order: str = ""


class AddChild(_Message, tag="adopt"):
    """Stores a child task, or retries it for a new link. The child inherits `is_constrained` from its parent."""

    task: NewTask
    link: ParentLink
    is_constrained: bool = False
    repeated: list[tuple[int, int]] = []  # the child runs from its start if its former link is in one of these ranges


class CancelChild(_Message, tag="orphan"):
    """Cancels a child whose link has this sequence number."""

    id: str
    sequence: int


class EndChild(_Message, tag="child"):
    """Reports a child's outcome to its parent workflow."""

    link: ParentLink
    state: Literal["succeeded", "failed"]
    packed: bytes
    is_too_large: bool = False
    is_interrupted: bool = False  # whether a cancellation has stopped the run of a plain task


class RequestChildRelease(_Message, tag="parent"):
    """Notifies a workflow that its child has passed `keep`. `ReleaseChild` follows if no retry can need the child."""

    link: ParentLink
    child: str
    child_id: str


class ReleaseChild(_Message, tag="release"):
    """Lets a child expire, if its link has this sequence number."""

    id: str
    sequence: int


ToTaskLeader: TypeAlias = (
    AddTasks
    | AddTasksOnce
    | StoreTaskChunk
    | LoadTaskChunk
    | FindTask
    | AwaitEnds
    | ScanTasks
    | CountQueues
    | SteerTasks
    | DropQueue
    | PullTasks
    | CheckOrigin
    | ReportRuns
    | ReportWaits
    | TraceWaits
    | SetPause
    | ChangeSchedule
    | LoadSchedules
    | LoadGroup
    | RequestCredits
    | IssueCredits
    | LoadSteps
    | RecordSteps
    | RecordRuns
    | ReportWorkflowNote
    | DeliverSignal
    | AwaitWorkflowReply
    | RewindFlow
    | AddChild
    | CancelChild
    | EndChild
    | RequestChildRelease
    | ReleaseChild
)
