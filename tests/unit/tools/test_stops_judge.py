"""`soak stops` draws every kind of stop, and its judge finds each planted fault and no innocent look-alike."""

import collections
import dataclasses

import pytest

from fdn.messages.drop_log import DropLog
from tools.soaks.stops.judge import judge, under_way
from tools.soaks.stops.plan import HOWS, KINDS, MEMBERS, NODES, PLAIN, WHOS, Flow, Plan, crowd, draw
from tools.soaks.stops.record import Record

EVENTS = "sender sent 0; receiver got 0; replacement offered; sender sent 1; receiver got 1; replacement got 1"
BACKLOG = "sender sent 0 1 2; receiver got 0; STOP"
CLOSES = {"who": "receiver", "how": "with"}
DRAINS = {"who": "receiver", "how": "drain"}
LATEST = {"verb": "latest"}
CALL_ALL = DRAINS | {"verb": "call_all"}
GATHERED = "receiver got 0 1; replacement got 1; receiver gathered 0 1; replacement gathered 1; sender sent 0 1"
BRIDGE = {"who": "sending_bridge", "sender": PLAIN}
FRAME = 'Traceback (most recent call last):\n  File "/site-packages/{}/core.py", line 3, in close\n'


def dropped(count, target="steady_cast"):
    lines = []
    log = DropLog(lines.append, lambda _: None)
    for _ in range(count):
        log.report("cast", target, "the client was closed")
    log.flush()
    return "\n".join(lines)


def recorded(story, flow, who, log=""):
    """Return the record of a story, whose lines leave the flow out, and may have several numbers."""
    record = Record(logs={"receiver": log})
    for line in story.replace("STOP", f"{who} stopping; {who} exited 0").split("; "):
        process, word, *values = line.split()
        if word in ("stopping", "exited", "error"):
            record.add(line)
        elif word in ("offered", "failed"):
            record.add(" ".join([process, word, flow.name, *values]))
        elif word == "gathered":
            for value in values:
                record.add(f"sender gathered {flow.name} {value} {process}")
        else:
            for value in values:
                record.add(f"{process} {word} {flow.name} {value}")
    return record


def counts(story, *, verb="cast", delivery="at_most_once", log="", **choices):
    flow = Flow(verb=verb, delivery=delivery)
    choices = {"who": "sender", "how": "close", "sender": "node", "receiver": "client"} | choices
    plan = Plan(seed=0, flows=(flow,), **choices)
    found = collections.Counter()
    for finding in judge(plan, recorded(story, flow, plan.who, log)):
        found[finding.counter] += finding.amount
    return dict(found)


@pytest.mark.parametrize(
    ("story", "options", "expected"),
    [
        ("sender sent 0 1; STOP; receiver got 0 1", {}, {}),
        (BACKLOG, {}, {"lost": 2, "miscounted": 2}),
        (BACKLOG, {"log": dropped(2)}, {"lost": 2}),
        ("sender sent 0; receiver got 0; STOP", {"log": dropped(3, "other")}, {"miscounted": 3}),
        (BACKLOG, CLOSES | {"log": dropped(2), "how": "close"}, {"lost": 2}),
        # a close of the subscription, without a drain
        (BACKLOG, CLOSES | {"log": dropped(2)}, {}),
        (BACKLOG, CLOSES | {"log": dropped(1)}, {"lost": 1, "miscounted": 1}),
        (BACKLOG, CLOSES | {"log": dropped(5)}, {"miscounted": 3}),
        (BACKLOG, CLOSES | {"log": dropped(2), "receiver": "node"}, {"lost": 2}),
        (BACKLOG, CLOSES | {"log": dropped(2, "steady_durable"), "verb": "durable"}, {"lost": 2}),
        (BACKLOG, DRAINS | {"log": dropped(2)}, {"lost": 2}),
        (f"{BACKLOG}; replacement got 1 2", DRAINS, {}),
        # duplicates and order
        ("sender sent 0; receiver got 0 0; STOP", {"delivery": "at_least_once"}, {"doubled": 1}),
        ("sender sent 0; receiver got 0; STOP; replacement got 0", DRAINS | {"verb": "task"}, {"doubled": 1}),
        ("sender sent 0 1 2; receiver got 2 0 1; STOP", {}, {"reordered": 2}),
        ("sender sent 0 1; receiver got 1 0; STOP", {"verb": "task"}, {}),
        ("sender sent 7; receiver sent 8; receiver got 8; sender got 7; STOP", {"verb": "lock"}, {"reordered": 1}),
        (f"{BACKLOG}; replacement got 2 1", CLOSES, {"reordered": 1}),
        (f"{BACKLOG}; replacement got 2 1", CLOSES | {"delivery": "at_least_once"}, {}),
        ("STOP; sender sent 0 1; replacement got 1 0", CLOSES | {"delivery": "at_least_once"}, {"reordered": 1}),
        # two plain subscribers
        (f"{EVENTS}; STOP; sender sent 2; replacement got 2", DRAINS | {"verb": "event"}, {}),
        (f"{EVENTS}; sender sent 2; replacement got 2; STOP", CLOSES | {"verb": "event"}, {}),
        (f"{EVENTS}; sender sent 2; replacement got 2; STOP", DRAINS | {"verb": "event"}, {"lost": 1, "miscounted": 1}),
        (
            f"{EVENTS}; sender sent 2 3; receiver got 3; STOP; replacement got 2 3",
            CLOSES | {"verb": "event"},
            {"lost": 1, "miscounted": 1},
        ),
        (
            f"{EVENTS}; STOP; sender sent 2 3; replacement got 3",
            DRAINS | {"verb": "event"},
            {"lost": 1, "miscounted": 1},
        ),
        (f"{EVENTS}; STOP", CLOSES | {"verb": "event", "log": dropped(1, "steady_event")}, {"miscounted": 1}),
        # calls
        ("receiver got 0; sender answered 0; sender sent 0; STOP", {"verb": "call"}, {}),
        ("sender failed 0 Unreachable; STOP", {"verb": "call"}, {"failed": 1}),
        ("sender sent 0; receiver got 0; STOP", {"verb": "call"}, {"failed": 1}),
        # the newest events
        ("sender sent 0 1 2; STOP; receiver got 0 2", LATEST, {}),
        ("sender sent 0 1 2; STOP; receiver got 0 1", LATEST, {"lost": 1, "miscounted": 1}),
        ("sender sent 0 1 2; STOP; receiver got 2 1", LATEST, {"reordered": 1}),
        ("sender sent 0 1 2; STOP; receiver got 2", LATEST | {"log": dropped(1, "steady_latest")}, {"miscounted": 1}),
        (f"{BACKLOG}; replacement got 2", LATEST | CLOSES | {"log": dropped(1, "steady_latest")}, {}),
        (f"replacement got 2; {BACKLOG}", LATEST | DRAINS, {"lost": 1, "miscounted": 1}),
        # calls to every instance
        (f"{GATHERED}; STOP; replacement got 2; replacement gathered 2; sender sent 2", CALL_ALL, {}),
        (f"{GATHERED}; replacement got 2; replacement gathered 2; sender sent 2; STOP", CALL_ALL, {"lost": 1}),
        (
            f"{GATHERED}; STOP; receiver got 2; replacement got 2; replacement gathered 2; sender sent 2",
            CALL_ALL,
            {"lost": 1},
        ),
        (f"{GATHERED}; STOP; sender sent 2", CALL_ALL, {"lost": 1}),
        (f"{GATHERED}; replacement got 1; STOP", CALL_ALL, {"doubled": 1}),
        # a stopping bridge
        (f"{BACKLOG}; sender_bridge read 1", BRIDGE, {}),
        (f"{BACKLOG}; sender_bridge read 2", BRIDGE, {"lost": 1, "miscounted": 1}),
        # exits
        ("sender sent 0; receiver got 0; sender stopping; sender exited -11", {}, {"dirty_exits": 1}),
        ("sender sent 0; receiver got 0; STOP; n1 exited hung", {}, {"dirty_exits": 1}),
        ("sender sent 0; receiver got 0; STOP", {"log": FRAME.format("fdn/client")}, {"dirty_exits": 1}),
        ("sender sent 0; receiver got 0; STOP", {"log": FRAME.format("other")}, {}),
        # seeds that prove nothing
        ("STOP", {}, {"broken": 1}),
        ("sender sent 0; receiver got 0", {}, {"broken": 1}),
        ("sender sent 0; receiver got 0; STOP", {"who": "every_node"}, {"broken": 1}),
        ("sender sent 0; stage error stuck; sender failed 1 Unreachable", {}, {"broken": 1}),
    ],
)
def test_each_breach_raises_its_counter(story, options, expected):
    assert counts(story, **options) == expected


def test_a_finding_names_the_wrong_messages():
    flow = Flow(verb="cast")
    plan = Plan(seed=0, who="sender", how="close", sender="client", receiver="node", flows=(flow,))
    record = recorded("sender sent 0 1 2 3 4; receiver got 1; STOP", flow, "sender", dropped(1))
    assert (
        judge(plan, record)[0].text
        == "steady_cast: 4 of 5 were not handled (0, 2-4); logged as dropped: {'receiver': 1}"
    )
    assert under_way(flow, record) == 4


def test_a_bridges_discards_belong_to_the_flow_of_its_socket():
    record = Record(logs={"sender_bridge": dropped(1, "push tcp://127.0.0.1:5555")})
    record.add("sender_bridge socket steady_cast tcp://127.0.0.1:5555")
    assert list(record.discards()) == [("sender_bridge", "steady_cast", 1)]


def test_the_first_twenty_seeds_cover_every_choice():
    plans = [draw(seed) for seed in range(20)]
    flows = [flow for plan in plans for flow in plan.flows]
    assert {plan.who for plan in plans} == set(WHOS)
    assert {plan.how for plan in plans} == set(HOWS)
    assert {plan.sender for plan in plans} == {plan.receiver for plan in plans} == set(KINDS)
    assert {getattr(plan, plan.who) for plan in plans if plan.who in ("sender", "receiver")} == set(KINDS)
    assert {plan.is_tunnel for plan in plans} == {False, True}
    assert {plan.is_slow for plan in plans} == {plan.is_ipc for plan in plans if plan.sender == PLAIN} == {False, True}
    assert len({(flow.verb, flow.delivery) for flow in flows}) == 18  # twelve verbs, of which three have three classes
    assert {flow.role for flow in flows} == {"steady", "backlog", "large", "long_call", "long_stream", "script"}
    assert {plan.former_node for plan in plans} == {"", "frozen", "cut_off"}
    assert {10, 25_000_000} <= {flow.size for flow in flows}


def test_every_seed_has_a_plan_that_can_run():
    for plan in map(draw, range(500)):
        assert plan == draw(plan.seed)
        assert len({flow.name for flow in plan.flows}) == len(plan.flows)
        if plan.who in ("node", "leader"):
            assert getattr(plan, plan.first_at) not in MEMBERS


def test_a_crowd_of_500_has_9000_subscriptions_and_50_streams_of_two_minutes():
    flows = crowd(500, 120).flows
    assert len({flow.name for flow in flows}) == len(flows)
    assert sum(flow.verb in ("event", "group") for flow in flows) == 9000
    assert [flow.count * flow.pace_ms for flow in flows if flow.role == "long_stream"] == [120_000] * 50


@pytest.mark.parametrize(
    ("before", "after", "expected"), [([0], [1], []), ([0], [], ["failed"]), ([0, 1], [], ["broken"])]
)
def test_a_crowds_stream_must_be_whole_and_outlast_each_nodes_stop(before, after, expected):
    flow = Flow(verb="download", role="long_stream", count=2)
    record = Record()

    def pass_items(numbers):
        for number in numbers:
            record.add(f"crowd0 sent {flow.name} {number}")
            record.add(f"crowd1 got {flow.name} {number}")

    pass_items(before)
    for node in NODES:
        record.add(f"{node} stopping")
        record.add(f"{node} exited 0")
    pass_items(after)
    assert [it.counter for it in judge(dataclasses.replace(crowd(8, 1), flows=(flow,)), record)] == expected
