"""`soak stops` runs a plan with real processes."""

import dataclasses
from pathlib import Path

import pytest

from tools.soaks.stops.command import perform
from tools.soaks.stops.judge import coverage, judge, stopped
from tools.soaks.stops.plan import draw


@pytest.mark.slow
def test_a_push_that_exits_loses_none_of_its_tasks(tmp_path):
    plan = draw(5)
    plan = dataclasses.replace(plan, flows=tuple(flow for flow in plan.flows if flow.verb in ("call", "task")))
    [(_, record, _)] = perform([plan], Path(__file__).parents[2], tmp_path)
    assert judge(plan, record) == []
    assert stopped(record) == ["sender"]
    assert coverage(plan, record)["role", "backlog"] == 1400
