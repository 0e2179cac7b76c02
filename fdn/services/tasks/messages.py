"""What a node asks of the leader of a task name's partition. A request may arrive twice, or late."""

from typing import Final, Literal, TypeAlias

import msgspec

from fdn.services.tasks.records import QueuePolicy
from fdn.services.tasks.requests import ListTasks, NewTask, StoredFile, TaskProgress

__all__ = (
    "ISOLATED_FROM_CRASHES",
    "PULL_WAIT_S",
    "TENANT",
    "AddTasks",
    "AwaitEnds",
    "CountQueues",
    "DropQueue",
    "FindTask",
    "LoadTaskChunk",
    "PullAnswer",
    "PullTasks",
    "ReportRuns",
    "RunReport",
    "ScanTasks",
    "SteerTasks",
    "StoreTaskChunk",
    "TaskGrant",
    "ToTaskLeader",
)

TENANT: Final = "tasks"
PULL_WAIT_S: Final = 20.0
ISOLATED_FROM_CRASHES: Final = 2  # one crash makes no suspect, because a node's death hits all its tasks


class _Message(msgspec.Struct, array_like=True):
    name: str


class AddTasks(_Message, tag="add"):
    """Stores tasks. With `is_promised`, the sender has committed to them, so no limit refuses them."""

    tasks: list[NewTask]
    is_promised: bool = False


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


class DropQueue(_Message, tag="drop"):
    """Forgets a name."""


class PullTasks(_Message, tag="pull"):
    """A node's standing offer to run tasks of one name. The leader answers when it has grants or revocations.

    Attributes:
        generation: The boot of the node.
        started_at: The start of the node, which orders the policies.
        number: Grows with each pull. A task from an earlier pull that the node does not list was never seen.
        slots: The number of tasks that the node holds at most; 0 while it drains.
        running: The tokens of the runs that go on.
        ending: The tokens of the runs that are being stopped or reported.
    """

    node_name: str
    generation: int
    started_at: float
    policy: QueuePolicy
    number: int
    slots: int
    running: list[int]
    ending: list[int]


class TaskGrant(msgspec.Struct, array_like=True, gc=False):
    """The right to run a task. Only a report with its `token` counts."""

    id: str
    token: int
    packed: bytes
    file: StoredFile | None
    trace: bytes
    runs: int
    errors: int
    crashes: int


class PullAnswer(msgspec.Struct, array_like=True):
    """New grants, and the tokens of runs that must stop."""

    grants: list[TaskGrant] = []
    revoked: list[int] = []


class RunReport(msgspec.Struct, array_like=True, gc=False):
    """News of one run.

    Attributes:
        outcome: `progress` and `begun` leave the task with its holder. `stopped` returns it without counting a run.
        packed: The MessagePack of the result, or of the error's wire form.
        pause_s: The time before the next run, for `retry`.
    """

    token: int
    outcome: Literal["succeeded", "failed", "retry", "crashed", "stopped", "progress", "begun"]
    packed: bytes = b""
    file: StoredFile | None = None
    pause_s: float = 0.0
    progress: TaskProgress | None = None


class ReportRuns(_Message, tag="report"):
    """Commits reports, and answers with the tokens that are not valid."""

    reports: list[RunReport]


ToTaskLeader: TypeAlias = (
    AddTasks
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
)
