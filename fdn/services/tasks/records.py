"""The stored form of tasks: the rows' values and keys. Add a field at the end of a struct, and give it a default.

| key | value |
|---|---|
| `n/NAME` | the name's `QueueRow` |
| `r/ID NAME` | a `TaskRecord` |
| `i/NAME STATE STAMP ID` | none; orders the tasks of a state by time |
| `entered/NAME STAMP ID` | none; orders the scheduled tasks by the time at which each became scheduled |
| `q/NAME PRIORITY STAMP ID` | none; orders the waiting tasks for granting |
| `b/NAME KEY PRIORITY STAMP ID` | none; replaces the `q/` row while the task's `per` key is at its limit |
| `f/NAME FILE INDEX`, `u/NAME FILE` | a chunk of a file, and the mark of a file that no task names yet |
| `front/NAME KEY`, `rest/NAME KEY` | the id of a lane's task in the queue; the end of a `key_rate` pause |
| `unique/NAME KEY` | the ids of the unfinished tasks with a unique key |
| `spelt-KIND/NAME KEY`, `canonical-KIND/NAME KEY` | the other digest of a `per` or `unique` value that has two |
| `tie/NAME STAMP` | the number of submissions with this start |
| `schedule/NAME ID`, `last/NAME ID` | a `StoredSchedule`; the id of a deleted schedule's unfinished task |
| `timer/NAME STAMP KIND SUBJECT`, `late/NAME STAMP ID` | none; what is due, and the held-up schedules |
| `runner/NAME NODE` | the boot generation of a node that takes the tasks |
| `order/ NUMBER` | the answer to an order; see `fdn.services.log.orders` |
| `limit/LIMIT` | the names that share a limit, with their credits |
| `receipt/NAME OUTBOX` | the tokens of the last rows that a database's outbox has handed over |

A space stands for `SEPARATOR`. A stamp is a time in microseconds since 1970, as 14 hex digits.
"""

import hashlib
from collections.abc import Collection
from typing import Annotated, Final, Literal

import msgspec

from fdn.services.tasks.requests import FlowAnswer, StoredFile, TaskProgress, TaskState

__all__ = (
    "BEFORE",
    "FIRED_TIMERS_MAX",
    "FORMER",
    "HEADER",
    "MARKER",
    "NEVER",
    "SEPARATOR",
    "STAMP_DIGITS",
    "UPDATE",
    "FlowExport",
    "FlowRow",
    "LapsedRun",
    "ParentLink",
    "QueuePolicy",
    "QueueRow",
    "ShareRow",
    "StepRow",
    "TaskRecord",
    "end_of",
    "owed_undos",
    "position_of",
    "record_key",
    "stamp_of",
)

SEPARATOR: Final = "\x01"
STAMP_DIGITS: Final = 14
NEVER: Final = 2e10  # the due time of a workflow that is parked, or waits without a timeout
HEADER: Final = "header:"  # begins the name of a header in `per` and `unique`
_RATE_SLACK_S: Final = 0.02  # a late timer may catch up by this much
# The prefixes of three kinds of keys in a history. Version 0.2.0 takes their entries for removed steps.
BEFORE: Final = "before/"  # holds the undo that was registered before a step
_WARNINGS_MAX: Final = 8  # of one workflow
_WARNING_CHARACTERS_MAX: Final = 500
FIRED_TIMERS_MAX: Final = 200  # in one history's head, which each step writes anew
FORMER: Final = "former/"  # a step that an operator has repeated, and whose undo is still owed
MARKER: Final = "marker:"  # the answer of `flow.patched`
UPDATE: Final = "update="  # begins the name and the id of a signal whose value is an update's id and value


class QueuePolicy(msgspec.Struct, frozen=True, omit_defaults=True):
    """The options of `@app.task` that the leader applies.

    Attributes:
        parameters: The names of the function's positional parameters.
        per_default: The MessagePack of the default of the parameter `per`.
        rate: The limit as it was declared; `rate_starts` in `rate_period_s` is its meaning.
        key_rate: The limit for each value of `per` as it was declared; `key_gap_s` is the time between two starts.
        shared: The name under which several names share `rate`, and `concurrency` without `per`.
        unique: The parameters whose values are the unique key; empty for all of them, and None without a key.
        defaults: The MessagePack of each parameter's default, if there is a unique key.
        texts: The parameters that take only text.
        takes: The function's parameters, as in `TaskCounts`.
        unique_headers: The headers whose values belong to the unique key.
        shape: The MessagePack of the parameters' `ValueShape`.
        queue_of: The name whose orders also reach this name, which is one of its queues; or empty.
    """

    parameters: tuple[str, ...] = ()
    concurrency: Annotated[int, msgspec.Meta(ge=0)] = 0
    per: str = ""
    per_default: bytes = b"\xc0"
    rate: str = ""
    rate_starts: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    rate_period_s: float = 1.0
    keep_s: float = 86_400.0
    priority: int = 0
    cron: str = ""
    timezone: str = "UTC"
    every_s: float = 0.0
    key_rate: str = ""
    key_gap_s: float = 0.0
    is_ordered: bool = False
    is_fair: bool = False
    shared: str = ""
    unique: tuple[str, ...] | None = None
    defaults: tuple[tuple[str, bytes], ...] = ()
    debounce_s: float | None = None
    expires_s: float = 0.0
    texts: tuple[str, ...] = ()
    takes: tuple[str, ...] | None = None
    unique_headers: tuple[str, ...] = ()
    shape: bytes = b"\x80"
    queue_of: str = ""

    @property
    def key_limits(self) -> tuple[object, ...]:
        """The options that decide which waiting tasks stand in the queue."""
        limits = self.concurrency, self.key_gap_s, self.is_ordered and (self.priority,), self.is_fair
        return (self.per, self.per_default, self.parameters, self.shape, *limits) if self.per else ()

    @property
    def has_schedule(self) -> bool:
        """Whether `cron` or `every` submits tasks."""
        return bool(self.cron or self.every_s)

    @property
    def has_lanes(self) -> bool:
        """Whether the values of `per` take turns."""
        return self.is_fair or self.is_ordered or self.key_gap_s > 0

    @property
    def shapes_submissions(self) -> bool:
        """Whether each submission gets a unique key or an expiry."""
        return self.unique is not None or self.expires_s > 0

    @property
    def needs_upgrade(self) -> bool:
        """Whether a leader of version 0.2.0 would ignore an option."""
        return self.has_lanes or self.shapes_submissions or bool(self.shared)

    @property
    def gap_s(self) -> float:
        """The time between two starts under `rate`; 0 without a rate."""
        return self._pace()[1] if self.rate_starts else 0.0

    def starts_due(self, next_start_at: float, now: float) -> int:
        """Return the number of starts that `rate` admits now."""
        slack_s, gap_s = self._pace()
        return 0 if now < next_start_at else 1 + int(min(now - next_start_at, slack_s) / gap_s)

    def next_start_at(self, former: float, now: float) -> float:
        """Return the earliest time of the start that follows a start at `now`."""
        slack_s, gap_s = self._pace()
        return max(former, now - slack_s) + gap_s

    def bounded_start(self, next_start_at: float, now: float) -> float:
        """Return a stored time of the next start, or an earlier one if a clock that was ahead has stored it."""
        return min(next_start_at, now + 2 * self._pace()[1]) if self.rate_starts else 0.0

    def _pace(self) -> tuple[float, float]:
        slack_s = min(_RATE_SLACK_S, self.rate_period_s / 50)
        return slack_s, (self.rate_period_s + slack_s) / self.rate_starts


class ShareRow(msgspec.Struct, array_like=True):
    """One name's account with a shared limit.

    Attributes:
        epoch: Tells this account from the name's former accounts.
        granted: The credits that have arrived.
        used: The credits that the name has spent or returned.
        told: The state that the limit was last told.
        wasted: The value of `used` after the last start whose function was not called.
    """

    limit: str
    epoch: int
    granted: int = 0
    used: int = 0
    told: tuple[float, ...] = ()
    wasted: int = 0

    @property
    def credits(self) -> int:
        """The number of tasks that may start."""
        return self.granted - self.used


class QueueRow(msgspec.Struct, omit_defaults=True):
    """The state of one task name.

    Attributes:
        policy_at: The start time of the node that declared `policy`. The youngest running node's policy holds.
        policy_by: The node or the worker that declared `policy`, as the rules name it; empty from version 0.3.0.
        stamp: The last stamp given out. Stamps only grow, so each is also a fencing token.
        next_start_at: The earliest time at which the rate limit admits a start.
        schedule_at: When the schedule is due; 0 without a schedule.
        scheduled_id: The id of the schedule's last task.
        paused_at: When the name was paused; 0 while it is not.
        schedules: The number of stored schedules.
        usual_s: The longest time of a successful run. Each further success lets it fade a little.
        is_lined_up: Whether all stored tasks follow the limits of the keys in `policy`.
        is_listed: Whether each scheduled task has its `entered/` row.
    """

    policy: QueuePolicy = QueuePolicy()
    policy_at: float = 0.0
    counts: dict[str, int] = {}
    totals: dict[str, int] = {}
    stamp: int = 0
    next_start_at: float = 0.0
    schedule_at: float = 0.0
    scheduled_id: str = ""
    paused_at: float = 0.0
    schedules: int = 0
    usual_s: float = 0.0
    share: ShareRow | None = None
    is_lined_up: bool = False
    is_listed: bool = False
    policy_by: str = ""


class LapsedRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A run whose node was taken for dead at the time `at`, and what that death has counted as."""

    node: str
    token: int
    at: float
    is_crash: bool
    is_strike: bool


class TaskRecord(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    """One task.

    Attributes:
        stamp: When the task entered its state, or is due. While the task has a holder, this is the grant's token.
        holder: The id of the node that may still run the task. A cancelled task keeps its holder, and its share of
            the limits, until the run has stopped.
        generation: The boot of `holder` that got the grant.
        pull: The number of the pull that carried the grant.
        ready_stamp: The place in the queue, to which an interrupted task returns.
        key: The digest of the argument that `per` names, once the leader has read it.
        runs: The runs that ended with a result or an error.
        errors: The errors since the submission, or since the last retry by hand.
        is_begun: Whether the holder has announced the start of a task that is suspected of crashes.
        error: The MessagePack of the last error's wire form.
        headers: The submitter's headers, or None.
        has_bare_keys: Whether the task was stored after the upgrade to 0.3.0 was confirmed; see `FlowRow`.
        is_checked: Whether the arguments have fitted the submitter's own function.
        strikes: The deaths of nodes in a row that have come in the run's probation.
        worker_deaths: The deaths of the run's worker process.
        is_settled: Whether the run has outlived its probation.
        turn: The place in the queue of a task that stands there for its lane; otherwise 0.
        expires_at: The time from which no run begins; 0 for none.
        unique: The unique key, or empty.
        due_at: The earliest start of a task that waits for another task with its unique key.
        schedule: The id of the stored schedule that has submitted the task, or empty.
        start_at: The `at` of the submission, or 0.
        group_size: The `group_size` of the submission.
        is_constrained: Whether pydantic's constraints outside a model apply. An earlier release stores False.
        is_unvalidated: Whether the submitter lacked the function, so that the first run applies its validators.
        entered: The stamp at which the task last became scheduled, or 0.
        debounced_at: The time of the latest debounced submission, or 0.
        first_arguments: The digest of the arguments that a debounced submission has first replaced, or empty.
        canonical: The unique key in its canonical spelling, if that differs from `unique`.
        own_priority: The priority that `ordered` has replaced, or None.
        lapsed: The runs whose nodes count as dead, and may yet report.
        patience_s: The time for which the task stays with a holder that counts as dead, after a refuted death.
        options: The options of the submission, by their names in `submit`; None from version 0.3.0.
        merges: The number of submissions from outside its named group that have merged into the task.
    """

    id: str
    state: TaskState
    stamp: int
    priority: int
    packed: bytes
    file: StoredFile | None
    trace: bytes
    submitted_at: float
    holder: str = ""
    generation: int = 0
    pull: int = 0
    ready_stamp: int = 0
    node: str = ""
    key: str = ""
    is_blocked: bool = False
    runs: int = 0
    errors: int = 0
    crashes: int = 0
    is_begun: bool = False
    started_at: float = 0.0
    finished_at: float = 0.0
    progress: TaskProgress | None = None
    result: bytes = b""
    result_file: StoredFile | None = None
    error: bytes = b""
    headers: dict[str, str] | None = None
    has_bare_keys: bool = False
    start_at: float = 0.0
    is_checked: bool = False
    strikes: int = 0
    worker_deaths: int = 0
    is_settled: bool = False
    turn: int = 0
    expires_at: float = 0.0
    unique: str = ""
    due_at: float = 0.0
    schedule: str = ""
    group_size: int = 0
    is_constrained: bool = False
    entered: int = 0
    debounced_at: float = 0.0
    first_arguments: str = ""
    canonical: str = ""
    own_priority: int | None = None
    lapsed: tuple[LapsedRun, ...] = ()
    patience_s: float = 0.0
    options: dict[str, float | str | bool] | None = None
    merges: int = 0
    is_unvalidated: bool = False

    @property
    def listed_position(self) -> str:
        """The place of a scheduled task in a list."""
        return position_of(self.entered or stamp_of(max(self.submitted_at, self.started_at)), self.id)


class ParentLink(msgspec.Struct, frozen=True, array_like=True):
    """The step of a workflow that waits for a child."""

    name: str
    id: str
    key: str
    sequence: int


class FlowRow(msgspec.Struct, omit_defaults=True):
    """The further fields in the record of a workflow, or of its child.

    Attributes:
        submitted_at: The record's time, which tells the stable keys of two workflows with one id apart.
        round: A part of each stable key. It grows with a restart, and with a retry that version 0.2.0 may run.
        sequence: The last number given to a step or a signal.
        accepted: The steps up to this sequence number park the workflow no more.
        size: The bytes of the stored results.
        unread: The number of signals that wait for the workflow.
        wake_at: The earliest due time among the awaited steps; 0 for none.
        is_woken: Whether a signal or a child's end has arrived since the run last looked.
        is_cancelling: Whether the workflow must run its compensations, and then end as cancelled.
        key: The `per` key that the workflow keeps while it waits.
        causes: The keys of the steps whose errors failed the workflow.
        poll: The token and the number of the last request for awaited steps.
        rounds: The rounds that replace `round` for single entries, by key.
        has_bare_keys: Whether the keys leave out the arguments' fields that have their default.
        build: The code that has stored the entries after the sequence number `built_from`.
        rewound: The last sequence number before a retry removed an outcome that older entries may depend on.
        kept: A changed call may take the result of an entry up to this sequence number.
        undoing_from: The last sequence number before the children were cancelled for the undos; 0 until then.
        origins: The `StepRow.identity` of each step that a retry repeats, by what its stable key is made of.
        began_at: When the time limit began; 0 without a limit.
        awaited: What the workflow waited for when it last looked, in words.
        exposed: The answers to queries, by name.
        is_behind: Whether `exposed` may lack the effect of a signal or of the end of a wait.
        restarted: The last sequence number before the history was emptied.
        swept_at: When the old ids of signals were last deleted.
        reopened: The number of the signals that have begun this run, and the last one's sequence number.
        timers: The last sequence number before the end of each fired timer of `asyncio`, and its delay, by key.
            A cancelled step has such an entry too.
        intact: The entries up to this sequence number are older than each outcome that led to `rewound`.
        is_constrained: The record's field, for the reader of an exported history. It is not stored.
        warnings: The first warnings about the workflow's code.
        cleanup: The step that the code calls when it is cancelled at its present place, as in `finally`.
    """

    submitted_at: float = 0.0
    round: int = 0
    sequence: int = 0
    accepted: int = 0
    steps: int = 0
    size: int = 0
    unread: int = 0
    wake_at: float = 0.0
    is_woken: bool = False
    is_suspended: bool = False
    is_cancelling: bool = False
    has_undo: bool = False
    has_children: bool = False
    key: str = ""
    causes: list[str] = []
    parent: ParentLink | None = None
    poll: tuple[int, int] = (0, 0)
    rounds: dict[str, int] = {}
    has_bare_keys: bool = False
    build: str = ""
    built_from: int = 0
    rewound: int = 0
    kept: int = 0
    undoing_from: int = 0
    origins: dict[str, str] = {}
    began_at: float = 0.0
    awaited: list[str] = []
    labels: dict[str, str] = {}
    exposed: dict[str, FlowAnswer] = {}
    is_behind: bool = False
    restarted: int = 0
    swept_at: float = 0.0
    reopened: tuple[int, int] = (0, 0)
    timers: dict[str, tuple[int, float]] = {}
    intact: int = 0
    is_constrained: bool = False
    warnings: tuple[str, ...] = ()
    cleanup: str = ""

    def add_warning(self, text: str) -> bool:
        """Keep a warning. Return False if it is known, or has no room."""
        text = text[:_WARNING_CHARACTERS_MAX]
        if is_new := text not in self.warnings and len(self.warnings) < _WARNINGS_MAX:
            self.warnings += (text,)
        return is_new

    @property
    def is_workflow(self) -> bool:
        """Whether the row has a history or a wait. A plain task has a row to keep its key, or a link to its parent."""
        return bool(self.sequence or self.build or self.is_suspended)

    def round_of(self, key: str) -> int:
        """Return the round in an entry's stable key. An undo has the round of its step."""
        return self.rounds.get(key, self.rounds.get(key.removeprefix("undo/"), self.round))

    def origin_of(self, step: "StepRow") -> str:
        """Return the lines that tell an entry's stable key from the others: a round and a key, then any text."""
        return step.origin or f"{self.round_of(step.key)}\n{step.key}"

    def stable_key(self, name: str, task_id: str, step: "StepRow") -> str:
        """Return the key that an entry of this workflow keeps over all attempts."""
        text = "\n".join((name, task_id, repr(self.submitted_at), self.origin_of(step)))
        return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


class StepRow(msgspec.Struct, array_like=True, gc=False):
    """One entry of a history. A run sends `started_at` and `due_at` as spans, and the leader makes them times.

    Attributes:
        packed: The MessagePack of the result, or of the last error's wire form.
        attempts: The ended calls of a step's function. For a received signal, its sequence number.
        sequence: Orders the entries by their last change.
        is_read: Whether a run has got the end of a child, which then gets its final `sequence`. None for other entries.
        function: The module and qualified name of a step's function; empty with `is_named`.
        undo: The module and qualified name of the compensation.
        alias: The other digest of the arguments, full or bare, if it differs from the one in `key`.
        place: `inserted` if changed code has added the entry before older ones, and `astray` if it has skipped them.
        is_named: Whether the code has chosen `name`.
        is_undone: Whether the step was undone at once, because its result could not be stored.
        origin: Replaces the round and `key` in the stable key.
        arguments: The MessagePack of the small arguments by parameter, for display.
        update_id: The update that this entry answers, or empty.
        races: The tags of the races around the entry, with a race's own tag last.
        until: The end of a sleep as a time, which replaces the span that a run sends as `due_at`; or 0.
        is_too_large: Whether a child has returned, and its entry has failed because the result does not fit it.
    """

    key: str
    kind: Literal["step", "undo", "sleep", "signal", "child", "race"]
    name: str
    state: Literal["waiting", "succeeded", "failed"] = "waiting"
    packed: bytes = b""
    attempts: int = 0
    sequence: int = 0
    started_at: float = 0.0
    finished_at: float = 0.0
    due_at: float = 0.0
    has_undo: bool = False
    child_id: str = ""
    is_read: bool | None = None
    function: str = ""
    undo: str = ""
    alias: str = ""
    place: str = ""
    is_named: bool = False
    is_undone: bool = False
    origin: str = ""
    arguments: bytes = b""
    update_id: str = ""
    races: str = ""
    until: float = 0.0
    is_too_large: bool = False

    @property
    def title(self) -> tuple[str, str]:
        """The kind and the name that users see."""
        is_update = self.kind == "signal" and self.name.startswith(UPDATE)
        return ("update", self.name.removeprefix(UPDATE)) if is_update else (self.kind, self.name)

    @property
    def identity(self) -> str:
        """A step's name, digest and function, in lines. Unlike `key`, they do not depend on other calls."""
        return f"{self.name}\n{self.key.rsplit(':', 2)[1]}\n{self.function}"

    @property
    def is_open(self) -> bool:
        """Whether a run must wait for the entry."""
        return self.state == "waiting" or self.is_read is False

    @property
    def has_effect(self) -> bool:
        """Whether the entry's function has succeeded."""
        return self.state == "succeeded" or self.is_too_large

    @property
    def is_owed_if_done(self) -> bool:
        """Whether the entry is a child with an undo, which may succeed although it is being cancelled."""
        return self.kind == "child" and self.has_undo

    def is_lost_with(self, race: str) -> bool:
        """Return whether the entry still waits inside a race."""
        return self.state == "waiting" and self.key.startswith(f"{race}/")


class FlowExport(msgspec.Struct):
    """A workflow with its history, as `TaskRun.export` returns it. `packed` holds the workflow's arguments."""

    name: str
    id: str
    packed: bytes
    head: FlowRow
    steps: list[StepRow]


def owed_undos(steps: Collection[StepRow]) -> list[StepRow]:
    """Return the entries of a history whose compensation has not succeeded."""
    done = {it.key for it in steps if it.kind == "undo" and it.state == "succeeded"}
    return [it for it in steps if it.has_undo and it.has_effect and f"undo/{it.key}" not in done]


def record_key(task_id: str, name: str) -> str:
    """Return the key of a task's record. The id comes first, so that a task can be found without its name."""
    return f"r/{task_id}{SEPARATOR}{name}"


def stamp_of(seconds: float) -> int:
    """Return the stamp of a time."""
    return max(0, round(seconds * 1e6))


def position_of(stamp: int, task_id: str = "") -> str:
    """Return the end of an index key."""
    return f"{stamp:014x}{task_id}"


def end_of(prefix: str) -> str:
    """Return the first key after all keys with this prefix."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)
