"""The problems of tasks and workflows that a node reports, such as backlogs, failures and parked workflows.

The leader of a task name's partition reports most of them, from the name's `TaskQueue`. A worker node reports its own
deadlocked runs and refused pulls.

A *pull* is a node's long poll for tasks. A *parked* task waits for other code or for an operator. An *undo* is the
compensation of a workflow's step. A *strike* is a node's death soon after a crashed task has started there again. A
problem's `look` is the command that shows more.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from fdn.errors import Error
from fdn.runtime.parts.trends import counted, rough_duration
from fdn.services.tasks.decisions.crashes import SUSPECT_FROM_STRIKES
from fdn.services.tasks.decisions.parked_tasks import has_unfit_arguments, hint_of
from fdn.services.tasks.decisions.periodic_scheduler import timing_of
from fdn.services.tasks.decisions.task_queue import TaskQueue
from fdn.services.tasks.decisions.task_views import counts_of, error_text, options_of
from fdn.services.tasks.records import STAMP_DIGITS, position_of, stamp_of
from fdn.services.tasks.requests import TaskCounts
from fdn.services.tasks.schedules import next_due
from fdn.services.tasks.settings import TaskSettings
from fdn.warnings.problems import Problem

__all__ = ("deadlock_problem", "queue_problems", "refusal_problem")

_WITHOUT_NODE_S: Final = 10.0  # a restart or a failover takes less time, and so raises no problem
_ERRORS_IN_A_ROW_MIN: Final = 10
# Expiries are a problem once they outnumber the later successes by this many.
_EXCESS_EXPIRIES_MIN: Final = 10
# The most rows that one check reads, so a reported count may be a lower bound.
_COUNTED_MAX: Final = 1000
_EFFECTS_SHOWN_MAX: Final = 5
# A schedule is late after this time and `_LATE_PERIODS` of its periods, or else after `tasks.backlog_s`.
_LATE_S_MIN: Final = 30.0
_LATE_PERIODS: Final = 2
# The age from which an unread message with a similar name is reported as misspelt.
_UNREAD_S: Final = 60.0
# The time that a workflow gets to wake after a step's retry is due.
_WAKING_S: Final = 2.0
_LONG_S_MIN: Final = 60.0
_LONG_FACTOR: Final = 10.0  # a run is long at this multiple of the name's usual run time


def queue_problems(queue: TaskQueue, settings: TaskSettings, now: float, leading_s: float) -> Iterator[Problem]:
    """Yield the problems of one task name, which this node has led for `leading_s` seconds."""
    counts = counts_of(queue, now)
    name, waiting, age_s = counts.name, counted(counts.waiting, "task"), counts.oldest_waiting_s
    numbers = {"waiting_tasks": counts.waiting, "oldest_waiting_s": age_s}
    if counts.paused_at:
        yield Problem(
            kind="task_paused",
            subject=name,
            level="warning" if age_s >= settings.backlog_s else "notice",
            sentence=f"task {name} has been paused for {rough_duration(now - counts.paused_at)}; {waiting} waiting",
            reason=f"`fdn task resume {name}` lets them start",
            look=f"fdn task ls {name} --state waiting",
            numbers=numbers,
        )
    elif not counts.nodes:
        if min(age_s, leading_s) >= _WITHOUT_NODE_S:
            yield Problem(
                kind="task_without_node",
                subject=name,
                sentence=f"no node can run task {name}, with {waiting} waiting for up to {rough_duration(age_s)}",
                reason=f"start a node whose app declares the task, or {_removal_advice(counts)}",
                look=f"fdn task ls {name} --state waiting",
                numbers=numbers,
            )
        # `policy_at` is 0 until a node declares the name. With `hold_s=None`, the alert waits for `alerts.worse_s`.
        elif counts.schedules and not queue.store.row.policy_at:
            yield Problem(
                kind="task_without_node",
                subject=name,
                sentence=f"no node has ever declared task {name}, which has {counted(counts.schedules, 'schedule')}",
                reason="start a node whose app declares the task, or delete the schedules if the name is misspelt",
                look=f"fdn task schedules {name}",
                numbers=numbers,
                hold_s=None,
            )
    elif age_s >= settings.backlog_s:
        limits = [f"{counts.running:,} of {counted(counts.slots, 'slot')} are busy"]
        limits += [f"concurrency is {counts.concurrency}{counts.per and f' per {counts.per}'}"] * bool(
            counts.concurrency
        )
        limits += [f"rate is {counts.rate}"] * bool(counts.rate)
        limits += options_of(queue.policy)
        yield Problem(
            kind="task_backlog",
            subject=name,
            sentence=f"task {name} has {waiting} waiting, the oldest for {rough_duration(age_s)}",
            reason="; ".join(limits),
            look=f"fdn task ls {name} --state waiting",
            numbers=numbers,
        )
    if failures := _failures(queue, settings.failure_window_s, now) or _expiries(queue, settings.backlog_s, now):
        yield failures
    yield from _failed_schedules(queue, settings.failure_window_s, now)
    yield from _late_schedule(queue, settings, now)
    yield from _run_problems(queue, settings, now)
    yield from _declaration_conflicts(queue)
    yield from _workflow_problems(queue, settings)
    yield from _retrying_steps(queue, now)
    yield from _misspelt_signals(queue, now)


def _removal_advice(counts: TaskCounts) -> str:
    """Return the advice on how to remove a name's tasks. A schedule must go too, or it would submit the next task."""
    if counts.schedule or counts.schedules:
        return f"cancel the tasks and delete their schedule with `fdn task forget {counts.name}`"
    return "cancel the tasks if the name is misspelt"


def _failed_schedules(queue: TaskQueue, window_s: float, now: float) -> Iterator[Problem]:
    """Report the schedules whose last run has failed too long ago for `task_failures`."""
    name = queue.store.name
    if failed := [(task_id, at) for task_id, at in queue.scheduler.failed_runs() if now - at > window_s]:
        task_id, failed_at = failed[-1]
        record = queue.store.get(task_id)
        cause = "has passed keep=" if record is None else f"has the error {error_text(record.error)}"
        yield Problem(
            kind="task_schedule_failed",
            subject=name,
            level="notice",
            sentence=f"the last run of a schedule of task {name} failed {rough_duration(now - failed_at)} ago",
            reason=f"{task_id} {cause}",
            look=f"fdn task stats {name}" if record is None else f"fdn task show {task_id} --name {name}",
            numbers={"failed_schedules": len(failed)},
        )


def _late_schedule(queue: TaskQueue, settings: TaskSettings, now: float) -> Iterator[Problem]:
    """Report the first schedule that its last task has held up for several periods, or for `backlog_s`."""
    store, name = queue.store, queue.store.name
    # The due time, the timing and the last task of the declared schedule, and of the 20 most overdue stored ones.
    held = [(store.row.schedule_at, queue.policy, store.row.scheduled_id)] if store.row.schedule_at else []
    stored = (queue.scheduler.get(it) for _, it in store.overdue_schedules.first(20)) if store.row.schedules else ()
    held += [(it.due_at, timing_of(it.given), it.last_id) for it in stored if it is not None]
    for due_at, timing, last_id in held:
        if (late_s := now - due_at) < min(_LATE_S_MIN, settings.backlog_s) or (last := store.get(last_id)) is None:
            continue
        if late_s >= min(settings.backlog_s, _LATE_PERIODS * (next_due(timing, due_at, due_at) - due_at)):
            cause = f"runs on {last.node}" if last.holder else f"is {last.state} after {error_text(last.error)}"
            yield Problem(
                kind="task_schedule_late",
                subject=name,
                sentence=f"a schedule of task {name} is {rough_duration(late_s)} late",
                reason=f"its runs never overlap, and {last.id} {cause.removesuffix(' after ')}",
                look=f"fdn task show {last.id} --name {name}",
                numbers={"late_s": late_s},
                causes=(f"node_gone:{last.node}",) if last.holder else (),
            )
            return


def _run_problems(queue: TaskQueue, settings: TaskSettings, now: float) -> Iterator[Problem]:
    """Report runs that take unusually long, and tasks that keep crashing their nodes or worker processes."""
    store, name, usual_s = queue.store, queue.store.name, queue.store.row.usual_s
    if (oldest := min(store.held.values(), key=lambda it: it.started_at, default=None)) is None:
        return
    if store.workflows.head(oldest.id).build:  # a run of a workflow ends at any wait, so it has no usual time
        usual_s = 0.0
    limit_s = max(_LONG_FACTOR * usual_s, min(_LONG_S_MIN, settings.long_run_s)) if usual_s else settings.long_run_s
    if (age_s := now - oldest.started_at) >= limit_s:
        count = sum(now - it.started_at >= limit_s for it in store.held.values())
        usual = f"its runs take up to {rough_duration(usual_s)}" if usual_s else "that is above tasks.long_run_s"
        yield Problem(
            kind="task_run_long",
            subject=name,
            sentence=f"{counted(count, 'run')} of task {name} went on for up to {rough_duration(age_s)} without an end",
            reason=f"{usual}; the oldest is {oldest.id} on {oldest.node}; timeout= would end it",
            look=f"fdn task show {oldest.id} --name {name}",
            numbers={"long_runs": count, "oldest_run_s": age_s},
            causes=(f"node_gone:{oldest.node}",),
        )
    worst = max(store.held.values(), key=lambda it: it.crashes)
    if worst.strikes >= SUSPECT_FROM_STRIKES or (worst.crashes > settings.crashes_max and not worst.is_settled):
        yield Problem(
            kind="task_crashes",
            subject=name,
            sentence=f"task {name} {worst.id} has lost its node or worker process {worst.crashes} times",
            reason=f"{worst.strikes} nodes in a row died soon after its start; it fails at {settings.crashes_max}",
            look=f"fdn task show {worst.id} --name {name}",
            numbers={"crashes": worst.crashes},
        )


def _declaration_conflicts(queue: TaskQueue) -> Iterator[Problem]:
    """Report running nodes that declare one task name with different options."""
    name, pulls = queue.store.name, sorted(queue.granter.pulls(), key=lambda it: it.started_at)
    # Leave out the fields that describe the function's signature. The last pull is that of the youngest node.
    options = [
        (msgspec.structs.replace(it.policy, parameters=(), defaults=(), texts=(), takes=None), it.node_name)
        for it in pulls
    ]
    if others := [node for policy, node in options if policy != options[-1][0]]:
        yield Problem(
            kind="task_options_differ",
            subject=name,
            level="notice",
            sentence=f"the options of task {name} on {others[0]} differ from those on {pulls[-1].node_name}",
            reason=f"the strictest limits hold, the youngest schedule, and the other options of {pulls[-1].node_name}",
            look=f"fdn task stats {name} -o wide",
        )


def deadlock_problem(name: str, task_id: str, awaited: tuple[str, str]) -> Problem:
    """Describe a run whose wait for another task cannot end."""
    return Problem(
        kind="task_deadlock",
        subject=name,
        sentence=f"task {name} {task_id} waits for {' '.join(awaited)}, which cannot end because all its runs wait too",
        reason="a waiting run keeps its share of concurrency=, slots=, threads= and processes=, and its key of "
        "unique= or ordered=; raise that limit, give the children another key or name, or use a workflow",
        look=f"fdn task ls {name} --state running,waiting",
    )


def _workflow_problems(queue: TaskQueue, settings: TaskSettings) -> Iterator[Problem]:
    """Report parked tasks, skipped undos, timers that cannot fire, and histories near their limit.

    The one-letter marks are listed in `fdn.services.tasks.decisions.workflow_store`.
    """
    store, name = queue.store, queue.store.name
    # The marks: "p" is parked, "x" has skipped its undos, "t" waits under an asyncio timer, "l" has a long history.
    parked = store.workflows.marked("p", _COUNTED_MAX)
    first = store.get(parked[0]) if parked else None
    if first is not None and has_unfit_arguments(first.error):
        pulls = queue.granter.pulls()
        unfit = [it for it in parked if not queue.granter.parked.is_untried(it, pulls)]
        if unfit and (first := store.get(unfit[0])) is not None:
            yield Problem(
                kind="task_misfit",
                subject=name,
                sentence=f"task {name} has {counted(len(unfit), 'task')} whose arguments fit no running node",
                reason=f"{first.id} is {error_text(first.error).partition(': ')[2]}",
                look=f"fdn task ls {name} --state scheduled --error parked",
                numbers={"parked_tasks": len(unfit)},
            )
    elif first is not None:
        yield Problem(
            kind="workflow_parked",
            subject=name,
            sentence=f"{counted(len(parked), 'workflow')} named {name} cannot go on",
            reason=f"{first.id} is {error_text(first.error).partition(': ')[2]}; {hint_of(first.error)}",
            look=f"fdn task ls {name} --state scheduled --error parked",
            numbers={"parked_workflows": len(parked)},
        )
    skipping = [it for it in map(store.get, store.workflows.marked("x", _COUNTED_MAX)) if it and it.error]
    if interrupted := [it for it in store.workflows.marked("e", _COUNTED_MAX) if store.get(it)]:
        count = len({*interrupted, *(it.id for it in skipping)})
        effects = {text: it for it in reversed(interrupted) for text in store.workflows.remaining_effects(it)}
        reasons = [f"in {it}, {text}" for text, it in effects.items()][-_EFFECTS_SHOWN_MAX:]
        reasons += [f"{it.id} was {error_text(it.error).partition(': ')[2]}" for it in skipping[:1]]
        yield Problem(
            kind="workflow_undo_skipped",
            subject=name,
            sentence=f"{counted(count, 'workflow')} named {name} may have left effects that were not undone",
            reason="; ".join(reasons),
            look=f"fdn task show {interrupted[0]} --name {name}",
            numbers={"workflows": count},
        )
    elif skipping:
        yield Problem(
            kind="workflow_undo_skipped",
            subject=name,
            sentence=f"{counted(len(skipping), 'workflow')} named {name} ended with effects that were not undone",
            reason=f"{skipping[0].id} was {error_text(skipping[0].error).partition(': ')[2]}",
            look=f"fdn task ls {name} --state cancelled --error undos",
            numbers={"workflows": len(skipping)},
        )
    if long := store.workflows.marked("l", _COUNTED_MAX):
        yield Problem(
            kind="workflow_history",
            subject=name,
            sentence=f"{counted(len(long), 'workflow')} named {name} reached 80% of the history's limit",
            reason=f"tasks.steps_max is {settings.steps_max:,}; flow.restart continues with an empty history",
            look=f"fdn task show {long[0]} --name {name}",
            numbers={"long_workflows": len(long)},
        )


def _misspelt_signals(queue: TaskQueue, now: float) -> Iterator[Problem]:
    workflows, name = queue.store.workflows, queue.store.name
    found = (
        (it, workflows.inbox.find_misspelt(it, workflows.head(it).awaited))
        for it in workflows.marked("m", _COUNTED_MAX)
    )
    if old := [(task_id, it) for task_id, it in found if it is not None and now - it.arrived_at >= _UNREAD_S]:
        task_id, first = old[0]
        yield Problem(
            kind="workflow_signal",
            subject=name,
            sentence=f"a message seems to be misspelt for {counted(len(old), 'waiting workflow')} named {name}",
            reason=f"{task_id} waits for the {first.awaited}, and has not read the {first.unread}",
            look=f"fdn task show {task_id} --name {name}",
            numbers={"workflows": len(old)},
        )


def _retrying_steps(queue: TaskQueue, now: float) -> Iterator[Problem]:
    """Report the steps that keep failing. A workflow still suspended after a retry's time has abandoned that step."""
    store, name = queue.store, queue.store.name
    retrying = [
        (task_id, step)
        for task_id, step in store.workflows.retrying()
        if (record := store.get(task_id)) and (record.state != "scheduled" or now < step.due_at + _WAKING_S)
    ]
    if retrying:
        task_id, worst = max(retrying, key=lambda it: it[1].attempts)
        count = len(dict(retrying))
        amount = "at least " * (len(retrying) >= _COUNTED_MAX) + counted(count, "workflow")
        yield Problem(
            kind="workflow_retrying",
            subject=name,
            sentence=f"a step keeps failing in {amount} named {name}",
            reason=f"the {worst.kind} {worst.name} of {task_id} has failed {worst.attempts:,} times in "
            f"{rough_duration(now - worst.started_at)}; the last error is {error_text(worst.packed)}",
            look=f"fdn task show {task_id} --name {name}",
            numbers={"workflows": count, "failed_attempts": worst.attempts},
        )


def refusal_problem(name: str, node: str, refusal: Error) -> Problem:
    """Describe a node that declares a task, and whose pulls are refused or keep failing."""
    return Problem(
        kind="task_node_refused",
        subject=f"{name}@{node}",
        sentence=f"node {node} cannot fetch tasks named {name}",
        reason=f"{refusal.message}; {refusal.hint}".removesuffix("; "),
        look=f"fdn logs {node}",
        node=node,
        hold_s=None,
    )


def _failures(queue: TaskQueue, window_s: float, now: float) -> Problem | None:
    store, name = queue.store, queue.store.name
    since = position_of(stamp_of(now - window_s))
    recent = store.positions("failed", _COUNTED_MAX, since) if store.count("failed") else []
    # `recent` lists index positions, the newest first. A position is a stamp followed by the task's id.
    if recent and (last := store.get(recent[0][STAMP_DIGITS:])) is not None:
        amount = "at least " * (len(recent) == _COUNTED_MAX) + counted(len(recent), "task")
        return Problem(
            kind="task_failures",
            subject=name,
            sentence=f"{amount} named {name} failed in the last {rough_duration(window_s)}",
            reason=f"the last error is {error_text(last.error)}",
            look=f"fdn task ls {name} --state failed",
            numbers={"failed_tasks": len(recent), "window_s": window_s},
        )
    if queue.errors_in_a_row >= _ERRORS_IN_A_ROW_MIN and store.count("scheduled"):
        return Problem(
            kind="task_failures",
            subject=name,
            sentence=f"the last {counted(queue.errors_in_a_row, 'run')} of task {name} raised, and retries wait",
            reason=f"the last error is {error_text(queue.last_error)}",
            look=f"fdn task ls {name} --state scheduled",
            numbers={"failed_runs": queue.errors_in_a_row},
        )
    return None


def _expiries(queue: TaskQueue, window_s: float, now: float) -> Problem | None:
    """Report a name whose tasks mostly expire. They leave the queue too early to show as a backlog."""
    if queue.excess_expiries < _EXCESS_EXPIRIES_MIN or now - queue.expired_at > window_s:
        return None
    name = queue.store.name
    cause = "their nodes or limits are too slow for expires=" if queue.granter.pulls() else "no node runs the task"
    if queue.store.row.paused_at:
        cause = "the name is paused"
    elif queue.errors_in_a_row:
        cause = f"the last error is {error_text(queue.last_error)}"
    return Problem(
        kind="task_failures",
        subject=name,
        sentence=f"tasks named {name} mostly expire, the last {rough_duration(now - queue.expired_at)} ago",
        reason=cause,
        look=f"fdn task ls {name} --state cancelled --error expired",
    )
