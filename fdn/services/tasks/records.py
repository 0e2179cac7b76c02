"""The storage schema of tasks: the keys and values of their rows in a partition's table.

To stay compatible, add a field only at the end of a struct, and give it a default.

| key | value |
|---|---|
| `n/NAME` | the task name's `QueueRow` |
| `r/ID NAME` | a `TaskRecord` |
| `i/NAME STATE STAMP ID` | none; orders the tasks of a state by time |
| `entered/NAME STAMP ID` | none; orders the scheduled tasks by the time at which each became scheduled |
| `q/NAME PRIORITY STAMP ID` | none; the ready queue, which orders the waiting tasks for granting |
| `b/NAME KEY PRIORITY STAMP ID` | none; replaces the `q/` row while the task's `per` key is at its limit |
| `f/NAME FILE INDEX`, `u/NAME FILE` | a chunk of a file; the upload state of a file that no task has claimed |
| `front/NAME KEY` | the id of the task that represents a `per` key in the ready queue, under round robin |
| `rest/NAME KEY` | the end of a key's `key_rate` cooldown |
| `unique/NAME KEY` | the ids of the unfinished tasks with a unique key |
| `spelt-KIND/NAME KEY` | the `per` or `unique` key in use for a canonical digest, if the two differ |
| `canonical-KIND/NAME KEY` | the reverse: the canonical digest of such a key |
| `merged/ID NAME`, `merged-review/NAME STAMP ID` | the task into which a submission has merged; that row's timer |
| `tie/NAME STAMP` | the number of submissions with this start time |
| `schedule/NAME ID`, `last/NAME ID` | a `StoredSchedule`; the id of a deleted schedule's unfinished task |
| `retried/NAME SCHEDULE ID` | a mark; the runs that are retried by hand, and wait for their schedule's last task |
| `timer/NAME STAMP KIND SUBJECT` | none; the timers of expiries, cooldowns and stored schedules |
| `late/NAME STAMP ID` | none; the stored schedules that wait for their last task |
| `runner/NAME NODE` | the boot generation of a node that runs the tasks |
| `order/ NUMBER` | the reply to an idempotent request; see `fdn.services.log.reply_cache` |
| `limit/LIMIT` | the names that share a limit, with their credits |
| `receipt/NAME OUTBOX` | the tokens of the last rows that a database's outbox has handed over |
| `receipt/NAME  ID` | replaces that row once the upgrade is confirmed; `ID` is the outbox's random id |

A space stands for `SEPARATOR`. A stamp is a time in microseconds since 1970, as 14 hex digits.
`fdn.services.tasks.decisions.workflow_store` lists the rows of workflows.
"""

import functools
import hashlib
from collections.abc import Collection
from typing import Annotated, Final, Literal

import msgspec

from fdn.services.tasks.requests import StoredFile, TaskProgress, TaskState, WorkflowReply
from fdn.values.stored_arguments import parameter_list

__all__ = (
    "BEFORE",
    "FIRED_TIMERS_MAX",
    "FORMER",
    "HEADER",
    "MARKER",
    "NEVER",
    "SEPARATOR",
    "STAMP_DIGITS",
    "UNDO",
    "UPDATE",
    "WHOLE_NAME",
    "LapsedRun",
    "ParentLink",
    "QueuePolicy",
    "QueueRow",
    "ShareRow",
    "StepRow",
    "TaskRecord",
    "WorkflowExport",
    "WorkflowRow",
    "owed_undos",
    "position_of",
    "prefix_end",
    "record_key",
    "stamp_of",
)

SEPARATOR: Final = "\x01"
STAMP_DIGITS: Final = 14
# The due time of a task that is parked or waits for its unique key, and of a workflow that waits without a timeout.
NEVER: Final = 2e10
HEADER: Final = "header:"  # the prefix of a header's name in `per` and `unique`
WHOLE_NAME: Final = "*"  # as `per`: no parameter has this name, so all tasks have one key
_RATE_SLACK_S: Final = 0.02  # a late timer may catch up by this much
# `BEFORE`, `FORMER` and `MARKER` are prefixes of keys in a history.
BEFORE: Final = "before/"  # an entry that holds the undo that was registered before its step ran
_WARNINGS_MAX: Final = 8  # of one workflow
_WARNING_CHARACTERS_MAX: Final = 500
FIRED_TIMERS_MAX: Final = 200  # bounded, because they are in the workflow's head, which each step rewrites
FORMER: Final = "former/"  # a step that an operator has run again, and whose earlier effect is not undone yet
MARKER: Final = "marker:"  # the result of `flow.patched`
# The prefix of the key of an undo. The undo of an abandoned step has the kind `step`, because the workflow goes on.
UNDO: Final = "undo/"
UPDATE: Final = "update="  # the prefix of the name and the id of a signal that carries an update
_parameter_list: Final = functools.lru_cache(maxsize=1024)(parameter_list)


class QueuePolicy(msgspec.Struct, frozen=True, omit_defaults=True):
    """The options of `@app.task` that the leader enforces. Each node sends them with its pulls.

    Attributes:
        parameters: The names of the function's positional parameters.
        per_default: The MessagePack of the default of the parameter that `per` names.
        rate: The rate limit as it was declared. It means `rate_starts` starts in `rate_period_s`.
        key_rate: The limit for each value of `per` as it was declared; `key_gap_s` is the time between two starts.
        shared: The name of a limit under which several task names share `rate`, and `concurrency` without `per`.
        unique: The parameters whose values are the unique key; empty for all of them, and None without a key.
        defaults: The MessagePack of each parameter's default, if there is a unique key.
        texts: The parameters that take only a `str`.
        takes: The function's parameters, as in `TaskCounts`.
        unique_headers: The headers whose values belong to the unique key.
        shape: The MessagePack of the parameters' `ValueShape`.
        queue_of: For a queue of a Django task, the name under which operations apply to all its queues; or empty.
    """

    parameters: tuple[str, ...] = ()
    concurrency: Annotated[int, msgspec.Meta(ge=0)] = 0
    per: str = ""
    # The MessagePack of nil.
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
    # The MessagePack of an empty map.
    shape: bytes = b"\x80"
    queue_of: str = ""

    @property
    def key_limits(self) -> tuple[object, ...]:
        """The options that decide which waiting tasks are in the ready queue. A change requires reindexing."""
        # The declared priority matters only under `ordered`. Its tuple keeps a priority of 0 unequal to False.
        limits = self.concurrency, self.key_gap_s, self.is_ordered and (self.priority,), self.is_fair
        return (self.per, self.per_default, self.parameters, self.shape, *limits) if self.per else ()

    @property
    def key_parts(self) -> tuple[object, ...]:
        """The options from which unique keys are derived. A change requires new keys."""
        return self.unique, self.unique_headers, self.parameters, self.defaults, self.shape

    @property
    def timing(self) -> "QueuePolicy":
        """A policy that has only this one's schedule."""
        return QueuePolicy(cron=self.cron, timezone=self.timezone, every_s=self.every_s)

    @property
    def parameter_list(self) -> str:
        """The function's parameters as stored work names them. A client worker declares only the positional ones."""
        return _parameter_list(self.parameters if self.takes is None else self.takes)

    @property
    def has_schedule(self) -> bool:
        """Whether `cron` or `every` submits tasks."""
        return bool(self.cron or self.every_s)

    @property
    def has_lanes(self) -> bool:
        """Whether each value of `per` has its own sub-queue, which is served in round robin."""
        return self.is_fair or self.is_ordered or self.key_gap_s > 0

    @property
    def has_unique_or_expiry(self) -> bool:
        """Whether each submission gets a unique key or an expiry."""
        return self.unique is not None or self.expires_s > 0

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

    def clamp_next_start(self, next_start_at: float, now: float) -> float:
        """Return a stored time of the next start, clamped in case it was stored while the clock was ahead."""
        # The next start is at most two gaps away. `_pace()[1]` is the gap.
        return min(next_start_at, now + 2 * self._pace()[1]) if self.rate_starts else 0.0

    def _pace(self) -> tuple[float, float]:
        """Return the slack by which starts may catch up, and the gap between two starts, both in seconds."""
        # The slack is at most 2% of the period. The gap grows by it, so that catching up does not exceed the rate.
        slack_s = min(_RATE_SLACK_S, self.rate_period_s / 50)
        return slack_s, (self.rate_period_s + slack_s) / self.rate_starts


class ShareRow(msgspec.Struct, array_like=True):
    """One task name's credit account with a shared limit. The counts are cumulative.

    Attributes:
        limit: The name of the shared limit.
        epoch: Distinguishes this account from the name's earlier accounts.
        granted: The credits that have arrived.
        used: The credits that the name has spent or returned.
        told: The state that was last reported to the limit.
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
    """The stored state of one task name.

    Attributes:
        policy_at: The start time of the node that declared `policy`. The youngest running node's policy applies.
        policy_by: The node or the worker that declared `policy`, as the access rules name it; or empty.
        counts: The number of stored tasks, by state.
        totals: The number of events since the name's first use, by kind.
        stamp: The last stamp given out. Stamps only grow, so each is also a fencing token.
        next_start_at: The earliest time at which the rate limit admits a start.
        schedule_at: When the declared schedule is due; 0 without one.
        scheduled_id: The id of the declared schedule's last task.
        paused_at: When the name was paused; 0 while it is not.
        schedules: The number of stored schedules.
        usual_s: The longest time of a successful run. It decays a little with each further success.
        is_lined_up: Whether all stored tasks are indexed according to the per-key limits in `policy`.
        is_listed: Whether each scheduled task has its `entered/` row.
        failed_runs: The id and the end of a schedule's last task if that has failed, by the stored schedule's id or an
            empty string.
        former_keys: The earlier policies from which unfinished tasks may still have their unique keys.
        stopped_schedule: The times of the declared schedule that has stopped last, and when it was due.
        origin: The `name_origin` of the nodes that run the name, or that have run it last.
        builds: The `PullTasks.build` of each of those nodes.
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
    failed_runs: dict[str, tuple[str, float]] = {}
    former_keys: tuple[QueuePolicy, ...] = ()
    stopped_schedule: tuple[QueuePolicy, float] | None = None
    origin: str = ""
    builds: tuple[str, ...] = ()


class LapsedRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A run whose node was declared dead at the time `at`, and whether that death counted as a crash and a strike."""

    node: str
    token: int
    at: float
    is_crash: bool
    is_strike: bool


class TaskRecord(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    """The stored state of one task. `fdn.services.tasks.decisions.crashes` explains probation and strikes.

    Attributes:
        stamp: When the task entered its state, or is due. While the task has a holder, this is the fencing token.
        packed: The MessagePack of `[args, kwargs]`. If `file` holds them, each large argument is nil here.
        holder: The id of the node that may still run the task. A cancelled task keeps its holder, and counts towards
            the limits, until the run has stopped.
        generation: The boot generation of `holder` that got the grant.
        pull: The number of the pull that carried the grant.
        ready_stamp: The position in the ready queue, to which an interrupted task returns.
        node: The name of the node that runs the task, or ran it last.
        key: The digest of the argument that `per` names, once the leader has read it.
        is_blocked: Whether the task waits outside the ready queue for its `per` key.
        runs: The runs that ended with a result or an error.
        errors: The errors since the submission, or since the last manual retry.
        is_begun: Whether the holder has announced the start of a task that is suspected of crashes.
        error: The MessagePack of the last error's wire form.
        headers: The submitter's headers, or None.
        has_bare_keys: The value for the workflow's `WorkflowRow`. It is true for each new task.
        is_checked: Whether the arguments have fitted the submitter's own function.
        strikes: The consecutive deaths of nodes during the probation of this task's runs.
        worker_deaths: The deaths of the run's worker process.
        is_settled: Whether the run has outlived its probation.
        turn: Under round robin, the position in the ready queue of the task that represents its key; otherwise 0.
        expires_at: The time from which no run begins; 0 for none.
        unique: The unique key, or empty.
        due_at: The earliest start of a task that waits for another task with its unique key.
        schedule: The id of the stored schedule that has submitted the task, or empty.
        start_at: The `at` of the submission, or 0.
        group_size: The `group_size` of the submission.
        is_constrained: Whether pydantic's constraints outside a model apply. An earlier release stores False.
        is_unvalidated: Whether the submitter lacked the function, so that the first run checks the arguments.
        is_input: Whether a run validates each argument that lacks its validators' result. It is False before an upgrade
            is confirmed, and once a run has replaced the arguments.
        entered: The stamp at which the task last became scheduled, or 0.
        debounced_at: The time of the latest debounced submission, or 0.
        first_arguments: The digest of the original arguments, once a debounce or a retry has replaced them; or empty.
        canonical: The unique key's canonical form, if that differs from `unique`.
        own_priority: The submitted priority while `ordered` overrides it, or None.
        lapsed: The runs whose nodes were declared dead, and may yet report.
        patience_s: The grace period for which the task stays with a holder that is declared dead. It is 0 until such a
            death has proved false.
        options: The options of the submission, by their names in `submit`. For None, see `fdn.migrations.tasks`.
        merges: The number of submissions from outside its named group that have merged into the task.
        parameters: The names for the positional arguments, or empty; see `fdn.values.stored_arguments`.
        is_last_run: Whether the task is cancelled if its present run does not end it.
        paused_until: The end of a pause that `RetryAfter` has requested, or 0. Debounced submissions wait for it.
        submitter: The `submitter` of the submission.
        request: The digest of the id of the request that has submitted the task, which identifies its repetition.
        builds: For a submitter without the function, the `QueueRow.builds` for which it has meant the arguments.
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
    parameters: str = ""
    is_last_run: bool = False
    paused_until: float = 0.0
    submitter: str = ""
    is_input: bool = False
    request: bytes = b""
    builds: tuple[str, ...] = ()

    @property
    def ready_at(self) -> float:
        """When a task without a holder is due or has become ready, even while it waits for its unique key."""
        return self.due_at if self.stamp >= stamp_of(NEVER) else self.stamp / 1e6

    @property
    def entered_position(self) -> str:
        """The position of a scheduled task in the `entered/` index."""
        return position_of(self.entered or stamp_of(max(self.submitted_at, self.started_at)), self.id)


class ParentLink(msgspec.Struct, frozen=True, array_like=True):
    """A child task's reference to its parent: the workflow's name and id, and the entry's key and sequence number."""

    name: str
    id: str
    key: str
    sequence: int
    undone_name: str = ""  # the child's name if its entry has an undo
    ancestors: tuple[str, ...] = ()  # the distinct names of the parent's own ancestors

    @property
    def lineage(self) -> tuple[str, ...]:
        """The distinct names of the child's ancestors."""
        return self.ancestors if self.name in self.ancestors else (*self.ancestors, self.name)


class WorkflowRow(msgspec.Struct, omit_defaults=True):
    """The *head* of a workflow: its state beside the `TaskRecord` and the entries of its history.

    A plain task has a head too if it is a child, is parked, or owns its `per` key between runs. A *stable key* is a
    step's idempotency key; see `stable_key`.

    Attributes:
        submitted_at: The record's time, which distinguishes the stable keys of two workflows with one id.
        round: A component of each stable key. It grows with a restart.
        sequence: The last sequence number given to an entry or a signal.
        accepted: An operator has accepted changed code up to this sequence number, so those entries cause no parking.
        steps: The number of entries in the history.
        size: The bytes of the stored results.
        unread: The number of signals that the workflow has not read.
        wake_at: The earliest due time among the awaited entries; 0 for none.
        is_woken: Whether a signal or a child's outcome has arrived since the run last polled.
        is_cancelling: Whether the workflow must run its undos, and then end as cancelled.
        key: The `per` key that the task owns between its runs.
        causes: The keys of the entries that belong to the workflow's failure; see `fdn.services.workflows.failed_path`.
        poll: The fencing token and the number of the last poll for awaited entries, which identify a duplicate.
        rounds: The values that replace `round` for single entries, by key.
        has_bare_keys: Whether the digests in the entries' keys leave out the arguments' fields that have their default.
        build: The digest of the code that has stored the entries after the sequence number `built_from`.
        rewound: The last sequence number before a retry removed an entry that other remaining entries may depend on.
        kept: A changed call may reuse the result of an entry up to this sequence number.
        undoing_from: The last sequence number before the children were cancelled for the undos; 0 until then.
        origins: The `StepRow.identity` of each step that a retry runs again, by its origin; see `origin_of`.
        began_at: When the time limit began; 0 without a limit.
        awaited: Descriptions of the entries that the workflow waited for at its last poll, such as `signal picked_up`.
        exposed: The replies to queries, by name.
        is_behind: Whether `exposed` may be stale, because the workflow has yet to handle a signal or a finished wait.
        restarted: The last sequence number before the history was emptied.
        swept_at: When the old ids of signals were last deleted.
        reopened: The number of the signals that have reopened the workflow, and the last one's sequence number.
        timers: The last sequence number before the end of each fired timer of `asyncio`, and its delay, by key. A
            cancelled step has such an entry too.
        intact: The entries up to this sequence number precede every entry whose removal has set `rewound`.
        is_constrained: The record's field, for the reader of an exported history. It is not stored.
        warnings: The first warnings about the workflow's code.
        cleanup: The step that the code would call if it were cancelled at its current wait, as in a `finally` block.
        unsettled: The names of the steps with an undo that may have an effect without a stored result, by entry key.
        repeated: The children that retries have taken back, as the first and last sequence number of their links.
        next_run: How a child goes on when its present run has ended, because its parent has submitted it again.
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
    exposed: dict[str, WorkflowReply] = {}
    is_behind: bool = False
    restarted: int = 0
    swept_at: float = 0.0
    reopened: tuple[int, int] = (0, 0)
    timers: dict[str, tuple[int, float]] = {}
    intact: int = 0
    is_constrained: bool = False
    warnings: tuple[str, ...] = ()
    cleanup: str = ""
    unsettled: dict[str, str] = {}
    repeated: list[tuple[int, int]] = []
    next_run: Literal["", "retry", "repeat"] = ""

    def add_warning(self, text: str) -> bool:
        """Add a warning. Return False if it is already listed, or if the list is full."""
        text = text[:_WARNING_CHARACTERS_MAX]
        if is_new := text not in self.warnings and len(self.warnings) < _WARNINGS_MAX:
            self.warnings += (text,)
        return is_new

    @property
    def is_workflow(self) -> bool:
        """Whether this head belongs to a workflow, and not to a plain task."""
        return bool(self.sequence or self.build or self.is_suspended)

    def round_of(self, key: str) -> int:
        """Return the round in an entry's stable key. An undo has the round of its step."""
        return self.rounds.get(key, self.rounds.get(key.removeprefix("undo/"), self.round))

    def origin_of(self, step: "StepRow") -> str:
        """Return an entry's *origin*: the text that distinguishes its stable key from those of other entries.

        Its first two lines are a round and an entry key. Any text may follow.
        """
        return step.origin or f"{self.round_of(step.key)}\n{step.key}"

    def stable_key(self, name: str, task_id: str, step: "StepRow") -> str:
        """Return an entry's idempotency key, which is equal in all attempts. A step gets it as `TaskContext.id`."""
        text = "\n".join((name, task_id, repr(self.submitted_at), self.origin_of(step)))
        return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


class StepRow(msgspec.Struct, array_like=True, gc=False):
    """One entry of a workflow's history.

    A run sends `started_at` and `due_at` as durations relative to the present, and the leader converts them to times.

    Attributes:
        key: Identifies the entry in its history. It is made of the call's branch, kind, name, digest of the arguments,
            and occurrence.
        packed: The MessagePack of the result, or of the last error's wire form.
        attempts: The ended calls of a step's function. For a received signal, its sequence number.
        sequence: Orders the entries by their last change.
        is_read: Whether a run has received a child's outcome, which fixes its `sequence`. None for other entries.
        function: The module and qualified name of a step's function; empty with `is_named`.
        undo: The module and qualified name of the compensation.
        alias: The alternative digest of the arguments, with or without default fields, if it differs from the one in
            `key`.
        place: `inserted` if changed code has added the entry before older ones, and `astray` if it has skipped them.
        is_named: Whether the code has chosen `name`.
        is_undone: Whether the step was undone at once, because its result could not be stored.
        origin: Replaces the round and `key` in the stable key.
        arguments: The MessagePack of the small arguments by parameter, for display.
        update_id: The update to which this entry is the reply, or empty.
        races: The tags of the races around the entry, with a race's own tag last.
        until: The end of a sleep as a time, which replaces the duration that a run sends as `due_at`; or 0.
        is_too_large: Whether a child has succeeded, and its entry has failed because the result is too large to store.
        is_last_run: Set only in the leader's reply to a run: the workflow is revoked, so no further call may start.
        captured: The checksums of what a step's callable holds, or if negative, of its code; 0 for none.
        is_in_handler: Whether the code has made the call in an `except` or `finally` block, during an error.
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
    is_last_run: bool = False
    captured: int = 0
    is_in_handler: bool = False

    @property
    def title(self) -> tuple[str, str]:
        """The kind and the name that users see."""
        if self.key.startswith(UNDO):
            return "undo", self.name
        is_update = self.kind == "signal" and self.name.startswith(UPDATE)
        return ("update", self.name.removeprefix(UPDATE)) if is_update else (self.kind, self.name)

    @property
    def identity(self) -> str:
        """A step's name, digest and function, one per line. Unlike `key`, it does not depend on other calls."""
        # A key ends with `:DIGEST:OCCURRENCE`.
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

    @property
    def outlasts_cancellation(self) -> bool:
        """Whether the entry is a step with an undo, or an undo. Both may finish."""
        return self.key.startswith(UNDO) or (self.kind == "step" and self.has_undo)

    def is_lost_with(self, race: str) -> bool:
        """Return whether the entry still waits inside a race, and so loses when that race is decided."""
        return self.state == "waiting" and self.key.startswith(f"{race}/")


class WorkflowExport(msgspec.Struct):
    """A workflow with its history, as `TaskRun.export` returns it. `packed` holds the workflow's arguments."""

    name: str
    id: str
    packed: bytes
    head: WorkflowRow
    steps: list[StepRow]
    parameters: str = ""


def owed_undos(steps: Collection[StepRow]) -> list[StepRow]:
    """Return the entries of a history whose compensation has not succeeded."""
    done = {it.key for it in steps if it.key.startswith(UNDO) and it.state == "succeeded"}
    return [it for it in steps if it.has_undo and it.has_effect and f"undo/{it.key}" not in done]


def record_key(task_id: str, name: str) -> str:
    """Return the key of a task's record. The id comes first, so that a task can be found without its name."""
    return f"r/{task_id}{SEPARATOR}{name}"


def stamp_of(seconds: float) -> int:
    """Return the stamp of a time."""
    return max(0, round(seconds * 1e6))


def position_of(stamp: int, task_id: str = "") -> str:
    """Return a *position*: the last part of an index key, which sorts by stamp and then by id."""
    return f"{stamp:014x}{task_id}"


def prefix_end(prefix: str) -> str:
    """Return the first key after all keys with this prefix."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)
