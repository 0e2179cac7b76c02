from fdn.topologies.identity import NodeId
from fdn.topologies.swim.claim_history import ClaimHistory, ClaimHistoryEntry
from fdn.topologies.swim.messages import Status

A, B, C = (NodeId(name) for name in "abc")


def test_the_last_few_are_kept_oldest_first(claim_about):
    statements = ClaimHistory(2)
    for number in range(3):
        statements.add(claim_about("a", (1, number)), A, float(number))
    assert [it.incarnation for it in statements.about(A)] == [(1, 1), (1, 2)]


def test_a_statement_records_accuser_status_reason_and_sender(claim_about):
    statements = ClaimHistory(8)
    statements.add(claim_about("a", status=Status.SUSPECT, by="b", reason="silent"), C, 5.0, confirms=True)
    assert statements.about(A) == (ClaimHistoryEntry(5.0, Status.SUSPECT, (1, 0), B, "silent", C, confirms=True),)
    statements.forget(A)
    assert statements.about(A) == ()
