import pytest

from fdn.runtime.diagnostics import facts
from fdn.runtime.membership.member_facts import clashes, fact_of
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import MemberChanged, MemberClaim, Status

A, B = NodeId("a-1"), NodeId("b-1")


def claim(status: Status, node: NodeId = A, name: str = "a") -> MemberClaim:
    return MemberClaim(node, (1, 2), status, name, by=B, reason="why")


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


def test_what_it_was_before_is_told_and_forgetting_is_no_news():
    back = fact_of(MemberChanged(A, claim(Status.DEAD), claim(Status.ALIVE), 5.0))
    assert isinstance(back, facts.MemberAlive)
    assert back.before == "dead"
    assert fact_of(MemberChanged(A, claim(Status.DEAD), None, 5.0)) is None


def test_a_name_belongs_to_one_living_node():
    others = [claim(Status.ALIVE), claim(Status.ALIVE, B), claim(Status.DEAD, NodeId("c-1"))]
    assert clashes(claim(Status.ALIVE), others, 5.0) == [facts.NameClash(5.0, "a", (A, B))]
