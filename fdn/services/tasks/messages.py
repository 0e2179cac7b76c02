"""A node's requests to the leader of a task name's partition. A request may arrive twice, or late.

A request with an `order` gets its first answer again, and acts once. See `fdn.services.log.orders`.
`accepts` lists warnings. See `fdn.services.tasks.objections`.
"""

from typing import Final, Literal, TypeAlias

import msgspec

from fdn.services.tasks.records import FlowRow, ParentLink, QueuePolicy, ShareRow, StepRow
from fdn.services.tasks.requests import FlowAnswer, ListTasks, NewSchedule, NewTask, StoredFile, TaskProgress

__all__ = (
    "ISOLATED_FROM_CRASHES",
    "PULL_WAIT_S",
    "TENANT",
    "AddTasks",
    "AddTasksOnce",
    "AdoptChild",
    "AskCredits",
    "AskParent",
    "AwaitAnswer",
    "AwaitEnds",
    "CancelChild",
    "ChangeSchedule",
    "CountQueues",
    "DeliverSignal",
    "DropQueue",
    "EndChild",
    "FindTask",
    "GiveCredits",
    "LoadGroup",
    "LoadSchedules",
    "LoadSteps",
    "LoadTaskChunk",
    "NoteFlow",
    "NoteWaits",
    "PullAnswer",
    "PullTasks",
    "RecordRuns",
    "RecordSteps",
    "ReleaseChild",
    "ReportRuns",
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
ISOLATED_FROM_CRASHES: Final = 2  # the `crashes` of a grant from which a node of any version isolates the run


class _Message(msgspec.Struct, array_like=True):
    name: str


class AddTasks(_Message, tag="add"):
    """Stores tasks. With `is_promised`, the sender has committed to them, so no limit refuses them.

    Answers with the id of the unfinished task that stands for a submission, by submitted id; nil without any.
    """

    tasks: list[NewTask]
    is_promised: bool = False
    order: str = ""
    is_constrained: bool = True
    accepts: list[str] | None = None


class AddTasksOnce(_Message, tag="once"):
    """Stores tasks and their `receipt` if the outbox's receipt is `expected`. Answers with the receipt that holds."""

    tasks: list[NewTask]
    outbox: str
    expected: list[str]
    receipt: list[str]


class StoreTaskChunk(_Message, tag="store"):
    """Stores a chunk. A full disk refuses it, unless it belongs to a result."""

    file: StoredFile
    index: int
    data: bytes
    is_result: bool = False


class LoadTaskChunk(_Message, tag="load"):
    """Answers with a chunk."""

    file: StoredFile
    index: int


class FindTask(_Message, tag="find"):
    """Answers with the `TaskInfo` of each task with this id. An empty name selects all names."""

    id: str


class AwaitEnds(_Message, tag="await"):
    """Answers with a `TaskEnd` for each task that has ended, as soon as there is one."""

    ids: list[str]
    wait_s: float


class ScanTasks(_Message, tag="scan"):
    """Answers with the first `limit` positions, each with its `TaskInfo` or with nil if a filter rejects the task."""

    query: ListTasks


class CountQueues(_Message, tag="count"):
    """Answers with `TaskCounts`. An empty name selects all names."""


class SteerTasks(_Message, tag="steer"):
    """Cancels or retries tasks, and answers with the ids of the changed tasks."""

    action: Literal["cancel", "retry"]
    ids: list[str]
    order: str = ""
    accepts: list[str] | None = None


class DropQueue(_Message, tag="drop"):
    """Forgets a share of a name, and answers whether the name is gone."""

    order: str = ""


class PullTasks(_Message, tag="pull"):
    """A node's standing offer to run tasks of one name. The leader answers when it has grants or revocations.

    Attributes:
        generation: The boot of the node.
        started_at: The start of the node, which orders the policies.
        number: Grows with each pull. A task from an earlier pull that the node does not list was never seen.
        slots: The number of tasks that the node holds at most; 0 while it drains.
        running: The tokens of the runs that go on.
        ending: The tokens of the runs that are being stopped or reported.
        build: The digest of a workflow's code, or of a task's signature. It is empty on version 0.2.0.
        origin: Where the node's function is defined; empty on version 0.2.0.
        room: The number of further tasks that the node can begin now, or None if only `slots` limits them.
        stands: Whether the node is idle, and renews this pull together with its other standing requests.
        worker: The client whose options `policy` holds, as the rules name it; empty for the node's own options.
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


class TaskGrant(msgspec.Struct, array_like=True, gc=False):
    """The right to run a task. Only a report with its `token` counts. After `probation_s`, the run is settled.

    Attributes:
        is_fresh: Whether the task has no history to load. Version 0.2.0 never says so.
        has_bare_keys: With `is_fresh`, the value for the workflow's `FlowRow`.
        is_constrained: Whether pydantic's constraints outside a model apply to the arguments.
        is_unvalidated: Whether the arguments are new input, which no validator outside a model has seen.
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


class PullAnswer(msgspec.Struct, array_like=True):
    """New grants, and the tokens of runs that must stop. The leader has kept the pull for `waited_s`."""

    grants: list[TaskGrant] = []
    revoked: list[int] = []
    waited_s: float = 0.0


class RunReport(msgspec.Struct, array_like=True, gc=False):
    """News of one run.

    Attributes:
        outcome: `progress` and `begun` leave the task with its holder. `stopped` returns it without counting a run.
            Only a workflow reports `suspended`, `parked`, `restarted` with new arguments, and `cancelled`.
        packed: The MessagePack of the result, or of the error's wire form.
        pause_s: The time before the next run, for `retry`.
        is_blocked: Whether a thread of the ended run goes on. The task keeps its share of the limits until `stopped`.
        is_settled: With `progress`: the run has outlived its probation.
        is_misfit: With `failed`: the arguments do not fit this node's function, which was not called.
        had_others: With `crashed`: the dead process may have run other tasks too, as a node does.
        id: The task's id, if the run has lasted so long that its node may have been taken for dead.
        arguments: With `retry`: the stored arguments of the later runs, or empty. Version 0.4.0 ignores them.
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


class ReportRuns(_Message, tag="report"):
    """Commits reports, and answers with the tokens that are not valid."""

    reports: list[RunReport]


class NoteWaits(_Message, tag="waits"):
    """Tells the name and the id of the tasks that a node's runs wait for, by token."""

    waits: dict[int, list[tuple[str, str]]]


class TraceWaits(_Message, tag="trace"):
    """Answers with the name and the id of all that these tasks wait for; nil if one of them can go on."""

    ids: list[str]


class SetPause(_Message, tag="pause"):
    """Pauses or resumes a name, and answers whether that has changed anything."""

    is_paused: bool
    order: str = ""


class ChangeSchedule(_Message, tag="schedule"):
    """Stores a schedule, or deletes it for None. A deletion answers whether there was one."""

    id: str
    schedule: NewSchedule | None
    order: str = ""


class LoadSchedules(_Message, tag="schedules"):
    """Answers with the `TaskSchedule` of the next stored schedules."""

    after: str


class LoadGroup(_Message, tag="group"):
    """Answers with a `GroupPage`."""

    group: str
    ids: list[str]
    after: str


class AskCredits(_Message, tag="ask"):
    """Tells the shared limit `name` the state of one task name. `wanted` counts the tasks that could start."""

    sharer: str
    sequence: int
    share: ShareRow
    running: int
    wanted: int
    policy: QueuePolicy
    policy_at: float
    policy_by: str = ""


class GiveCredits(_Message, tag="give"):
    """Tells a task name the total of the credits that its shared limit has given it."""

    epoch: int
    granted: int


class LoadSteps(_Message, tag="steps"):
    """Answers with the `StepPage` that follows the key `after`."""

    id: str
    after: str = ""
    has_arguments: bool = False


class StepPage(msgspec.Struct, omit_defaults=True):
    """A part of a history, ordered by key.

    Attributes:
        now: The leader's time; 0 from version 0.2.0, which keeps no time limit.
        packed: The workflow's arguments, if they were asked for, and if `file` does not hold them.
    """

    head: FlowRow
    steps: list[StepRow]
    is_last: bool
    now: float = 0.0
    packed: bytes = b""
    file: StoredFile | None = None


class RecordSteps(_Message, tag="record"):
    """Commits steps and submits their children. Answers with them and the ended `awaited`; nil for an old token."""

    token: int
    steps: list[StepRow] = []
    children: dict[str, NewTask] = {}
    awaited: list[str] = []
    causes: list[str] = []
    poll: int = 0  # counts a run's requests with `awaited`
    build: str = ""
    has_undo: bool = False  # changed code may have given an undo to a stored step
    stops_children: bool = False
    returned: list[str] = []  # the keys of received signals that become unread again
    limit_s: float = 0.0  # the workflow's time limit
    labels: dict[str, str] | None = None  # None changes nothing
    exposed: dict[str, FlowAnswer] | None = None
    answers: dict[str, FlowAnswer] = {}  # to the updates whose handlers were interrupted, by id
    timers: dict[str, tuple[int, float]] = {}  # adds to `FlowRow.timers`


class RecordRuns(_Message, tag="records"):
    """The `RecordSteps` of several runs. The answer lists their answers; it is nil for an unknown name."""

    records: list[RecordSteps]


class NoteFlow(_Message, tag="note_flow"):
    """Adds to a workflow's `FlowRow.warnings`, or sets `FlowRow.cleanup` as the run with `token` has left it."""

    id: str
    warning: str = ""
    cleanup: str = ""
    token: int = 0


class DeliverSignal(_Message, tag="signal"):
    """Stores a signal, and wakes its workflow. Stores `start` first if no workflow has the id.

    With `reopens`, `start` also follows a run that has ended, or ends, without reading the signal.
    """

    id: str
    signal: str
    signal_id: str
    packed: bytes
    start: NewTask | None = None
    reopens: bool = False
    accepts: list[str] | None = None


class AwaitAnswer(_Message, tag="answer"):
    """Answers with the `FlowAnswer` to an update or a query. Nil ends a wait: the answer may have changed."""

    id: str
    update_id: str = ""
    query: str = ""
    wait_s: float = 0.0


class RewindFlow(_Message, tag="rewind"):
    """Retries a workflow, and answers whether its state allowed that."""

    id: str
    step: str
    force: bool
    keep: bool = False
    undo: bool = False
    order: str = ""


class AdoptChild(_Message, tag="adopt"):
    """Stores a child task, or retries it for a new link. The child inherits `is_constrained` from its parent."""

    task: NewTask
    link: ParentLink
    is_constrained: bool = False


class CancelChild(_Message, tag="orphan"):
    """Cancels a child whose link has this sequence number."""

    id: str
    sequence: int


class EndChild(_Message, tag="child"):
    """Tells a workflow how its child has ended."""

    link: ParentLink
    state: Literal["succeeded", "failed"]
    packed: bytes
    is_too_large: bool = False


class AskParent(_Message, tag="parent"):
    """Tells a workflow that its child has passed `keep`. `ReleaseChild` follows if no retry can need the child."""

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
    | ReportRuns
    | NoteWaits
    | TraceWaits
    | SetPause
    | ChangeSchedule
    | LoadSchedules
    | LoadGroup
    | AskCredits
    | GiveCredits
    | LoadSteps
    | RecordSteps
    | RecordRuns
    | NoteFlow
    | DeliverSignal
    | AwaitAnswer
    | RewindFlow
    | AdoptChild
    | CancelChild
    | EndChild
    | AskParent
    | ReleaseChild
)
