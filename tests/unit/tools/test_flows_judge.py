"""`soak flows` draws every kind of flow, and its judge finds each planted fault and no innocent look-alike."""

import pytest

from tools.soaks.flows.judge import BUDGET_MB, judge
from tools.soaks.flows.plan import CUT_NODE, DELAYS, FAULTS, FIRST_HUB, KINDS, NEW_VERBS, Flow, Peer, Plan, draw
from tools.soaks.flows.record import MARK, Record

CLIENT = Peer(name="sender", kind="client", hub=FIRST_HUB)
SENT = "sent f 0; sent f 1; sent f 2; done f"


def got(*numbers, missed=0):
    return "; ".join(f"got f {number} 1 1 {missed}" for number in numbers)


def counters(lines, *, role="steady", verb="cast", steps="sml", fault="hung", server="node", **observed):
    server = Peer(name="troubled", kind=server)
    ends = {"caller": CLIENT, "server": server, "others": (CLIENT,) * (verb == "call_all")}
    flow = Flow(name="f", role=role, verb=verb, steps=steps, buffer="", handler=observed.pop("handler", ""), **ends)
    plan = Plan(seed=0, fault=fault, path="tcp", opening_s=0, peers=(CLIENT, server), flows=(flow,))
    record = Record(**observed)
    for line in lines.split("; "):
        record.add("sender", line)
    return {it.counter: it.amount for it in judge(plan, record)}


WHOLE = f"{SENT}; {got(0, 1, 2)}"
ONE_LOST = f"{SENT}; {got(0, 2)}"
FLOODED_CLIENT = {"role": "flood", "verb": "publish", "server": "client"}
LONG_HANG = {"role": "flood", "fault": "hung_for_long"}
ACKED = {"role": "acked", "fault": "cut"}
FOLLOWING = {"role": "following", "fault": "frozen_node"}
NEWEST = {"role": "newest", "verb": "latest"}
CALL_ALL = {"verb": "call_all", "handler": "hung"}
LOST = {"lost_in_silence": 1}


@pytest.mark.parametrize(
    ("lines", "setting", "expected"),
    [
        (WHOLE, {}, {}),
        (f"{SENT}; {got(0, 1, 1, 2)}", FOLLOWING, {}),
        (f"{SENT}; {got(0, 2, 1)}", FOLLOWING, {"reordered": 1}),
        (f"{ONE_LOST}; gap f; told Unreachable", FOLLOWING, {"lost_while_alive": 1}),
        (f"{ONE_LOST}; told Unreachable", {"role": "moving", "fault": "stopped_node"}, {"lost_while_alive": 1}),
        (f"{SENT}; {got(2, 0, 1)}", {}, {"reordered": 2}),
        (f"{SENT}; {got(0, 1, 1, 2)}", {}, {"reordered": 1}),
        (f"{SENT}; {got(1, 0, 2)}", {"steps": "lSs"}, {"reordered": 1}),
        (f"failed f 0 late; sent f 1; done f; {got(1, 0)}", {"steps": "ts"}, {}),
        (f"{SENT}; {got(0, 1)}; got f 2 0 1 0", {}, {"changed_bytes": 1}),
        (f"{WHOLE}; reply f 2 0", {}, {"changed_bytes": 1}),
        (f"{SENT}; {got(0, 1)}; got f 2 1 0 0", {}, {"leaked_context": 1}),
        (WHOLE, {"held_up": {"f": 1}}, {"held_up_by_others": 1}),
        (WHOLE, {"growth_mb": {"hub1": BUDGET_MB + 1, "hub2": BUDGET_MB}}, {"over_budget": 1}),
        (ONE_LOST, {}, LOST),
        (f"{SENT}; {got(0, 2, missed=1)}; counted 1", ACKED, {"lost_while_alive": 1}),
        (f"{SENT}; {got(0, 1, 0, 1, 2)}", ACKED, {}),
        (f"{SENT}; {got(1, 0, 2)}", ACKED, {"reordered": 1}),
        ("failed f 0 late; done f", ACKED, {"broken": 1}),
        ("failed f 0 late; done f", {"role": "paced", "fault": "competing"}, {"failed_while_progressing": 1}),
        (f"{ONE_LOST}; counted 1", {}, LOST),
        (f"{ONE_LOST}; counted 1", {"role": "flood"}, {}),
        (f"{SENT}; {got(0)}; counted 1", {"role": "flood"}, LOST),
        (f"{ONE_LOST}; counted 1", FLOODED_CLIENT, LOST),
        (f"{ONE_LOST}; {got(MARK, missed=1)}", FLOODED_CLIENT, {}),
        (ONE_LOST, FLOODED_CLIENT | {"server": "c"}, LOST),
        (f"{ONE_LOST}; gap f", FLOODED_CLIENT | {"server": "c"}, LOST),
        (f"{ONE_LOST}; gap f", FLOODED_CLIENT, LOST),
        (ONE_LOST, {"role": "moving", "fault": "killed_node"}, LOST),
        (f"{ONE_LOST}; told the connection ended", {"role": "moving", "fault": "killed_node"}, {}),
        (f"{WHOLE}; closed f; end f whole", {"verb": "upload"}, {}),
        (f"{WHOLE}; end f whole", {"verb": "upload", "steps": "sml!"}, LOST),
        (f"{ONE_LOST}; closed f; end f whole", {"verb": "download"}, LOST),
        (f"{ONE_LOST}; failed f 3 planted; end f aborted", {"verb": "upload", "steps": "sml!"}, {}),
        (f"{WHOLE}; end f aborted", {"verb": "upload"}, {"broken": 1}),
        ("failed f 0 Unreachable; done f", {}, {"broken": 1}),
        (f"sent f 0; {got(0)}", {}, {"broken": 1}),
        (ONE_LOST, {"errors": ["a peer has exited"]}, {"broken": 1}),
        (ONE_LOST, NEWEST, {}),
        (f"{SENT}; {got(0, 1)}", NEWEST, LOST),
        (f"{SENT}; {got(1, 0, 2)}", NEWEST, {"reordered": 1}),
        (ONE_LOST, NEWEST | {"held_up": {"f": 1}}, {"held_up_by_others": 1}),
        (f"{SENT}; gathered f 0 1 sender", CALL_ALL, {}),
        (f"{SENT}; gathered f 0 0 sender", CALL_ALL, LOST),
        (f"{SENT}; gathered f 0 0 sender", CALL_ALL | {"fault": "frozen", "server": "client"}, {}),
        (f"{SENT}; gathered f 0 2", CALL_ALL, {"held_up_by_others": 1}),
        (f"{SENT}; gathered f 0 1 sender", {"verb": "call_all"}, {"held_up_by_others": 1}),
        (f"{SENT}; gathered f 0 0 sender sender", CALL_ALL, {"reordered": 1}),
        (WHOLE, LONG_HANG, LOST),
        (f"{WHOLE}; problem backlog:f@troubled is full", LONG_HANG, LOST),
        (f"{WHOLE}; problem backlog:f@troubled waits at peer.py:9", LONG_HANG, {}),
    ],
)
def test_the_judge_finds_exactly_the_planted_fault(lines, setting, expected):
    assert counters(lines, **setting) == expected


def test_twenty_seeds_draw_every_sender_receiver_path_and_fault():
    plans = [draw(seed) for seed in range(20)]
    flows = [flow for plan in plans for flow in plan.flows]
    assert {flow.caller.kind for flow in flows} == {flow.server.kind for flow in flows} == set(KINDS)
    assert {plan.fault for plan in plans} == {*FAULTS, CUT_NODE}
    assert {plan.path for plan in plans} == {"shared_memory", "tcp"}
    assert set("".join(flow.steps for flow in flows)) == set("smlSMLt!")
    assert {flow.verb for flow in flows} >= set(NEW_VERBS)
    assert plans[7] == draw(7)


def test_240_seeds_give_every_sender_every_fault():
    pairs = {(plan.peers[0].kind, plan.fault) for plan in map(draw, range(240)) if plan.fault not in DELAYS}
    assert len(pairs) == len(KINDS) * len({*FAULTS, CUT_NODE} - set(DELAYS))
