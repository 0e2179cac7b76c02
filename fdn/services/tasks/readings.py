"""The metrics of tasks, built from a node's `TasksStats`."""

from typing import TYPE_CHECKING

from fdn.metrics.readings import Labels, MetricValues, Readings, Value
from fdn.services.tasks.requests import STATES

if TYPE_CHECKING:
    from fdn.services.tasks.part import TasksStats

__all__ = ("task_readings",)


def task_readings(stats: "TasksStats") -> Readings:
    """Return the metrics of this node's runs, and of the names whose partition this node leads."""
    runs: dict[Labels, Value] = {
        (("task", name), ("outcome", outcome)): count
        for name, outcomes in stats.runs.items()
        for outcome, count in outcomes.items()
    }
    seconds: dict[Labels, Value] = {(("task", name),): total for name, total in stats.run_s.items()}
    stored: dict[Labels, Value] = {
        (("task", name), ("state", state)): counts[state] for name, counts in stats.led.items() for state in STATES
    }
    ages: dict[Labels, Value] = {(("task", name),): counts["oldest_waiting_s"] for name, counts in stats.led.items()}
    return {
        "fdn_task_runs_total": MetricValues("counter", runs, "Runs of tasks on this node, by outcome."),
        "fdn_task_run_seconds_total": MetricValues("counter", seconds, "Time that runs of tasks took on this node."),
        "fdn_task_stored": MetricValues("gauge", stored, "Stored tasks, by state."),
        "fdn_task_oldest_waiting_seconds": MetricValues("gauge", ages, "Waiting time of the oldest ready task."),
    }
