import pytest

from fdn.consensus.identity import NodeId
from fdn.consensus.raft import Refusal, RequestOutcome, RequestResult
from fdn.coordination.requests.errors import error_of
from fdn.errors import Error, NotLeader


def test_who_leads_instead_is_named():
    error = error_of(RequestResult(1, RequestOutcome.REFUSED, refusal=Refusal.NOT_LEADER, leader=NodeId("n2")))
    assert isinstance(error, NotLeader)
    assert error.leader == "n2"


def test_what_may_yet_be_carried_out_says_so():
    assert error_of(RequestResult(1, RequestOutcome.UNKNOWN)).facts["maybe_carried_out"]


@pytest.mark.parametrize("refusal", list(Refusal))
def test_every_refusal_says_what_to_do(refusal: Refusal):
    error = error_of(RequestResult(1, RequestOutcome.REFUSED, refusal=refusal))
    assert isinstance(error, Error)
    assert error.hint
