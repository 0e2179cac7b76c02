"""The remedies' evidence and the shared limits, as tables."""

import pytest
from msgspec.structs import replace

from fdn.services.healing.explanations import BlockedNode, hang_explanations, leak_explanations
from fdn.services.healing.planning import Situation, halt_problem, plan_of
from fdn.services.healing.requests import ComparedCalls, HealingAction, HealingPolicy, HealingStep
from fdn.services.healing.settings import REMEDY_KINDS, HealingSettings
from fdn.warnings.problems import Problem

SETTINGS = HealingSettings()
TEXTS = {"action": "", "why": "", "expect": "", "within_s": 60.0}
NOW = Situation(
    now=1000, problems={}, members=dict.fromkeys(["n1", "n2", "n3", "n4"]), policy=HealingPolicy(REMEDY_KINDS)
)


def done(remedy, target, at, **fields):
    fields = {"node": target, "outcome": "helped", **TEXTS, **fields}
    return HealingAction(
        remedy=remedy, target=target, enabled=True, number=1, by="n4", at=at, ended_at=at + 5, **fields
    )


def problem(kind, subject, **fields):
    return Problem(kind=kind, subject=subject, sentence="", node=subject.rpartition("@")[2], **fields)


def standing(explanations):
    return [it.cause for it in explanations if not it.is_ruled_out]


FOLLOWS = ["a hang that follows the work"]


@pytest.mark.parametrize(
    ("hang", "beside", "earlier", "causes"),
    [
        (BlockedNode("n2", 995), [], [], []),
        (BlockedNode("n2", 995, "pay"), [], [done("restart", "n1", 950, work="mail")], []),
        (BlockedNode("n2", 995, "pay"), [], [done("restart", "n1", 950, work="pay")], FOLLOWS),
        (BlockedNode("n1", 995, "pay"), [], [done("restart", "n1", 950, work="pay")], FOLLOWS),
        (BlockedNode("n2", 995, "pay"), [], [done("restart", "n1", 100, work="pay")], []),
        (BlockedNode("n2", 995, "pay"), [BlockedNode("n3", 990, "pay")], [], FOLLOWS),
        (BlockedNode("n2", 995), [BlockedNode("n3", 990)], [done("restart", "n1", 980)], []),
        (BlockedNode("n2", 995, "task a", may_be_long=True), [], [], ["a long run of task a"]),
        (BlockedNode("n2", 975, "task a", may_be_long=True), [], [], []),
        (BlockedNode("n2", 995, frozen_s=9), [], [], ["a pause of the machine"]),
        (BlockedNode("n2", 985, frozen_s=19), [], [done("restart", "n1", 970, problems=("node_frozen:n1",))], FOLLOWS),
        (BlockedNode("n2", 985, frozen_s=19), [], [done("restart", "n1", 900, problems=("node_frozen:n1",))], []),
    ],
)
def test_a_hang_must_stay_with_its_node(hang, beside, earlier, causes):
    assert standing(hang_explanations(hang, [hang, *beside], replace(NOW, actions=earlier), SETTINGS, 15)) == causes


@pytest.mark.parametrize(
    ("resource", "share", "growing", "restarted_at", "acts"),
    [
        ("memory", 0.86, 1, 0, False),
        ("memory", 0.91, 1, 0, True),
        ("memory", 0.93, 0, 0, False),
        ("memory", 0.93, 1, 0.9, False),  # the warm-up again
        ("memory", 0.96, 1, 0.9, True),
        ("memory", 0.99, 0, 0, True),
        ("memory", 0.99, 0, 0.99, False),
        ("descriptors", 1.0, 0, 1.0, True),
    ],
)
def test_a_leak_must_grow_and_pass_its_last_restart(resource, share, growing, restarted_at, acts):
    numbers = {"used_share": share, "growing": growing, "left_s": 9 * (share < 0.98)}
    full = problem("resource_full", f"{resource}@n1", numbers=numbers)
    earlier = [done("restart", "n1", 900, problems=(full.id,), numbers={"used_share": restarted_at})]
    situation = replace(NOW, actions=earlier * bool(restarted_at))
    assert (not standing(leak_explanations(full, situation, SETTINGS))) == acts


@pytest.mark.parametrize(
    ("kind", "acts"), [("instance_worse", True), ("resource_full", True), ("node_gone", False), ("store_full", False)]
)
def test_only_outages_of_many_nodes_stop_the_healer(kind, acts):
    situation = replace(NOW, problems={it.id: it for it in (problem(kind, name) for name in NOW.members)})
    plan = plan_of([HealingStep(remedy="restart", target="n1", **TEXTS)], situation, SETTINGS)
    assert (not plan.steps[0].obstacle, not plan.stopped, halt_problem(plan) is None) == (acts,) * 3


def test_a_remedy_spends_only_its_own_budget():
    steps = [HealingStep(remedy=it, target="new", **TEXTS) for it in ("eject", "rollback")]
    plan = plan_of(steps, replace(NOW, actions=[done("eject", "old", 100)] * 10), SETTINGS)
    assert [it.obstacle for it in plan] == ["the budget of 10 actions in 1h is spent for eject", ""]
    assert (plan.stopped, plan.budget_text) == ("", "10 more actions of each remedy, but 0 of eject")


@pytest.mark.parametrize(
    ("remedy", "bad", "worse", "changed", "tries"),
    [
        pytest.param("rollback", (9, 11), [], {}, 1, id="no effect"),
        pytest.param("rollback", (9, 11), [], {"releases": (2,)}, 1, id="fewer suspects"),
        pytest.param("rollback", (9, 11), [], {"releases": (3, 2)}, 5, id="a new suspect"),
        pytest.param("rollback", (9, 11), [], {"since": 900}, 5, id="a new incident"),
        pytest.param("rollback", (30, 30), [], {}, 2, id="a full outage"),
        pytest.param("rollback", (30, 30), [], {"numbers": {"error_share": 0.5}}, 3, id="that outage has ended"),
        pytest.param("rollback", (12, 30), [], {}, 3, id="some effect"),
        pytest.param("rollback", (), [], {}, 3, id="interrupted"),
        pytest.param("eject", (9, 11), ["n2"], {}, 2, id="the only worse instance"),
        pytest.param("eject", (9, 20), ["n2", "n3"], {"since": 900}, 1, id="two worse instances"),
    ],
)
def test_an_undone_experiment_is_repeated_only_if_it_can_show_more(remedy, bad, worse, changed, tries):
    fields = {"problems": ("its problem",), "releases": (2, 1), "service": "pay", "node": "n2"}
    sides = dict(zip(("with_remedy", "without_remedy"), (ComparedCalls((), 30, it) for it in bad), strict=False))
    undone = done(remedy, "it", 100, outcome="undone", numbers={"error_share": 1}, **fields, **sides)
    step = HealingStep(remedy=remedy, target="it", **TEXTS, **fields | changed)
    problems = {it: problem("instance_worse", f"pay@{it}", service="pay") for it in worse}
    plans = [plan_of([step], replace(NOW, problems=problems, actions=[undone] * it), SETTINGS) for it in range(5)]
    assert sum(not it.steps[0].obstacle for it in plans) == tries


def test_a_problem_proposes_no_command_that_the_list_would_mask():
    command = "fdn config set shop.token=-"
    step = HealingStep(remedy="rollback", target="", command=command, obstacle=command, is_stopped=True, **TEXTS)
    assert halt_problem(plan_of([step], NOW, SETTINGS)).sentence == "the healer needs a decision: fdn heal plan"
