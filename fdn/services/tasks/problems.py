"""The problems of the task names that this node leads or cannot run."""

from collections.abc import Iterator
from typing import Final

from fdn.errors import Error
from fdn.problems import Problem
from fdn.runtime.parts.trends import counted, rough_duration
from fdn.services.tasks.queue import TaskQueue
from fdn.services.tasks.records import STAMP_DIGITS, position_of, stamp_of
from fdn.services.tasks.settings import TaskSettings
from fdn.services.tasks.views import counts_of, error_text

__all__ = ("queue_problems", "refusal_problem")

_WITHOUT_NODE_S: Final = 10.0  # a restart or a failover is shorter
_ERRORS_IN_A_ROW_MIN: Final = 10
_COUNTED_MAX: Final = 1000


def queue_problems(queue: TaskQueue, settings: TaskSettings, now: float, led_s: float) -> Iterator[Problem]:
    """Yield what is wrong with one name, which this node has led for `led_s` seconds."""
    counts = counts_of(queue, now)
    name, waiting, age_s = counts.name, counted(counts.waiting, "task"), counts.oldest_waiting_s
    numbers = {"waiting_tasks": counts.waiting, "oldest_waiting_s": age_s}
    if not counts.nodes:
        if min(age_s, led_s) >= _WITHOUT_NODE_S:
            yield Problem(
                kind="task_without_node",
                subject=name,
                sentence=f"no node can run task {name}, with {waiting} waiting for up to {rough_duration(age_s)}",
                reason="start a node whose app declares the task, or cancel the tasks if the name is misspelt",
                look=f"fdn task ls {name} --state waiting",
                numbers=numbers,
            )
    elif age_s >= settings.backlog_s:
        limits = [f"{counts.running:,} of {counted(counts.slots, 'slot')} are busy"]
        limits += [f"concurrency is {counts.concurrency}{counts.per and f' per {counts.per}'}"] * bool(
            counts.concurrency
        )
        limits += [f"rate is {counts.rate}"] * bool(counts.rate)
        yield Problem(
            kind="task_backlog",
            subject=name,
            sentence=f"task {name} has {waiting} waiting, the oldest for {rough_duration(age_s)}",
            reason="; ".join(limits),
            look=f"fdn task ls {name} --state waiting",
            numbers=numbers,
        )
    if (failures := _failures(queue, settings.failure_window_s, now)) is not None:
        yield failures
    yield from _flow_problems(queue, settings)


def _flow_problems(queue: TaskQueue, settings: TaskSettings) -> Iterator[Problem]:
    ledger, name = queue.ledger, queue.ledger.name
    if (parked := ledger.flows.marked("p", _COUNTED_MAX)) and (first := ledger.get(parked[0])) is not None:
        yield Problem(
            kind="workflow_parked",
            subject=name,
            sentence=f"{counted(len(parked), 'workflow')} named {name} cannot go on",
            reason=f"{first.id} is {error_text(first.error).partition(': ')[2]}",
            look=f"fdn task ls {name} --state scheduled --error parked",
            numbers={"parked_workflows": len(parked)},
        )
    if skipping := [it for it in map(ledger.get, ledger.flows.marked("x", _COUNTED_MAX)) if it and it.error]:
        yield Problem(
            kind="workflow_undo_skipped",
            subject=name,
            sentence=f"{counted(len(skipping), 'workflow')} named {name} ended with effects that were not undone",
            reason=f"{skipping[0].id} was {error_text(skipping[0].error).partition(': ')[2]}",
            look=f"fdn task ls {name} --state cancelled --error undos",
            numbers={"workflows": len(skipping)},
        )
    if timed := [it for it in map(ledger.get, ledger.flows.marked("t", _COUNTED_MAX)) if it and it.error]:
        yield Problem(
            kind="workflow_timer",
            subject=name,
            sentence=f"a timer of asyncio cannot fire in {counted(len(timed), 'waiting workflow')} named {name}",
            reason="replace wait_for, timeout and sleep with flow.signal(timeout=), flow.sleep or flow.race",
            look=f"fdn task show {timed[0].id} --name {name}",
            numbers={"workflows": len(timed)},
        )
    if long := ledger.flows.marked("l", _COUNTED_MAX):
        yield Problem(
            kind="workflow_history",
            subject=name,
            sentence=f"{counted(len(long), 'workflow')} named {name} reached 80% of the history's limit",
            reason=f"tasks.steps_max is {settings.steps_max:,}; flow.restart continues with an empty history",
            look=f"fdn task show {long[0]} --name {name}",
            numbers={"long_workflows": len(long)},
        )


def refusal_problem(name: str, node: str, refusal: Error) -> Problem:
    """Describe a node that declares a task, and gets no answer to its pulls."""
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
    ledger, name = queue.ledger, queue.ledger.name
    since = position_of(stamp_of(now - window_s))
    recent = ledger.positions("failed", _COUNTED_MAX, since) if ledger.count("failed") else []
    if recent and (last := ledger.get(recent[0][STAMP_DIGITS:])) is not None:
        amount = "at least " * (len(recent) == _COUNTED_MAX) + counted(len(recent), "task")
        return Problem(
            kind="task_failures",
            subject=name,
            sentence=f"{amount} named {name} failed in the last {rough_duration(window_s)}",
            reason=f"the last error is {error_text(last.error)}",
            look=f"fdn task ls {name} --state failed",
            numbers={"failed_tasks": len(recent), "window_s": window_s},
        )
    if queue.errors_in_a_row >= _ERRORS_IN_A_ROW_MIN and ledger.count("scheduled"):
        return Problem(
            kind="task_failures",
            subject=name,
            sentence=f"the last {counted(queue.errors_in_a_row, 'run')} of task {name} raised, and retries wait",
            reason=f"the last error is {error_text(queue.last_error)}",
            look=f"fdn task ls {name} --state scheduled",
            numbers={"failed_runs": queue.errors_in_a_row},
        )
    return None
