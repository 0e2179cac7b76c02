"""`soak flows` runs a plan with real processes."""

import asyncio
import dataclasses
from pathlib import Path

import pytest

from tools.soaks.flows.judge import coverage, judge
from tools.soaks.flows.plan import Peer, draw
from tools.soaks.flows.stage import build, perform


@pytest.mark.slow
def test_a_short_plan_is_run_and_recorded(tmp_path):
    plan = draw(0)
    client = Peer(name="troubled", kind="client")
    ends = {"caller": client, "server": Peer(name="hub1", kind="node"), "handler": "async", "steps": "sms"}
    flows = {flow.verb: dataclasses.replace(flow, **ends) for flow in plan.of_role("steady") if flow.verb != "call_all"}
    plan = dataclasses.replace(plan, peers=(client,), flows=tuple(flows.values()))
    programs = build(Path(__file__).parents[2], tmp_path, {"client"})
    record = asyncio.run(perform(plan, programs, tmp_path / "seed"))
    assert judge(plan, record) == []
    assert coverage(plan, record)["sender", "client"] == 9
