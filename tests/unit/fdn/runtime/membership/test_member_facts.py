import pytest

from fdn.runtime.diagnostics import facts
from fdn.runtime.membership.member_facts import MemberReports
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import MemberChanged, MemberClaim, Status

A, B = NodeId("a-1"), NodeId("b-1")


def claim(status: Status, node: NodeId = A, name: str = "a") -> MemberClaim:
    return MemberClaim(node, (1, 2), status, name, by=B, reason="why")


def fact_of(change):
    reports = MemberReports({A: change.after})
    if change.before is not None:
        reports.facts_of(MemberChanged(A, None, change.before, 0.0), claim(Status.ALIVE, B, "b"))
    return next(iter(reports.facts_of(change, claim(Status.ALIVE, B, "b"))), None)


@pytest.mark.parametrize(
    ("status", "fact"),
    [
        (Status.ALIVE, facts.MemberAlive(5.0, A, "a", (1, 2), "")),
        (Status.SUSPECT, facts.MemberSuspect(5.0, A, "a", B, "why")),
        (Status.DEAD, facts.MemberDead(5.0, A, "a", B, "why")),
        (Status.LEFT, facts.MemberLeft(5.0, A, "a", "why")),
    ],
)
def test_each_change_is_a_fact(status: Status, fact: facts.Fact):
    assert fact_of(MemberChanged(A, None, claim(status), 5.0)) == fact
    assert fact_of(MemberChanged(A, claim(status), claim(status), 5.0)) is None


def test_the_previous_status_is_reported_and_forgetting_a_member_is_not():
    back = fact_of(MemberChanged(A, claim(Status.DEAD), claim(Status.ALIVE), 5.0))
    assert isinstance(back, facts.MemberAlive)
    assert back.before == "dead"
    assert fact_of(MemberChanged(A, claim(Status.DEAD), None, 5.0)) is None


def test_a_name_belongs_to_one_living_node():
    others = [claim(Status.DEAD, NodeId("c-1")), claim(Status.ALIVE, B), claim(Status.ALIVE)]
    reports, me = MemberReports({it.subject: it for it in others}), claim(Status.ALIVE, NodeId("me-1"), "me")
    found = [fact for it in others for fact in reports.facts_of(MemberChanged(it.subject, None, it, 5.0), me)]
    assert [it for it in found if isinstance(it, facts.NameClash)] == [facts.NameClash(5.0, "a", (A, B))]


def test_a_swamped_node_logs_its_own_verdicts_at_once_and_the_others_together(caplog):
    caplog.set_level("INFO")
    table = {NodeId(f"m{it}-1"): claim(Status.ALIVE, NodeId(f"m{it}-1"), f"m{it}") for it in range(40)}
    reports, me = MemberReports(table, lambda: True), claim(Status.ALIVE, A)
    for node, alive in table.items():
        reports.facts_of(MemberChanged(node, None, alive, 0.0), me)
    reports.flush()
    for alive, accuser in zip(table.values(), (B, A, B), strict=False):
        dead = MemberClaim(alive.subject, (1, 2), Status.DEAD, alive.name, by=accuser, reason="why")
        assert len(reports.facts_of(MemberChanged(alive.subject, alive, dead, 1.0), me)) == 1
    reports.flush()
    assert caplog.messages == [
        "new members: m0, m1, m2, m3, m4, m5, m6, m7, m8, m9 and 30 more",
        "member m1 dead (incarnation 1.2, why)",
        "dead members: m0, m2",
    ]
