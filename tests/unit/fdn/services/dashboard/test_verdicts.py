import pytest

from fdn.services.alerts.problem_list import AlertListReply, build_list
from fdn.services.dashboard.problem_summary import ProblemMarks
from fdn.warnings.problems import Problem


@pytest.mark.parametrize(
    ("kind", "subject", "marked", "marks_node"),
    [
        ("workflow_parked", "fulfil", {"task": {"fulfil": "warn"}}, True),
        ("task_run_long", "export", {"task": {"export": "warn"}}, True),
        ("restart_storm", "crawl", {"tree": {"crawl": "warn"}}, True),
        ("hot_key", "cart/sale", {"actor": {"cart/sale": "warn"}}, True),
        ("actor_state_unreadable", "wallet@n1", {"actor": {"wallet/ada": "warn"}}, False),
        ("node_unwell", "n1", {"voter": {"n1": "warn"}}, True),
    ],
)
def test_a_problem_marks_only_the_things_that_it_names(kind, subject, marked, marks_node):
    marks = ProblemMarks(
        [Problem(kind=kind, subject=subject, sentence="", node="n1", look="fdn actor show wallet/ada")]
    )
    assert {thing: levels for thing, levels in marks.others().items() if levels} == marked
    assert bool(marks.of("node", "n1")) == marks_node


@pytest.mark.parametrize(("now", "first"), [(30, "task_failures"), (300, "service_slow")])
def test_a_slow_service_leads_before_old_failures(now, first):
    failures = Problem(kind="task_failures", sentence="", since=1)
    slow = Problem(kind="service_slow", level="notice", sentence="", since=20)
    assert build_list([failures, slow], AlertListReply(), now)[0].kind == first
