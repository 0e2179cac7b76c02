import pytest

from fdn.consensus.identity import NodeId
from fdn.consensus.raft.interface import Refusal, RequestOutcome, RequestResult
from fdn.coordination.requests.errors import error_of
from fdn.errors import Error, NotLeader


def test_the_actual_leader_is_named():
    error = error_of(RequestResult(1, RequestOutcome.REFUSED, refusal=Refusal.NOT_LEADER, leader=NodeId("n2")))
    assert isinstance(error, NotLeader)
    assert error.leader == "n2"


def test_an_error_states_when_the_request_may_still_be_applied():
    assert error_of(RequestResult(1, RequestOutcome.UNKNOWN)).facts["maybe_carried_out"]


@pytest.mark.parametrize("refusal", list(Refusal))
def test_every_refusal_has_a_hint(refusal: Refusal):
    error = error_of(RequestResult(1, RequestOutcome.REFUSED, refusal=refusal))
    assert isinstance(error, Error)
    assert error.hint
